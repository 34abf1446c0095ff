"""Encodes values and lists of keys as TCPStore's protocol does."""

import struct
from typing import Sequence


def text(value: bytes) -> bytes:
    return struct.pack("<Q", len(value)) + value


def many(values: Sequence[bytes]) -> bytes:
    return b"".join(map(text, values))


def counted(keys: Sequence[bytes]) -> bytes:
    return struct.pack("<Q", len(keys)) + many(keys)
