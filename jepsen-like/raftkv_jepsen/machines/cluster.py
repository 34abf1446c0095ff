"""A cluster of real server processes.

Its `with` block stops all processes, removes the directories and releases the ports. A fixture reads the logs for a
failure report before that.
"""

import shutil
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Callable, Sequence

from raftkv_jepsen.machines.node import READY_DEADLINE_S, Node
from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.machines.process import log_tail
from raftkv_jepsen.machines.waiting import wait_until

CLUSTER_NAME = "test"

# A member reads its whole segment at every start. With the product's 64 MiB, that is half of a forked start.
SHORT_SEGMENTS = {"RAFTKV_LIMITS_WAL_SEGMENT_BYTES": str(8 * 1024 * 1024)}

# Small enough that a test fills a segment or reaches compaction within a second, large enough for every request.
SMALL_LOG = {
    "RAFTKV_LIMITS_LOG_RETAINED_ENTRIES_MAX": "50",
    "RAFTKV_LIMITS_LOG_RETAINED_BYTES_MAX": str(64 * 1024),
    "RAFTKV_LIMITS_WAL_SEGMENT_BYTES": str(256 * 1024),
    "RAFTKV_LIMITS_COMMIT_INTERVAL_MS": "50",
}


@dataclass(frozen=True, slots=True)
class Place:
    """The addresses of one node."""

    client_endpoint: str
    peer_endpoint: str
    launcher: tuple[str, ...] = ()
    listen: str = ""
    """Where it listens if there is a proxy in front of it."""
    listen_peer: str = ""
    advertise: str = ""
    """The address that it tells clients, if that is not `client_endpoint`."""


@dataclass(slots=True, kw_only=True)
class ClusterOptions:
    """Options of a test cluster."""

    size: int = 3
    cluster_name: str = CLUSTER_NAME
    environment: dict[str, str] = field(default_factory=dict)
    places: Sequence[Place] | None = None  # loopback unless given
    node_class: Callable[..., Node] = Node
    has_short_segments: bool = True
    """False keeps the product's size of log segments, for long tests, fault runs and benchmarks."""


class Cluster:
    """N daemons named n1..nN."""

    def __init__(self, options: ClusterOptions | None = None) -> None:
        options = options or ClusterOptions()
        self.directory = Path(tempfile.mkdtemp(prefix="raftkv-test-"))
        self.cluster_name = options.cluster_name
        self._defaults = SHORT_SEGMENTS if options.has_short_segments else {}
        self._environment = dict(options.environment)
        self._node_class = options.node_class
        self._ports = PortReservations()
        self._at_close: list[Callable[[], None]] = []
        places = options.places or [self._loopback_place() for _ in range(options.size)]
        names = [f"n{number}" for number in range(1, len(places) + 1)]
        initial_cluster = ",".join(f"{name}={place.peer_endpoint}" for name, place in zip(names, places, strict=True))
        self.nodes = [
            options.node_class(
                name=name,
                client_endpoint=place.client_endpoint,
                peer_endpoint=place.peer_endpoint,
                data_directory=self.directory / name,
                log_path=self.directory / f"{name}.log",
                cluster_name=options.cluster_name,
                initial_cluster=initial_cluster,
                environment=self._defaults | options.environment,
                launcher=place.launcher,
                flags=_behind_proxies(place),
            )
            for name, place in zip(names, places, strict=True)
        ]

    def add_node(self, name: str, *, join: str, environment: dict[str, str] | None = None) -> Node:
        """Another node on loopback, not started: it joins through the client address `join`."""
        place = self._loopback_place()
        node = self._node_class(
            name=name,
            client_endpoint=place.client_endpoint,
            peer_endpoint=place.peer_endpoint,
            data_directory=self.directory / name,
            log_path=self.directory / f"{name}.log",
            cluster_name=self.cluster_name,
            initial_cluster="",
            environment=self._defaults | (self._environment if environment is None else environment),
            flags={"join": join},
        )
        self.nodes.append(node)
        return node

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _loopback_place(self) -> Place:
        return Place(f"127.0.0.1:{self._ports.take()}", f"127.0.0.1:{self._ports.take()}")

    def at_close(self, action: Callable[[], None]) -> None:
        """Runs `action` after the daemons have exited, before their directories are removed."""
        self._at_close.append(action)

    def close(self) -> None:
        """Stops everything. Can be called twice."""
        for node in self.nodes:
            node.kill()
        while self._at_close:
            self._at_close.pop()()
        self._ports.close()
        shutil.rmtree(self.directory, ignore_errors=True)

    def __getitem__(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    @property
    def endpoints(self) -> str:
        """The value of `--endpoints`."""
        return ",".join(node.client_endpoint for node in self.nodes)

    def start(self) -> "Cluster":
        """Starts every daemon that is not running and waits until all are ready."""
        for node in self.nodes:
            if not node.running:
                node.start()
        self.wait_ready()
        return self

    def wait_ready(self, deadline_s: float = READY_DEADLINE_S) -> None:
        """Waits for /readyz of all running members."""
        for node in self.nodes:
            if node.running and not node.paused:
                node.wait_ready(deadline_s)

    def statuses(self, among: Sequence[Node] | None = None) -> dict[str, dict[str, Any]]:
        """The status by name, of those that answer."""
        found = {node.name: node.status() for node in (self.nodes if among is None else among)}
        return {name: status for name, status in found.items() if status is not None}

    def current_leader(self, among: Sequence[Node] | None = None) -> Node | None:
        """The leader with the highest term among `among` (all by default); an old leader may still report that it
        leads.
        """
        leading = {name: status for name, status in self.statuses(among).items() if status["role"] == "leader"}
        if not leading:
            return None
        return self[max(leading, key=lambda name: int(leading[name]["term"]))]

    def leader(self, among: Sequence[Node] | None = None, *, deadline_s: float = 15.0) -> Node:
        """Waits for a leader."""
        return wait_until(
            lambda: self.current_leader(among),
            "a leader",
            deadline_s=deadline_s,
            seen=lambda: {name: status["role"] for name, status in self.statuses(among).items()},
        )

    def followers(self) -> list[Node]:
        """All nodes but the leader, running or not."""
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]

    def others(self, *excluded: Node) -> list[Node]:
        """All nodes but these."""
        return [node for node in self.nodes if node not in excluded]

    def wait_applied_equal(self, *, deadline_s: float = 20.0) -> None:
        """Waits until all running members have applied everything that the leader has committed."""

        def equal() -> bool:
            running = [node for node in self.nodes if node.running]
            statuses = self.statuses(running)
            marks = {int(status["applied_index"]) for status in statuses.values()}
            marks |= {int(status["commit_index"]) for status in statuses.values() if status["role"] == "leader"}
            return len(statuses) == len(running) and len(marks) == 1

        wait_until(equal, "all members to have applied the same", deadline_s=deadline_s, seen=self.statuses)

    def owners(self) -> dict[int, str]:
        """The name of the node behind each daemon's process id."""
        return {node.process.pid: node.name for node in self.nodes if node.process is not None}

    def report(self) -> str:
        """The end of every node's log."""
        parts = []
        for node in self.nodes:
            state = "never started" if node.process is None else f"exit code {node.process.exit_code}"
            parts.append(f"--- {node.name} ({node.client_endpoint}, {state})\n{log_tail(node.log_path)}")
        return "\n".join(parts)


def _behind_proxies(place: Place) -> dict[str, str]:
    if not place.listen:
        return {}
    return {
        "listen": place.listen,
        "listen_peer": place.listen_peer,
        "advertise": place.advertise or place.client_endpoint,
        "advertise_peer": place.peer_endpoint,
    }
