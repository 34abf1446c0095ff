"""The specification of a verb: its arguments, options, help texts and function.

The parser, the help, and the test that compares docs/cli.md with the code all read these specifications. The types are
named tuples because importing `dataclasses` would make `raftkv get` too slow.

This module also re-exports the converters and the verbs' exceptions. They are defined in modules of their own so that
call.py can import them.
"""

from typing import TYPE_CHECKING, Any, Callable, Literal, Mapping, NamedTuple

from raftkv_cli.converters import OneOf as OneOf
from raftkv_cli.converters import age as age
from raftkv_cli.converters import converted as converted
from raftkv_cli.converters import fencing_token as fencing_token
from raftkv_cli.converters import in_seconds as in_seconds
from raftkv_cli.converters import integer_at_least as integer_at_least
from raftkv_cli.converters import parse_lease as parse_lease
from raftkv_cli.converters import positive_seconds as positive_seconds
from raftkv_cli.converters import split_list as split_list
from raftkv_cli.converters import waiting_seconds as waiting_seconds
from raftkv_cli.exit_codes import Failed as Failed
from raftkv_cli.exit_codes import UsageError as UsageError

if TYPE_CHECKING:
    from raftkv_cli.call import Call


class Option(NamedTuple):
    """One option. Without a metavar it is a flag."""

    name: str
    help: str
    metavar: str = ""
    short: str = ""
    convert: Callable[[str], Any] = str
    """Converts the text. Raises ValueError with the end of a sentence that starts with "--option VALUE"."""
    bare_in: tuple[str, ...] = ()
    """The actions with which the option may be given without a value. Its value is then None."""
    repeats: bool = False
    """Whether the option can be given several times. Its value is then the list of all values."""
    list_in: tuple[str, ...] = ()
    """The actions in which the value is a comma-separated list, although the metavar does not show that."""
    if_repeated: Literal["merge lists", "last counts", "refuse"] = "merge lists"
    """What happens if the option is given more than once.

    "merge lists" joins list values; for other values the last one wins. "last counts" always takes the last value.
    "refuse" raises UsageError unless all values are the same.
    """

    def separator(self, action: str) -> str:
        """Returns the separator of a list value, as a metavar such as `ID,...` shows it, or "" for other values."""
        if self.metavar.endswith((",...", ";...")):
            return self.metavar[-4]
        return "," if action in self.list_in else ""

    def of(self, actions: str) -> "Option":
        """Returns a copy whose help text starts with the names of the actions that accept the option."""
        return self._replace(help=f"{actions}: {self.help}")


class Argument(NamedTuple):
    """One positional argument."""

    name: str
    help: str
    required: bool = True
    repeats: bool = False
    """Only for the last argument: it takes all remaining words, which become `Call.rest`."""


Run = Callable[["Call"], int | None]
"""The function of a verb or an action. It returns the exit code; None is success."""


class Action(NamedTuple):
    """One action of a verb, such as `put` of `raftkv queue`."""

    run: Run
    needs: tuple[str, ...] = ()
    may_have: tuple[str, ...] = ()
    """`needs` and `may_have` name the required and the optional arguments, as keys of `Call.arguments`."""
    options: tuple[str, ...] = ()
    """The verb's options that this action accepts. An option that no action lists is accepted by all."""
    command: bool = False
    """Whether the action runs a COMMAND that is given after `--`."""


class Verb(NamedTuple):
    """One verb of the command line. It has either `run` or `actions`."""

    run: Run | None = None
    actions: Mapping[str, Action] = {}
    """The actions by name. The verb's first argument, ACTION, selects one."""
    arguments: tuple[Argument, ...] = ()
    options: tuple[Option, ...] = ()
    description: str = ""
    examples: tuple[tuple[str, str], ...] = ()
    """(command line, what it does)"""
    writes: bool = False
    """The verb can change the cluster, so after an error the outcome can be unknown."""
    uses_cluster: bool = True
    """The verb connects to a cluster: it has the global options, and they are checked before it runs."""
    default_output: str = "value"
    parses_itself: bool = False
    """The verb parses its own options, and gets all words after its name as `Call.rest`."""
    takes_command: bool = False
    """The words after `--` are a command to run; they are the call's `rest`."""
    name: str = ""
    summary: str = ""
    """`load_verb` fills in `name` and `summary` from the table in verbs.py."""
