"""`Call`, the argument of every verb's function: arguments, options, the client, and methods that print results."""

import os
import sys
from contextlib import ExitStack
from functools import cached_property
from typing import TYPE_CHECKING, Any, Callable, Iterable, Iterator, Mapping, Sequence, TypeVar

from raftkv_cli.connection.connect import open_client
from raftkv_cli.connection.settings import Settings
from raftkv_cli.converters import converted, split_list
from raftkv_cli.exit_codes import UsageError
from raftkv_cli.output import at_once, write_bytes, write_json, write_line, write_message, write_table

if TYPE_CHECKING:
    from raftkv import Client

T = TypeVar("T")
Table = tuple[Sequence[str], Iterable[Sequence[object]]]
"""Headings and rows."""


class Call:
    """A parsed and checked command line of one verb."""

    def __init__(
        self,
        arguments: Mapping[str, str],
        options: Mapping[str, Any],
        output: str,
        settings: Settings,
        rest: tuple[str, ...] = (),
        verb: str = "",
    ) -> None:
        self.verb = verb
        self.arguments = arguments
        self.options = options
        self.output = output
        self.settings = settings
        self.rest = rest
        """The command after `--`; for a verb with `parses_itself`, all words after the verb."""
        self.opened = ExitStack()
        """Resources that are closed when the verb returns."""

    @cached_property
    def client(self) -> "Client":
        """The client. It is opened on first use, which may prompt for a password."""
        # On Python 3.15, `enter_context` imports inspect, which would slow down every `raftkv get`.
        context = open_client(self.settings)
        client = context.__enter__()
        self.opened.callback(lambda: context.__exit__(*sys.exc_info()))
        return client

    @property
    def user_name(self) -> str:
        """The user of the client's login or certificate, or "" if it has neither."""
        return self.client._user_name

    def flag(self, name: str) -> bool:
        return bool(self.options.get(name, False))

    def text(self, name: str, default: str = "") -> str:
        value = self.options.get(name, default)
        assert isinstance(value, str), f"{name} is a text"
        return value

    def number(self, name: str, default: int = 0) -> int:
        value = self.options.get(name, default)
        assert isinstance(value, int), f"{name} is an integer"
        return value

    def seconds(self, name: str, default: float = 0.0) -> float:
        value = self.options.get(name, default)
        assert isinstance(value, (int, float)), f"{name} is a number of seconds"
        return float(value)

    def parts(self, name: str) -> list[str]:
        """Returns the items of a comma-separated option, or an empty list if the option is not given."""
        return split_list(self.text(name)) if name in self.options else []

    def argument(self, name: str, convert: Callable[[str], T]) -> T:
        """Converts an argument as the value of an option is converted. Raises UsageError."""
        return converted(name, self.arguments[name], convert)

    def key(self, name: str = "KEY", default: str = "") -> bytes:
        """The bytes of an argument or option as the shell passed them, whatever the locale.

        Raises UsageError if it is empty.
        """
        text = self.arguments[name] if name in self.arguments else self.text(name, default)
        if not text:
            raise UsageError(f"{name} is empty")
        # A script or list of keys that was saved on Windows adds a carriage return or a byte order mark.
        if (text[-1] == "\r" or text[0] == "\ufeff") and text.strip("\r\ufeff").isprintable():
            write_message(
                "",
                f"{name} {text!r} has invisible characters: does it come from a file with Windows line endings or a "
                "byte-order mark?",
            )
        return os.fsencode(text)

    def at_most_one(self, *names: str) -> str:
        """Returns the name of the given option, or "" if none of `names` is given. Raises UsageError for several."""
        given = [name for name in names if name in self.options]
        if len(given) > 1:
            raise UsageError(f"{given[0]} and {given[1]} exclude each other")
        return given[0] if given else ""

    def show(
        self, document: object, text: str | bytes | Iterable[str | bytes] | None = None, *, table: Table | None = None
    ) -> None:
        """Prints a result in the format of --output: `document` as JSON, `text` for `value`, or `table`.

        If only one of `text` and `table` is given, it serves both formats. In `text`, each string is printed as a line,
        and bytes are printed unchanged. Pass iterators for long results: only the iterator of the chosen format is
        consumed.
        """
        with at_once():
            if self.output == "json":
                write_json(list(document) if isinstance(document, Iterator) else document)
            elif table is not None and (text is None or self.output == "table"):
                write_table(*table)
            elif text is not None:
                for piece in [text] if isinstance(text, (str, bytes)) else text:
                    if isinstance(piece, str):
                        write_line(piece)
                    else:
                        write_bytes(piece)

    def show_ok(self) -> None:
        """Reports the success of a change that has no other result."""
        self.show({"ok": True}, "OK")


def one_row(cells: Mapping[str, object]) -> Table:
    """Returns a table with a single row. `cells` maps each heading to its cell."""
    return [*cells], [[*cells.values()]]


def one_column(heading: str, cells: Iterable[object]) -> Table:
    return [heading], [[cell] for cell in cells]
