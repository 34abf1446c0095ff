"""`take`: clients put numbered keys and take them, several calls at a time. Each key must be returned exactly once.

The answers of one burst of takes are together larger than what one session keeps, so they would push each other out of
it.
"""

import asyncio
import random
from contextlib import suppress
from typing import ClassVar, Final, Sequence

from raftkv import KeyValue
from raftkv.errors import RaftKVError
from raftkv_jepsen.checkers.models import READ
from raftkv_jepsen.checkers.takes import PUT, TAKE, check_takes
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.clients.base import RECIPES, SESSIONS, Client
from raftkv_jepsen.history import Operation
from raftkv_jepsen.workloads.base import Workload

KEY: Final = "takes/0"
INBOX: Final = f"{KEY}/in/"
MOVED: Final = f"{KEY}/moved/"
BURST: Final = 6
LARGE_BYTES: Final = 200_000
LARGE_EVERY_S: Final = 2.0
"""Bursts with large values are rare, so that the stores stay small."""
PATIENT_S: Final = 30.0
"""Longer than most faults last: each take with an unknown outcome would excuse missing keys."""


class Takes(Workload):
    """One inbox for all. Only clients with a session take, because the others cannot repeat a write."""

    name: ClassVar[str] = "takes"
    needs: ClassVar[frozenset[str]] = frozenset({RECIPES, SESSIONS})

    _large_at_ns = 0

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        now_ns = self.context.recorder.now_ns()
        if not client.session:
            await self._put(process, client, 10)
        elif now_ns < self._large_at_ns:
            await (self._put(process, client, 10) if draw.random() < 0.3 else self._take(process, client, draw))
        else:
            self._large_at_ns = now_ns + int(LARGE_EVERY_S * 1e9)
            await asyncio.gather(*(self._put(process, client, LARGE_BYTES) for _ in range(BURST)))
            await asyncio.gather(*(self._take(process, client, draw) for _ in range(BURST)))

    async def _put(self, process: int, client: Client, size_bytes: int) -> None:
        number = self.fresh_value()
        put = client.put(f"{INBOX}{number:09}", "." * size_bytes)
        await self.context.recorder.perform(Operation(process, PUT, KEY, number), put, result=lambda _: None)

    async def _take(self, process: int, client: Client, draw: random.Random) -> None:
        limit, move_to = draw.choice((1, 3, 10)), MOVED if draw.random() < 0.1 else None
        take = client.recipes.take(INBOX, limit, move_to=move_to, timeout=PATIENT_S)
        await self.context.recorder.perform(Operation(process, TAKE, KEY, limit), take, result=_numbers)
        if move_to is not None:
            with suppress(RaftKVError):  # otherwise the stores would grow by several megabytes a minute
                await client.recipes.delete_prefix(MOVED)

    async def finish(self) -> None:
        await self.context.recorder.perform(
            Operation(self.first_process, READ, KEY),
            self.clients[0].recipes.range(prefix=INBOX, keys_only=True, timeout=PATIENT_S),
            result=lambda found: _numbers(found.kvs),
        )

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        return [check_takes(operations)]


def _numbers(pairs: Sequence[KeyValue]) -> list[int]:
    return [int(pair.key.rpartition(b"/")[2]) for pair in pairs]
