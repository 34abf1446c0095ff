"""Semaphores and pools: the shares that their owners may rely on never add up to more than the capacity.

As with locks, a share counts for as long as the library says that it is certainly held. Waiting clients give up after a
while, weights differ, and faults end sessions.
"""

import random
from contextlib import suppress
from typing import ClassVar, Final, Sequence

from raftkv import AsyncGrant, AsyncSemaphore
from raftkv.errors import PoolExists, RaftKVError
from raftkv_jepsen.checkers.capacity import check_capacity
from raftkv_jepsen.checkers.locks import ACQUIRE, HOLD
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.clients.base import RECIPES, Client
from raftkv_jepsen.history import Operation
from raftkv_jepsen.workloads.base import Workload

CAPACITY: Final = 3
TTL_S: Final = 2.0


class Semaphores(Workload):
    """raftkv.recipes.semaphore: clients compute the sum, under a condition that the cluster checks."""

    name: ClassVar[str] = "semaphore"
    needs: ClassVar[frozenset[str]] = frozenset({RECIPES})

    async def acquire(self, client: Client, weight: int, timeout_s: float) -> AsyncSemaphore | AsyncGrant:
        """A share. Raises RaftKVError."""
        share = client.recipes.semaphore("semaphore/0", CAPACITY, weight=weight, ttl=TTL_S)
        await share.acquire(timeout_s)
        return share

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        key, weight = f"{self.name}/0", draw.choice((1, 1, 2))
        acquiring = self.acquire(client, weight, draw.choice((0.3, 1.0, 3.0)))
        share = await self.context.recorder.perform(
            Operation(process, ACQUIRE, key, weight), acquiring, result=lambda share: share.token
        )
        if share is not None:
            await self.hold(Operation(process, HOLD, key, weight), lambda: share.valid_for > 0, draw)
            with suppress(RaftKVError):  # lost, or unknown: its lease ends by itself
                await share.release()

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        return [check_capacity(operations, CAPACITY)]


class Pools(Semaphores):
    """raftkv.recipes.pool: the state machine decides."""

    name: ClassVar[str] = "pool"

    _made = False

    async def acquire(self, client: Client, weight: int, timeout_s: float) -> AsyncGrant:
        pool = client.recipes.pool("jepsen")
        if not self._made:
            with suppress(PoolExists):
                await pool.create({"slot": CAPACITY})
            self._made = True
        return await pool.acquire({"slot": weight}, timeout=timeout_s, ttl=TTL_S)
