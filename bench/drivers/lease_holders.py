"""The clients of many_clients.py. Each keeps a key alive with a lease, and watches a key that all share."""

import asyncio
import gc
import os
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import TypeVar

import raftkv
from drivers.steps import connect, process_number, serve

ALIVE_PREFIX, WATCHED_KEY = "alive/", "round"
Result = TypeVar("Result")


class Holder:
    """One client, with connections of its own."""

    def __init__(self, endpoints: str, name: str) -> None:
        self._kv, self._key = connect(endpoints), ALIVE_PREFIX + name
        self.lease: raftkv.AsyncKeptLease | None = None
        self.following: asyncio.Task[None] | None = None
        self.errors: Counter[str] = Counter()
        self.events: list[tuple[int, float]] = []  # Each has the version of the key, and the time of its arrival.

    async def join(self, ttl_s: float) -> None:
        async def register() -> None:
            if self.lease is None or self.lease.lost:
                self.lease = await self._kv.lease(ttl_s).__aenter__()
            await self._kv.put(self._key, "", lease=self.lease)

        await self._retry(register)
        watch = await self._retry(lambda: self._kv.watch(WATCHED_KEY).__aenter__())
        self.following = asyncio.create_task(self._follow(watch))

    async def _retry(self, call: Callable[[], Awaitable[Result]]) -> Result:
        while True:
            try:
                return await call()
            except raftkv.RaftKVError as error:
                self.errors[type(error).__name__] += 1
                await asyncio.sleep(1)

    async def _follow(self, watch: raftkv.AsyncWatch) -> None:
        async for event in watch:
            self.events.append((event.kv.version, time.monotonic()))


class Holders:
    """The clients of one process."""

    def __init__(self, endpoints: str) -> None:
        self._endpoints = endpoints
        self._holders: list[Holder] = []
        # Real clients do not share an interpreter. Here hundreds of threads renew leases, and each that waits for the
        # GIL would wake up every 5 ms. A collection would stop all of them. On one core and without preemption, a
        # short system call does not pass the GIL on.
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, [cores[process_number() % len(cores)]])
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        sys.setswitchinterval(0.5)
        gc.disable()

    async def create(self, count: int, at_once: int) -> None:
        self._connecting = asyncio.Semaphore(at_once)
        self._holders = [Holder(self._endpoints, f"{os.getpid()}/{number}") for number in range(count)]

    async def join(self, ttl_s: float, seconds_max: float) -> tuple[int, Counter[str]]:
        """Connect all. Returns how many succeeded in time, and the errors of the calls that were repeated."""

        async def join(holder: Holder) -> None:
            async with self._connecting:
                await holder.join(ttl_s)

        joining = [asyncio.create_task(join(holder)) for holder in self._holders]
        done, _ = await asyncio.wait(joining, timeout=seconds_max)
        return len(await asyncio.gather(*done)), sum((holder.errors for holder in self._holders), Counter())

    async def events(self, version: int, seconds_max: float) -> list[list[tuple[int, float]]]:
        """The events of each client, once all have that of `version` or the time is over."""
        deadline = time.monotonic() + seconds_max
        for holder in self._holders:
            while version not in dict(holder.events) and time.monotonic() < deadline:
                await asyncio.sleep(0.05)
        return [holder.events for holder in self._holders]

    async def lost_leases(self) -> int:
        return sum(holder.lease is None or bool(holder.lease.lost) for holder in self._holders)


if __name__ == "__main__":
    serve(Holders)
