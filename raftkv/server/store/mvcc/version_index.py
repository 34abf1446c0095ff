"""Records of the table PAST: an index that finds the superseded versions and tombstones of a key in LOG.

LOG is the table of all events; a *pointer* is an event's position there plus its kind (records.py). The pointers of a
key that were committed together share a record. Its key is the encoded user key plus the position of the oldest
pointer; its value is the pointers in ascending order. One floor look-up and one bisection find the version at a
revision. So a range at an old revision needs one look-up per key that has changed since, not a scan of the history.

The encoding preserves the order of user keys: a zero byte becomes 00 ff, and 00 01 ends the key. An encoded key longer
than PLAIN_KEY_BYTES is truncated there and followed by a digest, and the value starts with the whole key. Keys that
share such a prefix are ordered by digest, so readers must sort them.
"""

import struct
from bisect import bisect_left
from hashlib import blake2b
from typing import Final, Iterator, Mapping, Sequence

from raftkv.server.store.keyspace.keyspace import SHARED_KEY_BYTES, Item
from raftkv.server.store.mvcc.records import POINTER_BYTES, POSITION, POSITION_BYTES

PLAIN_KEY_BYTES: Final = 448
_DIGEST_BYTES: Final = 16
_LONG_KEY_BYTES: Final = PLAIN_KEY_BYTES + _DIGEST_BYTES
_POINTERS_MAX: Final = 100  # A record with this many pointers has about 1.3 KB, so it needs no LMDB overflow page.
_U32: Final = struct.Struct(">I")

assert _LONG_KEY_BYTES + POSITION_BYTES < SHARED_KEY_BYTES, "records of PAST are never shared"

LAST_POSITION: Final = b"\xff" * POSITION_BYTES


def encode_key(key: bytes) -> bytes:
    """Encode a user key. In the table PAST, a record's key is this encoding followed by an event's position."""
    encoded = key.replace(b"\0", b"\0\xff") + b"\0\1"
    if len(encoded) <= PLAIN_KEY_BYTES:
        return encoded
    return encoded[:PLAIN_KEY_BYTES] + blake2b(key, digest_size=_DIGEST_BYTES).digest()


def seek_key(key: bytes) -> bytes:
    """The position to start searching for `key` and later keys.

    Long keys are truncated in the table. So the search also finds smaller keys that have the same truncated prefix.
    """
    return (key.replace(b"\0", b"\0\xff") + b"\0\1")[:PLAIN_KEY_BYTES]


def is_long(encoded: bytes) -> bool:
    return len(encoded) == _LONG_KEY_BYTES


def decode_item(item: Item) -> tuple[bytes, bytes]:
    """The user key that a record of the version index belongs to, both plain and encoded."""
    encoded = item[0][:-POSITION_BYTES]
    if is_long(encoded):
        (key_bytes,) = _U32.unpack_from(item[1])
        return item[1][_U32.size : _U32.size + key_bytes], encoded
    assert encoded.endswith(b"\0\1"), "a short key is stored whole"
    return encoded[:-2].replace(b"\0\xff", b"\0"), encoded


def pack_pointers(key: bytes, pointers: Sequence[bytes]) -> Iterator[Item]:
    """Build the PAST records for one key from the pointers to its old versions, oldest first."""
    encoded = encode_key(key)
    head = _U32.pack(len(key)) + key if is_long(encoded) else b""
    for start in range(0, len(pointers), _POINTERS_MAX):
        chosen = pointers[start : start + _POINTERS_MAX]
        yield encoded + chosen[0][:POSITION_BYTES], head + b"".join(chosen)


def pack_all_pointers(keys: Sequence[bytes], past: Mapping[bytes, bytes | list[bytes]]) -> list[Item]:
    """Build the records of the version index (table PAST) for all `keys`.

    `past` maps a key to the position of its old version in the history, or to a list of such positions.
    """
    items: list[Item] = []
    for key in keys:
        held = past.get(key)
        if held is None:
            continue
        # Nearly all keys are short and have one record. That record is built inline, because function calls would cost
        # more than the work itself.
        encoded = key.replace(b"\0", b"\0\xff") + b"\0\1"
        if len(encoded) <= PLAIN_KEY_BYTES and type(held) is bytes:
            items.append((encoded + held[:POSITION_BYTES], held))
        elif len(encoded) <= PLAIN_KEY_BYTES and len(held) <= _POINTERS_MAX:
            items.append((encoded + held[0][:POSITION_BYTES], b"".join(held)))  # type: ignore[arg-type, index]
        else:
            items += pack_pointers(key, held if isinstance(held, list) else [held])
    return items


def unpack_pointers(item: Item) -> tuple[bytes, list[bytes]]:
    """Split a record of the version index into its header and its pointers to old versions.

    The header is empty unless the user key is too long for the table's key. It then holds the whole user key.
    """
    value = item[1]
    start = _U32.size + _U32.unpack_from(value)[0] if is_long(item[0][:-POSITION_BYTES]) else 0
    return value[:start], [value[offset : offset + POINTER_BYTES] for offset in range(start, len(value), POINTER_BYTES)]


def newest_pointer(item: Item, revision: int) -> bytes:
    """The newest pointer in a PAST record whose revision is at most `revision`. The record must have one."""
    found = newest_of(unpack_pointers(item)[1], revision)
    assert found is not None, "the record was found by its oldest pointer"
    return found


def newest_of(pointers: Sequence[bytes], revision: int) -> bytes | None:
    """The newest of `pointers` whose revision is at most `revision`, or None. `pointers` must be sorted."""
    position = bisect_left(pointers, POSITION.pack(revision + 1, 0))
    return pointers[position - 1] if position else None
