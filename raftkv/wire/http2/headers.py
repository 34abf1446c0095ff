"""Header blocks (HPACK, RFC 7541): the decoder with its cache, and the encoder.

A gRPC client sends the same fields with each request, so its header blocks are the same few bytes of table indexes.
Decoded blocks are cached until the table changes. A block with a new deadline misses the cache, and the `hpack` library
would take 40 us for it. So this module has its own decoder, and uses only hpack's static table and Huffman decoder.

Encoded blocks do not use the dynamic table, so they are constants and depend on no state of the peer.
"""

from collections import deque
from typing import Callable, Final, Generic, TypeAlias, TypeVar

from hpack.exceptions import HPACKDecodingError
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

Field: TypeAlias = tuple[bytes, bytes]
Head = TypeVar("Head")

TABLE_BYTES_MAX: Final = 4096  # the default size of the dynamic table
FIELD_OVERHEAD_BYTES: Final = 32
CACHE_BYTES_MAX: Final = 64 * 1024  # This limits each connection's cache of decoded header blocks.
_CACHED_STRINGS_MAX: Final = 1024
_STATIC: Final[tuple[Field, ...]] = tuple(HeaderTable.STATIC_TABLE)


class HeaderError(Exception):
    """A header block cannot be decoded. The connection's later header blocks cannot be decoded either."""


class HeaderListTooLarge(HeaderError):
    """The fields of a block exceed the limit."""


class HeaderDecoder(Generic[Head]):
    """Decodes the header blocks of one connection.

    The result of `interpret` is cached and shared, so it must not be changed.
    """

    def __init__(self, interpret: Callable[[list[Field]], Head], list_bytes_max: int) -> None:
        self._interpret = interpret
        self._list_bytes_max = list_bytes_max
        self._table: deque[Field] = deque()  # newest first
        self._table_bytes = 0
        self._table_bytes_max = TABLE_BYTES_MAX
        self._cache: dict[bytes, Head] = {}
        self._cache_bytes = 0

    def decode(self, block: bytes) -> Head:
        """Decode a header block, and return what `interpret` makes of its fields. Raises HeaderError."""
        known = self._cache.get(block)
        if known is not None:
            return known
        fields, list_bytes, changed = self._decode(block)
        head = self._interpret(fields)
        if not changed:
            self._add_to_cache(block, head, len(block) + list_bytes)
        return head

    def _add_to_cache(self, block: bytes, head: Head, size_bytes: int) -> None:
        if size_bytes > CACHE_BYTES_MAX // 8:
            return
        if self._cache_bytes + size_bytes > CACHE_BYTES_MAX:
            self._clear_cache()  # This is cheap: header blocks that the client still uses are soon cached again.
        self._cache[block] = head
        self._cache_bytes += size_bytes

    def _clear_cache(self) -> None:
        self._cache.clear()
        self._cache_bytes = 0

    def _decode(self, block: bytes) -> tuple[list[Field], int, bool]:
        fields: list[Field] = []
        position, end = 0, len(block)
        left_bytes = self._list_bytes_max
        changed = False
        try:
            while position < end:
                first = block[position]
                if first & 0x80:  # an indexed field
                    index, position = (first & 0x7F, position + 1) if first != 0xFF else _integer(block, position, 0x7F)
                    field = self._field(index)
                elif first & 0xE0 == 0x20:  # a new size of the dynamic table
                    if fields:
                        raise HeaderError("a table size update after a field")
                    size_bytes, position = _integer(block, position, 0x1F)
                    changed = True
                    self._resize(size_bytes)
                    continue
                else:
                    mask = 0x3F if first & 0x40 else 0x0F
                    field, position = self._literal(block, position, mask)
                    if mask == 0x3F:
                        changed = True
                        self._insert(field)
                fields.append(field)
                left_bytes -= len(field[0]) + len(field[1]) + FIELD_OVERHEAD_BYTES
                if left_bytes < 0:
                    raise HeaderListTooLarge(f"the header fields have more than {self._list_bytes_max} bytes")
        except IndexError as error:
            raise HeaderError("the header block is truncated") from error
        return fields, self._list_bytes_max - left_bytes, changed

    def _field(self, index: int) -> Field:
        if 0 < index <= 61:
            return _STATIC[index - 1]
        if not 0 < index <= 61 + len(self._table):
            raise HeaderError(f"index {index} is not in the header table")
        return self._table[index - 62]

    def _literal(self, block: bytes, position: int, mask: int) -> tuple[Field, int]:
        index, position = _integer(block, position, mask)
        if index:
            name = self._field(index)[0]
        else:
            name, position = _string(block, position)
        value, position = _string(block, position)
        return (name, value), position

    def _insert(self, field: Field) -> None:
        self._clear_cache()  # An insertion shifts the dynamic table's indexes, which cached blocks refer to.
        size_bytes = len(field[0]) + len(field[1]) + FIELD_OVERHEAD_BYTES
        self._shrink(self._table_bytes_max - size_bytes)
        if size_bytes <= self._table_bytes_max:
            self._table.appendleft(field)
            self._table_bytes += size_bytes

    def _resize(self, size_bytes: int) -> None:
        if size_bytes > TABLE_BYTES_MAX:
            raise HeaderError("the table size exceeds the limit")
        self._clear_cache()
        self._table_bytes_max = size_bytes
        self._shrink(size_bytes)

    def _shrink(self, size_bytes: int) -> None:
        while self._table and self._table_bytes > size_bytes:
            name, value = self._table.pop()
            self._table_bytes -= len(name) + len(value) + FIELD_OVERHEAD_BYTES


def _integer(block: bytes, position: int, mask: int) -> tuple[int, int]:
    value = block[position] & mask
    position += 1
    if value < mask:
        return value, position
    shift = 0
    while True:
        byte = block[position]
        position += 1
        value += (byte & 0x7F) << shift
        if byte < 0x80:
            return value, position
        shift += 7
        if shift > 28:
            raise HeaderError("an integer is too large")


_strings: dict[bytes, bytes] = {}


def _string(block: bytes, position: int) -> tuple[bytes, int]:
    is_huffman = block[position] & 0x80
    length, position = _integer(block, position, 0x7F)
    raw = block[position : position + length]
    if len(raw) != length:
        raise HeaderError("the header block is truncated")
    position += length
    if not is_huffman:
        return raw, position
    text = _strings.get(raw)
    if text is None:
        try:
            text = bytes(decode_huffman(raw))
        except HPACKDecodingError as error:
            raise HeaderError("invalid Huffman code") from error
        if length < 64:  # Short strings are mostly field names, which repeat.
            if len(_strings) >= _CACHED_STRINGS_MAX:
                # All connections share the cache. Clearing it keeps one client's strings from occupying it forever.
                _strings.clear()
            _strings[raw] = text
    return text, position


def literal(name: bytes, value: bytes) -> bytes:
    """An encoded field that is not added to the dynamic table (RFC 7541, 6.2.2)."""
    return b"\x00" + _prefixed(name) + _prefixed(value)


def _prefixed(text: bytes) -> bytes:
    length = len(text)
    if length < 127:
        return bytes((length,)) + text
    encoded = bytearray((127,))
    length -= 127
    while length >= 128:
        encoded.append(length & 0x7F | 0x80)
        length >>= 7
    encoded.append(length)
    return bytes(encoded) + text


STATUS_200: Final = b"\x88"  # field 8 of the static table
# This byte sets the dynamic table's size to 0. It must precede the fields of a block (RFC 7541, 6.3).
NO_TABLE: Final = b"\x20"
