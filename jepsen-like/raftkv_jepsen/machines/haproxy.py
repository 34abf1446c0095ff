"""Network namespaces with a real haproxy as the only way in for clients, as with a load balancer in front of pods.

Members advertise addresses of a private subnet. They reach each other there, but packets of clients to it are dropped
in silence. haproxy and the harness use the members' other addresses. haproxy runs in the clients' namespace, so a cut
between a member and the clients separates that member from haproxy.
"""

import tempfile
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Final

from raftkv_jepsen.machines.cluster import Place
from raftkv_jepsen.machines.netns import CLIENT_PORT, SUBNET, Network
from raftkv_jepsen.machines.network_links import CLIENTS, NamespacesUnavailable, missing_tool, run_tool
from raftkv_jepsen.machines.process import Process
from raftkv_jepsen.machines.waiting import wait_until

PRIVATE_SUBNET: Final = "10.78.0"
FIRST_MEMBER_PORT: Final = 2401
CONFIGURATION: Final = """\
global
    maxconn 2000

defaults
    mode tcp
    timeout connect 1s
    timeout client 1h
    timeout server 1h
    retries 3
    option redispatch 1

listen raftkv
    bind {endpoint}
    balance roundrobin
    option httpchk GET /readyz
    default-server check inter 1s fall 3 rise 1
"""


class HaproxyNetwork(Network):
    """`endpoint` leads to any ready member, and each of `member_endpoints` to one. Raises NamespacesUnavailable."""

    def __init__(self, hosts_count: int) -> None:
        if reason := missing_tool("haproxy", "ss"):
            raise NamespacesUnavailable(reason)
        self._stack = ExitStack()
        super().__init__(hosts_count)
        self.endpoint = f"{self.address(CLIENTS)}:{CLIENT_PORT}"
        self.member_endpoints = {
            host: f"{self.address(CLIENTS)}:{port}" for port, host in enumerate(self.hosts, FIRST_MEMBER_PORT)
        }
        try:
            self._add_private_subnet()
            self._start_haproxy()
        except BaseException:
            self.close()
            raise

    def _private_address(self, host: str) -> str:
        return self.address(host).replace(SUBNET, PRIVATE_SUBNET)

    def _add_private_subnet(self) -> None:
        subnet = f"{PRIVATE_SUBNET}.0/24"
        for host in self.hosts:
            run_tool(*self.inside(host), "ip", "addr", "add", f"{self._private_address(host)}/32", "dev", "eth0")
            # Cuts match the source address, so connections to the subnet keep the host's first address.
            run_tool(*self.inside(host), "ip", "route", "add", subnet, "dev", "eth0", "src", self.address(host))
        # The clients' route leads to a gateway that does not exist. Without a route they would get an error at once.
        gateway, ip = f"{SUBNET}.253", (*self.inside(CLIENTS), "ip")
        run_tool(*ip, "neigh", "add", gateway, "lladdr", "02:00:00:00:00:01", "dev", "bridge")
        run_tool(*ip, "route", "add", subnet, "via", gateway)

    def _start_haproxy(self) -> None:
        servers = {host: f"    server {host} {self.address(host)}:{CLIENT_PORT}\n" for host in self.hosts}
        text = CONFIGURATION.format(endpoint=self.endpoint) + "".join(servers.values())
        for host, endpoint in self.member_endpoints.items():
            text += f"\nlisten {host}\n    bind {endpoint}\n    retries 0\n{servers[host]}"
        path = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-haproxy-"))) / "haproxy.cfg"
        path.write_text(text)
        process = Process([*self.inside(CLIENTS), "haproxy", "-db", "-f", str(path)], path.with_suffix(".log"))
        self._stack.callback(process.kill)
        wait_until(
            lambda: self.endpoint in run_tool(*self.inside(CLIENTS), "ss", "-ltn"),
            "haproxy to listen",
            seen=process.log_text,
        )

    def places(self) -> list[Place]:
        """The addresses of the nodes."""
        return [
            replace(
                place,
                listen=f"0.0.0.0:{CLIENT_PORT}",
                listen_peer=place.peer_endpoint,
                advertise=f"{self._private_address(host)}:{CLIENT_PORT}",
            )
            for host, place in zip(self.hosts, super().places(), strict=True)
        ]

    def close(self) -> None:
        """Stops haproxy and removes the namespaces."""
        self._stack.close()
        super().close()
