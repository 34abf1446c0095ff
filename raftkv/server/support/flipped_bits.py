"""Finds a single flipped bit from the difference between the expected and the actual CRC-32.

CRC-32 is linear: a flipped bit changes the checksum by a value that depends only on its distance from the end. So the
difference is traced backwards through the data until it equals the value of a single bit. Other damage is mistaken for
a flipped bit with a probability of 2**-32 per bit of the data.
"""

from typing import Final
from zlib import crc32

_POLYNOMIAL: Final = 0xEDB88320


def _table() -> list[int]:
    """The standard CRC-32 look-up table, with one entry for each byte value."""
    values = []
    for value in range(256):
        for _ in range(8):
            value = value >> 1 ^ (_POLYNOMIAL if value & 1 else 0)
        values.append(value)
    return values


_TABLE: Final = _table()
_BY_HIGHEST_BYTE: Final = {value >> 24: index for index, value in enumerate(_TABLE)}
_BIT_OF: Final = {_TABLE[1 << bit]: bit for bit in range(8)}


def find(difference: int, size_bytes: int) -> int | None:
    """The bit whose flip changes the checksum of `size_bytes` bytes by `difference`, or None if there is none."""
    for position in range(size_bytes - 1, -1, -1):
        bit = _BIT_OF.get(difference)
        if bit is not None:
            return 8 * position + bit
        # Move one byte towards the start of the data, by reversing one CRC step whose input byte is zero.
        index = _BY_HIGHEST_BYTE[difference >> 24]
        difference = (difference ^ _TABLE[index]) << 8 & 0xFFFFFFFF | index
    return None


def flip(data: bytes, bit: int) -> bytes:
    """`data` with one bit changed."""
    changed = bytearray(data)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


assert len(_BY_HIGHEST_BYTE) == 256, "the highest byte of an entry of the table names it"
assert crc32(b"\x01") ^ crc32(b"\x00") == _TABLE[1], "this is the CRC-32 of zlib"

__all__ = ["find", "flip"]
