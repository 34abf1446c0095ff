"""Applies the same pool commands to a pair of stores."""

from typing import Any

from raftkv.server.raft.messages import ENTRY_COMMANDS, Entry
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.store import Store
from raftkv.wire.commands import LEASE_GRANT, LEASE_REVOKE, encode_batch
from raftkv.wire.pools import (
    CREATE,
    POOL_ASK,
    POOL_DELETE,
    POOL_RELEASE,
    POOL_REQUEST,
    POOL_SET,
    POOL_SET_MACHINES,
    POOL_TICK,
    grant_key,
    request_key,
)
from tests.unit.server.store.stores import LIMITS, delete, put

LEASES = (1, 2, 3)


class Pair:
    """Two members, the second of which is restarted now and then."""

    def __init__(self) -> None:
        self.members = [Store.open(MemoryKeyspace(), LIMITS) for _ in range(2)]
        self.index = self.now_ms = 0
        opening = [{"capacity": {"x": 3, "y": 3}, "backfill": True}, {"capacity": {"x": 2, "y": 5}}]
        self.apply([[POOL_SET, 0, name, CREATE, settings] for name, settings in zip("ab", opening, strict=True)])
        self.apply([[POOL_SET_MACHINES, 0, "m", CREATE, {}, {"m1": {"x": 2, "y": 3}, "m2": {"x": 4, "y": 2}}]])
        self.apply([[LEASE_GRANT, 0, lease, 60_000] for lease in LEASES])

    @property
    def pools(self) -> Any:
        return self.members[0]._state.pools

    def apply(self, commands: list[Any]) -> None:
        self.index += 1
        data = encode_batch(self.now_ms, [[None, False, 0, None, 0, commands]])
        answers = [member.apply(Entry(self.index, 1, ENTRY_COMMANDS, data)) for member in self.members]
        assert answers[0] == answers[1]
        first, second = self.members
        assert (first.digest, first.revision, first.pool_deadline_ms) == (
            second.digest,
            second.revision,
            second.pool_deadline_ms,
        )

    def restart_second(self) -> None:
        second = self.members[1]
        job = second.start_commit()
        if job is not None:
            job.run()
            second.finish_commit(job)
        self.members[1] = Store.open(second.keyspace, LIMITS)

    def command(self, step: Any) -> list[list[Any]]:
        kind, *rest = step
        if kind == "request":
            return [[POOL_REQUEST, 0, *rest]]
        if kind == "ask":
            (_, name, lease, demand, options), avoid = rest
            return [[POOL_ASK, 0, name, lease, demand, {**options, **({"avoid": avoid} if "m" in demand else {})}]]
        if kind == "machines":
            return [[POOL_SET_MACHINES, 0, "m", 0, {}, rest[0]]]
        if kind == "release":
            held = self.pools.requests.get(rest[0])
            return [[POOL_RELEASE, 0, rest[0], held.token if held is not None else 3]]
        if kind == "set":
            return [[POOL_SET, 0, rest[0], 0, rest[1]]]
        if kind == "delete":
            return [[POOL_DELETE, 0, rest[0]]]
        if kind == "revoke":
            return [[LEASE_REVOKE, 0, rest[0]], [LEASE_GRANT, 0, rest[0], 60_000]]
        if kind == "kill":
            return [delete(grant_key(rest[0])), delete(request_key(rest[0]))]
        if kind == "meddle":
            return [put(grant_key(rest[0]), b"?"), put(b"other", b"?")]
        return [[POOL_TICK, 0]]
