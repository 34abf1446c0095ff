"""Counts the items (fields and list elements) of a request of etcd's API before it is decoded.

A request of two megabytes can consist of a million empty messages. To decode them takes 100 MB of memory, and in JSON
several seconds.
"""

from contextlib import suppress
from typing import Any, Final, Mapping

from google.protobuf.descriptor import FieldDescriptor

from raftkv.common.limits import KIB, Limits
from raftkv.errors import RaftKVError, RequestTooLarge, TooManyOperations
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.request_items import request_items_max

SMALL_BYTES: Final = 32 * KIB  # A message up to this size is not checked, because it is cheap to decode.
_DEPTH_MAX: Final = 100  # The decoder refuses deeper nesting.
_BYTES_OR_TEXT: Final = (FieldDescriptor.TYPE_BYTES, FieldDescriptor.TYPE_STRING)
_NOTHING: Final[Mapping[int, Any]] = {}

_tables: dict[str, dict[int, Any]] = {}


def message_bytes_max(limits: Limits) -> int:
    """Largest request message in protobuf. As in etcd, it may exceed the request limit by 512 KiB."""
    return limits.request_bytes_max + 512 * KIB


def check_items(data: bytes, request_type: Any, limits: Limits) -> None:
    """Raises TooManyOperations or RequestTooLarge if a protobuf message has more fields than any valid request."""
    if len(data) > SMALL_BYTES and _has_more(data, request_type.DESCRIPTOR, request_items_max(limits)):
        raise _refusal(request_type)


def check_json_items(data: bytes, request_type: Any, limits: Limits) -> None:
    """Refuse a JSON request with too many fields and list elements, without decoding it.

    Their number is estimated by counting commas and opening brackets, which base64 values never contain.
    """
    if len(data) > SMALL_BYTES and sum(map(data.count, (b",", b"{", b"["))) > request_items_max(limits):
        raise _refusal(request_type)


def _refusal(request_type: Any) -> RaftKVError:
    return TooManyOperations() if request_type is rpc.TxnRequest else RequestTooLarge()


def _table(descriptor: Any) -> dict[int, Any]:
    """Map the field numbers of a message type to what the fields contain.

    A nested message maps to its descriptor, and a numeric field to _NOTHING. Bytes and text fields are left out.
    """
    table = _tables.get(descriptor.full_name)
    if table is None:
        table = _tables[descriptor.full_name] = {}
        for field in descriptor.fields:
            if field.type not in _BYTES_OR_TEXT:
                table[field.number] = field.message_type or _NOTHING
    return table


def _has_more(data: bytes, descriptor: Any, items_max: int) -> bool:
    """Whether the message has more than `items_max` items.

    A malformed part is counted up to its error, and the other parts in full, because the decoder may read them first.
    """
    parts = [(0, len(data), descriptor)]
    while parts:
        position, end, descriptor = parts.pop()
        table, groups = _table(descriptor), 0
        with suppress(IndexError):
            while position < end:
                tag = data[position]
                position += 1
                if tag >= 0x80:
                    tag, position = _varint(data, position - 1)
                items_max -= 1
                if items_max < 0:
                    return True
                kind = tag & 7
                if kind == 0:
                    _, position = _varint(data, position)
                elif kind == 2:
                    size = data[position]
                    position += 1
                    if not size:
                        continue
                    if size >= 0x80:
                        size, position = _varint(data, position - 1)
                    if position + size > end:
                        break
                    inner = table.get(tag >> 3)
                    if inner is _NOTHING:
                        items_max -= size  # Each byte of a packed field may be one number.
                    elif inner is not None:
                        parts.append((position, position + size, inner))
                    position += size
                elif kind in (1, 5):
                    position += 8 if kind == 1 else 4
                elif kind in (3, 4) and groups <= _DEPTH_MAX:  # These begin and end a group, which the decoder skips.
                    groups += 1 if kind == 3 else -1
                else:
                    break
    return items_max < 0


def _varint(data: bytes, position: int) -> tuple[int, int]:
    value = shift = 0
    while True:
        byte = data[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, position
        shift += 7
        if shift > 63:
            raise IndexError("no varint")
