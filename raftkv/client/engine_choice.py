"""Chooses the engine of a new client from its endpoints. `raftkv.testing` replaces `choose_engine`.

An engine is imported when it is opened: the blocking client must start without asyncio, and both without gRPC.
"""

from contextlib import contextmanager
from os import environ
from typing import TYPE_CHECKING, Any, Final, Iterator, TypeAlias
from weakref import ref

from raftkv.client.options import Options, Target, speaks_etcd
from raftkv.client.sansio.endpoints import parse_endpoints
from raftkv.errors import ConfigError, MissingExtra

if TYPE_CHECKING:
    from raftkv.client.aio.watch import AsyncWatch
    from raftkv.client.engine import AsyncEngine, Engine, EngineFactory
    from raftkv.client.threads.watch import Watch

Factory: TypeAlias = "EngineFactory[AsyncWatch, Watch]"

TEST_VARIABLE: Final = "RAFTKV_IN_MEMORY_TEST"
"""Set by the fixture of raftkv.testing.

The fixture replaces `choose_engine` in the test's own process, so only processes that the test starts see the variable.
"""
TEST_ENDPOINTS: Final = "raftkv-in-memory-test.invalid:1"
"""The fixture's value for RAFTKV_ENDPOINTS. It is a valid address for programs that parse it, but it never resolves."""

clients: Final[dict[int, "ref[Any]"]] = {}
"""All clients of this process by `id()`, so that raftkv.testing can redirect clients that were made before a test."""


def remember(client: object) -> None:
    """Keep a client in `clients` for as long as it exists."""
    key, forget = id(client), clients.pop
    clients[key] = ref(client, lambda _: forget(key, None))


def choose_engine(target: Target) -> Factory:
    """The factory of engines for this target. Raises ConfigError."""
    if environ.get(TEST_VARIABLE):
        raise ConfigError(
            "a test with raftkv_cluster has started this process, which cannot reach that cluster in memory: "
            f"to let it use a real one, unset {TEST_VARIABLE} and give it the endpoints"
        )
    # `str` covers both a single string and a sequence of endpoints.
    if TEST_ENDPOINTS in str(target.endpoints):
        raise ConfigError(
            "these endpoints were copied from RAFTKV_ENDPOINTS during a test with raftkv_cluster, whose cluster in "
            "memory cannot be reached from here: to use a real one, give its endpoints"
        )
    return EtcdFactory(target) if speaks_etcd(target.endpoints) else NativeFactory(target)


class NativeFactory:
    """Makes the engines for a raftkv cluster."""

    def __init__(self, target: Target) -> None:
        self.target = target
        self._addresses = parse_endpoints(target.endpoints)

    def open_async(self, options: Options) -> "AsyncEngine[AsyncWatch]":
        from raftkv.client.aio.engine import AsyncNativeEngine

        return AsyncNativeEngine(self._addresses, options)

    def open(self, options: Options) -> "Engine[Watch]":
        from raftkv.client.threads.engine import NativeEngine

        return NativeEngine(self._addresses, options)


class EtcdFactory:
    """Makes the engines for an etcd cluster."""

    def __init__(self, target: Target) -> None:
        from raftkv.client.etcd.url import parse

        self._etcd = parse(target.endpoints, target.tls, target.cluster_name)
        self.target = target._replace(endpoints=self._etcd.addresses, tls=None)  # gRPC does the TLS

    def open_async(self, options: Options) -> "AsyncEngine[AsyncWatch]":
        with _needs_grpc():
            from raftkv.client.etcd.aio_engine import AsyncEtcdEngine

        return AsyncEtcdEngine(self._etcd, options)

    def open(self, options: Options) -> "Engine[Watch]":
        with _needs_grpc():
            from raftkv.client.etcd.threads_engine import EtcdEngine

        return EtcdEngine(self._etcd, options)


@contextmanager
def _needs_grpc() -> Iterator[None]:
    """Raise MissingExtra if the block cannot import a package of the extra `etcd`."""
    try:
        yield
    except ImportError as error:
        if (error.name or "").startswith("raftkv"):
            raise
        raise MissingExtra(f"an etcd:// endpoint needs {error.name}: pip install '.[etcd]' in raftkv's clone") from None
