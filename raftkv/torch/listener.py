"""Where the workers of torchrun find their store: a proxy in the agent of rank 0, which speaks TCPStore's protocol."""

import asyncio
import socket
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Awaitable, Callable, Final

from raftkv.api.client import AsyncClient
from raftkv.api.threads_client import Client
from raftkv.rendezvous.store import AsyncStore
from raftkv.torch.proxy import Proxy

LOOPBACK: Final = "127.0.0.1"
CONNECT_TIMEOUT_S: Final = 5.0
CLOSE_TIMEOUT_S: Final = 10.0


class Listener:
    """Runs a proxy in the client's background thread, because torch's agent blocks while its workers run.

    `key` is empty if anyone may connect. `read_hosts` returns the hosts by their ranks.
    The constructor raises RaftKVError or OSError if the proxy cannot start.
    """

    def __init__(
        self,
        client: Client,
        open_store: Callable[[], AsyncStore],
        host: str,
        key: str,
        read_hosts: Callable[[], Awaitable[dict[range, str]]],
    ) -> None:
        listening: Future[int] = Future()
        self._stop: Future[None] = Future()

        async def serve(kv: AsyncClient) -> None:
            async with open_store() as store, Proxy(store, host, key=key) as proxy:
                self._proxy = proxy
                proxy._long_waits.read_hosts = read_hosts
                listening.set_result(proxy.port)
                await asyncio.wrap_future(self._stop)

        self._serving: Future[Any] = client.start(serve)
        wait([listening, self._serving], return_when=FIRST_COMPLETED)
        if not listening.done():
            self._serving.result()
        self.port = listening.result()

    def has_clients(self) -> bool:
        return self._proxy._connections > 0

    def close(self) -> None:
        self._stop.set_result(None)
        wait([self._serving], CLOSE_TIMEOUT_S)


def bind_address(address: str) -> str:
    """Choose the interface to listen on for clients that connect to `address`.

    If `address` resolves to exactly one address of this host, listen only there. Otherwise listen on all interfaces,
    because the address may be translated on the way, or other hosts may resolve the name differently: Debian, for
    example, gives a host's own name the address 127.0.1.1.
    """
    if address == "localhost":
        return LOOPBACK
    try:
        found = {(family, str(info[0])) for family, *_, info in socket.getaddrinfo(address, None)}
    except OSError:
        return "0.0.0.0"
    family = min(family for family, _ in found)  # IPv4, if it has both
    hosts = [host for its_family, host in found if its_family == family]
    if len(hosts) == 1 and (hosts[0] == address or not ip_address(hosts[0]).is_loopback):
        with suppress(OSError), socket.create_server((hosts[0], 0), family=family):
            return hosts[0]
    return "::" if family == socket.AF_INET6 else "0.0.0.0"


def why_unreachable(address: str, port: int) -> OSError | None:
    """Try to connect. Returns the error, or None if a listener there accepts connections from this host."""
    try:
        socket.create_connection((address, port), CONNECT_TIMEOUT_S).close()
    except OSError as error:
        return error
    return None
