"""Clients that only wait, only watch or only read. They connect to a member just when it becomes slow.

The promises, by the names with which they fail:
    leaves   after the time for recovery, each of them is served in about its healthy time
    events   a watch delivers each event once and in order
"""

import asyncio
from collections import defaultdict
from functools import partial
from statistics import fmean

import raftkv
from tests.sim.networks.runtime import Thread
from tests.sim.networks.scenario import require

CHANGES = 12  # The second half follows the time for recovery, and is measured.
MEASURED = range(CHANGES // 2, CHANGES)
DELAY_S_MAX = 0.15


class Readers:
    """Each program runs with both clients. It has a client of its own, whose first endpoint is the slow member."""

    def __init__(self, loop, endpoints, slow_address):
        self._loop = loop
        self._endpoints = sorted(endpoints, key=lambda address: address != slow_address)
        self._written_at = {}
        self._seen_at = defaultdict(dict)
        self._delays_s = defaultdict(list)

    async def check(self, writer, recovery_s):
        self._recovered_at = self._loop.time() + recovery_s
        programs = (self._watch, self._wait_often, self._wait_long, self._read, self._read_stale, self._read_later)
        runs = [self._run(program, kind) for program in programs for kind in (raftkv.Client, raftkv.AsyncClient)]
        # All programs must have closed their clients before an error stops the simulation.
        for error in await asyncio.gather(self._write(writer), *runs, return_exceptions=True):
            if error is not None:
                raise error
        for name, seen_at in self._seen_at.items():
            self._delays_s[name] = [at - self._written_at[n] for n, at in seen_at.items() if n in MEASURED]
        late = {name: round(fmean(each), 3) for name, each in self._delays_s.items() if fmean(each) > DELAY_S_MAX}
        require(not late, f"leaves: the delays in seconds are {late}")

    async def _write(self, kv):
        for number in range(CHANGES):
            left_s = self._recovered_at - self._loop.time()
            await asyncio.sleep(0.7 if number > MEASURED[0] else left_s / (MEASURED[0] + 1 - number))
            await kv.put(f"change/{number}", str(number))
            self._written_at[number] = self._loop.time()

    async def _run(self, program, kind):
        kv = kind(self._endpoints, timeout=60)
        try:
            await program(kv, f"{kind.__name__}{program.__name__}")
        finally:
            await self._call(kv.close)

    def _call(self, method, *arguments, **options):
        if type(method.__self__).__name__.startswith("Async"):
            return method(*arguments, **options)
        thread = Thread(self._loop, partial(method, *arguments, **options))
        thread.start()
        return thread.result

    async def _watch(self, kv, name):
        watch = kv.watch(prefix="change/", start_revision=1)
        for number in range(CHANGES):
            event = await self._call(watch.poll, 60)
            require(event and event.text == str(number), f"events: {event} came in place of {number}")
            self._seen_at[name][number] = self._loop.time()

    async def _wait_often(self, kv, name):
        for number in range(CHANGES):
            await self._call(kv.wait, f"change/{number}", timeout=60)
            self._seen_at[name][number] = self._loop.time()

    async def _wait_long(self, kv, name):
        await self._call(kv.wait, f"change/{MEASURED[0]}", timeout=600)
        self._seen_at[name][MEASURED[0]] = self._loop.time()

    async def _read(self, kv, name, **options):
        while len(self._delays_s[name]) < len(MEASURED):
            await self._get(kv, name, **options)
            await asyncio.sleep(1.1)

    async def _read_stale(self, kv, name):
        await self._read(kv, name, stale=True)

    async def _read_later(self, kv, name):
        """A new client has to wait for the slow member's greeting, but it reads elsewhere."""
        await asyncio.sleep(self._recovered_at - self._loop.time())
        await self._call(kv.get, "small", stale=True)
        await self._read(kv, name, stale=True)

    async def _get(self, kv, name, **options):
        began = self._loop.time()
        await self._call(kv.get, "small", **options)
        if began >= self._recovered_at:
            self._delays_s[name].append(self._loop.time() - began)
