"""The small JSON files of a data directory. They are written durably, and a single flipped bit is corrected.

The JSON is followed by its CRC-32, encoded as 32 spaces and tabs, which the parsers of all versions skip. A file
without a checksum, or one that a person has edited, is read as it is.
"""

import contextlib
import json
import logging
import os
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from raftkv.server.support import system_calls
from raftkv.server.support.flipped_bits import find, flip
from raftkv.server.support.private_files import private

log = logging.getLogger("raftkv.repair")

_ZERO, _ONE = b"\t "
_BITS: Final = 32


def read(path: Path) -> Any:
    """Return the parsed file. Raises FileNotFoundError, or ValueError if the file cannot be parsed."""
    return json.loads(_repaired(path.read_bytes()))


def write(path: Path, content: object) -> None:
    """Replace the file atomically. After an OSError the file is unchanged, unless only the directory sync failed."""
    text = json.dumps(content, indent=1).encode()
    temporary = path.with_suffix(".tmp")
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        try:
            with open(temporary, "wb", opener=private) as file:
                file.write(text + _checksum(text))
                file.flush()
                system_calls.fsync(file.fileno())
            os.rename(temporary, path)
        except OSError:
            temporary.unlink(missing_ok=True)
            raise
        system_calls.fsync(directory)
    finally:
        os.close(directory)


def has_flipped_bit(path: Path) -> bool:
    """Whether `read` has to correct a bit of the file. Raises OSError."""
    data = path.read_bytes()
    text = _repaired(data)
    return data not in (text, text + _checksum(text))


def flip_back(path: Path) -> bool:
    """Rewrite the file if one of its bits has flipped, and return whether one had.

    No other process may write the file meanwhile. Raises OSError if the file cannot be read.
    """
    if not has_flipped_bit(path):
        return False
    log.error("flipped a bit of %s back: check the disk and the memory", path)
    with contextlib.suppress(OSError):  # If the disk is full, the next start tries again.
        write(path, read(path))
    return True


def _checksum(text: bytes) -> bytes:
    checksum = crc32(text)
    return b"\n" + bytes(_ONE if checksum >> bit & 1 else _ZERO for bit in range(_BITS))


def _repaired(data: bytes) -> bytes:
    """The JSON text with a flipped bit corrected. Returns `data` unchanged if the original cannot be determined."""
    text, digits = data[: -_BITS - 1], data[-_BITS:]
    if sum(digit not in (_ZERO, _ONE) for digit in digits) > 1:
        return data
    difference = crc32(text) ^ sum(1 << bit for bit, digit in enumerate(digits) if digit & _ONE)
    if difference.bit_count() <= 1:
        return text  # The text is intact; at most one digit of the checksum has changed.
    found = find(difference, len(text))
    return data if found is None else flip(text, found)
