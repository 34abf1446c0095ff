"""What the command line reads: files and standard input, as bytes or as text.

Text is decoded in the forms in which editors save it (raftkv/common/input_text.py). The size limits here only protect
this process from huge input; the cluster enforces the real limits.
"""

import sys
from contextlib import nullcontext
from typing import IO, Iterator

from raftkv.common.input_text import decode_lines, decode_text
from raftkv_cli.exit_codes import Failed

BYTES_MAX = 64 * 1024 * 1024
LINE_BYTES_MAX = 1024 * 1024
LONG_LINE_CHARACTERS_MAX = 100 * 1024 * 1024  # the largest value of any cluster, with a JSON escape for each byte
CHUNK_BYTES = 256 * 1024


def read_bytes(name: str = "-", *, bytes_max: int = BYTES_MAX) -> bytes:
    """The unchanged content of a file, or of standard input for `-`. Raises Failed and OSError."""
    if name == "-":
        data = standard_input().read(bytes_max + 1)
    else:
        with open_file(name) as file:
            data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise Failed(f"{source(name)} exceeds {bytes_max} bytes, the maximum")
    return data


def read_text(name: str = "-", *, bytes_max: int = BYTES_MAX) -> str:
    """The text of a file, or of standard input for `-`. Raises Failed and OSError."""
    return as_text(read_bytes(name, bytes_max=bytes_max), source(name))


def read_line() -> str:
    """The next line of standard input; empty at its end. Raises Failed."""
    data = standard_input().readline(LINE_BYTES_MAX + 1)
    if len(data) > LINE_BYTES_MAX:
        raise Failed(f"{source('-')} has a line of more than {LINE_BYTES_MAX} bytes, the maximum")
    return as_text(data, source("-"))


def read_lines(name: str = "-") -> Iterator[tuple[int, str]]:
    """The numbered lines of a file of any size, or of standard input for `-`. Raises Failed and OSError."""
    with nullcontext(standard_input()) if name == "-" else open_file(name) as file:
        try:
            yield from decode_lines(iter(lambda: file.read(CHUNK_BYTES), b""), LONG_LINE_CHARACTERS_MAX)
        except ValueError as error:
            raise Failed(f"{source(name)}: {error}") from None


def open_file(name: str) -> IO[bytes]:
    """Opens a file for reading. Raises OSError, or Failed if its message would print content given as the name."""
    try:
        return open(name, "rb")
    except OSError as error:
        if "\n" in name or '"' in name or name.startswith(("put ", "value(")):
            advice = "give the name of a file, or pipe the content into this command"
            raise Failed(f"FILE looks like the content of a file ({error.strerror}): {advice}") from None
        raise


def as_text(data: bytes, name: str) -> str:
    try:
        return decode_text(data)
    except ValueError as error:
        raise Failed(f"{name}: {error}") from None


def standard_input() -> IO[bytes]:
    if sys.stdin is None:
        raise Failed("standard input is closed")
    return sys.stdin.buffer


def source(name: str) -> str:
    """The name of a file for messages."""
    return "standard input" if name == "-" else name
