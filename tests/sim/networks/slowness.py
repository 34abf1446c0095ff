"""One client while answers are slow. The promises, by the names with which they fail:

lock      a lease with a TTL of 16 round trips is kept, whether the thread or the lease process renews it
success   calls whose timeout fits the network succeed, apart from the first one that meets the slowness
latency   a client that knows all members does not keep using a slow follower
"""

import asyncio
import os
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, Awaitable, Callable
from unittest.mock import patch

import raftkv
from raftkv.client.process.lease_table import LeaseTable
from raftkv.client.threads import lease_process_main
from raftkv.client.threads.engine import lease_dispatchers
from raftkv.common.limits import Limits
from raftkv.errors import RaftKVError
from tests.sim.knobs import Knobs
from tests.sim.machine import Machine
from tests.sim.networks.runtime import Loop, Thread, installed, sleep
from tests.sim.networks.scenario import CLIENTS, KIB, LAN_S, SERVICE_S, Broken, require
from tests.sim.networks.topology import NETWORKS, Shape, Topology
from tests.sim.world import World

TTL_ROUND_TRIPS = 16  # the margin of docs/networks.md
SETTLE_S = 12.0


class Stage:
    """A cluster on a LAN, and a client that has not connected yet. A program then makes something slow."""

    def __init__(self, seed: int, client: str, network: str = "direct", tick_ms: int = 125) -> None:
        limits = Limits(wal_segment_bytes=128 * KIB)
        self.world = World(seed, Knobs(tick_ms=tick_ms, heartbeat_ticks=2, election_timeout_ticks=8, limits=limits))
        advertised = "reachable" if network == "direct" else "silent"
        self.topology = Topology(self.world, Shape(network, advertised, LAN_S, 1e8, 512 * KIB, 0))
        self.loop = Loop(self.world, self.topology)
        self._client = client

    def run(self, program: Callable[[], Awaitable[None]]) -> None:
        async def main() -> None:
            self.kv = (raftkv.AsyncClient if self._client == "asyncio" else raftkv.Client)(self.topology.endpoints)
            try:
                await program()
            finally:
                await self.call(self.kv.close)

        world, loop = self.world, self.loop
        with installed(loop):
            for machine in world.machines.values():
                machine.start()
            world.run_until(40_000 * world.knobs.tick_ms)
            task = loop.create_task(main())
            require(world.run_until(10**9, lambda: task.done() and not loop.threads), "success: the client hangs")
        if loop.errors:
            raise loop.errors[0]
        task.result()

    def in_thread(self, function: Callable[[], Any]) -> Awaitable[Any]:
        thread = Thread(self.loop, function)
        thread.start()
        return thread.result

    async def call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        function = partial(method, *arguments, **options)
        try:
            return await (function() if self._client == "asyncio" else self.in_thread(function))
        except RaftKVError as error:
            raise Broken(f"success: {error!r}") from error

    def leader(self) -> Machine:
        return next(machine for machine in self.topology.machines if machine.process.raft.is_leader)

    def slow_down(self, cause: str, round_trip_s: float) -> None:
        """Delay the client's `link`, all `answers` of the members, or the `quorum`, for which pings do not wait."""
        half_us = int(round_trip_s * 5e5)
        if cause == "link":
            self.topology.up.delay_us = self.topology.down.delay_us = half_us
        elif cause == "answers":
            self.topology.down.delay_us = 2 * half_us
        else:
            self.world.network.latency_us = (half_us, half_us)

    def starve(self, machine: Machine, pause_s: float) -> None:
        """From now on, the member runs for 30 ms after each pause."""
        machine.pause(int(pause_s * 1e6))
        self.loop.call_later(pause_s + 0.03, self.starve, machine, pause_s)


class Holder(Stage):
    """Holds leases for two TTLs of slowness. Six consecutive seeds have each renewer with each client."""

    def __init__(self, seed: int) -> None:
        random = self._random = Random(seed)
        self._has_process = seed % 3 == 2
        self._ttl_s = round(2 * 40 ** random.random())
        self._round_trip_s = self._ttl_s / TTL_ROUND_TRIPS * random.choice((1, random.random()))
        self._cause = random.choice(("link", "link", "answers", "quorum"))
        self._is_sudden = random.random() < 0.8
        network = random.choice(("direct", random.choice(NETWORKS)))
        # The election timeout grows with the TTL, so that the leader stays and idle members cost little.
        super().__init__(seed, CLIENTS[seed % 2], network, tick_ms=30 * self._ttl_s)
        self.topology.connect_round_trips = random.choice((1, 2))
        self._what = f"seed {seed}, {network}, {self._cause} of {self._round_trip_s:.2f} s, TTL {self._ttl_s} s"

    def check(self) -> None:
        self.run(self._program)

    async def _program(self) -> None:
        slow_down = partial(self.slow_down, self._cause, self._round_trip_s)
        if self._is_sudden:
            self.loop.call_later((0.5 + self._random.random() / 2) * self._ttl_s, slow_down)
        else:
            slow_down()
        await self._put()
        await (self._hold_in_process() if self._has_process else self._hold_in_thread())
        await self._put()

    async def _put(self) -> None:
        put = partial(self.call, self.kv.put, "key", "value", timeout=5 + 10 * self._round_trip_s)
        try:
            await put()
        except Broken:
            await put()

    async def _hold_in_thread(self) -> None:
        count = self._random.choice((1, 3))
        # The leases outlive this method, so that no finalizer makes a blocking call outside of a Thread.
        leases = self._leases = [self.kv.lease(self._ttl_s, timeout=self._ttl_s) for _ in range(count)]
        for lease in leases:
            await self.call(lease.__aenter__ if self._client == "asyncio" else lease.__enter__)
            await asyncio.sleep(self._random.random() * self._ttl_s / 8)
        await asyncio.sleep(3 * self._ttl_s)
        require(not any(lease.lost.is_set() for lease in leases), f"lock: the thread lost it: {self._what}")

    async def _hold_in_process(self) -> None:
        """Run the loop of the lease process for a program whose own thread never renews."""
        now, began, engine = self.loop.time, self.loop.time(), self.kv._kv_engine
        lease = await self.call(self.kv.lease_grant, self._ttl_s, timeout=self._ttl_s)
        table = LeaseTable(descriptor := LeaseTable.new_file())
        os.close(descriptor)
        row = table.new_row(lease.id)
        row.fill(self._ttl_s, False, began + self._ttl_s)
        dispatcher = lease_dispatchers(engine.cluster_view, engine.options)()
        keeper = lease_process_main.Keeper(table, 0, dispatcher, lease_process_main.REQUEST_S_MAX)
        pipe = SimpleNamespace(
            register=lambda *_: None, poll=lambda wait_ms: sleep(wait_ms / 1000) or now() > began + 3 * self._ttl_s
        )
        select = SimpleNamespace(poll=lambda: pipe, POLLIN=0)
        with patch.multiple(lease_process_main, select=select, state_of=lambda _: "running", process_time=now):
            await self.in_thread(keeper.renew_until_the_end)
        dispatcher.close()
        require((row.valid_until() or 0) > now(), f"lock: the process lost it: {self._what}")


async def require_healthy_latency(stage: Stage, call: Callable[[], Awaitable[Any]]) -> None:
    """Repeat the call. After SETTLE_S it has to be fast."""
    settled_at = stage.loop.time() + SETTLE_S
    while (began := stage.loop.time()) < settled_at + 3:
        await call()
        took_s = stage.loop.time() - began
        require(began < settled_at or took_s < SERVICE_S / 2, f"latency: a call took {took_s:.3f} s")
        await asyncio.sleep(0.4)
