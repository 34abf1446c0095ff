"""What the command line reads: files and standard input, as bytes or as text.

Text is decoded in the forms in which editors save it (raftkv/common/text_files.py). The size limits here only protect
this process from huge input; the cluster enforces the real limits.
"""

import sys
from contextlib import nullcontext
from io import BufferedIOBase
from typing import Callable, Iterable, Iterator, cast

from raftkv.common.input_text import BYTE_ORDER_MARK
from raftkv.common.text_files import decode_chunks, decode_text, refuse_nul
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
    """The commands or the script in a file, or in standard input for `-`. Raises Failed and OSError."""
    return as_text(read_bytes(name, bytes_max=bytes_max), source(name))


def read_typed_line() -> str:
    """The next line that a user types; empty at the end of the input. Raises Failed."""
    data = standard_input().readline(LINE_BYTES_MAX + 1)
    if len(data) > LINE_BYTES_MAX:
        raise Failed(f"{source('-')} has a line of more than {LINE_BYTES_MAX} bytes, the maximum")
    return as_text(data, source("-"))


def read_first_line() -> str | None:
    """The first line of standard input, whatever follows it; None if the input is empty. Raises Failed."""
    _, line = next(as_lines(standard_input().readline, source("-")), (0, None))
    return line


def read_lines(name: str = "-") -> Iterator[tuple[int, str]]:
    """The numbered lines of a file of any size, or of standard input for `-`. Raises Failed and OSError."""
    with nullcontext(standard_input()) if name == "-" else open_file(name) as file:
        yield from as_lines(file.read1, source(name))


def as_lines(read: Callable[[int], bytes], name: str) -> Iterator[tuple[int, str]]:
    try:
        texts = decode_chunks(iter(lambda: read(CHUNK_BYTES), b""))
        for number, line in enumerate(split_lines(texts, LONG_LINE_CHARACTERS_MAX), 1):
            yield number, refuse_nul(line, number).removeprefix(BYTE_ORDER_MARK)
    except ValueError as error:
        raise Failed(f"{name}: {error}") from None


def split_lines(texts: Iterable[str], characters_max: int) -> Iterator[str]:
    """The lines of a text that comes in pieces, without their ends. Raises ValueError for one that is too long."""
    number, pieces, length = 1, list[str](), 0
    for text in texts:
        for index, piece in enumerate(text.split("\n")):
            if index:
                yield "".join(pieces)
                number, pieces, length = number + 1, [], 0
            pieces.append(piece)
            length += len(piece)
            if length > characters_max:
                raise ValueError(f"line {number} has more than {characters_max} characters, the maximum")
    if length:
        yield "".join(pieces)


def open_file(name: str) -> BufferedIOBase:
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
        return refuse_nul(decode_text(data))
    except ValueError as error:
        raise Failed(f"{name}: {error}") from None


def standard_input() -> BufferedIOBase:
    if sys.stdin is None:
        raise Failed("standard input is closed")
    return cast(BufferedIOBase, sys.stdin.buffer)


def source(name: str) -> str:
    """The name of a file for messages."""
    return "standard input" if name == "-" else name
