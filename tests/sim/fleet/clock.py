"""Virtual time in which idle hours cost nothing, and clients of the cluster in memory that use it.

There are two clocks. Jobs, faults, leases and all times that the product reads follow the cluster's clock. The timers
of the event loop, which are the product's polls and timeouts, follow the loop's clock. Both run together, except in
`skip`: it advances only the cluster's clock, and keeps the leases of the connected clients alive without renewals.
So a rule such as "after a minute" keeps its time, and takes effect at the next poll after a skip.
"""

import asyncio
import math
from contextlib import contextmanager
from functools import partialmethod
from heapq import heappop, heappush
from itertools import count
from random import Random
from typing import Any, Callable, Iterator

from raftkv.api.client import AsyncClient
from raftkv.errors import DeadlineExceeded, Unreachable
from raftkv.testing import Cluster
from raftkv.testing import cluster as cluster_module
from raftkv.wire.commands import OK, Answer, Command, encode_batch, error_of
from raftkv.wire.identity import NEVER_OUTDATED
from raftkv.wire.protocol import WAIT
from raftkv.wire.users import ROOT
from tests.support.virtual_time import VirtualLoop

TIMEOUT_S = 5.0
LATENCY_S = (0.001, 0.01)


class Loop(VirtualLoop):
    """Adds skips and timers on the cluster's clock. `chance` draws the latency of each request."""

    def __init__(self, cluster: Cluster, chance: Random) -> None:
        super().__init__(cluster)
        self._chance = chance
        self._skipped_s = 0.0
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = count()
        self._user = ROOT
        self.in_flight = 0
        """The number of requests that are under way, without those that wait for a condition."""

    @property
    def now(self) -> float:
        """The cluster's clock."""
        return self._cluster.now_s

    def time(self) -> float:
        return self._cluster.now_s - self._skipped_s

    def after(self, seconds: float, call: Callable[[], object]) -> None:
        """Like `call_later`, but on the cluster's clock."""
        heappush(self._events, (self.now + seconds, next(self._numbers), call))

    async def sleep(self, seconds: float) -> None:
        """Like `asyncio.sleep`, but on the cluster's clock."""
        woken = asyncio.Event()
        self.after(seconds, woken.set)
        await woken.wait()

    @contextmanager
    def without_skips(self) -> Iterator[None]:
        """Count the block as a request that is under way."""
        self.in_flight += 1
        try:
            yield
        finally:
            self.in_flight -= 1

    def skip(self, seconds: float) -> None:
        """Advance the cluster's clock by `seconds`, or until a task has something to do."""
        cluster, began = self._cluster, self.now
        lines = [line for line in cluster._lines if line.is_connected]
        kept = [one for line in lines for one in line._renewals if not one.released and cluster._renew(one.lease_id)]
        for renewal in kept:
            renewal.valid_until = renewal.renew_at = cluster._deadlines[renewal.lease_id] = math.inf
        while not self._ready and self.now < began + seconds:
            self._advance(began + seconds - self.now)
        self._skipped_s += self.now - began
        for renewal in kept:
            renewal.valid_until = 0.0
            renewal.renewed(self.now, renewal.ttl_s)
            cluster._renew(renewal.lease_id)
            cluster.expect(renewal.next_at)

    def _advance(self, seconds: float | None) -> None:
        """Advance the clock by `seconds`, but only up to the next thing that is due."""
        due = self._events[0][0] if self._events else math.inf
        super()._advance(min(seconds or 1.0, due - self.now))
        while self._events and self._events[0][0] <= self.now:
            self.call_soon(heappop(self._events)[2])

    def identify_callers(self, patch: Callable[[object, str, object], None]) -> None:
        """Imitate the logins that the cluster in memory lacks. Watches and waits are those of root."""
        hub = self._cluster._hub
        patch(cluster_module, "encode_batch", self._encode_batch)
        for owner, name in ((type(hub), "create"), (type(hub.waits), "add")):
            patch(owner, name, partialmethod(getattr(owner, name), user=ROOT, auth_revision=NEVER_OUTDATED))

    def _encode_batch(self, at_ms: int, groups: list[list[Any]]) -> bytes:
        """Sign writes with the user of their client, as a member does."""
        user, self._user = self._user, ROOT  # the writes that follow from this one are the cluster's own
        return encode_batch(at_ms, [[*group[:3], user, NEVER_OUTDATED, group[5]] for group in groups])

    def connect(self, user: str = ROOT) -> AsyncClient:
        kv = self._cluster.connect(timeout=TIMEOUT_S, user=user, password="unused")
        kv._kv_engine.bind = lambda: lambda command, kind, timeout: self._send(kv, command, timeout or TIMEOUT_S)
        return kv

    async def _send(self, kv: AsyncClient, command: Command, timeout_s: float) -> Answer:
        if not kv._kv_engine._bound().is_connected:
            await asyncio.sleep(timeout_s)
            raise Unreachable("no member answered")
        if command[0] == WAIT:
            answer = await self._wait(command, timeout_s)
        else:
            self._user = kv._user_name
            answer = self._cluster._execute(command)
            self._user = ROOT
        with self.without_skips():
            await asyncio.sleep(self._chance.uniform(*LATENCY_S))
        if answer[0] != OK:
            raise error_of(answer)
        return answer

    async def _wait(self, command: Command, timeout_s: float) -> Answer:
        answered: asyncio.Future[Answer] = self.create_future()
        end = self._cluster.wait(command, lambda answer: answered.done() or answered.set_result(answer))
        try:
            async with asyncio.timeout(timeout_s):
                return await answered
        except TimeoutError:
            raise DeadlineExceeded("no answer in time", may_have_happened=False) from None
        finally:
            end()
