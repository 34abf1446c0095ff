"""The formats of LMDB's files, and the engine (the LMDB version bundled in py-lmdb) that opens each.

A store has the format of LMDB 0.9, because lmdb_pages.py reads its pages. py-lmdb 3 also has the engine of LMDB 1.0,
and raftkv 0.1.0 used whichever engine was the default. A file of LMDB 1.0 can be read, and is converted before it is
written (lmdb_keyspace.py). A file in any other format is refused as Unsupported and not as Corruption, so that no
repair is attempted (docs/contributing/decisions/0010-checksums-of-lmdb-pages.md).
"""

import os
import struct
from typing import Any, Final, NamedTuple

import lmdb

from raftkv.errors import Unsupported
from raftkv.server.store.keyspace.lmdb_pages import MAGIC, PAGE_SIZES


class Format(NamedTuple):
    """What a meta page says about its file."""

    header_bytes: int  # The size of the page header, which precedes the magic number.
    version: int


LMDB_0_9: Final = Format(16, 1)
LMDB_1_0: Final = Format(24, 3)

_ENGINES: Final = {LMDB_0_9: (0, 9), LMDB_1_0: (1, 0)}
_START_BYTES: Final = 64  # The magic number and the version lie within this many bytes from the start of a meta page.
_MAGIC_AND_VERSION: Final = struct.Struct("<II")


def format_of(path: str) -> Format:
    """The format of a file.

    Returns LMDB_0_9 if the file is missing, empty or damaged. Opening the file then shows which of these it is. Raises
    OSError.
    """
    try:
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return LMDB_0_9
    try:
        first = _format_at(file, 0)
        second = next(filter(None, (_format_at(file, offset) for offset in PAGE_SIZES)), None)
    finally:
        os.close(file)
    # Both meta pages of an intact file have the same format. If they disagree, one of them is damaged.
    found = {each for each in (first, second) if each is not None}
    return found.pop() if len(found) == 1 else LMDB_0_9


def _format_at(file: int, offset: int) -> Format | None:
    """The format of the meta page at `offset`. None if no meta page starts there."""
    start = os.pread(file, _START_BYTES, offset)
    for header_bytes in range(0, len(start) - _MAGIC_AND_VERSION.size + 1, 4):
        magic, version = _MAGIC_AND_VERSION.unpack_from(start, header_bytes)
        if magic == MAGIC:
            return Format(header_bytes, version)
    return None


def engine_options(path: str, file_format: Format) -> dict[str, Any]:
    """The arguments that make `lmdb.open` use the LMDB version that can read this format. Raises Unsupported."""
    if file_format not in _ENGINES:
        raise Unsupported(
            f"{path} has a format of LMDB that this version of raftkv does not know (data version "
            f"{file_format.version}, page headers of {file_format.header_bytes} bytes). The file is unchanged: "
            "use the version of raftkv that wrote it, on the same kind of machine"
        )
    major, minor = engine = _ENGINES[file_format]
    try:
        options = {"lib_version": major}
        found = lmdb.version(**options)[:2]
    except (TypeError, lmdb.Error):
        # py-lmdb offers no choice of LMDB version if it is older than 3, or was built with the system's LMDB.
        options, found = {}, lmdb.version()[:2]
    if found != engine:
        raise Unsupported(
            f"{path} needs LMDB {major}.{minor}, which the installed package lmdb {lmdb.__version__} does not have."
            f" Nothing was changed: pip install --force-reinstall 'lmdb==3.*'"
        )
    return options
