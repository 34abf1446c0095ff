"""Parses and writes HOST:PORT, with IPv6 addresses in brackets. Used by links, listener and configuration.

Names are not resolved here but at each connection attempt, because containers get new addresses when they restart.
"""

from typing import TYPE_CHECKING

from raftkv.common.input_text import without_password
from raftkv.errors import ConfigError

if TYPE_CHECKING:
    import asyncio

PORT_MAX = 65_535
# `raftkv dev` passes the file descriptor of a member's client port in this environment variable.
LISTENING_SOCKET = "RAFTKV_LISTENING_SOCKET"
IPV4_IN_IPV6 = "::ffff:"  # prefix of an IPv4 address that connects to an IPv6 socket


def split_address(text: str) -> tuple[str, int]:
    """Host and port of "host:port" or "[::1]:port". Raises ConfigError."""
    host, colon, port_text = text.rpartition(":")
    if not colon:
        raise _malformed("must be HOST:PORT", text)
    if any(character.isspace() or character in "/@" for character in host):
        raise _malformed("must be HOST:PORT and no more", text)
    if not (port_text.isascii() and port_text.isdigit()) or len(port_text) > 5 or int(port_text) > PORT_MAX:
        # `--join` is easily taken for `--join-user`, whose value is NAME:PASSWORD.
        shown = without_password(text) if any(map(str.isalpha, port_text)) and not text.startswith("[") else text
        raise _malformed(f"must end in a port from 0 to {PORT_MAX}", shown)
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise _malformed("must have an IPv6 address in brackets, like [::1]:2379", text)
    if not host or "[" in host or "]" in host:
        raise _malformed("must be HOST:PORT", text)
    return host, int(port_text)


def _malformed(rule: str, text: str) -> ConfigError:
    return ConfigError(f'{rule}, is "{text}"', details={"rule": rule})


def join_address(host: str, port: int) -> str:
    """The inverse of split_address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def remote_host(peername: object) -> str:
    """The host of a socket's peer name, for messages."""
    if not isinstance(peername, tuple) or not peername:
        return "an unknown address"
    return str(peername[0]).removeprefix(IPV4_IN_IPV6)


def remote_address(transport: "asyncio.BaseTransport | None") -> str:
    """HOST:PORT of the other side of a connection; "" if it is not known any more."""
    peername = None if transport is None else transport.get_extra_info("peername")
    return join_address(remote_host(peername), peername[1]) if isinstance(peername, tuple) else ""
