"""Listening sockets of the client port and the peer port."""

import asyncio
import os
import socket
from typing import Callable

from raftkv.server.transport.addresses import LISTENING_SOCKET, join_address, split_address


async def listen(
    factory: Callable[[], asyncio.Protocol], address: str, backlog: int, sock: socket.socket | None = None
) -> tuple[asyncio.Server, str]:
    """Listen on HOST:PORT, or on `sock`.

    Port 0 takes a free one. Returns the bound address, too. Raises OSError or ConfigError.
    """
    host, port = split_address(address)
    sock = sock or bind_all_addresses(host, port)
    loop = asyncio.get_running_loop()
    if sock is None:
        server = await loop.create_server(factory, host, port, backlog=backlog)
    else:
        server = await loop.create_server(factory, sock=sock, backlog=backlog)
    return server, join_address(*server.sockets[0].getsockname()[:2])


def bind_all_addresses(host: str, port: int) -> socket.socket | None:
    """A socket for the wildcards "::" and "*", which takes IPv4 as well as IPv6.

    None for any other host. Raises OSError.

    asyncio would open an IPv6 socket without IPv4, unlike other servers. Where there is no IPv6, "*" means IPv4.
    """
    if host not in ("::", "*"):
        return None
    try:
        sock = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=socket.has_dualstack_ipv6())
    except OSError:
        if host == "::":
            raise
        sock = socket.create_server(("0.0.0.0", port))
    sock.setblocking(False)
    return sock


def inherited_socket() -> socket.socket | None:
    """The listening socket that the parent process has opened for the client port, for one use.

    Clients connect to it while this process starts, and wait for an answer instead of being refused.
    """
    descriptor = os.environ.pop(LISTENING_SOCKET, "")
    if not descriptor:
        return None
    sock = socket.socket(fileno=int(descriptor))
    sock.set_inheritable(False)
    sock.setblocking(False)
    return sock


def accept_all(descriptor: int) -> list[socket.socket]:
    """The connections that wait on a non-blocking listening socket, before it is closed."""
    accepted: list[socket.socket] = []
    with socket.socket(fileno=os.dup(descriptor)) as listening:
        while True:
            try:
                sock, _ = listening.accept()
            except OSError:  # BlockingIOError: there are no more
                return accepted
            sock.setblocking(False)
            accepted.append(sock)
