"""Where each address leads, as the client sees it. The daemon's own NativeConnection serves every connection."""

import asyncio
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Callable

from raftkv.server.protocols.budgets.time_slices import TimeSlices
from raftkv.server.protocols.native.connection import NativeConnection, RequestBuffers
from tests.sim.machine import Machine
from tests.sim.networks.streams import Link, Stream
from tests.sim.process import Process
from tests.sim.world import World

NETWORKS = ("direct", "round_robin", "random", "tunnel", "nat")
ADVERTISED = ("silent", "refused", "web_server", "other_cluster", "reachable")


@dataclass(frozen=True)
class Shape:
    """The network between the client and the members."""

    network: str
    advertised: str  # what the client finds at the addresses that members advertise
    round_trip_s: float
    bytes_per_s: float
    send_buffer_bytes: int
    idle_drop_s: float  # A connection that is idle for this time is dropped in silence; 0: never.


class MemberPort(asyncio.Protocol):
    """A connection to a simulated process. It wraps NativeConnection, which can have no subclass when compiled."""

    def __init__(self, process: Process, **greeting: Any) -> None:
        view = SimpleNamespace(hello=lambda: process.client_port.hello() | greeting)
        api = SimpleNamespace(service=process.service, cluster_name=World.CLUSTER_NAME, view=view)
        # Time slices follow the real clock, so they would keep a seed from replaying.
        buffers = RequestBuffers(process.knobs.limits, time_slices=TimeSlices(float("inf")))
        self._native = native = NativeConnection(api, buffers)
        self.connection_made, self.connection_lost = native.connection_made, native.connection_lost
        self.pause_writing, self.resume_writing = native.pause_writing, native.resume_writing
        self._process = process

    def data_received(self, data: bytes) -> None:
        if self._process.alive and self._process.machine.paused:
            self._process.machine.inbox.append((self.data_received, (data,)))
        elif self._process.alive:
            self._native.data_received(data)
            self._process.turn()


class OtherCluster(MemberPort):
    """Greets as a member of another cluster."""

    def __init__(self, process: Process) -> None:
        super().__init__(process, cluster_id=1)

    def data_received(self, data: bytes) -> None:
        assert not self._native._has_greeted, "the client has sent a request to another cluster"
        super().data_received(data)


class WebServer(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._transport.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        self._transport.close()


class Topology:
    """Opens connections. A balancer has no health checks, and skips only members that refuse the connection."""

    def __init__(self, world: World, shape: Shape) -> None:
        self._world, self._shape = world, shape
        self._random = world.stream("topology")
        self.up, self.down = (
            Link(world, int(shape.round_trip_s * 5e5), shape.bytes_per_s, shape.send_buffer_bytes) for _ in range(2)
        )
        self.machines = self._random.sample(list(world.machines.values()), len(world.machines))
        """A tunnel leads to the first one."""
        self.connect_round_trips = 1  # TLS would add one.
        self.unreachable: set[Machine] = set()
        self.balanced: list[Machine] = []  # the balancer's choices so far
        self.connected: set[str] = set()  # the addresses to which the client has begun to connect
        self.used: set[Machine] = set()  # the members on whose connections something was sent
        self.endpoints = {
            "direct": [machine.address for machine in self.machines],
            "nat": [f"gateway:{machine.node_id}" for machine in self.machines],
        }.get(shape.network, ["proxy:2379"])

    def connect(self, address: str, done: Callable[[Stream | None], None]) -> None:
        """Call `done` with the client's end, or with None if the connection is refused, or never."""
        self.connected.add(address)
        self._world.after(2 * self.connect_round_trips * self.up.delay_us, self._accept, (address, done))

    def _accept(self, address: str, done: Callable[[Stream | None], None]) -> None:
        found = "reachable" if address in self.endpoints else self._shape.advertised
        machine, is_proxy = self._machine_at(address), address.startswith("proxy")
        self._world.tell(f"the client connects to {address}: {machine.name}, {found}")
        if found == "silent" or (machine in self.unreachable and not is_proxy):
            return
        process = machine.process
        if found == "refused" or (process is None and not is_proxy):
            done(None)
            return
        near, far = self._new_connection(machine)
        if process is None:
            far.close()
        elif found == "web_server":
            far.attach(WebServer())
        else:
            far.attach(OtherCluster(process) if found == "other_cluster" else MemberPort(process))
            process.client_port.connections.append(far)
        done(near)

    def _machine_at(self, address: str) -> Machine:
        if address not in self.endpoints:
            return self._world.machine_at(address)
        if self._shape.network not in ("round_robin", "random"):
            return self.machines[self.endpoints.index(address)]
        choices = [machine for machine in self.machines if machine.process or machine in self.unreachable]
        choice = self._random.randrange(len(choices)) if self._shape.network == "random" else len(self.balanced)
        self.balanced.append(choices[choice % len(choices)])
        return self.balanced[-1]

    def _new_connection(self, machine: Machine) -> tuple[Stream, Stream]:
        world, used_us = self._world, self._world.now_us

        def is_dropped() -> bool:
            nonlocal used_us
            self.used.add(machine)
            idle_us, used_us = world.now_us - used_us, world.now_us
            return machine in self.unreachable or 0 < self._shape.idle_drop_s * 1e6 < idle_us

        near, far = Stream(self.up, is_dropped), Stream(self.down, is_dropped)
        near.peer, far.peer = far, near
        return near, far
