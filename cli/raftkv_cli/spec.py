"""The specification of a verb: its arguments, options, help texts and function.

The parser, the help and the test that compares docs/cli.md with the code use it. The types are named tuples because
importing `dataclasses` would make `raftkv get` too slow.

This module also exports the converters and the errors of verbs, which are defined below call.py.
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
    """The actions after which its value can be left out. Then the value is None."""
    repeats: bool = False
    """It can be given several times, and its value is the list of all."""
    list_in: tuple[str, ...] = ()
    """The actions in which its value is a list with commas, although the metavar does not say so."""
    if_repeated: Literal["merge lists", "last counts", "refuse"] = "merge lists"
    """With "merge lists", the last one counts unless the value is a list. "refuse" accepts the same value again."""

    def separator(self, action: str) -> str:
        """What separates the parts of its value, as in the metavar `ID,...`. Empty if the value is not a list."""
        if self.metavar.endswith((",...", ";...")):
            return self.metavar[-4]
        return "," if action in self.list_in else ""

    def of(self, actions: str) -> "Option":
        """The same option, with a help that names the actions that have it."""
        return self._replace(help=f"{actions}: {self.help}")


class Argument(NamedTuple):
    """One positional argument."""

    name: str
    help: str
    required: bool = True
    repeats: bool = False
    """Only the last argument: it takes all remaining words, which are the call's `rest`."""


Run = Callable[["Call"], int | None]
"""The function of a verb or an action. It returns the exit code; None is success."""


class Action(NamedTuple):
    """One action of a verb, such as `put` of `raftkv queue`."""

    run: Run
    needs: tuple[str, ...] = ()
    may_have: tuple[str, ...] = ()
    """The names of its required and optional arguments. The call has them under these names."""
    options: tuple[str, ...] = ()
    """Those of the verb that only some actions accept."""
    command: bool = False
    """It runs a COMMAND."""


class Verb(NamedTuple):
    """One verb of the command line. It has either `run` or `actions`."""

    run: Run | None = None
    actions: Mapping[str, Action] = {}
    """By name, which is the first argument, ACTION."""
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
    takes_command: bool = False
    """The words after `--` are a command to run; they are the call's `rest`."""
    name: str = ""
    summary: str = ""
    """Both come from the table in verbs.py."""
