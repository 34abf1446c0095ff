"""Writes arrive at a fixed rate, whether or not earlier ones were answered, at members with a known capacity.

The promises, by the names with which they fail:
    goodput    at twice and ten times the capacity, at least 80 % of the capacity succeeds
    certain    nearly all other writes fail as certainly not done
    held back  at ten times the capacity, nearly all excess stays in the clients: a real leader could not decode it
    reachable  no write of an overload raises Unreachable, because the members serve throughout
    idle       nothing is applied later than IDLE_S after the last timeout
    neighbour  a quiet client keeps its lease, and its writes succeed
    patient    no write fails if all can be served in time: in a burst, through a pause or a failover, or from far away
    once       a write that has succeeded is applied once, and one that was certainly not done is never applied
    order      the writes of a client are applied in their order, while the leader stays
"""

import asyncio
from collections import defaultdict
from unittest.mock import patch

import raftkv
from raftkv.client.sansio.session import WINDOW
from raftkv.common.limits import KIB, Limits
from raftkv.errors import RaftKVError, Unreachable
from tests.sim.knobs import Knobs
from tests.sim.networks.runtime import Loop, Thread, installed
from tests.sim.networks.scenario import require
from tests.sim.networks.topology import Shape, Topology
from tests.sim.world import World

CAPACITIES = {"puts": (600, 1200), "transactions": (40, 200)}  # writes per second
CASES = (
    *((load, kind, clients) for load in ("flood", "retries", "burst") for kind in CAPACITIES for clients in (1, 20)),
    *((load, kind, 1) for load in ("gather", "forwarded", "pause", "failover") for kind in CAPACITIES),
    ("threads", "transactions", 1),
    ("threads of one client", "transactions", 1),
    ("far", "puts", 1),
    ("far flood", "transactions", 1),
    ("slow disks", "puts", 1),
    ("tenfold", "transactions", 1),
    ("tenfold", "transactions", 20),
)
IDLE_S = 2
FAR_ROUND_TRIP_S = 0.4
ARRIVAL_INTERVAL_S = 0.02
FLOOD_TIMEOUTS = 5
UNKNOWN_SHARE_MAX = 0.05
SENT_SHARE_MAX = 0.2


class Scenario:
    """Everything that one seed decides and does. `len(CASES)` consecutive seeds have each case."""

    def __init__(self, seed, tell=None):
        random = self._random = World.stream_of(seed, "scenario")
        self.load, self.kind, self._client_count = CASES[seed % len(CASES)]
        self._capacity = random.randint(*CAPACITIES[self.kind])
        self._timeout_s = 5.0 if self.load in ("failover", "slow disks", "far flood") else random.uniform(2, 5)
        if self.load == "tenfold":  # The first window then holds the work of many timeouts.
            self._timeout_s, self._capacity = 1.0, CAPACITIES[self.kind][1]
        self._has_threads = self.load.startswith("threads")
        if self._has_threads:
            self._capacity = CAPACITIES[self.kind][0]  # Each write that waits needs a real thread.
        # These members are 30 times slower than real ones, so an entry of puts takes as long with 32 KiB.
        entry_bytes = 32 * KIB if self.kind == "puts" and self.load != "slow disks" else 1024 * KIB
        limits = Limits(wal_segment_bytes=1024 * KIB, entry_bytes_max=entry_bytes)
        knobs = Knobs(latency_us=(100, 400), turn_us=50, write_us=10**6 // self._capacity, limits=limits)
        self._world = World(seed, knobs, tell)
        way = ("tunnel", "refused") if self.load == "forwarded" else ("direct", "reachable")
        self._topology = Topology(
            self._world, Shape(*way, FAR_ROUND_TRIP_S if "far" in self.load else 0.001, 1e8, 4096 * KIB, 0)
        )
        self._loop = Loop(self._world, self._topology)
        self._clients = []
        self._succeeded_at = []
        self._errors = []
        self._started = 0
        self._revisions = defaultdict(dict)  # for each client, by the number of the write

    def __str__(self):
        return (
            f"{self.load} of {self.kind} by {self._client_count}, capacity {self._capacity}/s, "
            f"timeout {self._timeout_s:.1f} s: {len(self._succeeded_at)} succeeded, {len(self._errors)} failed, "
            f"{self._unknown} of them with an unknown outcome"
        )

    @property
    def _unknown(self):
        return sum(error.may_have_happened for error in self._errors)

    def run(self):
        """Raises Broken, or whatever the simulator's own checks raise."""
        # Each write stands for the work of a whole step, after which a member attends to its connections.
        with installed(self._loop), patch("raftkv.server.store.mvcc.mvcc.WORK_PER_STEP", 8):
            for machine in self._topology.machines:
                machine.start()
            self._world.run_until(3_000_000)
            if self.load == "forwarded":  # The tunnel leads to the first machine.
                self._topology.machines.sort(key=lambda machine: machine.process.raft.is_leader)
            task = self._loop.create_task(self._program())
            require(self._world.run_until(10**9, task.done), "goodput: a client hangs")
        if self._loop.errors:
            raise self._loop.errors[0]
        task.result()

    async def _program(self):
        endpoints, timeout_s = self._topology.endpoints, self._timeout_s
        self._clients = [raftkv.AsyncClient(endpoints, timeout=timeout_s) for _ in range(self._client_count)]
        self._blocking = raftkv.Client(endpoints, timeout=timeout_s)
        try:
            for kv in self._clients:
                await kv.put("first", "", timeout=30)
            if self._has_threads or self.load in ("flood", "far flood", "tenfold", "retries", "forwarded", "gather"):
                await self._check_overload()
            else:
                await self._offer_what_fits()
                require(not self._errors, f"patient: {self._errors[:1]}")
            applied = (await self._clients[0].get_kv("count", timeout=60)).version
            require(0 <= applied - len(self._succeeded_at) <= self._unknown, f"once: {applied} were applied")
            has_order = not self._has_threads and self.load not in ("pause", "failover")
            for by_number in self._revisions.values() if has_order else ():
                require(sorted(by_number) == sorted(by_number, key=by_number.get), "order: a write has overtaken")
        finally:
            await self._in_thread(self._blocking.close)
            for kv in self._clients:
                await kv.close()

    async def _check_overload(self):
        began, flood_s = self._loop.time(), FLOOD_TIMEOUTS * self._timeout_s
        if self.load == "gather":
            flood = self._burst(flood_s)
            counted_s = flood_s = 0.75 * self._timeout_s  # All have one deadline, and are given up before it.
        elif self.load == "tenfold":
            flood_s *= 2
            flood, counted_s = self._arrive(10, flood_s), 0.4 * flood_s
        else:
            flood, counted_s = self._arrive(2, flood_s), 0.4 * flood_s
        flooding = self._loop.create_task(flood)
        neighbour = self._loop.create_task(self._be_neighbour(flooding))
        await flooding
        await asyncio.sleep(IDLE_S)
        revision = self._leader().process.storage.store.revision
        await asyncio.sleep(1)
        is_idle = self._leader().process.storage.store.revision == revision
        neighbour_errors = await neighbour
        goodput = sum(0 <= began + flood_s - at < counted_s for at in self._succeeded_at) / counted_s / self._capacity
        require(goodput >= 0.8, f"goodput: {goodput:.0%}")
        require(self._unknown <= UNKNOWN_SHARE_MAX * len(self._errors), "certain: too many outcomes are unknown")
        unreachable = [error for error in self._errors if isinstance(error, Unreachable)]
        require(not unreachable, f"reachable: {len(unreachable)} writes have failed with {unreachable[:1]}")
        if self.load == "tenfold":
            sent = sum("leader's queue" in error.message for error in self._errors) / len(self._errors)
            require(sent <= SENT_SHARE_MAX, f"held back: the leader has got {sent:.0%} of the excess")
        require(is_idle, "idle: the leader still applies writes")
        require(not neighbour_errors, f"neighbour: {neighbour_errors[:1]}")

    async def _be_neighbour(self, flooding):
        errors = []
        async with raftkv.AsyncClient(self._topology.endpoints) as kv:
            try:
                async with kv.lease(5) as lease:
                    while not flooding.done():
                        await kv.put("quiet", "", lease=lease.id)
                        await asyncio.sleep(0.5)
            except RaftKVError as error:
                errors.append(error)
        return errors

    async def _offer_what_fits(self):
        if self.load == "burst":
            await self._burst(0.9 * self._timeout_s)
        elif self.load == "far":
            # A burst above the window needs a second round trip, with the rules of overload or without them.
            work_s = 0.8 * self._timeout_s - 0.5
            await self._burst(max(min(work_s, WINDOW / self._capacity), work_s - FAR_ROUND_TRIP_S))
            await self._arrive(0.9, 2 * self._timeout_s)
        else:
            self._loop.call_later(1, self._begin_fault)
            await self._arrive(0.25 if self.load == "slow disks" else 0.5, 3 * self._timeout_s)

    def _begin_fault(self):
        if self.load == "failover":
            self._random.choice((self._leader().kill, self._leader().lose_power))()
        for machine in self._topology.machines:
            if self.load == "pause":
                # Clients reconnect in any order, so the oldest write must have time for all that has piled up.
                machine.pause(int(0.5e6 * self._timeout_s))
            elif self.load == "slow disks":
                machine.extra_sync_us = 800_000

    def _leader(self):
        return next(machine for machine in self._topology.machines if machine.process.raft.is_leader)

    async def _burst(self, work_s):
        await asyncio.gather(*(self._write() for _ in range(int(work_s * self._capacity))))

    async def _arrive(self, capacities, seconds):
        began, tasks = self._loop.time(), []
        while (elapsed_s := self._loop.time() - began) < seconds:
            due = int(elapsed_s * capacities * self._capacity)
            tasks += [self._loop.create_task(self._write()) for _ in range(due - len(tasks))]
            await asyncio.sleep(ARRIVAL_INTERVAL_S)
        await asyncio.gather(*tasks)

    async def _write(self):
        kv = self._random.choice(self._clients)
        for _ in range(3 if self.load == "retries" else 1):
            number = self._started = self._started + 1
            try:
                result = await (self._in_thread(self._send_blocking) if self._has_threads else self._send(kv))
            except RaftKVError as error:
                self._errors.append(error.with_traceback(None))
            else:
                self._succeeded_at.append(self._loop.time())
                self._revisions[kv][number] = result.revision
                return

    def _send_blocking(self):
        if self.load == "threads of one client":
            return self._send(self._blocking)
        with raftkv.Client(self._topology.endpoints, timeout=self._timeout_s) as kv:
            return self._send(kv)

    def _in_thread(self, function):
        thread = Thread(self._loop, function)
        thread.start()
        return thread.result

    def _send(self, kv):
        return kv.put("count", "") if self.kind == "puts" else kv.txn().then(raftkv.Put("count", "")).commit()
