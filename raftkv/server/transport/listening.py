"""Listening sockets of the client port and the peer port."""

import asyncio
import errno
import os
import socket
from contextlib import suppress
from typing import Any, Callable, Final, Sequence

from raftkv.errors import ConfigError
from raftkv.server.transport.addresses import LISTENING_SOCKET, join_address, split_address

_BOTH_FAMILIES: Final = ("::", "*")
_IPV4_WILDCARD: Final = "0.0.0.0"
_REPAIRS: Final = {
    errno.EADDRINUSE: (
        "stop the program that has this port, or choose free ports in the settings listen, listen_peer and "
        "listen_metrics"
    ),
    errno.EADDRNOTAVAIL: (
        "name only addresses of this machine; an external address that is forwarded here belongs in the setting "
        "advertise or advertise_peer"
    ),
    errno.EACCES: "use a port from 1024 on",
}


async def listen(
    factory: Callable[[], asyncio.Protocol], addresses: Sequence[str], backlog: int, sock: socket.socket | None = None
) -> list[asyncio.Server]:
    """Listen on every HOST:PORT. If one fails, all are closed. Port 0 picks a free port.

    `sock`, if given, is already bound to the first address.

    Addresses may overlap, such as a name and its IP address, or a wildcard and a specific address. Raises ConfigError.
    """
    loop = asyncio.get_running_loop()
    servers: list[asyncio.Server] = []
    if sock is not None:
        servers.append(await loop.create_server(factory, sock=sock, backlog=backlog))
        addresses = addresses[1:]
    # The kernel refuses an address that another socket already covers. So wildcards are bound first, and covered
    # addresses are skipped.
    for host, port in sorted(map(split_address, addresses), key=lambda address: _narrowness(address[0])):
        try:
            if host in _BOTH_FAMILIES:
                if not _is_covered(host, port, servers) and (both := bind_all_addresses(host, port)):
                    servers.append(await loop.create_server(factory, sock=both, backlog=backlog))
            elif hosts := [one for one in await _resolve(host) if not _is_covered(one, port, servers)]:
                servers.append(await loop.create_server(factory, hosts, port, backlog=backlog))
        except (OSError, UnicodeError) as error:  # UnicodeError: a name with an empty or overlong label
            for server in servers:
                server.close()
            raise ConfigError(f"cannot listen on {join_address(host, port)}: {_with_repair(error)}") from error
    return servers


def bound_address(server: asyncio.Server) -> str:
    """HOST:PORT of the server's first socket."""
    return join_address(*server.sockets[0].getsockname()[:2])


def _narrowness(host: str) -> int:
    return 0 if host in _BOTH_FAMILIES else 1 if host in (_IPV4_WILDCARD, "0") else 2


async def _resolve(host: str) -> list[str]:
    """The IP addresses of a host, each once. Raises OSError."""
    found = await asyncio.get_running_loop().getaddrinfo(host, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    return list(dict.fromkeys(_numeric_host(info[4]) for info in found))


def _numeric_host(address: Any) -> str:
    """The host of a socket address, with the interface if it is link-local."""
    return socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0]


def _is_covered(host: str, port: int, servers: Sequence[asyncio.Server]) -> bool:
    """Whether one of the servers accepts the connections to this IP address or wildcard."""
    sockets = [sock for server in servers for sock in server.sockets if sock.getsockname()[1] == port]
    bound = {_numeric_host(sock.getsockname()): sock for sock in sockets}
    if "::" in bound and not bound["::"].getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY):
        return True
    return host in bound or ("::" if ":" in host else _IPV4_WILDCARD) in bound


def _with_repair(error: OSError | UnicodeError) -> str:
    if isinstance(error, socket.gaierror | UnicodeError):
        return f"the name cannot be resolved ({error}); correct it, or use an IP address"
    # Newer versions of asyncio skip addresses that this machine does not have, then raise an error without a number.
    number = error.errno or errno.EADDRNOTAVAIL
    return f"{os.strerror(number).lower()}; {_REPAIRS[number]}" if number in _REPAIRS else str(error)


def bind_all_addresses(host: str, port: int) -> socket.socket | None:
    """Open a socket that accepts IPv4 and IPv6 for the wildcards "::" and "*". Raises OSError.

    Returns None for any other host. asyncio would open an IPv6-only socket, unlike other servers. On a machine without
    IPv6, "*" means IPv4.
    """
    if host not in _BOTH_FAMILIES:
        return None
    try:
        sock = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=socket.has_dualstack_ipv6())
    except OSError:
        if host == "::":
            raise
        sock = socket.create_server((_IPV4_WILDCARD, port))
    sock.setblocking(False)
    return sock


def inherited_socket() -> socket.socket | None:
    """The socket that the parent process has opened for the client port, if any. Only the first call returns it.

    Clients connect to it while this process starts, and wait for an answer instead of being refused.
    """
    descriptor = os.environ.pop(LISTENING_SOCKET, "")
    if not descriptor:
        return None
    sock = socket.socket(fileno=int(descriptor))
    sock.set_inheritable(False)
    sock.setblocking(False)
    return sock


def accept_pending(descriptor: int, count_max: int) -> list[socket.socket]:
    """Accept up to `count_max` pending connections of a non-blocking listening socket."""
    accepted: list[socket.socket] = []
    # BlockingIOError means that no more connections are pending.
    with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as listening:
        while len(accepted) < count_max:
            sock, _ = listening.accept()
            sock.setblocking(False)
            accepted.append(sock)
    return accepted
