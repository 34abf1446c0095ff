"""Chooses gloo's network interface on a host whose name resolves to a loopback address, as on Debian and Ubuntu.

gloo listens at the address of the host's name, whereas NCCL finds an interface by itself. So a job on NCCL can work
although no group of gloo would. This needs Linux and IPv4, and sends no packet to the hosts that it looks up.
"""

import logging
import os
import socket
import struct
import sys
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from raftkv.client.sansio.endpoints import parse_endpoints, split_address
from raftkv.errors import ConfigError
from raftkv.torch.url import ADDRESS_VARIABLE

INTERFACE_VARIABLE: Final = "GLOO_SOCKET_IFNAME"
_SIOCGIFADDR: Final = 0x8915  # from Linux's sockios.h
_ADDRESS_IN_IFREQ: Final = slice(20, 24)
_ANY_PORT: Final = 9

_log = logging.getLogger(__name__)


def choose_interface(world_size: int) -> None:
    """Set gloo's variable, unless the user has set it, or gloo's own choice works.

    The variable stays set, so that the program's later groups work too, such as that of `async_save`.
    """
    if os.environ.get(INTERFACE_VARIABLE) or _is_one_host(world_size) or _is_host_name_reachable():
        return
    for host in filter(None, (os.environ.get(ADDRESS_VARIABLE), os.environ.get("MASTER_ADDR"), _first_member())):
        if (address := _own_address_towards(host)) and (name := _interface_of(address)):
            _log.warning(
                "other hosts cannot reach this one at the address that its host name resolves to, so raftkv sets %s=%s",
                INTERFACE_VARIABLE,
                name,
            )
            os.environ[INTERFACE_VARIABLE] = name
            return


def _is_one_host(world_size: int) -> bool:
    """Whether all ranks are known to be on this host. gloo must then stay on loopback, where nobody else reaches it."""
    # MASTER_ADDR proves nothing: the init method does not use it, and a tunnel makes it a loopback address.
    is_local = os.environ.get(ADDRESS_VARIABLE) in ("localhost", "127.0.0.1", "::1")
    return is_local or os.environ.get("LOCAL_WORLD_SIZE") == str(world_size)


def _is_host_name_reachable() -> bool:
    """gloo takes the first address of the name at which it can listen, or else a loopback address."""
    with suppress(OSError, UnicodeError):
        for family, kind, _, _, address in socket.getaddrinfo(socket.gethostname(), 0, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)
                return not ip_address(address[0]).is_loopback
    return False


def _first_member() -> str | None:
    with suppress(KeyError, ConfigError):
        return split_address(parse_endpoints(os.environ["RAFTKV_ENDPOINTS"])[0])[0]
    return None


def _own_address_towards(host: str) -> str | None:
    """The address from which this host would reach that one, unless it is a loopback address."""
    with suppress(OSError, UnicodeError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, _ANY_PORT))
        address: str = probe.getsockname()[0]
        return None if ip_address(address).is_loopback else address
    return None


def _interface_of(address: str) -> str | None:
    if sys.platform == "linux":
        import fcntl

        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            for _, name in socket.if_nameindex():
                with suppress(OSError):  # The interface has no address.
                    answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", os.fsencode(name)))
                    if answer[_ADDRESS_IN_IFREQ] == socket.inet_aton(address):
                        return name
    return None
