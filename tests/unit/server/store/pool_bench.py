"""Drives the pools of a store."""

from typing import Any

from raftkv.common.limits import Limits
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.wire.commands import LEASE_GRANT
from raftkv.wire.pools import CREATE, POOL_QUEUE, POOL_RELEASE, POOL_REQUEST, POOL_SET, POOL_WHY, grant_key
from tests.unit.server.store.stores import LIMITS, Driver, get

DEMAND = {"gpus": {"gpu": 1}}


class Bench(Driver):
    """A store with leases 1 to 9 and a pool of two GPUs."""

    def __init__(self, keyspace: Any = None, *, limits: Limits = LIMITS, **settings: Any) -> None:
        super().__init__(keyspace or MemoryKeyspace(), limits)
        self.now_ms = 0
        for lease in range(1, 10):
            self.do([LEASE_GRANT, 0, lease, 10_000])
        self.done([POOL_SET, 0, "gpus", CREATE, {"capacity": {"gpu": 2}, **settings}])

    def do(self, command: list[Any], *, after_ms: int = 0) -> list[Any]:
        self.now_ms += after_ms
        return self.apply(command, at_ms=self.now_ms)[0]

    def done(self, command: list[Any], *, after_ms: int = 0) -> list[Any]:
        answer = self.do(command, after_ms=after_ms)
        assert answer[0] == 0, answer
        return answer[2:]

    def ask(self, name: str, lease: int = 1, demand: Any = None, **options: Any) -> int:
        (token,) = self.done([POOL_REQUEST, 0, name, lease, DEMAND if demand is None else demand, options])
        return int(token)

    def release(self, name: str, token: int) -> list[Any]:
        return self.do([POOL_RELEASE, 0, name, token])

    def key(self, key: bytes) -> Any:
        return self.store.read(get(key))[2]

    def token(self, name: str) -> int:
        kv = self.key(grant_key(name))
        return kv[1] if kv else 0

    def queue(self) -> list[tuple[str, str]]:
        return [(row["id"], row["state"]) for row in self.store.read([POOL_QUEUE, 0, ""])[2]]

    def why(self, name: str) -> tuple[str, dict[str, Any]]:
        row = self.store.read([POOL_WHY, 0, name])[2]
        return row["reason"], row["details"]
