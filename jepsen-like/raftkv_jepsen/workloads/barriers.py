"""Barriers (raftkv.client.recipes.barrier): clients close, open and wait, and no wait succeeds while the barrier is
closed.

A barrier is one sequential object: closing returns whether it was open, opening whether it was closed, and a successful
wait proves that it was open at one moment. After healing each barrier is opened, and all waiting clients must continue.
"""

import asyncio
import random
from typing import ClassVar, Final, Sequence

from raftkv_jepsen.checkers.linearizability import check_linearizable
from raftkv_jepsen.checkers.models import BARRIER, CLOSE, OPEN, READ, WAIT
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.clients.base import RECIPES, Client
from raftkv_jepsen.history import OK, Operation
from raftkv_jepsen.workloads.base import Workload

WAITERS: Final = 3
LAST_S: Final = 10.0


class Barriers(Workload):
    """Uses two barriers at a time."""

    name: ClassVar[str] = "gates"
    clients_min: ClassVar[int] = 3
    needs: ClassVar[frozenset[str]] = frozenset({RECIPES})

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        key = self.object_key(draw)
        barrier = client.recipes.barrier(key)
        perform = self.context.recorder.perform
        lot = draw.random()
        if lot < 0.3:
            await perform(Operation(process, CLOSE, key), barrier.close())
        elif lot < 0.55:
            await perform(Operation(process, OPEN, key), barrier.open())
        elif lot < 0.7:
            await perform(Operation(process, READ, key), barrier.is_closed())
        else:
            await self._wait(process, client, key, draw.choice((0.1, 0.5, 2.0)))

    async def _wait(self, process: int, client: Client, key: str, timeout_s: float) -> Operation:
        operation = Operation(process, WAIT, key)
        await self.context.recorder.perform(
            operation, client.recipes.barrier(key).wait(timeout_s), result=lambda _: None
        )
        return operation

    async def finish(self) -> None:
        perform, client = self.context.recorder.perform, self.clients[0]
        for key in self.used_keys()[-2:]:
            await perform(Operation(self.first_process, CLOSE, key), client.recipes.barrier(key).close())
            waiting = [
                asyncio.create_task(self._wait(self.first_process + number, self.clients[number], key, LAST_S))
                for number in range(1, min(WAITERS, len(self.clients)))
            ]
            await perform(Operation(self.first_process, OPEN, key), client.recipes.barrier(key).open())
            for waited in await asyncio.gather(*waiting):
                if waited.outcome != OK:
                    self.context.problems.append(f"{key}: it is open, but a wait fails: {waited}")

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        return [check_linearizable(operations, BARRIER)]
