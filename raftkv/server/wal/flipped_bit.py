"""Repairs a frame of the log in which one bit has flipped. Sans-IO.

Other damage looks like a flipped bit, too, in one case of 32,000 with 16 KiB. That is why long frames have a second
checksum, which must be right afterwards.
"""

from typing import Final

from raftkv.server.support.flipped_bits import find, flip
from raftkv.server.wal import frame

FRAME_BYTES_MAX: Final = 8 * 1024 * 1024
"""Longer ones would take seconds."""

_CHECKSUM_AT: Final = frame.HEADER_BYTES - 4


def repaired(data: memoryview, offset: int) -> bytes | None:
    """The whole frame at `offset` with one bit flipped back; None if that does not make it good."""
    if len(data) < offset + frame.HEADER_BYTES or not any(data[offset : offset + len(frame.MAGIC)]):
        return None
    damaged = bytes(data[offset : offset + FRAME_BYTES_MAX])
    whole = _with_other_body(damaged, offset) or _with_other_header(damaged, offset)
    return whole if whole is not None and frame.has_no_other_damage(whole) else None


def _with_other_header(damaged: bytes, offset: int) -> bytes | None:
    """Each bit of the header is tried: a wrong length also moves the end."""
    for bit in range(8 * frame.HEADER_BYTES):
        candidate = flip(damaged[: frame.HEADER_BYTES], bit)
        end = frame.end_of(candidate, offset)
        if end is not None and end <= len(damaged):
            whole = candidate + damaged[frame.HEADER_BYTES : end]
            if frame.has_right_checksum(whole):
                return whole
    return None


def _with_other_body(damaged: bytes, offset: int) -> bytes | None:
    end = frame.end_of(damaged, offset)
    if end is None or end > len(damaged):
        return None
    whole = damaged[:end]
    difference = frame.checksum_of(whole) ^ int.from_bytes(whole[_CHECKSUM_AT : frame.HEADER_BYTES], "little")
    bit = find(difference, end - frame.HEADER_BYTES)
    return None if bit is None else flip(whole, 8 * frame.HEADER_BYTES + bit)
