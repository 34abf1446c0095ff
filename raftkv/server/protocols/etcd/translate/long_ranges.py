"""Ranges that are longer than one answer of raftkv: read in pages, encoded in steps, and sent as one message.

raftkv cuts an answer at `range_reply_bytes_max` and sets `more`. etcd cuts only at the limit in the request, so its
clients ignore `more` unless they set a limit. The handler therefore reads the following pages itself, at the same
revision. Encoding is split over several iterations of the event loop, so that other requests do not wait. The encoded
parts can be concatenated, in protobuf as well as in JSON.
"""

from typing import Any, Callable, Final, Sequence, TypeAlias

from raftkv.errors import RequestTooLarge
from raftkv.server.protocols.etcd.translate.responses import HeaderIds, fill_key_value, stamp
from raftkv.wire.commands import (
    SERIALIZABLE,
    SORT_ASCEND,
    SORT_DESCEND,
    SORT_KEY,
    SORT_NONE,
    UNCOUNTED,
    Answer,
    Command,
)
from raftkv.wire.etcd import rpc_pb2 as rpc

KEYS_PER_TURN: Final = 500  # Encoding this many keys takes one or two milliseconds.

EncodePart: TypeAlias = Callable[[Sequence[Any]], bytes]  # It encodes a slice of a range's key-values.


def next_page(command: Command, answer: Answer, *, serializable: bool = False) -> Command | None:
    """The RANGE command for the page after `answer`; None if the range is complete or the client's limit is reached.

    With `serializable`, the page is read without ReadIndex, even if the first page used it. Raises RequestTooLarge if
    the range is not sorted by key, because the start of the next page is then unknown.
    """
    _, flags, key, range_end, limit, revision, sort_order, sort_target, *bounds = command  # RangeCommand
    _, header_revision, kvs, more, _ = answer  # RangeAnswer
    if not more or 0 < limit <= len(kvs):
        return None
    if sort_target != SORT_KEY:
        raise RequestTooLarge("a range that is not sorted by key must fit into one answer: set a limit")
    assert kvs, "a range that is cut has at least one key"
    last = kvs[-1][0]
    if sort_order == SORT_DESCEND:
        range_end = last
    else:
        assert sort_order in (SORT_NONE, SORT_ASCEND), "validated"
        key = last + b"\0"
    rest = limit - len(kvs) if limit > 0 else limit
    return [
        command[0],
        flags | UNCOUNTED | (SERIALIZABLE if serializable else 0),  # Only the first page counts the keys.
        key,
        range_end,
        rest,
        revision if revision > 0 else header_revision,
        sort_order,
        sort_target,
        *bounds,
    ]


class LongRange:
    """Builds the response to one range request from the pages in which the range is read.

    The revision and the count come from the first page, whose read counted the keys of the whole range.
    """

    def __init__(self, first: Answer, ids: HeaderIds, encode_part: EncodePart) -> None:
        self.head = rpc.RangeResponse(count=first[4])
        stamp(self.head.header, ids, first[1])
        self.parts: list[bytes] = []
        self.size_bytes = 0  # The total size of `parts`.
        self._encode_part = encode_part
        self._page: Sequence[Any] = ()
        self._encoded_count = 0

    def add_page(self, page: Answer) -> None:
        """Continue with the next page, once the previous one is encoded."""
        assert self._encoded_count >= len(self._page), "pages are encoded one after the other"
        self._page, self._encoded_count = page[2], 0
        self.head.more = page[3]

    def encode_some(self) -> bool:
        """Encode up to KEYS_PER_TURN key-values. Returns False when the page is complete."""
        some = self._page[self._encoded_count : self._encoded_count + KEYS_PER_TURN]
        if some:
            part = self._encode_part(some)
            self.parts.append(part)
            self.size_bytes += len(part)
            self._encoded_count += len(some)
        return self._encoded_count < len(self._page)


def protobuf_part(key_values: Sequence[Any]) -> bytes:
    """Encode key-values as a RangeResponse with only `kvs` set. Such parts can be concatenated."""
    response = rpc.RangeResponse()
    add = response.kvs.add
    for items in key_values:
        fill_key_value(add(), items)
    return response.SerializeToString()


def protobuf_parts(long_range: LongRange) -> list[bytes]:
    """The encoded RangeResponse, as a list of byte strings. Joining them would double the memory used."""
    return [long_range.head.SerializeToString(), *long_range.parts]
