"""What a load generator needs from a client library, and the table of those there are.

Two are libraries that an application would use. etcd-h2 is hand-written and as thin as Python allows, so that a
library's own cost does not count against etcd.

Targets never retry by themselves unless their library does so by design (raftkv's sessions make a retry exactly-once).
"""

from importlib import import_module
from typing import Protocol, Sequence

DRIVERS = {
    "raftkv": ("raftkv_target", "RaftkvTarget"),
    "etcd-rust": ("etcd_rust", "EtcdRustTarget"),
    "etcd-h2": ("etcd_h2", "EtcdH2Target"),
}
"""Module and class of each. A process imports only the library that it uses."""


class Target(Protocol):
    """A connected client. Any exception of put or get means: not acknowledged."""

    async def put(self, key: bytes, value: bytes) -> None: ...

    async def get(self, key: bytes) -> None:
        """A linearizable read."""
        ...

    async def close(self) -> None: ...


async def connect(driver: str, endpoints: Sequence[str]) -> Target:
    """Connect `driver` to `endpoints` (HOST:PORT); libraries that know a leader by themselves find it, others use the
    first.
    """
    module, name = DRIVERS[driver]
    target: Target = await getattr(import_module(f"drivers.{module}"), name).connect(endpoints)
    return target
