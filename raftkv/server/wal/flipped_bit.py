"""Repairs a frame of the log in which one bit has flipped. Sans-IO.

The bit is located with the frame's CRC-32. The longer the frame, the more often other damage looks like a flipped bit:
at 16 KiB, in one of 32,000 cases. So frames of that size or more have a second checksum, which must match afterwards.
"""

from typing import Final

from raftkv.server.support.flipped_bits import find, flip
from raftkv.server.wal import frame

FRAME_BYTES_MAX: Final = 8 * 1024 * 1024
"""The largest frame that is repaired. A larger one would take seconds."""

_CHECKSUM_AT: Final = frame.HEADER_BYTES - 4


def repaired(data: memoryview, offset: int) -> bytes | None:
    """The frame at `offset` with one bit flipped back, or None if no single bit repairs it."""
    if len(data) < offset + frame.HEADER_BYTES or not any(data[offset : offset + len(frame.MAGIC)]):
        return None
    damaged = bytes(data[offset : offset + FRAME_BYTES_MAX])
    whole = _with_other_body(damaged, offset) or _with_other_header(damaged, offset)
    return whole if whole is not None and frame.has_no_other_damage(whole) else None


def _with_other_header(damaged: bytes, offset: int) -> bytes | None:
    """Repair the header by flipping each of its bits in turn.

    A flipped bit in the body can be computed from the checksum. That fails for the header, because the bit may be in
    the length field, and then it is unknown which bytes the checksum covers.
    """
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
