"""Encodes a long response to a transaction or a delete in steps, as a list of byte strings.

As one message, a response of 40 MiB would be copied six times, and its key-values could block the event loop for a
second. Each message is written as a shell, which has all fields but the long list, followed by the items of that list.
"""

from typing import Any, Final, Protocol, Sequence

from google.protobuf.message import Message

from raftkv.common.varints import varint
from raftkv.server.protocols.budgets.answers import AnswerHolder
from raftkv.server.protocols.etcd.translate.long_ranges import KEYS_PER_TURN
from raftkv.server.protocols.etcd.translate.responses import HeaderIds, fill_key_value, stamp
from raftkv.server.store.answer_size import ITEM_BYTES
from raftkv.server.store.steps import Steps
from raftkv.wire.commands import DELETE_RANGE, PUT, RANGE, TXN, Answer
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.layouts import DeleteAnswer, Header, KeyValueFields, PutAnswer, RangeAnswer, TxnAnswer, view

STEP_BYTES: Final = 1024 * 1024
# Each key-value and each operation counts as this many bytes beside its data, so that KEYS_PER_TURN fill a step.
_ITEM_STEP_BYTES: Final = STEP_BYTES // KEYS_PER_TURN
_JOINED_BYTES: Final = 64 * 1024  # Shorter parts are joined, because each part is a write to the socket.
_OPERATIONS: Final = {
    RANGE: "response_range",
    PUT: "response_put",
    DELETE_RANGE: "response_delete_range",
    TXN: "response_txn",
}


class Encoding(Protocol):
    """Protobuf or JSON. `field` names a list of the message `shell`."""

    def key_values(self, shell: Message, field: str, key_values: Sequence[Any]) -> bytes:
        """Encode key-values as consecutive items of the list."""
        ...

    def operation(self, name: str, parts: list[bytes]) -> list[bytes]:
        """Turn an encoded response into an item of a transaction's `responses`, in the ResponseOp's field `name`."""
        ...

    def message(self, shell: Message, field: str, items: list[list[bytes]]) -> list[bytes]:
        """Encode the message with these encoded items in its list."""
        ...


class ProtobufEncoding:
    """The Encoding of gRPC. Protobuf allows the fields of a message in any order."""

    def key_values(self, shell: Message, field: str, key_values: Sequence[Any]) -> bytes:
        part = type(shell)()
        add = getattr(part, field).add
        for items in key_values:
            fill_key_value(add(), items)
        return part.SerializeToString()

    def operation(self, name: str, parts: list[bytes]) -> list[bytes]:
        size_bytes = sum(map(len, parts))
        inner = _field_head(rpc.ResponseOp, name, size_bytes)
        return [_field_head(rpc.TxnResponse, "responses", len(inner) + size_bytes) + inner, *parts]

    def message(self, shell: Message, field: str, items: list[list[bytes]]) -> list[bytes]:
        return [shell.SerializeToString(), *(part for item in items for part in item)]


PROTOBUF: Final = ProtobufEncoding()


def _field_head(kind: type[Message], name: str, size_bytes: int) -> bytes:
    """The tag and the length that precede an embedded message."""
    return varint(kind.DESCRIPTOR.fields_by_name[name].number << 3 | 2) + varint(size_bytes)


def size_of(kind: int, answer: Answer) -> tuple[int, int]:
    """The number of key-values in an answer or in a response of a transaction, and the size of their data."""
    found: Sequence[Any]
    if kind == PUT:
        _, _, previous = answer  # PutAnswer
        found = () if previous is None else (previous,)
    elif kind == RANGE:
        found = RangeAnswer(*answer).kvs
    elif kind == DELETE_RANGE:
        found = DeleteAnswer(*answer).previous
    else:
        sizes = [size_of(response[0], response) for response in view(TxnAnswer, answer).responses]
        return sum(count for count, _ in sizes), sum(data_bytes for _, data_bytes in sizes)
    return len(found), sum([len(key) + len(value) for key, _, _, _, _, value in found])  # KeyValueFields


def long_answer(kind: int, answer: Answer, ids: HeaderIds, encoding: Encoding) -> "LongAnswer | None":
    """Start to encode the answer to a TXN, READ_TXN or DELETE_RANGE. None if it is short enough for one step."""
    count, data_bytes = size_of(kind, answer)
    if data_bytes + count * _ITEM_STEP_BYTES <= STEP_BYTES:
        return None
    return LongAnswer(kind, answer, ids, encoding, 2 * data_bytes + count * ITEM_BYTES)


class LongAnswer(AnswerHolder):
    """A response that is being encoded. Until it is complete, it holds the memory of the answer and of its parts."""

    def __init__(self, kind: int, answer: Answer, ids: HeaderIds, encoding: Encoding, held_bytes: int) -> None:
        self._encoding = encoding
        self._held_bytes = held_bytes
        self._step_bytes = 0
        self._steps = self._parts(kind, answer, ids)

    def step(self) -> list[bytes] | None:
        """Continue for a few milliseconds. Returns the encoded response once it is complete."""
        try:
            return next(self._steps)
        except StopIteration as end:
            self._held_bytes = 0
            parts: list[bytes] = end.value
            return parts

    def cancel(self) -> None:
        """Free the answer, because nobody waits for it any more."""
        self._steps.close()
        self._held_bytes = 0

    @property
    def unread_bytes(self) -> int:
        return self._held_bytes

    def end_unread(self) -> None:
        """Do nothing, because the client cannot read the response yet."""

    def _parts(self, kind: int, answer: Answer, ids: HeaderIds) -> Steps[list[bytes]]:
        parts: list[bytes] = []
        short = bytearray()
        for part in (yield from self._response(kind, answer, ids)):
            if len(part) < _JOINED_BYTES:
                short += part
            if short and max(len(short), len(part)) >= _JOINED_BYTES:
                parts.append(bytes(short))
                short.clear()
            if len(part) >= _JOINED_BYTES:
                parts.append(part)
        return [*parts, bytes(short)] if short else parts

    def _response(self, kind: int, answer: Answer, ids: HeaderIds | None) -> Steps[list[bytes]]:
        """`ids` is None for an operation of a transaction, whose header is as in responses.py."""
        shell: Any
        items: list[list[bytes]] = []
        if kind == PUT:
            shell, field = rpc.PutResponse(), ""
            put = view(PutAnswer, answer)
            if put.previous is not None:
                fill_key_value(shell.prev_kv, put.previous)
                self._step_bytes += len(KeyValueFields(*put.previous).value)
        elif kind == RANGE:
            page = view(RangeAnswer, answer)
            shell, field = rpc.RangeResponse(more=page.more, count=page.total), "kvs"
            items = yield from self._key_values(shell, field, page.kvs)
        elif kind == DELETE_RANGE:
            deletion = view(DeleteAnswer, answer)
            shell, field = rpc.DeleteRangeResponse(deleted=deletion.deleted), "prev_kvs"
            items = yield from self._key_values(shell, field, deletion.previous)
        else:
            txn = view(TxnAnswer, answer)
            shell, field = rpc.TxnResponse(succeeded=txn.succeeded), "responses"
            for response in txn.responses:
                parts = yield from self._response(response[0], response, None)
                items.append(self._encoding.operation(_OPERATIONS[response[0]], parts))
        if ids is not None:
            stamp(shell.header, ids, view(Header, answer).revision)
        elif kind == TXN:
            shell.header.SetInParent()
        else:
            shell.header.revision = view(Header, answer).revision
        self._step_bytes += _ITEM_STEP_BYTES
        if self._step_bytes >= STEP_BYTES:
            self._step_bytes = 0
            yield
        return self._encoding.message(shell, field, items)

    def _key_values(self, shell: Message, field: str, key_values: Sequence[Any]) -> Steps[list[list[bytes]]]:
        items: list[list[bytes]] = []
        start = 0
        for end, found in enumerate(key_values, 1):
            self._step_bytes += len(found[0]) + len(found[5]) + _ITEM_STEP_BYTES
            if self._step_bytes >= STEP_BYTES or end == len(key_values):
                items.append([self._encoding.key_values(shell, field, key_values[start:end])])
                start = end
            if self._step_bytes >= STEP_BYTES:
                self._step_bytes = 0
                yield
        return items
