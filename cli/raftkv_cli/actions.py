"""Commands with actions, such as `raftkv queue put`: finds the action in the command's table and checks its arguments."""

from typing import Callable, Mapping, NamedTuple

from raftkv_cli import exit_codes
from raftkv_cli.output import write_json, write_line, write_table
from raftkv_cli.parse import suggestion
from raftkv_cli.spec import Call, UsageError


class Action(NamedTuple):
    """One action: its function, required and optional arguments, the options that only it accepts, and whether it runs
    a COMMAND.
    """

    run: Callable[[Call], int]
    needs: tuple[str, ...] = ()
    may_have: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    command: bool = False


ARGUMENTS = ("NAME", "VALUE", "MORE", "FURTHER")
"""Names of the arguments after ACTION in the specs of such commands."""
NAMES = frozenset({"NAME", "ROLE", "ID"})
"""Arguments that cannot be empty. An empty one is usually an unset variable."""


def perform(call: Call, actions: Mapping[str, Action]) -> int:
    """Finds the action, checks its arguments and options, and runs it. Raises UsageError."""
    name = call.arguments["ACTION"]
    action = actions.get(name)
    if action is None:
        raise UsageError(f"unknown action {name!r}{suggestion(name, actions)}: {', '.join(actions)}")
    if call.rest and not action.command:  # after --, a value can start with a dash
        values = [*action_arguments(call), *call.rest]
        if len(values) > len(ARGUMENTS):
            raise UsageError(f"{name} does not run a command")
        arguments = dict(zip(ARGUMENTS, values, strict=False))
        call = call._replace(arguments={**call.arguments, **arguments}, rest=())
    given = [argument for argument in ARGUMENTS if argument in call.arguments]
    wanted = (*action.needs, *action.may_have)
    if len(given) < len(action.needs):
        raise UsageError(f"{name} needs {action.needs[len(given)]}")
    if len(given) > len(wanted):
        # Without the arguments, which can be a password.
        advice = " (write -- before a command)" if action.command else ""
        raise UsageError(
            f"{name} takes {' '.join(wanted) or 'no arguments'}, but {len(given)} arguments were given{advice}"
        )
    for argument, meaning in zip(given, wanted, strict=False):
        if meaning in NAMES and not call.arguments[argument]:
            raise UsageError(f"{meaning} is empty")
    own = {option for other in actions.values() for option in other.options}
    for option in call.options:
        if option in own and option not in action.options:
            raise UsageError(f"{option} is not an option of {name}")
    return action.run(call)


def action_arguments(call: Call) -> list[str]:
    """Returns the arguments after the name of the action."""
    return [call.arguments[argument] for argument in ARGUMENTS if argument in call.arguments]


def print_ok(call: Call) -> int:
    """Reports success of an action that has no other result."""
    if call.output == "json":
        write_json({"ok": True})
    else:
        write_line("OK")
    return exit_codes.OK


def print_names(call: Call, names: list[str]) -> int:
    """Reports the result of an action that lists names."""
    if call.output == "json":
        write_json(names)
    elif call.output == "table":
        write_table(("name",), [(name,) for name in names])
    else:
        for name in names:
            write_line(name)
    return exit_codes.OK
