"""Everything that the command line prints.

`write_bytes` prints data unchanged, for scripts. All other functions print text for people or JSON, with escapes for
what is not printable (raftkv/common/printable.py). Tables do not use rich, because importing it takes longer than the
request.
"""

import errno
import os
import sys
from contextlib import contextmanager
from typing import Any, Iterable, Iterator, Sequence

from raftkv.client.results import KeyValue
from raftkv.common.printable import json_line, printable

CELL_CHARACTERS_MAX = 80  # on a terminal: enough for a SHA-256 and for most error messages
COLUMN_WIDTH_MIN = 8  # a column is not made narrower, whatever the terminal
BOLD, RED, GREEN = "1", "31", "32"
STATE_HEADINGS = ("STATE", "ROLE", "HEALTH")
STATE_COLOURS = {
    **dict.fromkeys(("failed", "failed (dead)", "timed_out", "unreachable", "not ready"), RED),
    **dict.fromkeys(("leader", "running", "succeeded", "healthy", "held"), GREEN),
}
"""The colours of cells in the columns that STATE_HEADINGS names."""

_pieces: list[bytes] | None = None
"""The output that `at_once` has buffered, or None outside its block."""


@contextmanager
def at_once() -> Iterator[None]:
    """Buffers what the block prints, and writes it in one piece at the end. Can also be used as a decorator.

    In `raftkv status | grep -q n1`, grep exits at the first match. If the output were written line by line, a later
    line could hit the closed pipe, and the pipeline would sometimes fail under `set -o pipefail`.
    """
    global _pieces
    if _pieces is not None:
        yield
        return
    _pieces = []
    try:
        yield
    finally:
        data, _pieces = b"".join(_pieces), None
        write_bytes(data)


def write_bytes(data: bytes) -> None:
    """Writes raw bytes to standard output. Raises BrokenPipeError and other OSErrors."""
    if _pieces is not None:
        _pieces.append(data)
        return
    sys.stdout.flush()
    stdout, left = sys.stdout.buffer, memoryview(data)
    while left:
        # With PYTHONUNBUFFERED this is a single system call, which a signal can interrupt after a partial write.
        written = stdout.write(left)
        if written is None:
            raise BlockingIOError(errno.EAGAIN, "standard output is non-blocking and full")
        left = left[written:]
    stdout.flush()


def silence_stdout() -> None:
    try:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except (OSError, ValueError):
        pass  # no stdout to silence


def write_line(text: str) -> None:
    """Writes one line of text, with unprintable characters escaped."""
    write_bytes(printable(text).encode() + b"\n")


def write_json(document: Any) -> None:
    """Writes one line of JSON in UTF-8, whatever the locale."""
    write_bytes(json_line(document).encode() + b"\n")


def write_table(
    headings: Sequence[str],
    rows: Iterable[Sequence[object]],
    optional: Sequence[str] = (),
    needed_width_max: int = sys.maxsize,
) -> None:
    """Writes aligned columns, with two spaces between them. Without rows, only the headings.

    Cells are escaped here, so pass unescaped text. If the terminal is too narrow, the `optional` columns are dropped in
    their order, and then the widest cells are truncated. A column that is wider than `needed_width_max` is rather
    truncated to that width than another one is dropped. Output to a pipe or file is never shortened.
    """
    cells = [[shortened(printable(str(cell))) for cell in row] for row in rows]
    assert all(len(row) == len(headings) for row in cells), "a cell for every heading"
    columns = list(zip([heading.upper() for heading in headings], *cells, strict=True))
    width_max = terminal_width()
    for heading in optional:
        needed = sum(min(column_width(column), needed_width_max) for column in columns) if width_max else 0
        if width_max and needed + 2 * len(columns) - 2 > width_max:
            columns = [column for column in columns if column[0] != heading.upper()]
    widths = [column_width(column) for column in columns]
    while width_max and sum(widths) + 2 * len(widths) - 2 > width_max and max(widths) > COLUMN_WIDTH_MIN:
        widths[widths.index(max(widths))] -= 1
    with at_once():
        for number, row in enumerate(zip(*columns, strict=True)):
            styles = [
                BOLD if not number else STATE_COLOURS.get(cell, "") if column[0] in STATE_HEADINGS else ""
                for cell, column in zip(row, columns, strict=True)
            ]
            line = [
                coloured(padded(cell, width), style) for cell, width, style in zip(row, widths, styles, strict=True)
            ]
            write_bytes("  ".join(line).rstrip().encode() + b"\n")


def coloured(text: str, style: str) -> str:
    """Applies an ANSI style to the text, unless stdout is not a terminal, NO_COLOR is set, or TERM is dumb."""
    if not style or os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb" or not terminal_width():
        return text
    word = text.rstrip()
    return f"\x1b[{style}m{word}\x1b[0m{text[len(word) :]}"


def without_colours(text: str) -> str:
    """Removes the ANSI sequences for colours and cursor movements from a program's output."""
    import re

    return re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", text)


def column_width(column: Sequence[str]) -> int:
    return max(map(display_width, column))


def display_width(text: str) -> int:
    """Returns the terminal columns that printable text takes. Emoji and CJK take two, and combining marks none."""
    if text.isascii():
        return len(text)
    from unicodedata import category, east_asian_width

    return sum(
        0 if category(letter) in ("Mn", "Me") else 2 if east_asian_width(letter) in "WF" else 1 for letter in text
    )


def padded(text: str, width: int) -> str:
    """Pads the text with spaces, or truncates it, to exactly `width` terminal columns."""
    if display_width(text) > width:
        while display_width(text) > width - 3:
            text = text[:-1]
        text += "..."
    return text + " " * (width - display_width(text))


def terminal_width() -> int:
    """Returns the width of the terminal in columns, or 0 if stdout is not a terminal."""
    try:
        return os.get_terminal_size(sys.stdout.fileno()).columns
    except (OSError, ValueError):
        return 0


def is_terminal() -> bool:
    """Whether stderr is a terminal, so that a person is likely to see hints."""
    return sys.stderr is not None and sys.stderr.isatty()


def is_interactive() -> bool:
    """Whether both stderr and stdout are terminals, so that the output is neither captured nor piped."""
    return is_terminal() and sys.stdout is not None and sys.stdout.isatty()


def write_message(verb: str, text: str) -> None:
    """Writes one line on stderr. Runs of whitespace become one space, and unprintable characters are escaped."""
    line = printable(" ".join(text.split()))
    try:
        sys.stderr.write(f"raftkv {verb}: {line}\n" if verb else f"raftkv: {line}\n")
        sys.stderr.flush()
    except OSError:
        pass  # stderr is closed; the exit code still reports the error


def readable(data: bytes) -> str:
    """Converts bytes to printable text, with escapes for everything else."""
    return printable(data.decode("utf-8", "backslashreplace"))


def clock(seconds: float) -> str:
    """Formats a Unix time in the local time zone."""
    from time import localtime, strftime

    return strftime("%Y-%m-%d %H:%M:%S", localtime(seconds))


def shortened(text: str) -> str:
    """Truncates a long cell if stdout is a terminal. For a pipe or file, returns the text unchanged."""
    if len(text) <= CELL_CHARACTERS_MAX or not terminal_width():
        return text
    return text[: CELL_CHARACTERS_MAX - 3] + "..."


def named_bytes(name: str, data: bytes) -> dict[str, str]:
    """Returns `{name: text}` for UTF-8, otherwise `{name_b64: base64}`, as docs/reference/cli.md describes."""
    try:
        return {name: data.decode("utf-8")}
    except UnicodeDecodeError:
        from base64 import b64encode

        return {f"{name}_b64": b64encode(data).decode("ascii")}


def lease_name(lease_id: int) -> str:
    """The id of a lease in hexadecimal, as etcdctl prints it."""
    return f"{lease_id:016x}"


def kv_document(kv: KeyValue, *, keys_only: bool = False) -> dict[str, Any]:
    """Returns one key-value as JSON. Key and value are text if they are UTF-8, otherwise base64."""
    document: dict[str, Any] = named_bytes("key", kv.key)
    if not keys_only:
        document.update(named_bytes("value", kv.value))
    document.update(
        create_revision=kv.create_revision, mod_revision=kv.mod_revision, version=kv.version, lease=kv.lease
    )
    if kv.lease:
        document["lease_id"] = lease_name(kv.lease)  # many JSON parsers round a 64-bit number such as `lease`
    return document
