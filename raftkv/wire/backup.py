"""The trailer that the client appends to a downloaded database file to make a backup (see store/backup.py)."""

import struct
from typing import Final

MAGIC: Final = b"RKVBAK01"
TRAILER: Final = struct.Struct(">8sQ32s")
TRAILER_BYTES: Final = TRAILER.size


def trailer(size_bytes: int, sha256: bytes) -> bytes:
    """The backup trailer for a database file with this size and hash."""
    return TRAILER.pack(MAGIC, size_bytes, sha256)
