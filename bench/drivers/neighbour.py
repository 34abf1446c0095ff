"""The quiet program of overload.py. It puts 25 times a second, holds one lock, and hands another back and forth."""

import asyncio
import os
import random
from statistics import median
from time import monotonic

import raftkv
from drivers.steps import connect, serve

HELD_TTL_S = 3.0  # This is shorter than a flood, so the lock is kept only if renewals succeed during it.
HOLD_S = 0.08


class Neighbour:
    def __init__(self, endpoints: str) -> None:
        self._kv, self._other = connect(endpoints), connect(endpoints)
        self._held = self._kv.lock(f"held/{os.getpid()}", ttl=HELD_TTL_S)
        self._tasks: list[asyncio.Task[None]] = []
        # Each span has its start and its end. A put that failed counts with the time that it took.
        self._puts: list[tuple[float, float]] = []
        self._hand_overs: list[tuple[float, float]] = []
        self._released_at: float | None = None
        self._failed = 0
        self._is_stopping = False

    async def start(self) -> None:
        await self._held.acquire()
        loops = (self._keep_putting(), self._keep_locking(self._kv), self._keep_locking(self._other))
        self._tasks = [asyncio.create_task(loop) for loop in loops]

    async def stop(self) -> None:
        """Start no more calls."""
        self._is_stopping = True

    async def cells(self, flood_began: float) -> list[str]:
        """The put, the hand-over, the failed calls and the held lock, once all calls have returned."""
        await asyncio.gather(*self._tasks)
        times = [_times(spans, flood_began) for spans in (self._puts, self._hand_overs)]
        return [*times, str(self._failed), "**lost**" if self._held.lost else "kept"]

    async def _keep_putting(self) -> None:
        async with asyncio.TaskGroup() as puts:
            while not self._is_stopping:
                puts.create_task(self._put())
                await asyncio.sleep(random.uniform(0.02, 0.06))

    async def _put(self) -> None:
        began = monotonic()
        try:
            await self._kv.put("quiet", b"v" * 128)
        except raftkv.RaftKVError:
            self._failed += 1
        self._puts.append((began, monotonic()))

    async def _keep_locking(self, kv: raftkv.AsyncClient) -> None:
        lock = kv.lock(f"handed/{os.getpid()}", timeout=10)
        while not self._is_stopping:
            try:
                async with lock:
                    if self._released_at is not None:
                        self._hand_overs.append((self._released_at, monotonic()))
                    await asyncio.sleep(HOLD_S)
                    self._released_at = monotonic()
            except raftkv.RaftKVError:
                self._failed += 1
                await asyncio.sleep(HOLD_S)


def _times(spans: list[tuple[float, float]], flood_began: float) -> str:
    """In milliseconds: the median before the flood, and the median and the maximum during it."""
    before = [1000 * (end - start) for start, end in spans if end < flood_began]
    during = [1000 * (end - start) for start, end in spans if end >= flood_began]
    figures = ((median, before), (median, during), (max, during))
    return "; ".join(f"{summary(times):,.0f}" if times else "none" for summary, times in figures)


if __name__ == "__main__":
    serve(Neighbour)
