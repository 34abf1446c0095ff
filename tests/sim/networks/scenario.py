"""One client counts, transfers a large value and watches, on a seeded network with at most one fault.

The client can always reach a member of the majority. The promises, by the names with which they fail:
    success   every call succeeds within `Scenario.timeout_s`
    once      the counter is exact
    watch     the watch receives every change once, in order, and in time
    transfer  before any fault, a large value crosses the link only once
    delay     a client that has settled waits only for the network, and never again for an unreachable leader
    failover  on a LAN, the client leaves a silent member within the attempt timeout
"""

import asyncio
import math
from functools import partial
from typing import Any, Awaitable, Callable

import raftkv
from raftkv.common.limits import Limits
from raftkv.errors import RaftKVError
from tests.sim.knobs import Knobs
from tests.sim.machine import Machine
from tests.sim.networks.runtime import Loop, Thread, installed
from tests.sim.networks.streams import Link
from tests.sim.networks.topology import ADVERTISED, NETWORKS, Shape, Topology
from tests.sim.world import World

CLIENTS = ("asyncio", "blocking")
FAULTS = ("none", "transfer", "kill", "power_loss", "partition", "unreachable")
"""A partition separates a member from the others, but not from the client. `unreachable` is the reverse."""
COMBINATIONS = len(NETWORKS) * len(CLIENTS) * len(FAULTS)
"""This many consecutive seeds have each network with each client and each fault."""

LAN_S = 0.001
ATTEMPT_S = 1.0
SERVICE_S = 0.1  # for the members' disks and messages
ELECTION_S = 3.0
UNLUCKY_CONNECTS = 3
STEPS = 12
KIB = 1024


class Broken(AssertionError):
    """A promise was broken. The message begins with its name."""


class Unlucky(Exception):
    """The random balancer chose the faulty member UNLUCKY_CONNECTS times in one failed call."""


def require(is_kept: bool, message: str) -> None:
    if not is_kept:
        raise Broken(message)


class Scenario:
    """Everything that one seed decides and does."""

    def __init__(self, seed: int, tell: Callable[[str], None] | None = None) -> None:
        # The election timeout is the default. Ticks are long, because idle members would take most of the CPU time.
        limits = Limits(wal_segment_bytes=128 * KIB)
        self._world = World(seed, Knobs(tick_ms=125, heartbeat_ticks=2, election_timeout_ticks=8, limits=limits), tell)
        random = self._random = self._world.stream("scenario")
        network = NETWORKS[seed % len(NETWORKS)]
        self.client = CLIENTS[seed // len(NETWORKS) % len(CLIENTS)]
        self.fault = FAULTS[seed // len(NETWORKS) // len(CLIENTS) % len(FAULTS)]
        self.shape = Shape(
            network,
            advertised="reachable" if network == "direct" else random.choice(ADVERTISED),
            round_trip_s=random.choice((LAN_S, LAN_S, 0.08, 0.3, 0.6)),
            bytes_per_s=random.choice((1, 1, 20, 1000)) * 1e6 / 8,
            send_buffer_bytes=random.choice((64, 512, 4096)) * KIB,
            idle_drop_s=random.choice((0, 0, 0, 0, 5, 30)),
        )
        self._value = random.randbytes(random.choice((16, 300, 1024)) * KIB)
        self._topology = Topology(self._world, self.shape)
        self._loop = Loop(self._world, self._topology)
        self._victim: Machine | None = None
        self._fault_at = math.inf
        self._settled_steps = 0  # since the start, the last idle time, or the end of the election
        self._counter = 0
        self._events: list[tuple[bytes, bytes]] = []
        self._changes = 0

    def __str__(self) -> str:
        return f"{self.client} client, fault {self.fault}, {len(self._value) // KIB} KiB, {self.shape}"

    def timeout_s(self, size_bytes: int = 0) -> float:
        """The timeout that leaves the network enough time. A fault doubles it, and adds an election."""
        timeout_s = 3 * ATTEMPT_S + 8 * self.shape.round_trip_s + 1.1 * size_bytes / self.shape.bytes_per_s
        return timeout_s if self._fault_at == math.inf else 2 * timeout_s + ELECTION_S

    def run(self) -> None:
        """Raises Broken, Unlucky, or whatever the simulator's own checks raise."""
        world, loop = self._world, self._loop
        with installed(loop):
            for machine in world.machines.values():
                machine.start()
            world.run_until(int(ELECTION_S * 1e6))
            task = loop.create_task(self._program())
            require(world.run_until(10**9, lambda: task.done() and not loop.threads), "success: the client hangs")
        if loop.errors:
            raise loop.errors[0]
        task.result()

    async def _program(self) -> None:
        random = self._random
        self._kv = (raftkv.AsyncClient if self.client == "asyncio" else raftkv.Client)(self._topology.endpoints)
        watch = self._kv.watch(prefix="app/", start_revision=1, timeout=self.timeout_s())
        watch_step, fault_step = random.randrange(2), random.randrange(2, 6)
        transfer_step, idle_step = random.randrange(1, 7), random.randrange(1, STEPS)
        self._reader = self._loop.create_future()
        try:
            for step in range(STEPS):
                if step == watch_step:
                    await self._start(watch.started)
                    self._reader = self._loop.create_task(self._read(watch))
                if step == idle_step and self.shape.idle_drop_s:
                    await asyncio.sleep(self.shape.idle_drop_s + 1)
                    self._settled_steps = 0
                if step == fault_step and self.fault != "none":
                    transfers_s = 3 * len(self._value) / self.shape.bytes_per_s if step == transfer_step else 0
                    self._fault_at = self._loop.time() + random.random() * (self.shape.round_trip_s + transfers_s)
                    self._loop.call_at(self._fault_at, self._inject_fault)
                await (self._transfer() if step == transfer_step else self._count())
                await asyncio.sleep(2 * random.random())
            stored = await self._call("get", "app/counter")
            require(stored == b"%d" % self._counter, f"once: the counter is {stored} after {self._counter} increments")
            await self._await_events()
            seen = [int(value) for key, value in self._events if key == b"app/counter"]
            require(seen == list(range(1, self._counter + 1)), f"watch: the counter went {seen}")
            require(self._events.count((b"app/large", self._value)) == 1, "watch: not one event of the large value")
        except RaftKVError as error:
            raise Broken(f"watch: {error!r}") from error
        finally:
            self._reader.cancel()
            await self._start(self._kv.close)

    def _start(self, function: Callable[[], Any]) -> Awaitable[Any]:
        if self.client == "asyncio":
            return function()
        thread = Thread(self._loop, function)
        thread.start()
        return thread.result

    async def _call(self, verb: str, *arguments: Any, size_bytes: int = 0) -> Any:
        connects, timeout_s = len(self._topology.balanced), self.timeout_s(size_bytes)
        self._world.tell(f"the client calls {verb} with a timeout of {timeout_s:.1f} s")
        try:
            return await self._start(partial(getattr(self._kv, verb), *arguments, timeout=timeout_s))
        except RaftKVError as error:
            self._check_luck(connects)
            raise Broken(f"success: {verb}: {error!r}") from error
        finally:
            self._world.tell(f"the client returns from {verb}")

    def _check_luck(self, connects: int) -> None:
        if (
            self.shape.network == "random"
            and self._topology.balanced[connects:].count(self._victim) >= UNLUCKY_CONNECTS
        ):
            raise Unlucky

    async def _increment(self, calls: int, size_bytes: int = 0) -> None:
        values = await asyncio.gather(
            *(self._call("increment", "app/counter", size_bytes=size_bytes) for _ in range(calls))
        )
        expected = list(range(self._counter + 1, self._counter + calls + 1))
        require(sorted(values) == expected, f"once: increments returned {values}, not {expected}")
        self._counter += calls
        self._changes += calls

    async def _count(self) -> None:
        began, topology, shape = self._loop.time(), self._topology, self.shape
        topology.used.clear()
        topology.connected.clear()
        await self._increment(self._random.choice((1, 1, 3)))
        took_s = self._loop.time() - began
        # Behind a balancer, any new or pooled connection may turn out to lead to the faulty member.
        has_met_victim = self._victim in topology.balanced and self._victim in topology.used
        if began - ELECTION_S <= self._fault_at <= began + took_s or has_met_victim:
            self._settled_steps = -1
        # A call may need a new connection (two round trips) and a hint (one). If a balancer leads that connection to a
        # follower, its greeting is the hint, and the call needs a second connection to the leader's own address.
        has_left_balancer = bool(topology.balanced) and set(topology.endpoints) < topology.connected
        round_trips = 5 if has_left_balancer else 4
        if self._settled_steps >= 2 and not shape.idle_drop_s:
            require(took_s <= round_trips * shape.round_trip_s + SERVICE_S, f"delay: a call took {took_s:.3f} s")
        if (shape.network, shape.round_trip_s, shape.idle_drop_s, self.fault) == ("direct", LAN_S, 0, "unreachable"):
            require(took_s <= ATTEMPT_S + SERVICE_S, f"failover: a call took {took_s:.3f} s")
        self._settled_steps += 1

    async def _transfer(self) -> None:
        """Put the large value with a small call behind it, await its event, and get it."""
        size_bytes, up, down = len(self._value), self._topology.up, self._topology.down
        up.delivered_bytes = down.delivered_bytes = 0
        put = self._call("put", "app/large", self._value, size_bytes=size_bytes)
        await asyncio.gather(put, self._increment(1, size_bytes))
        self._changes += 1
        self._check_sent_once(up, "request")
        await self._await_events(size_bytes)
        self._check_sent_once(down, "event")
        require(await self._call("get", "app/large", size_bytes=size_bytes) == self._value, "once: another value")
        self._check_sent_once(down, "answer")
        self._settled_steps = 0

    def _check_sent_once(self, link: Link, what: str) -> None:
        sent_bytes, link.delivered_bytes = link.delivered_bytes, 0
        if self._loop.time() < self._fault_at:
            require(sent_bytes <= len(self._value) + 8 * KIB, f"transfer: the {what} took {sent_bytes // KIB} KiB")

    async def _read(self, watch: Any) -> None:
        while True:
            if event := await self._start(partial(watch.poll, 10)):
                self._events.append((event.kv.key, event.kv.value))

    async def _await_events(self, size_bytes: int = 0) -> None:
        deadline, connects = self._loop.time() + self.timeout_s(size_bytes), len(self._topology.balanced)
        while len(self._events) < self._changes:
            if self._reader.done():
                self._reader.result()
            if self._loop.time() > deadline:
                self._check_luck(connects)
                raise Broken(f"watch: only {len(self._events)} of {self._changes} events arrived in time")
            await asyncio.sleep(SERVICE_S)

    def _inject_fault(self) -> None:
        """Apart from a transfer and a kill, which is followed by a restart, a fault lasts for the rest of the run."""
        world, machines = self._world, self._topology.machines
        victim = next(machine for machine in machines if machine.process.raft.is_leader)
        if self.fault == "transfer":
            victim.process.transfer(None)
        elif self.fault == "kill":
            victim.kill()
        else:
            choices = machines[1:] if self.shape.network == "tunnel" else machines
            if victim not in choices or self._random.random() < 0.3:
                victim = self._random.choice(choices)
            self._victim = victim
            if self.fault == "partition":
                world.network.cut([victim.node_id], list(world.machines))
                world.network.cut(list(world.machines), [victim.node_id])
            else:
                self._topology.unreachable.add(victim)
            if self.fault == "power_loss":
                victim.held_down = True
                victim.lose_power()
        world.tell(f"the client's fault: {self.fault} of {victim.name}")
