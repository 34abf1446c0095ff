"""A cluster in memory on which a fault begins at a chosen request of one client.

The event loop and the cluster have one virtual time, which jumps to the next timer as soon as all tasks wait.
"""

import asyncio
from random import Random
from typing import NamedTuple

from raftkv.client.process import clock
from raftkv.client.recipes.base import claim_watch
from raftkv.client.recipes.base.outages import PAUSE_S
from raftkv.errors import DeadlineExceeded, SessionExpired, Unreachable
from raftkv.server.store.alarms import modifies_data
from raftkv.wire.alarms import NOSPACE
from raftkv.wire.commands import ALARM, OK, error_of
from raftkv.wire.protocol import WAIT
from tests.support.memory_cluster import new_cluster
from tests.support.virtual_time import run_in_virtual_time

TTL_S = 8.0
SHORT_S = 2.5
"""Longer than two timeouts of a request, and shorter than what a lease has left at any time."""
LONG_S = 10.0
TIMEOUT_S = 1.0
LATENCY_S = 0.01


class Fault(NamedTuple):
    kind: str
    seconds: float = 0.0

    @property
    def ends_leases(self):
        return self.kind != "quota" and self.seconds > TTL_S

    @property
    def cancels(self):
        return self.kind.startswith("cancel")

    def __str__(self):
        return f"{self.kind} for {self.seconds:g} s" if self.seconds else self.kind


FAULTS = [
    *(Fault(kind, seconds) for kind in ("request lost", "answer lost", "quota") for seconds in (SHORT_S, LONG_S)),
    Fault("cluster away", LONG_S),
    Fault("compaction"),
    Fault("session expired"),
    Fault("cancel"),
    Fault("cancel scope"),  # as in anyio: the task is cancelled again at each of its awaits
]


class World:
    """The fault begins at request number `at` of the client `victim`. Cancellations hit the task `target`."""

    def __init__(self, cluster, fault, at):
        self.cluster = cluster
        self.fault = fault
        self._at = at
        self.requests = 0
        self.ends_at = None
        """When the fault is over. None: it has not begun."""
        self.refusals = {}
        """The class of the error with which all requests of a client fail, by client."""
        self.target = None
        self.victim = None
        self._operator = self.connect()
        self.victim = self.connect()

    @property
    def now(self):
        return self.cluster.now_s

    def connect(self):
        kv = self.cluster.connect(timeout=TIMEOUT_S)
        kv._kv_engine.bind = lambda: lambda command, kind, timeout: self._send(kv, command, timeout or TIMEOUT_S)
        return kv

    async def settle(self):
        """Begin no fault any more, and wait until that which has begun is over, and for much less than a TTL."""
        self._at = None
        await asyncio.sleep(max((self.ends_at or 0) - self.now, 0) + TIMEOUT_S + PAUSE_S + 0.5)

    async def _send(self, kv, command, timeout):
        kind, line, ends_at = "", kv._kv_engine._bound(), self.now + timeout
        if kv in self.refusals:
            raise self.refusals[kv]
        if kv is self.victim:
            self.requests += 1
            if self.requests == self._at:
                kind = self.fault.kind
                self.ends_at = self.now + self.fault.seconds
        if kind in ("request lost", "cluster away", "quota", "compaction"):
            await self._begin()
        # As the real client does, it sends a request before it first waits, unless it has no connection.
        while not line.is_connected:
            if self.now >= ends_at:
                raise Unreachable("no member answered")
            await asyncio.sleep(min(0.5, ends_at - self.now))
        answered = asyncio.get_running_loop().create_future()

        def take(answer):
            if not answered.done():
                answered.set_result(answer)

        end_wait = self.cluster.wait(command, take) if command[0] == WAIT else take(self.cluster.answer(command))
        try:
            if kind == "answer lost" or kind.startswith("cancel"):
                await self._begin()
            await asyncio.sleep(LATENCY_S)
            await asyncio.wait([answered], timeout=max(ends_at - self.now, 0))
        finally:
            if end_wait:
                end_wait()
        if not (answered.done() and line.is_connected):
            await asyncio.sleep(ends_at - self.now)
            raise DeadlineExceeded("no answer in time", may_have_happened=modifies_data(command))
        if kind == "session expired" and modifies_data(command):
            raise SessionExpired
        if answered.result()[0] != OK:
            raise error_of(answered.result())
        return answered.result()

    async def _begin(self):
        cluster, (kind, seconds), loop = self.cluster, self.fault, asyncio.get_running_loop()
        if kind == "quota":
            cluster.answer([ALARM, 0, 1, NOSPACE, True])
            loop.call_later(seconds, cluster.answer, [ALARM, 0, 1, NOSPACE, False])
        elif kind == "compaction":
            await self._operator.compact((await self._operator.put("other", "")).revision)
        elif self.fault.cancels:
            self._cancel()
        else:
            cut_off = None if kind == "cluster away" else self.victim
            cluster.disconnect(cut_off)
            loop.call_later(seconds, cluster.reconnect, cut_off)

    def _cancel(self):
        if self.target.cancel() and self.fault.kind == "cancel scope":
            asyncio.get_running_loop().call_later(LATENCY_S / 4, self._cancel)


def at_each_request(monkeypatch, fault, scenario, timeout_s=300):
    """Run `scenario(world)` with the fault at the first request, then at the second, and so on. Returns how often."""
    at = 0
    while True:
        at += 1
        with monkeypatch.context() as patch:
            cluster = new_cluster(patch, Random(at))
            patch.setattr(claim_watch, "WATCHED_AFTER_S", 1.0)
            patch.setattr(clock.source, "sleep_async", asyncio.sleep)

            async def run(cluster=cluster, at=at):
                world = World(cluster, fault, at)
                async with asyncio.timeout(timeout_s):
                    await scenario(world)
                return world

            try:
                world = run_in_virtual_time(cluster, run())
            except BaseException as error:
                error.add_note(f"{fault}, from request {at} on")
                raise
        if world.ends_at is None:
            return at - 1
