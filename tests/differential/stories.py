"""Random stories: sequences of requests that use the same few keys, leases and revisions, and invalid requests of every
kind.

A story is generated from its seed as if the store were new. `moved` shifts its revisions to those of a real store. So
it is a plain list, and any step can be dropped when a failing story is shrunk. Requests that crash etcd 3.5.1 are left
out: unknown sort options, and a put that keeps the value of a key that the same transaction has deleted.
"""

from random import Random
from typing import Any, Callable

from raftkv.server.protocols.etcd.translate.methods import BY_PATH, Method
from raftkv.wire.commands import prefix_range_end
from raftkv.wire.etcd import rpc_pb2 as rpc

Step = tuple[Method | None, Any]
"""A method and its request.

Without a method: start a watch, raise or clear the alarm for space, or (None) commit and perhaps restart raftkv.
"""

PUT, RANGE, DELETE, TXN, COMPACT = (
    BY_PATH[f"/etcdserverpb.KV/{name}"] for name in ("Put", "Range", "DeleteRange", "Txn", "Compact")
)
GRANT, REVOKE, KEEP_ALIVE, TIME_TO_LIVE, LEASES = (
    BY_PATH[f"/etcdserverpb.Lease/Lease{name}"] for name in ("Grant", "Revoke", "KeepAlive", "TimeToLive", "Leases")
)

KEYS = [b"\0", b"a", b"a\0", b"aa", b"ab", b"b", b"b\xff", b"c", b"\xff", b"\xff\xff", b"k" * 480, b"k" * 480 + b"x"]
VALUES = [b"", b"\0", b"1", b"2", b"12", b"\xff", b"v" * 300]
LEASE_IDS = [7, 8, -9, 2**63 - 1]
STABLE_KEYS_MAX = 6
"""Up to this number of keys, etcd's sort keeps equal ones in key order."""

OPERATIONS_MAX = 128


def alarm(*, on: bool) -> rpc.AlarmRequest:
    """Raise or clear the alarm for space."""
    action = rpc.AlarmRequest.ACTIVATE if on else rpc.AlarmRequest.DEACTIVATE
    return rpc.AlarmRequest(action=action, alarm=rpc.NOSPACE)


class StoryGenerator:
    """Generates one story."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.is_wide = self.random.random() < 0.2
        self.keys = self.random.sample(KEYS, 10 if self.is_wide else self.random.randint(2, STABLE_KEYS_MAX))
        self.told = 0

    def story(self, length: int) -> list[Step]:
        kinds: list[tuple[int, Callable[[], Step]]] = [
            (22, lambda: (PUT, self.put())),
            (18, lambda: (RANGE, self.range())),
            (4, lambda: (DELETE, self.delete())),
            (24, lambda: (TXN, self.txn(3, OPERATIONS_MAX))),
            (3, lambda: (TXN, self.large_txn())),
            (4, lambda: (COMPACT, self.compaction())),
            (7, lambda: (GRANT, self.grant())),
            (3, lambda: (REVOKE, rpc.LeaseRevokeRequest(ID=self.lease(0.1)))),
            (2, lambda: (KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=self.lease(0.1)))),
            (4, lambda: (TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=self.lease(0.1), keys=self.flip()))),
            (2, lambda: (LEASES, rpc.LeaseLeasesRequest())),
            (5, lambda: (None, None)),
            (4, lambda: (None, self.watch())),
        ]
        weights = [weight for weight, _ in kinds]
        # Start with some keys: in a store with two keys, most answers are empty.
        steps: list[Step] = [(PUT, self.put(key)) for key in self.keys if self.flip(0.8)]
        self.told = len(steps)
        for _ in range(length - len(steps)):
            self.told += 1
            (draw,) = self.random.choices([draw for _, draw in kinds], weights=weights)
            steps.append(draw())
        if self.flip(0.3):
            start = self.random.randrange(len(steps))
            steps.insert(start, (None, alarm(on=True)))
            steps.insert(start + self.random.randint(2, 15), (None, alarm(on=False)))
        return steps

    # Values.

    def flip(self, chance: float = 0.5) -> bool:
        return self.random.random() < chance

    def key(self) -> bytes:
        return b"" if self.flip(0.02) else self.random.choice(self.keys)

    def end(self) -> bytes:
        kind = self.random.randrange(8)
        if kind < 3:
            return b""
        if kind == 3:
            return b"\0"
        key = self.random.choice(self.keys)
        return prefix_range_end(key) if kind < 6 else key + b"\0" if kind == 6 else key

    def lease(self, unknown: float) -> int:
        return self.random.choice([0, 1, -1]) if self.flip(unknown) else self.random.choice(LEASE_IDS)

    def revision(self) -> int:
        """A revision, in most cases an existing one."""
        if self.flip(0.1):
            return self.random.choice([-(2**63), -2, -1, 0, 2**63 - 1, self.told + 50])
        return self.random.randint(1, 3 + self.told // 2)  # about every second step creates a revision

    # Requests.

    def put(self, key: bytes | None = None) -> rpc.PutRequest:
        request = rpc.PutRequest(key=self.key() if key is None else key, prev_kv=self.flip(0.4))
        request.ignore_value, request.ignore_lease = self.flip(0.12), self.flip(0.12)
        if not request.ignore_value or self.flip(0.1):
            request.value = self.random.choice(VALUES)
        if self.flip(0.4) and (not request.ignore_lease or self.flip(0.1)):
            request.lease = self.lease(0.08)
        return request

    def range(self) -> rpc.RangeRequest:
        wide = self.flip(0.6)
        request = rpc.RangeRequest(key=b"\0" if wide else self.key(), range_end=b"\0" if wide else self.end())
        if self.flip(0.3):
            request.revision = self.revision()
        if self.flip(0.6):
            request.limit = self.random.choice([1, 1, 2, 3, 4, -1, 2**63 - 1, -(2**63)])
        if self.flip(0.7):
            request.sort_order = self.random.choice([0, 1, 2])
            request.sort_target = 0 if self.is_wide else self.random.choice([0, 1, 2, 3, 4])
        request.serializable, request.keys_only = self.flip(0.2), self.flip(0.2)
        request.count_only = self.flip(0.1)
        if self.flip(0.2):
            for name in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
                if self.flip():
                    setattr(request, name, self.revision())
        return request

    def delete(self) -> rpc.DeleteRangeRequest:
        return rpc.DeleteRangeRequest(key=self.key(), range_end=self.end(), prev_kv=self.flip())

    def compaction(self) -> rpc.CompactionRequest:
        return rpc.CompactionRequest(revision=self.revision(), physical=self.flip(0.3))

    def grant(self) -> rpc.LeaseGrantRequest:
        """Most TTLs are longer than any test. The comparison revokes short leases and generated ids at once."""
        if self.flip(0.15):
            ttl = self.random.choice([0, 1, -1, 2, 3, -(2**63), 9_000_000_000, 9_000_000_001, 2**63 - 1])
            return rpc.LeaseGrantRequest(ID=self.lease(0.3), TTL=ttl)
        return rpc.LeaseGrantRequest(ID=self.lease(0.15), TTL=self.random.choice([1000, 7777]))

    def watch(self) -> rpc.WatchCreateRequest:
        """A watch from now, from the past, or, rarely, from a future revision."""
        request = rpc.WatchCreateRequest(key=self.key(), range_end=self.end(), prev_kv=self.flip())
        if self.flip():
            request.start_revision = max(1, self.revision())
        if self.flip(0.3):
            request.filters.append(self.random.choice([0, 1]))
        return request

    # Transactions.

    def txn(self, depth: int, operations_max: int) -> rpc.TxnRequest:
        return without_panic(self._txn(depth, self.random.sample(self.keys, len(self.keys))))

    def _txn(self, depth: int, unused: list[bytes]) -> rpc.TxnRequest:
        request = rpc.TxnRequest()
        request.compare.extend(self.compare() for _ in range(self.random.choice([0, 0, 1, 1, 2, 3])))
        for branch in (request.success, request.failure):
            branch.extend(self.operation(depth - 1, unused) for _ in range(self.random.choice([0, 1, 1, 2, 2, 3, 4])))
        return request

    def operation(self, depth: int, unused: list[bytes]) -> rpc.RequestOp:
        """Most puts use different keys, because duplicate keys are refused."""
        kind = self.random.randrange(20)
        if kind == 0 and self.flip(0.2):
            return rpc.RequestOp()
        if kind < 5 and depth:
            return rpc.RequestOp(request_txn=self._txn(depth, unused))
        if kind < 10:
            return rpc.RequestOp(request_range=self.range())
        if kind < 12:
            return rpc.RequestOp(request_delete_range=self.delete())
        key = unused.pop() if unused and self.flip(0.85) else None
        return rpc.RequestOp(request_put=self.put(key))

    def compare(self) -> rpc.Compare:
        request = rpc.Compare(key=self.key(), range_end=self.end())
        request.result = self.random.randrange(4)
        target = self.random.randrange(5)
        request.target = target
        given = target if self.flip(0.9) else self.random.randrange(6)  # sometimes of another kind, or none
        if given == 0:
            request.version = self.random.choice([-1, 0, 1, 1, 2, 2, 3])
        elif given == 1:
            request.create_revision = self.revision()
        elif given == 2:
            request.mod_revision = self.revision()
        elif given == 3:
            request.value = self.random.choice(VALUES)
        elif given == 4:
            request.lease = self.random.choice([0, 0, *LEASE_IDS])
        return request

    def large_txn(self) -> rpc.TxnRequest:
        """A transaction near the limit of operations, which a nested one shares with its parent."""
        outer = self.random.choice([1, 64, 127, 128, 129])
        inner = OPERATIONS_MAX - outer + self.random.choice([-1, 0, 0, 1])
        where = self.random.choice(["compare", "success", "failure"])
        request = rpc.TxnRequest()
        if outer > 1:
            if where == "compare":
                request.compare.extend(self.compare() for _ in range(outer))
            else:
                self._reads(getattr(request, where), outer - 1)
        if inner > 0 and self.flip(0.7):
            nested = rpc.TxnRequest()
            self._reads(self.random.choice([nested.success, nested.failure]), inner)
            request.success.add().request_txn.CopyFrom(nested)
        return request

    def _reads(self, branch: Any, count: int) -> None:
        branch.extend(rpc.RequestOp(request_range=rpc.RangeRequest(key=self.keys[0])) for _ in range(count))


def without_panic(request: rpc.TxnRequest) -> rpc.TxnRequest:
    """Clear ignore_value and ignore_lease if an open-ended delete of the transaction may have deleted the key."""
    operations = list(operations_of(request))
    if any(operation.request_delete_range.range_end == b"\0" for operation in operations):
        for operation in operations:
            if operation.HasField("request_put"):
                operation.request_put.ignore_value = operation.request_put.ignore_lease = False
    return request


def operations_of(request: rpc.TxnRequest) -> Any:
    """All operations, including those of nested transactions."""
    for operation in (*request.success, *request.failure):
        yield operation
        if operation.HasField("request_txn"):
            yield from operations_of(operation.request_txn)


_REVISIONS = {
    "RangeRequest": ["revision", "min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"],
    "CompactionRequest": ["revision"],
    "WatchCreateRequest": ["start_revision"],
}


def moved(request: Any, by: int) -> Any:
    """A copy with shifted revisions. 0, negative and very high ones have a special meaning and stay."""
    if request is None or by == 0:
        return request
    copy = type(request)()
    copy.CopyFrom(request)
    _move(copy, by)
    return copy


def _move(request: Any, by: int) -> None:
    for name in _REVISIONS.get(type(request).__name__, ()):
        _move_field(request, name, by)
    if type(request).__name__ == "TxnRequest":
        for compare in request.compare:
            kind = compare.WhichOneof("target_union")
            if kind in ("create_revision", "mod_revision"):
                _move_field(compare, kind, by)
        for operation in (*request.success, *request.failure):
            if (kind := operation.WhichOneof("request")) is not None:
                _move(getattr(operation, kind), by)


def _move_field(request: Any, name: str, by: int) -> None:
    value = getattr(request, name)
    if 0 < value < 2**62:
        setattr(request, name, value + by)
