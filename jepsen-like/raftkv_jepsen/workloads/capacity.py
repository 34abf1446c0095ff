"""Semaphores, pools and shared locks: the shares that their owners may rely on never add up to more than the capacity.

As with locks, a share counts for as long as the library says that it is certainly held. Waiting clients give up after a
while, weights differ, and leases expire in faults or are revoked. Owners count under their guards, each step once.
"""

import random
from contextlib import suppress
from typing import ClassVar, Final, Sequence, TypeAlias

from raftkv import AsyncGrant, AsyncLock, AsyncSemaphore
from raftkv.errors import PoolExists, RaftKVError
from raftkv_jepsen.checkers.capacity import check_capacity
from raftkv_jepsen.checkers.counters import check_counters
from raftkv_jepsen.checkers.locks import ACQUIRE, HOLD
from raftkv_jepsen.checkers.models import INCREMENT
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.clients.base import RECIPES, Client
from raftkv_jepsen.history import Operation
from raftkv_jepsen.workloads.base import FREE_S, Workload

TTL_S: Final = 2.0
REVOKED: Final = 0.1
"""The fraction of shares whose lease is revoked before the release."""

Share: TypeAlias = AsyncSemaphore | AsyncGrant | AsyncLock


class Semaphores(Workload):
    """raftkv.locks.semaphore: clients compute the sum, under a condition that the cluster checks."""

    name: ClassVar[str] = "semaphore"
    needs: ClassVar[frozenset[str]] = frozenset({RECIPES})
    capacity: ClassVar[int] = 3
    weights: ClassVar[tuple[int, ...]] = (1, 1, 2)

    async def acquire(self, client: Client, weight: int, timeout_s: float) -> Share:
        """A share. Raises RaftKVError."""
        priority = self.draw.randrange(2)
        share = client.recipes.semaphore("semaphore/0", self.capacity, weight=weight, priority=priority, ttl=TTL_S)
        await share.acquire(timeout_s)
        return share

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        key, weight, perform = f"{self.name}/0", draw.choice(self.weights), self.context.recorder.perform
        acquiring = self.acquire(client, weight, draw.choice((0.3, 1.0, 3.0)))
        share = await perform(Operation(process, ACQUIRE, key, weight), acquiring, result=lambda share: share.token)
        if share is None:
            return
        await self.hold(Operation(process, HOLD, key, weight), lambda: share.valid_for > 0, draw)
        await perform(Operation(process, INCREMENT, key, 1), share.guard().increment(f"{self.name}/count"))
        with suppress(RaftKVError):
            if draw.random() < REVOKED and (entry := await client.recipes.get_kv(share.key)):
                await client.recipes.lease_revoke(entry.lease)
        with suppress(RaftKVError):  # lost, or unknown: its lease expires by itself
            await share.release()

    async def finish(self) -> None:
        await self.expect_free(self.name, self.acquire(self.clients[0], self.capacity, FREE_S))

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        return [check_capacity(operations, cls.capacity), check_counters(operations)]


class Pools(Semaphores):
    """raftkv.client.recipes.pool: the state machine decides.

    Each request is for two pools, which it names in any order.
    """

    name: ClassVar[str] = "pool"

    _made = False

    async def acquire(self, client: Client, weight: int, timeout_s: float) -> Share:
        first, second = names = self.draw.sample(("jepsen", "jepsen-too"), 2)
        if not self._made:
            for name in names:
                with suppress(PoolExists):
                    await client.recipes.pool(name).create({"slot": self.capacity}, age_weight=1000)
            self._made = True
        demand = {"slot": weight}
        return await client.recipes.pool(first).acquire(
            demand, also={second: demand}, weight=self.draw.randrange(3), timeout=timeout_s, ttl=TTL_S
        )


class Readers(Semaphores):
    """raftkv.locks.lock: a reader has a small share, and a writer all.

    Writers acquire twice and release once.
    """

    name: ClassVar[str] = "readers"
    clients_min: ClassVar[int] = 3
    capacity: ClassVar[int] = 1_000
    weights: ClassVar[tuple[int, ...]] = (1, 1, capacity)

    async def acquire(self, client: Client, weight: int, timeout_s: float) -> Share:
        writes = weight == self.capacity
        lock = client.recipes.lock("readers/0", ttl=TTL_S, shared=not writes, reentrant=writes)
        await lock.acquire(timeout_s)
        if writes:
            await lock.acquire()
            await lock.release()
        return lock
