"""The context of the nemesis: the cluster, its network and disks, the seed, and which nodes have a fault.

It runs on the main thread, because child processes are killed when the thread that started them exits. Faults at the
same time have different nodes: each claims a node here, and is postponed when none is free.
"""

import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import Callable, Final, Mapping, NamedTuple

import raftkv
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.loopdisk import LoopDisk
from raftkv_jepsen.machines.network_links import NetworkLinks
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.proxies import ProxyNetwork
from raftkv_jepsen.machines.waiting import wait_until

NETWORK: Final = "the network"
KEEP_QUORUM: Final = 0.7
"""How often simultaneous faults leave a majority."""


class FaultUnavailable(Exception):
    """This machine cannot inject the fault; the text says why."""


class NoFreeNode(Exception):
    """Other faults use the nodes that this one needs; it is tried again later."""


class Injection(NamedTuple):
    """An active fault."""

    detail: str
    heal: Callable[[], None]


class FaultType(NamedTuple):
    """A kind of fault. `group` selects several kinds on the command line."""

    name: str
    group: str
    inject: "Callable[[NemesisContext], Injection]"
    unavailable: "Callable[[NemesisContext], str]" = lambda context: ""
    """Why this machine cannot inject it; empty when it can."""
    explained_lines: str = ""
    """A pattern of the log lines that this fault explains."""
    begins_late: bool = False
    """It takes a second to set up, and has no effect before."""
    own: bool = False
    """Only for raftkv: it uses the server's files, command line or protocol."""
    alone: bool = False
    """Never at the same time as another fault: it needs the rest of the cluster intact."""
    may_last: bool = False
    """At times it is held alone, and for so long that a slow leader transfers leadership."""


@dataclass(slots=True)
class NemesisContext:
    """The context of one run. `down` are members that need not run, or that may exit by themselves."""

    cluster: Cluster
    network: NetworkLinks | ProxyNetwork
    draw: random.Random
    writes_ok: Callable[[], int]
    say: Callable[[str], None]
    directory: Path
    disks: dict[str, LoopDisk] = field(default_factory=dict)
    clock_files: dict[str, Path] = field(default_factory=dict)
    no_disks: str = ""
    """Why the nodes have no file systems of their own."""
    no_clocks: str = ""
    lacks: Mapping[str, str] = field(default_factory=dict)
    """Groups of faults that are not available on these machines, and why."""
    is_raftkv: bool = True
    login: tuple[str, str] | None = None
    down: set[str] = field(default_factory=set)
    busy: set[str] = field(default_factory=set)
    crashes: list[str] = field(default_factory=list)

    @property
    def nodes(self) -> list[Node]:
        return self.cluster.nodes

    def claim_network(self) -> None:
        """Raises NoFreeNode."""
        if NETWORK in self.busy:
            raise NoFreeNode
        self.busy.add(NETWORK)

    def claim_any(self) -> Node:
        """Claims the leader half of the time, because most bugs are there, otherwise any free node.

        Raises NoFreeNode.
        """
        leader = self.cluster.current_leader(self.free())
        if leader is not None and self.draw.random() < 0.5:
            return self.take(leader)
        return self.take(self._draw_free())

    def claim_leader(self) -> Node:
        """Claims the leader, or any free node when there is none. Raises NoFreeNode."""
        leader = self.cluster.current_leader()
        if leader is None:
            return self.take(self._draw_free())
        return self.take(leader)

    def claim_follower(self) -> Node:
        """Raises NoFreeNode."""
        leader = self.cluster.current_leader()
        free = [node for node in self.free() if node is not leader]
        if not free:
            raise NoFreeNode
        return self.take(self.draw.choice(free))

    def claim_all(self) -> list[Node]:
        """Raises NoFreeNode."""
        if any(node.name in self.busy for node in self.nodes):
            raise NoFreeNode
        self.busy.update(node.name for node in self.nodes)
        return list(self.nodes)

    def take(self, node: Node) -> Node:
        """Claims a node. Raises NoFreeNode when it has a fault, and usually when no healthy majority would be left."""
        if node.name in self.busy:
            raise NoFreeNode
        victims = len(self.busy - {NETWORK}) + 1
        if victims > (len(self.nodes) - 1) // 2 and victims > 1 and self.draw.random() < KEEP_QUORUM:
            raise NoFreeNode
        self.busy.add(node.name)
        return node

    def free(self) -> list[Node]:
        """Members without a fault."""
        return [node for node in self.nodes if node.name not in self.busy]

    def _draw_free(self) -> Node:
        free = self.free()
        if not free:
            raise NoFreeNode
        return self.draw.choice(free)

    def others(self, node: Node) -> list[str]:
        """The names of the other members."""
        return [other.name for other in self.nodes if other is not node]

    def ask(self) -> raftkv.Client:
        """A client with the rights of an administrator. The caller closes it."""
        user, password = self.login or (None, "")
        name = self.cluster.cluster_name
        return raftkv.Client(self.cluster.endpoints, cluster_name=name, timeout=3, user=user, password=password)

    # Processes.

    def kill(self, node: Node) -> None:
        """kill -9, which is not counted as a crash."""
        self.down.add(node.name)
        node.kill()

    def start(self, node: Node) -> None:
        """Starts a member if it is not running."""
        if not node.running:
            node.start()
        self.down.discard(node.name)

    def record_crashes(self) -> None:
        """Records members that exited without a fault, and restarts them."""
        for node in self.nodes:
            if node.name in self.down or node.process is None or node.running:
                continue
            tail = node.daemon.log_text().strip().splitlines()[-1:]
            self.crashes.append(f"{node.name} ended with exit code {node.daemon.exit_code}: {' '.join(tail)}")
            self.say(f"CRASH {self.crashes[-1]}")
            node.start()

    def wait_writes(self, more: int, *, deadline_s: float = 10.0) -> bool:
        """Whether this many more writes were acknowledged in time."""
        wanted = self.writes_ok() + more
        try:
            wait_until(lambda: self.writes_ok() >= wanted, "writes", deadline_s=deadline_s)
        except AssertionError:
            return False
        return True
