"""What the client's methods return: named tuples, built from the items of an answer.

Named tuples are built in a third of a dataclass's time, are immutable, and need no import that the command line would
have to wait for. KeyValue has its fields in the order of the wire (wire/commands.py), so `KeyValue(*items)` decodes it.
"""

import sys
from typing import Any, Callable, Final, NamedTuple, TypeAlias

from raftkv.common.units import NodeId, Revision
from raftkv.errors import LeaseNotFound, ProtocolError
from raftkv.wire.commands import DELETE_RANGE, PUT, RANGE, TXN, Answer, KeyValueItems


class KeyValue(NamedTuple):
    """One key at one revision, as in etcd."""

    key: bytes
    create_revision: Revision
    mod_revision: Revision
    version: int
    """The number of writes since the key was created; 1 after the first put."""
    lease: int
    value: bytes

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.value.decode()


DEV_MODE: Final = sys.flags.dev_mode
"""As with `python -X dev`."""


class ComparedValue(bytes):
    """What `get` returns in DEV_MODE. It warns of a comparison with text, which is always false."""

    __slots__ = ()
    __hash__ = bytes.__hash__

    def __eq__(self, other: object) -> bool:
        _warn_of_text(other)
        return bytes.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        _warn_of_text(other)
        return bytes.__ne__(self, other)


def _warn_of_text(other: object) -> None:
    if isinstance(other, str):
        import warnings

        warnings.warn("kv.get() returns bytes, which equal no str: use kv.get_text()", BytesWarning, stacklevel=3)


class PutResult(NamedTuple):
    """A put that was committed and applied."""

    revision: Revision
    prev_kv: KeyValue | None
    """The key before the write, with `prev_kv=True`."""


class DeleteResult(NamedTuple):
    """A deletion that was committed and applied."""

    revision: Revision
    deleted: int
    prev_kvs: list[KeyValue]
    """The deleted keys and values, with `prev_kv=True`."""


class RangeResult(NamedTuple):
    """Keys of one range at one revision."""

    kvs: list[KeyValue]
    more: bool
    """The range holds more keys than `kvs`."""
    count: int  # type: ignore[assignment]  # hides tuple.count, which is useless for a range
    """The number of keys in the range, whatever `limit` is."""
    revision: Revision
    """The revision at which the range was read."""


class TxnResult(NamedTuple):
    """A transaction that was committed and applied."""

    succeeded: bool
    """Whether all comparisons held: then the `then` branch was executed, otherwise the `else_` branch."""
    responses: list["OperationResult"]
    """One result per operation of the executed branch, in its order."""
    revision: Revision


OperationResult: TypeAlias = PutResult | DeleteResult | RangeResult | TxnResult


class WaitResult(NamedTuple):
    """The condition of a wait holds."""

    revision: Revision
    """The revision at which it holds."""
    kvs: list[KeyValue | None]
    """The keys at that revision, in the order in which they were given; None for one that does not exist."""


class Member(NamedTuple):
    """A member of the cluster, as in the replicated log."""

    id: NodeId
    name: str
    address: str
    """Its client address, host:port."""
    peer_address: str
    voter: bool
    learner: bool = False
    """It receives the log and has no vote.

    Neither voter nor learner: it is in the log, but not part of the cluster yet.
    """


class GrantedLease(NamedTuple):
    """A lease that was granted."""

    id: int
    ttl: float
    """Its TTL in seconds. A requested TTL below the cluster's minimum is raised to it."""


class LeaseInfo(NamedTuple):
    """A lease, from the leader."""

    id: int
    remaining: float
    """Seconds until it expires unless it is kept alive. It may be 0 for a moment before the lease is removed."""
    ttl: float
    """Its TTL in seconds."""
    keys: list[bytes]
    """The keys attached to it, in order, with `keys=True`."""


_new: Final = tuple.__new__  # for long lists and transactions: it takes half the time of KeyValue(*items)


def key_value_or_none(items: KeyValueItems | None) -> KeyValue | None:
    return KeyValue(*items) if items else None


def put_result(answer: Answer) -> PutResult:
    return _new(PutResult, (answer[1], KeyValue(*answer[2]) if answer[2] else None))


def delete_result(answer: Answer) -> DeleteResult:
    return _new(DeleteResult, (answer[1], answer[2], [KeyValue(*items) for items in answer[3]] if answer[3] else []))


def range_result(answer: Answer) -> RangeResult:
    return RangeResult([_new(KeyValue, items) for items in answer[2]], answer[3], answer[4], answer[1])


def wait_result(answer: Answer) -> WaitResult:
    return WaitResult(answer[1], [_new(KeyValue, items) if items else None for items in answer[2]])


def granted_lease(answer: Answer) -> GrantedLease:
    return GrantedLease(answer[2], answer[3] / 1000)


def renewed_ttl(answer: Answer, lease_id: int) -> float:
    """Raises LeaseNotFound."""
    if not answer[2][0]:
        raise LeaseNotFound(f"lease {lease_id} does not exist")
    return float(answer[2][0]) / 1000


def lease_info(answer: Answer, lease_id: int) -> LeaseInfo:
    """Raises LeaseNotFound."""
    _, _, remaining_ms, ttl_ms, keys = answer
    if remaining_ms < 0:
        raise LeaseNotFound(f"lease {lease_id} does not exist")
    return LeaseInfo(lease_id, remaining_ms / 1000, ttl_ms / 1000, keys)


def txn_result(answer: Answer) -> TxnResult:
    """Raises ProtocolError for an operation that this client does not know."""
    responses: list[OperationResult] = []
    for items in answer[3]:
        parse = _OPERATION_RESULTS.get(items[0])
        if parse is None:
            raise ProtocolError(f"a transaction answered with operation {items[0]}, which this client does not know")
        responses.append(parse(items))
    return _new(TxnResult, (answer[2], responses, answer[1]))


# An item of a branch has its operation where an answer has its status, so the same functions read both.
_OPERATION_RESULTS: Final[dict[int, Callable[[Answer], OperationResult]]] = {
    PUT: put_result,
    DELETE_RANGE: delete_result,
    RANGE: range_result,
    TXN: txn_result,
}


def member(mapping: dict[str, Any]) -> Member:
    return Member(
        mapping["id"],
        mapping["name"],
        mapping["address"],
        mapping.get("peer_address", ""),
        bool(mapping.get("voter", True)),
        bool(mapping.get("learner", False)),
    )
