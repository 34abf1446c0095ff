"""Finds the end of a request of the native protocol and counts its items, and buffers it until it is complete.

No request is decoded before that. A one-byte msgpack item can take 64 bytes of memory once decoded, and the header of
an array a megabyte. So decoding early would let a client tie up much memory and time without even logging in.
"""

from typing import Final

from raftkv.common.limits import KIB, Limits
from raftkv.errors import ProtocolError, RequestTooLarge
from raftkv.errors.base import how_to_raise
from raftkv.wire.request_items import native_items_max

OVERHEAD_BYTES: Final = 64 * KIB  # Room for the msgpack envelope of a request, which request_bytes_max does not count.

# The tables map msgpack's type bytes from 0xc0 to 0xdf to a size. In _FIXED it is the size of the value after the type
# byte. In the others it is the size of the length field.
_FIXED: Final = {
    0xC0: 0,
    0xC2: 0,
    0xC3: 0,
    0xCA: 4,
    0xCB: 8,
    0xCC: 1,
    0xCD: 2,
    0xCE: 4,
    0xCF: 8,
    0xD0: 1,
    0xD1: 2,
    0xD2: 4,
    0xD3: 8,
}
_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
_ARRAYS: Final = {0xDC: 2, 0xDD: 4}
_MAPS: Final = {0xDE: 2, 0xDF: 4}


class RequestPart:
    """The received bytes of one request. `add` finds the end of the request without decoding it."""

    __slots__ = ("_bytes_max", "_items_left", "_items_max", "_limits", "_position", "data")

    def __init__(self, limits: Limits) -> None:
        self.data = bytearray()
        self._limits = limits
        self._bytes_max = limits.frame_bytes_max + OVERHEAD_BYTES
        self._items_max = native_items_max(limits)
        self._items_left = 1  # The number of msgpack items still to scan. An array or map header adds to it.
        self._position = 0  # The offset of the next item. It may lie beyond the received bytes.

    def add(self, data: bytes | bytearray) -> bool:
        """Append `data`, and return whether the request is complete now.

        `data` may extend beyond the end of the request. Raises RequestTooLarge or ProtocolError.
        """
        self.data += data
        received, position, items_left = self.data, self._position, self._items_left
        size = len(received)
        while items_left and position < size:
            first = received[position]
            if first < 0x80 or first >= 0xE0:  # a small integer
                position += 1
                items_left -= 1
                continue
            # A short map (0x80), array (0x90) or string (0xa0) has its length in the type byte.
            if first < 0xC0:
                count = first & 0x1F if first >= 0xA0 else first & 0x0F
                position += 1
                if first >= 0xA0:
                    position += count
                    count = 0
                elif first < 0x90:
                    count *= 2
            elif first in _FIXED:
                position, count = position + 1 + _FIXED[first], 0
            else:
                length_bytes = _BYTES.get(first) or _ARRAYS.get(first) or _MAPS.get(first)
                if length_bytes is None:
                    raise ProtocolError(f"not a frame of this protocol: it has the type 0x{first:02x}")
                begins = position + 1 + length_bytes
                if begins > size:
                    break
                count = int.from_bytes(received[position + 1 : begins], "big")
                position = begins
                if first in _BYTES:
                    if count > self._limits.frame_bytes_max:
                        raise self._too_large()
                    position, count = position + count, 0
                elif first in _MAPS:
                    count *= 2
            items_left += count - 1
            self._items_max -= count
            if self._items_max < 0:
                raise RequestTooLarge("the request has too many items (fields and list elements): split it")
        self._position, self._items_left = position, items_left
        if max(position, size if items_left else 0) > self._bytes_max:
            raise self._too_large()
        return not items_left and position <= size

    def _too_large(self) -> RequestTooLarge:
        return RequestTooLarge(
            f"the request has more than {self._limits.request_bytes_max} bytes (request_bytes_max): split it; "
            + how_to_raise("request_bytes_max")
        )

    @property
    def end(self) -> int:
        """Where the request ends, once `add` has returned True."""
        return self._position
