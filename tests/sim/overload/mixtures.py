"""Seeded mixtures of loads that fit, each run without the rules of overload and with them. The one promise:

    spared   if every call succeeds without the rules within half of its timeout, or within 80 % in a lone client's
             burst, every call succeeds with them

A first run measures the slowest call, and the timeout is then the shortest for which the promise applies.
"""

import asyncio
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from typing import NamedTuple
from unittest.mock import patch

import raftkv
from raftkv.common.limits import KIB, MIB, Limits
from raftkv.errors import RaftKVError
from tests.sim.knobs import Knobs
from tests.sim.networks.runtime import Loop, installed
from tests.sim.networks.scenario import Unlucky, require
from tests.sim.networks.topology import Shape, Topology
from tests.sim.world import World

PATIENT_S = 300
ARRIVAL_INTERVAL_S = 0.02
BURST_BYTES_MAX = 8 * MIB
RULES_OFF = {
    "raftkv.client.sansio.write_window.WriteWindow.on_answers": lambda *_, **__: None,
    "raftkv.client.sansio.write_window.WriteWindow.on_excess": lambda *_: None,
    "raftkv.client.sansio.write_window.must_shed": lambda *_: False,
    "raftkv.server.replica.write_queue.must_shed": lambda *_: False,
    "raftkv.server.replica.answer_weights.OF_UNKNOWN_COST": frozenset(),
}


class Writes(NamedTuple):
    count: int
    """In a burst: all of them. At a steady rate: those of a second. In a loop: those in flight."""
    value_bytes: int = 1
    kind: str = "puts"


class Load(NamedTuple):
    """What one client does."""

    pattern: str
    parts: tuple[Writes, ...]
    begins_s: float = 0


class Plan(NamedTuple):
    loads: tuple[Load, ...]
    seconds: float = 4
    capacity: int = 20_000
    sync_ms: int = 0
    round_trip_s: float = 0.001
    bytes_per_s: float = 1e8
    timeout_s_min: float = 5
    is_forwarded: bool = False

    @property
    def share(self):
        return 0.8 if [load.pattern for load in self.loads] == ["burst"] else 0.5


def draw_plan(random):
    capacity = random.choice((300, 1000, 5000, 20_000))
    bytes_per_s = random.choice((1e6, 5e6, 1e8, 1e8))

    def writes(pattern):
        size = random.choice((1, 1, 100, 5000, 50_000) if pattern == "steady" else (1, 1, 100, 5000, 50_000, 10**6))
        most = {
            "burst": min(3000, 2 * capacity, BURST_BYTES_MAX // size),
            "steady": min(500, capacity // 2, int(min(bytes_per_s / 2, 2 * MIB) / size)),
            "loop": min(128, BURST_BYTES_MAX // size),
        }[pattern]
        return Writes(random.randint(1, most), size, random.choice(("puts", "transactions")))

    def load(pattern):
        parts = tuple(writes(pattern) for _ in range(random.randint(1, 3) if pattern == "burst" else 1))
        return Load(pattern, parts, random.choice((0, 0, 0.3, 1.5)))

    is_lone_burst = random.random() < 0.4
    patterns = ["burst"] if is_lone_burst else random.choices(("burst", "steady", "loop"), k=random.randint(1, 4))
    return Plan(
        tuple(map(load, patterns)),
        seconds=random.choice((2, 4, 8)),
        capacity=capacity,
        sync_ms=random.choice((0, 0, 20, 100, 300, 800)),
        round_trip_s=random.choice((0.001, 0.001, 0.03, 0.2)),
        bytes_per_s=bytes_per_s,
        timeout_s_min=random.choice((1, 2, 5)),
        is_forwarded=random.random() < 0.15,
    )


@contextmanager
def without_rules():
    with ExitStack() as stack:
        for name, value in RULES_OFF.items():
            stack.enter_context(patch(name, value))
        yield


class Mixture:
    def __init__(self, seed, tell=None, plan=None):
        self._seed = seed
        self._tell = tell
        self.plan = plan or draw_plan(World.stream_of(seed, "mixture"))
        self._timeout_s = PATIENT_S

    def __str__(self):
        return f"{self.plan}, timeout {self._timeout_s:.2f} s"

    def run(self):
        """Raises Broken, or Unlucky if the promise does not apply."""
        with without_rules():
            self._timeout_s = max(self.plan.timeout_s_min, 1.001 * self._run().slowest_s / self.plan.share)
        errors = self._run().errors
        if errors:  # The timeout also decides when a client repeats an attempt, so the premise is checked with it.
            with without_rules():
                plain = self._run()
            if plain.errors or plain.slowest_s > self.plan.share * self._timeout_s:
                raise Unlucky
        require(not errors, f"spared: {len(errors)} calls have failed: {errors[:1]}")

    def _run(self):
        return Run(self._seed, self._tell, self.plan, self._timeout_s).run()


class Run:
    LOOP_WRITES_MAX = 3000
    LOOP_BYTES_MAX = 40 * MIB
    """Fast members would otherwise take minutes to simulate."""

    def __init__(self, seed, tell, plan, timeout_s):
        self._plan = plan
        self._timeout_s = timeout_s
        limits = Limits(wal_segment_bytes=4 * MIB)
        knobs = Knobs(latency_us=(100, 400), turn_us=50, write_us=10**6 // plan.capacity, limits=limits)
        self._world = World(seed, knobs, tell)
        way = ("tunnel", "refused") if plan.is_forwarded else ("direct", "reachable")
        self._topology = Topology(self._world, Shape(*way, plan.round_trip_s, plan.bytes_per_s, 256 * KIB, 0))
        self._loop = Loop(self._world, self._topology)
        self.errors = []
        self.slowest_s_of = defaultdict(float)  # by Writes

    @property
    def slowest_s(self):
        return max(self.slowest_s_of.values(), default=0.0)

    def run(self):
        # A step of a real member takes some milliseconds, after which it attends to its connections.
        work_per_step = max(8, self._plan.capacity // 50)
        with installed(self._loop), patch("raftkv.server.store.mvcc.mvcc.WORK_PER_STEP", work_per_step):
            for machine in self._topology.machines:
                machine.start()
            self._world.run_until(3_000_000)
            # The first address leads to a follower. Without a tunnel, the leader's own address often does, too, as
            # with ports that are mapped in another order.
            self._topology.machines.sort(key=lambda machine: machine.process.raft.is_leader)
            for machine in self._topology.machines:
                machine.extra_sync_us = 1000 * self._plan.sync_ms
            task = self._loop.create_task(self._program())
            require(self._world.run_until(10**9, task.done), "spared: a client hangs")
        if self._loop.errors:
            raise self._loop.errors[0]
        task.result()
        return self

    async def _program(self):
        clients = [raftkv.AsyncClient(self._topology.endpoints, timeout=self._timeout_s) for _ in self._plan.loads]
        try:
            for kv in 2 * clients:  # The disks have been this slow for more than one write.
                await kv.put("first", "", timeout=PATIENT_S)
            await asyncio.gather(*map(self._offer, clients, self._plan.loads))
        finally:
            for kv in clients:
                await kv.close()

    async def _offer(self, kv, load):
        await asyncio.sleep(load.begins_s)
        began = self._loop.time()
        first = load.parts[0]

        async def repeat():
            for _ in range(min(self.LOOP_WRITES_MAX, self.LOOP_BYTES_MAX // first.value_bytes) // first.count):
                if self._loop.time() < began + self._plan.seconds:
                    await self._write(kv, first)

        calls = []
        if load.pattern == "burst":
            calls = [self._write(kv, part) for part in load.parts for _ in range(part.count)]
        elif load.pattern == "loop":
            calls = [repeat() for _ in range(first.count)]
        while load.pattern == "steady" and (elapsed_s := self._loop.time() - began) < self._plan.seconds:
            due = int(elapsed_s * first.count) - len(calls)
            calls += [self._loop.create_task(self._write(kv, first)) for _ in range(due)]
            await asyncio.sleep(ARRIVAL_INTERVAL_S)
        await asyncio.gather(*calls)

    async def _write(self, kv, writes):
        began = self._loop.time()
        pair = f"key/{writes.value_bytes}", bytes(writes.value_bytes)
        try:
            await (kv.put(*pair) if writes.kind == "puts" else kv.txn().then(raftkv.Put(*pair)).commit())
        except RaftKVError as error:
            self.errors.append(error.with_traceback(None))
        self.slowest_s_of[writes] = max(self.slowest_s_of[writes], self._loop.time() - began)
