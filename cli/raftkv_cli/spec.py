"""The specification of a verb: its arguments, options, help texts and function.

The parser, the help and the test that compares docs/cli.md with the code use it. The types are named tuples because
importing `dataclasses` would make `raftkv get` too slow.
"""

from typing import TYPE_CHECKING, Any, Callable, Mapping, NamedTuple, TypeVar

if TYPE_CHECKING:
    from raftkv_cli.call import Call

T = TypeVar("T")


class UsageError(Exception):
    """The command line is invalid: one line on stderr, exit code 2."""


class Failed(Exception):
    """The verb failed for an expected reason: one line on stderr, exit code 1."""


class Option(NamedTuple):
    """One option. Without a metavar it is a flag."""

    name: str
    help: str
    metavar: str = ""
    short: str = ""
    convert: Callable[[str], Any] = str
    """Converts the text. Raises ValueError with the end of a sentence that starts with "--option VALUE"."""

    def of(self, actions: str) -> "Option":
        """The same option, with a help that names the actions that have it."""
        return self._replace(help=f"{actions}: {self.help}")


class Argument(NamedTuple):
    """One positional argument."""

    name: str
    help: str
    required: bool = True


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


def converted(name: str, text: str, convert: Callable[[str], T]) -> T:
    """Converts the text of an option or argument. Raises UsageError."""
    try:
        return convert(text)
    except ValueError as error:
        raise UsageError(f"{name} {text!r} {error}") from None


def integer_at_least(minimum: int, maximum: int = 2**63 - 1) -> Callable[[str], int]:
    """Returns a converter for whole numbers from `minimum` to `maximum`."""

    def convert(text: str) -> int:
        try:
            value = int(text)
        except ValueError:
            raise ValueError("is not a whole number") from None
        if not minimum <= value <= maximum:
            raise ValueError(f"is not between {minimum} and {maximum}")
        return value

    return convert


def split_list(text: str, separator: str = ",") -> list[str]:
    """The parts of a list, without the blanks around them: `a, b` is `a,b`."""
    return [part.strip() for part in text.split(separator)]


def fencing_token(text: str) -> int:
    if not text.isdecimal():
        raise ValueError("is not a whole number")
    return int(text)


def parse_lease(text: str) -> int:
    """Converts the id of a lease, which is hexadecimal as in etcdctl."""
    try:
        lease_id = int(text, 16)
    except ValueError:
        raise ValueError("is not a lease id in hexadecimal") from None
    if not lease_id or not -(2**63) <= lease_id < 2**63:
        raise ValueError("is not a lease id: it must have at most 16 hexadecimal digits and must not be 0")
    return lease_id


UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


def in_seconds(text: str) -> float:
    """Converts seconds, or a number with one of UNITS, as `sleep` and `timeout` take them."""
    number, unit = (text[:-1], UNITS[text[-1]]) if text[-1:] in UNITS else (text, 1)
    try:
        return float(number) * unit
    except ValueError:
        raise ValueError("is not a number of seconds, or a duration such as 90s, 10m or 2h") from None


def positive_seconds(text: str) -> float:
    """Converts a duration: above 0 and at most one day."""
    value = in_seconds(text)
    if not 0 < value <= 86_400:
        raise ValueError("is not a number of seconds above 0 and up to 86400, a day")
    return value


def age(text: str) -> float:
    """Converts a duration above 0."""
    value = in_seconds(text)
    if not 0 < value < float("inf"):
        raise ValueError("is not a duration above 0, such as 12h or 7d")
    return value


def waiting_seconds(text: str) -> float:
    """Converts the maximum time to wait: 0 means not at all."""
    return 0.0 if in_seconds(text) == 0 else positive_seconds(text)


class OneOf:
    """A converter that accepts only `choices`. The shell offers them after Tab."""

    def __init__(self, *choices: str, habits: Mapping[str, str] | None = None) -> None:
        self.choices = choices
        self._habits = habits or {}
        """What other tools call them."""

    def __call__(self, text: str) -> str:
        text = self._habits.get(text, text)
        if text not in self.choices:
            raise ValueError(f"is not one of {', '.join(self.choices)}")
        return text
