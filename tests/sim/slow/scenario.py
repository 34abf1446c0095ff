"""Real clients write, read and hold a lease, while the leader, a follower or all members are slow.

The promises, by the names with which they fail:
    latency  from RECOVERY_S after one member became slow, calls take about their healthy time
    expiry   a lease that is not renewed expires on time, and never early
    lease    a lease that is renewed is kept, if its TTL is 16 round trips
    leader   leadership changes only to leave a slow member, and ever more rarely if each leader becomes slow
    elects   members that are all slow replace a killed leader
    commit   every store is committed under steady writes
    named    no member is reported as slow unless it alone is, and then with the right resource; a starved
             leader is reported even while it stays
"""

import asyncio
import math
from contextlib import suppress
from statistics import fmean

import raftkv
from raftkv.common.limits import KIB, Limits
from raftkv.errors import RaftKVError
from tests.sim.knobs import Knobs
from tests.sim.networks.runtime import Loop, installed
from tests.sim.networks.scenario import require
from tests.sim.networks.topology import Shape, Topology
from tests.sim.slow.links import LAN_BYTES_PER_S, ThinLinks
from tests.sim.slow.readers import Readers
from tests.sim.world import World

# The range of each fault's strength, in seconds.
STRENGTHS = {
    "starved": (0.03, 2.0),  # between two short slices of CPU time
    "disk": (0.02, 1.5),  # for a sync
    "thin": (0.05, 10.0),  # until the large value has reached all followers
    "late": (0.01, 0.8),  # added to each round trip
    "busy": (0.05, 0.7),  # of work, again and again
    "paused": (0.2, 20.0),  # once
}
RESOURCES = {"starved": "cpu", "disk": "disk", "thin": "link", "late": "link"}
# `any leader` is a limit that only a leader's load reaches, so that the fault follows leadership: equal CPU
# quotas, or equal links behind token buckets. `second leader` becomes slow soon after its predecessor has recovered.
CASES = (
    *((fault, whom) for fault in RESOURCES for whom in ("leader", "preferred", "follower", "all")),
    ("starved", "any leader"),
    ("busy", "leader"),
    ("paused", "all"),
    ("paused", "follower"),
    ("starved", "second leader"),
    ("thin", "any leader"),
)
RECOVERY_S = 20
OBSERVED_S = 20
ELECTION_S = 30
SERIES_S = 240
SERIES_CHANGES_MAX = 5  # Pauses of 10, 20, 40 and 80 s fit into SERIES_S.
TTL_S = 10
LATENCY_S_MAX = 0.15
LARGE_S_MAX = 1.0
LARGE = bytes(1_000_000)


class Scenario:
    """Everything that one seed decides and does. `len(CASES)` consecutive seeds have each case."""

    def __init__(self, seed, tell=None, *, strength_s=None, case=None):
        random = self._random = World.stream_of(seed, "scenario")
        self.fault, self.whom = case or CASES[seed % len(CASES)]
        drawn_s = math.exp(random.uniform(*map(math.log, STRENGTHS[self.fault])))
        if (self.fault, self.whom) == ("thin", "any leader"):
            drawn_s = min(drawn_s, 2.5)  # With thinner links, the followers start elections.
        elif self.whom == "any leader":
            drawn_s = min(drawn_s, 0.8)  # A leader that pauses for an election timeout counts as failed.
        self.strength_s = strength_s or drawn_s
        knobs = Knobs(
            members=random.choice((3, 3, 3, 5)),
            priorities=self.whom == "preferred",
            latency_us=(100, 400),
            commits_at_each_tick=True,
            limits=Limits(wal_segment_bytes=128 * KIB),
        )
        world = self._world = World(seed, knobs, tell)
        world.network = ThinLinks(world)
        self._machines = list(world.machines.values())
        self._topology = Topology(world, Shape("direct", "reachable", 0.001, LAN_BYTES_PER_S, 4096 * KIB, 0))
        self._loop = Loop(world, self._topology)
        self._calls = []  # when each began, and how long it took
        self._terms = set()  # those that had a leader
        self._victims = []
        self._readers = None  # the task that checks the promises of readers.py
        self._recovered = []  # former victims, which may still be reported as slow
        self._has_recovered = False
        self._writes = []  # the same for the other writer

    def __str__(self):
        return f"{self.fault} {self.whom} of {len(self._machines)}, {self.strength_s:.3f} s"

    def run(self):
        """Raises Broken, or whatever the simulator's own checks raise."""
        with installed(self._loop):
            for machine in self._machines:
                machine.start()
            self._world.run_until(int(1e6 * (2 * self._random.random() + (9 if self.whom == "preferred" else 3))))
            task = self._loop.create_task(self._program())
            require(self._world.run_until(10**9, task.done), "latency: a client hangs")
        if self._loop.errors:
            raise self._loop.errors[0]
        task.result()

    async def _program(self):
        clients = kv, holder, writer = [raftkv.AsyncClient(self._topology.endpoints, timeout=60) for _ in range(3)]
        tasks = [self._loop.create_task(work) for work in (self._call(kv), self._write(writer), self._observe())]
        try:
            # A thin link does not cost a lock with the default TTL if the other members' links are fast.
            is_saved_by_others = self.fault == "thin" and self.whom not in ("all", "any leader")
            lease = await holder.lease(TTL_S if is_saved_by_others else max(TTL_S, 16 * self.strength_s)).__aenter__()
            await self._check_promises(kv, lease)
            for task in tasks:
                if task.done():
                    task.result()
        finally:
            for task in tasks:
                task.cancel()
            if self._readers is not None:
                self._readers.cancel()
                await asyncio.gather(self._readers, return_exceptions=True)
            for client in clients:
                await client.close()

    async def _check_promises(self, kv, held):
        await asyncio.sleep(3 * self._random.random())
        if self.whom == "second leader":
            await self._starve_first_leader()
        abandoned = await self._abandon_lease(kv)
        self._terms.clear()
        self._begin_fault()
        self._readers = self._loop.create_task(self._check_readers(kv))
        await asyncio.sleep(RECOVERY_S)
        recovered_at, applied = self._loop.time(), [store.applied_index for store in self._stores()]
        abandoned = [abandoned, await self._abandon_lease(kv)]
        term = max(self._terms)
        await asyncio.sleep(TTL_S + 1)
        is_one_slow = self.fault in RESOURCES and self.whom not in ("all", "any leader")
        # A fault near the limit may be noticed later. As after any election, the lease then gets its recorded time.
        if is_one_slow and max(self._terms) == term:
            await self._check_expired(kv, abandoned)
        await asyncio.sleep(OBSERVED_S - TTL_S)
        if is_one_slow or self.strength_s <= TTL_S / 16:
            await self._check_expired(kv, abandoned)
        require(not held.lost.is_set(), "lease: it was lost")
        if is_one_slow:
            mean_s = fmean([took_s for began, took_s in self._calls if began + took_s > recovered_at] or [math.inf])
            require(mean_s <= LATENCY_S_MAX, f"latency: calls take {mean_s:.3f} s")
            write_s = max((took_s for began, took_s in self._writes if began > recovered_at), default=0)
            require(write_s <= LARGE_S_MAX, f"latency: a large write takes {write_s:.3f} s")
        require(len(self._terms) - 1 <= self._changes_max(), f"leader: the terms {sorted(self._terms)} had one")
        has_returned = is_one_slow and len(self._terms) > 1 and self._leader() in self._victims
        require(not has_returned, "leader: the slow member leads again")
        await self._readers
        durable = [store.durable_applied_index for store in self._stores()]
        require(all(map(int.__le__, applied, durable)), f"commit: {applied} was applied, and {durable} is committed")
        if self.whom == "any leader":
            await self._check_series(held, recovered_at - RECOVERY_S)
        if self.fault in ("disk", "late"):
            await self._check_election(kv)
        elif self.fault in ("starved", "busy"):
            # Pings have waited for the member's loop. They must not count against a link once that loop is on time.
            self._has_recovered = True
            await asyncio.sleep(RECOVERY_S)

    async def _starve_first_leader(self):
        self._begin_fault()
        deadline = self._loop.time() + RECOVERY_S
        while self._leader() in self._victims and self._loop.time() < deadline:
            await asyncio.sleep(0.1)
        self._recovered, self._victims = self._victims, []
        await asyncio.sleep(self._random.uniform(5, 15))

    async def _check_series(self, held, began_at):
        await asyncio.sleep(began_at + SERIES_S - self._loop.time())
        require(len(self._terms) - 1 <= SERIES_CHANGES_MAX, f"leader: the terms {sorted(self._terms)} had one")
        require(not held.lost.is_set(), "lease: it was lost")
        if self.fault == "starved" and self.strength_s >= 0.2:
            require(self._leader().process.slowness.report.slow, "named: the starved leader is not")

    def _changes_max(self):
        if self.whom == "any leader":
            return 3
        if (self.fault, self.whom) == ("thin", "all"):
            return int(self.strength_s > 2.5)  # The followers try one other leader before they wait longer.
        if self.whom == "preferred":
            return 2  # The successor may pass leadership on to the healthy member with the highest priority.
        return int(self.fault in RESOURCES and self.whom not in ("follower", "all"))

    async def _check_readers(self, kv):
        if self.fault in RESOURCES and self.whom in ("leader", "preferred", "follower"):
            readers = Readers(self._loop, self._topology.endpoints, self._victims[0].address)
            await readers.check(kv, RECOVERY_S)

    async def _abandon_lease(self, kv):
        sent_us, granted = self._world.now_us, await kv.lease_grant(TTL_S)
        self._world.promises.promise(granted.id, sent_us, TTL_S * 1000)
        return granted.id

    async def _check_expired(self, kv, lease_ids):
        require(not set(lease_ids) & set(await kv.leases()), "expiry: a lease has outlived its TTL")

    async def _check_election(self, kv):
        leader = self._leader()
        leader.held_down = self._random.random() < 0.5
        self._random.choice((leader.kill, leader.lose_power, leader.process.begin_shutdown))()
        term, deadline = max(self._terms), self._loop.time() + ELECTION_S
        while max(self._terms) == term and self._loop.time() < deadline:
            await asyncio.sleep(0.1)
        with suppress(RaftKVError):
            await kv.put("elected", "")
        require(self._loop.time() < deadline, f"elects: {self._world.state()}")

    async def _call(self, kv):
        while True:
            began = self._loop.time()
            await (kv.get("small") if len(self._calls) % 3 == 2 else kv.put("small", "value"))
            self._calls.append((began, self._loop.time() - began))
            await asyncio.sleep(0.4 * self._random.random())

    async def _write(self, kv):
        """Large values for a thin link. For a disk, writes that arrive while it syncs."""
        while self.fault in ("thin", "disk"):
            await asyncio.sleep(4 if self.fault == "thin" else 0.125)
            began = self._loop.time()
            await kv.put("other", LARGE if self.fault == "thin" else "value")
            self._writes.append((began, self._loop.time() - began))

    async def _observe(self):
        while True:
            await asyncio.sleep(0.1)
            for machine in self._machines:
                if machine.process and machine.process.raft.is_leader:
                    self._terms.add(machine.process.raft.term)
                if machine.process and (slow := machine.process.slowness.report.slow):
                    is_victim = machine in self._victims + self._recovered
                    is_right = is_victim and self.whom != "all" and slow == RESOURCES.get(self.fault)
                    require(is_right, f"named: {machine.name} has {machine.process.slowness.reports()}")

    def _stores(self):
        return [machine.process.storage.store for machine in self._machines]

    def _leader(self):
        return max(self._machines, key=lambda machine: (machine.process.raft.is_leader, machine.process.raft.term))

    def _begin_fault(self):
        world, leader, strength_us = self._world, self._leader(), int(self.strength_s * 1e6)
        follower = self._random.choice([machine for machine in self._machines if machine is not leader])
        others = {"follower": [follower], "all": self._machines, "any leader": self._machines}
        self._victims = others.get(self.whom, [leader])
        if (self.fault, self.whom) == ("thin", "any leader"):
            world.network.burst_bytes = 256 * KIB
        self._terms.add(leader.process.raft.term)
        world.tell(f"the fault begins: {self}: {[machine.name for machine in self._victims]}")
        for machine in self._victims:
            if self.fault == "disk":
                machine.extra_sync_us = strength_us
            elif self.fault == "thin":
                world.network.bytes_per_s[machine.node_id] = len(LARGE) * (len(self._machines) - 1) / self.strength_s
            elif self.fault == "late":
                for other in world.machines:
                    for way in ((machine.node_id, other), (other, machine.node_id)):
                        world.network.slow[way] = strength_us // 2
            elif self.fault == "paused":
                machine.pause(strength_us)
            else:
                world.after(self._random.randrange(min(strength_us, 500_000)), self._pause_again, (machine,))

    def _pause_again(self, machine):
        if self._has_recovered or machine not in self._victims:
            return
        pause_us = int(self.strength_s * self._random.uniform(0.8e6, 1e6))
        if self.whom != "any leader" or machine.process.raft.is_leader:
            machine.pause(pause_us, is_busy=self.fault == "busy")
        self._world.after(pause_us + self._random.randint(5_000, 40_000), self._pause_again, (machine,))
