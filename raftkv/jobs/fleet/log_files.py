"""Reads a piece of a job's log file, for a reader on this machine or on another one (log_transfer.py)."""

import os
import re
import stat
from typing import BinaryIO, Final, NamedTuple

from raftkv.common.limits import KIB

PIECE_BYTES: Final = 256 * KIB
PARTIAL: Final = "newer output may be missing, because the dispatcher has not finished its copy"

_NAME: Final = re.compile(r"[^/\0]+\.\d+(?:\.rank\d+)?\.(\d{1,19})\.log")


class Wanted(NamedTuple):
    """Where a piece begins: at the latest of the places that these fields give."""

    offset: int = 0
    lines: int | None = None
    """Only this many lines at the end of the file are wanted."""
    span_bytes: int | None = None
    """Only this many bytes at the end of the file are wanted."""


class Piece(NamedTuple):
    """At most PIECE_BYTES of a log file."""

    offset: int
    data: bytes
    size_bytes: int
    """The size of the whole file."""
    skipped_bytes: int = 0
    """How much `Wanted.span_bytes` has left out before the piece. With `Wanted.lines`, it is an upper bound."""
    is_partial: bool = False
    """The file is a copy that has not reached the end of its source."""

    @property
    def end(self) -> int:
        return self.offset + len(self.data)


def token_of(path: str) -> int:
    """The token of the claim that a log file is named after, or 0 if the path is not that of a log file."""
    found = _NAME.fullmatch(path.rpartition("/")[2])
    return int(found[1]) if found else 0


def read_piece(path: str, wanted: Wanted) -> Piece:
    """Read from a log file. Raises OSError, also for any other kind of file.

    Everybody who may write the queue can forge a path, so links are not followed and pipes are not waited for.
    """
    flags = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)
    if not token_of(path):
        raise OSError("this is not the name of a log file")
    with open(path, "rb", opener=lambda name, mode: os.open(name, mode | flags)) as file:
        found = os.fstat(file.fileno())
        if not stat.S_ISREG(found.st_mode):
            raise OSError("this is not a regular file")
        size = found.st_size
        offset = wanted.offset if wanted.offset <= size else 0  # the file was truncated, as logrotate does
        first = offset if wanted.span_bytes is None else max(offset, size - wanted.span_bytes)
        start = first if wanted.lines is None else _start_of_last_lines(file, first, size, wanted.lines)
        file.seek(start)
        return Piece(start, file.read(min(PIECE_BYTES, size - start)), size, first - offset if start == first else 0)


def _start_of_last_lines(file: BinaryIO, first: int, size: int, lines: int) -> int:
    """The offset of the last `lines` lines, or `first` if they begin before it."""
    if not lines:
        return size
    end = size - 1  # the last byte belongs to the last line, also if it is a newline
    while end > first:
        start = max(first, end - PIECE_BYTES)
        file.seek(start)
        block = file.read(end - start)
        if (count := block.count(b"\n")) >= lines:
            return start + len(block.rsplit(b"\n", lines)[0]) + 1
        end, lines = start, lines - count
    return first
