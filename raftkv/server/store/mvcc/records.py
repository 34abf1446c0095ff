"""The binary format of one event.

A put or delete packs it once. The tables HEAD (current keys) and LOG (history) and the store's checksum all use it.

    revision u64, sub u32, kind u8, create_revision u64, version u64, lease i64, key length u32, key, value

Numbers are big-endian, so that the first 12 bytes order the events: they are the position in LOG. The first 13 bytes
(position and kind) serve as a *pointer* to the event. A tombstone has no value, and its create_revision, version and
lease are 0. The format is used on disk and in snapshots.
"""

import struct
from typing import Any, Final

from raftkv.common.units import Revision

PUT_EVENT: Final = 0
DELETE_EVENT: Final = 1

HEADER: Final = struct.Struct(">QIBQQqI")
HEADER_BYTES: Final = 41
POSITION: Final = struct.Struct(">QI")
POSITION_BYTES: Final = 12
POINTER_BYTES: Final = POSITION_BYTES + 1
GENERATION: Final = struct.Struct(">QQq")
"""The layout of create_revision, version and lease. They follow the first POINTER_BYTES bytes of a record."""

assert (HEADER.size, POSITION.size) == (HEADER_BYTES, POSITION_BYTES), "the format on disk is fixed"

unpack_header: Final = HEADER.unpack_from

_unpack_u64: Final = struct.Struct(">Q").unpack_from
_unpack_i64: Final = struct.Struct(">q").unpack_from
_unpack_u32: Final = struct.Struct(">I").unpack_from
_VERSION_OFFSET: Final = 21
_LEASE_OFFSET: Final = 29
_KEY_LENGTH_OFFSET: Final = 37


def revision_of(record: bytes) -> int:
    """The mod_revision of a record."""
    revision: int = _unpack_u64(record)[0]
    return revision


def create_revision_of(record: bytes) -> Revision:
    create_revision: int = _unpack_u64(record, POINTER_BYTES)[0]
    return create_revision


def version_of(record: bytes) -> int:
    version: int = _unpack_u64(record, _VERSION_OFFSET)[0]
    return version


def lease_of(record: bytes) -> int:
    lease: int = _unpack_i64(record, _LEASE_OFFSET)[0]
    return lease


def key_of(record: bytes) -> bytes:
    key_bytes: int = _unpack_u32(record, _KEY_LENGTH_OFFSET)[0]
    return record[HEADER_BYTES : HEADER_BYTES + key_bytes]


def value_of(record: bytes) -> bytes:
    key_bytes: int = _unpack_u32(record, _KEY_LENGTH_OFFSET)[0]
    return record[HEADER_BYTES + key_bytes :]


def without_value(record: bytes) -> bytes:
    """The record of the same event with an empty value."""
    key_bytes: int = _unpack_u32(record, _KEY_LENGTH_OFFSET)[0]
    return record[: HEADER_BYTES + key_bytes]


def key_value(record: bytes) -> list[Any]:
    """A key-value as in answers: [key, create_revision, mod_revision, version, lease, value]."""
    revision, _, kind, create_revision, version, lease, key_bytes = unpack_header(record)
    assert kind == PUT_EVENT, "a tombstone has no key-value"
    value_start: int = HEADER_BYTES + key_bytes
    return [record[HEADER_BYTES:value_start], create_revision, revision, version, lease, record[value_start:]]
