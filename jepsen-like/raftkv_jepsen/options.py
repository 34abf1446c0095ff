"""The options of a run, from the command line (main.py), the self-test or the tests."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

NATIVE: Final = "native"
"""raftkv with its own client library."""
GRPC: Final = "door"
"""raftkv with etcd's clients, through gRPC."""
ETCD: Final = "etcd"
"""A real etcd with the same clients."""
ROOT: Final = ("root", "jepsen")
WITH_USERS: Final = frozenset({"all", "auth"})
"""Workloads that need authentication."""
ENGINES: Final = (NATIVE, GRPC, ETCD)
ENGINE_ALIASES: Final = {"grpc": GRPC}
"""Other names on the command line."""

NAMESPACES: Final = "namespaces"
"""Network namespaces, or proxies where they are not available."""
PROXIES: Final = "proxies"
"""Loopback behind TCP proxies."""
COMPOSE: Final = "compose"
"""The containers of docker-compose.yml."""
HAPROXY: Final = "haproxy"
"""Network namespaces, with haproxy as the only way in for clients."""
MACHINES: Final = (NAMESPACES, PROXIES, COMPOSE, HAPROXY)


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """One run."""

    time_s: float = 60.0
    """Duration of load and faults. Healing, final reads and checks come after it."""
    nodes: int = 3
    seed: int = 1
    nemesis: tuple[str, ...] = ("all",)
    """Names of faults or of their groups; "all", or "none"."""
    workloads: tuple[str, ...] = ("all",)
    out: Path
    rate: float = 150.0
    """Operations per second, of all clients together."""
    clients: int = 30
    engine: str = NATIVE
    machines: str = NAMESPACES
    bug: str = ""
    """A planted bug of testbuild/bugs.py, for the self-test."""
    small_log: bool = True
    """Use a short log, so that compaction and snapshots happen all the time."""
    recovery_s: float = 30.0
    """Maximum time from healing until the cluster is ready and takes writes."""
    environment: dict[str, str] = field(default_factory=dict)
    """Additional settings for every server."""

    @property
    def login(self) -> tuple[str, str] | None:
        """The user that all clients log in as, if a workload needs authentication; otherwise None."""
        return ROOT if WITH_USERS & {*self.workloads} else None
