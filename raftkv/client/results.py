"""The results of the client's methods, and the functions that build them from the items of an answer.

Results are named tuples: those are built in a third of a dataclass's time, are immutable, and need no import that
would delay the command line. KeyValue has its fields in wire order (wire/layouts.py), so `KeyValue(*items)` decodes
it.
"""

import sys
from typing import Any, Callable, Final, NamedTuple, TypeAlias

from raftkv.common.guesses import advises_on_names
from raftkv.common.units import NodeId, Revision
from raftkv.errors import LeaseNotFound, ProtocolError
from raftkv.wire.commands import DELETE_RANGE, PUT, RANGE, TXN, Answer, KeyValueItems
from raftkv.wire.layouts import KeepAliveAnswer, LeaseGrantAnswer, LeaseTtlAnswer, WaitAnswer, view


class KeyValue(NamedTuple):
    """A key with its value and metadata at one revision, as in etcd.

    Attributes:
        key: The key.
        create_revision: The revision at which the key was created. A key that is deleted and written again gets a new
            one.
        mod_revision: The revision of the last write to the key.
        version: The number of writes since the key was created, which is 1 after the first put.
        lease: The id of the lease that the key is attached to, or 0.
        value: The value.
    """

    key: bytes
    create_revision: Revision
    mod_revision: Revision
    version: int
    lease: int
    value: bytes

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.value.decode()


DEV_MODE: Final = sys.flags.dev_mode
"""Whether Python runs in development mode (`python -X dev`)."""


class ComparedValue(bytes):
    """The bytes that `get` returns in DEV_MODE. They warn when compared with a str, which they never equal."""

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
    """The result of a put.

    Attributes:
        revision: The revision of the write.
        prev_kv: The key before the write. None if it did not exist, or without `prev_kv=True`.
    """

    revision: Revision
    prev_kv: KeyValue | None


class DeleteResult(NamedTuple):
    """The result of a deletion. It is true if any key was deleted.

    Attributes:
        revision: The revision of the store after the deletion.
        deleted: The number of deleted keys.
        prev_kvs: The deleted keys with their values. Empty without `prev_kv=True`.
    """

    revision: Revision
    deleted: int
    prev_kvs: list[KeyValue]

    def __bool__(self) -> bool:
        return self.deleted > 0


class RangeResult(NamedTuple):
    """The keys of a range at one revision. To loop over the keys or to count them, use `kvs`.

    The result is true if the range has any key, and `key in result` says whether `kvs` has that key.

    Attributes:
        kvs: The keys with their values.
        more: Whether the range has more keys than `kvs`.
        count: The number of keys in the range, including those beyond `limit` unless `counted=False` was given.
        revision: The revision at which the range was read.
    """

    kvs: list[KeyValue]
    more: bool
    count: int  # type: ignore[assignment]  # hides tuple.count, which is useless for a range
    revision: Revision

    def __bool__(self) -> bool:
        return bool(self.kvs or self.count)

    def __contains__(self, item: object) -> bool:
        if not isinstance(item, (str, bytes)):
            return item in self.kvs
        key = item.encode() if isinstance(item, str) else item
        return any(kv.key == key for kv in self.kvs)


class TxnResult(NamedTuple):
    """The result of a transaction. It is true if the transaction has `succeeded`.

    Attributes:
        succeeded: True if all comparisons held and the `then` branch ran, False if the `else_` branch ran.
        responses: One result for each operation of that branch, in order: a PutResult, a DeleteResult, a RangeResult
            (also for Get) or a TxnResult.
        revision: The revision of the store after the transaction.
    """

    succeeded: bool
    responses: list["OperationResult"]
    revision: Revision

    def __bool__(self) -> bool:
        return self.succeeded


OperationResult: TypeAlias = PutResult | DeleteResult | RangeResult | TxnResult


class WaitResult(NamedTuple):
    """The result of `wait_for`.

    Attributes:
        revision: The revision at which the condition holds.
        kvs: The keys at that revision, in the order in which they were given. A key that does not exist is None.
    """

    revision: Revision
    kvs: list[KeyValue | None]


class Member(NamedTuple):
    """A member of the cluster, as recorded in the replicated log.

    A member that is neither a voter nor a learner has been recorded, but is not part of the cluster yet.

    Attributes:
        id: The id of the member.
        name: The name of the member.
        address: The address for clients, as HOST:PORT. Empty until the member has reported to the cluster.
        peer_address: The address for other members, as HOST:PORT.
        voter: Whether the member has a vote.
        learner: Whether the member receives the log without having a vote.
    """

    id: NodeId
    name: str
    address: str
    peer_address: str
    voter: bool
    learner: bool = False


@advises_on_names("granted lease")
class GrantedLease(NamedTuple):
    """The result of `lease_grant`. Nothing renews this lease automatically.

    Attributes:
        id: The id of the lease.
        ttl: The granted TTL in seconds. A requested TTL below the cluster's minimum is raised to that minimum.
    """

    id: int
    ttl: float


@advises_on_names("lease info")
class LeaseInfo(NamedTuple):
    """The state of a lease, as the leader reports it to `lease_ttl`.

    Attributes:
        id: The id of the lease.
        remaining: Seconds until the lease expires unless it is renewed. It may be 0 for a moment before the lease is
            removed.
        ttl: The granted TTL in seconds.
        keys: The keys attached to the lease, in order. Empty without `keys=True`.
    """

    id: int
    remaining: float
    ttl: float
    keys: list[bytes]


def key_value_or_none(items: KeyValueItems | None) -> KeyValue | None:
    return KeyValue(*items) if items else None


def put_result(answer: Answer) -> PutResult:
    _, revision, previous = answer[:3]  # PutAnswer
    return PutResult(revision, key_value_or_none(previous))


def delete_result(answer: Answer) -> DeleteResult:
    _, revision, deleted, previous = answer[:4]  # DeleteAnswer
    return DeleteResult(revision, deleted, [KeyValue(*items) for items in previous or ()])


def range_result(answer: Answer) -> RangeResult:
    _, revision, kvs, more, total = answer[:5]  # RangeAnswer
    return RangeResult(list(map(KeyValue._make, kvs)), more, total, revision)


def wait_result(answer: Answer) -> WaitResult:
    found = view(WaitAnswer, answer)
    return WaitResult(found.revision, [key_value_or_none(items) for items in found.kvs])


def granted_lease(answer: Answer) -> GrantedLease:
    granted = view(LeaseGrantAnswer, answer)
    return GrantedLease(granted.lease, granted.ttl_ms / 1000)


def renewed_ttl(answer: Answer, lease_id: int) -> float:
    """Raises LeaseNotFound."""
    ttl_ms = view(KeepAliveAnswer, answer).ttls_ms[0]
    if not ttl_ms:
        raise LeaseNotFound(f"lease {lease_id} does not exist")
    return ttl_ms / 1000


def lease_info(answer: Answer, lease_id: int) -> LeaseInfo:
    """Raises LeaseNotFound."""
    found = LeaseTtlAnswer(*answer)
    if found.remaining_ms < 0:
        raise LeaseNotFound(f"lease {lease_id} does not exist")
    return LeaseInfo(lease_id, found.remaining_ms / 1000, found.ttl_ms / 1000, found.keys)


def txn_result(answer: Answer) -> TxnResult:
    """Raises ProtocolError for an operation that this client does not know."""
    _, revision, succeeded, responses = answer[:4]  # TxnAnswer
    results: list[OperationResult] = []
    for items in responses:
        parse = _OPERATION_RESULTS.get(items[0])
        if parse is None:
            raise ProtocolError(f"a transaction answered with operation {items[0]}, which this client does not know")
        results.append(parse(items))
    return TxnResult(succeeded, results, revision)


# The result of an operation in a transaction has the layout of a plain answer, with the operation in place of the
# status. So the same functions parse both.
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
