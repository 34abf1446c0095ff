"""What `raftkv cert` knows of a cluster: its names and addresses, and the settings that follow from them.

The parsers raise ValueError with the end of a sentence, as those of converters.py do.
"""

import json
import re
from ipaddress import ip_address
from typing import Collection, NamedTuple

from raftkv.server.transport.addresses import join_address
from raftkv.wire.names import NAME_RULE, is_name

SETTINGS_DIRECTORY = "/etc/raftkv"
COMMON_NAME_BYTES_MAX = 64

_LABEL = r"(?!-)[a-z0-9_-]{1,63}(?<!-)"
# A name whose last label is a number is a mistyped IP address.
_HOST_NAME = rf"({_LABEL}\.)*(?![0-9]+$){_LABEL}"
_ADDRESS = r"(\[[^]]*\]|[^:]*)(?::([0-9]{1,5}):([0-9]{1,5}))?"


class Member(NamedTuple):
    name: str
    host: str
    port: int
    peer_port: int
    further_hosts: list[str]

    @property
    def address(self) -> str:
        return join_address(self.host, self.port)

    @property
    def peer_address(self) -> str:
        return join_address(self.host, self.peer_port)

    def collides_with(self, other: "Member") -> bool:
        """Whether they share a name or an address. The check of a peer's certificate ignores the case of names."""
        shared = {self.address, self.peer_address} & {other.address, other.peer_address}
        return bool(shared) or self.name.lower() == other.name.lower()


class Cluster(NamedTuple):
    """The content of ca/cluster.json, which later releases must be able to read."""

    name: str
    client_cert_auth: bool
    further_hosts: list[str]
    initial_names: list[str]
    members: list[Member]

    def to_json(self) -> bytes:
        document = self._asdict() | {"members": [member._asdict() for member in self.members]}
        return json.dumps(document, indent=2).encode() + b"\n"

    @staticmethod
    def from_json(content: bytes) -> "Cluster":
        """Raises ValueError, TypeError or KeyError."""
        document = json.loads(content)
        return Cluster(**document | {"members": [Member(**member) for member in document["members"]]})

    def with_hosts(self, hosts: list[str], names: Collection[str]) -> "Cluster":
        """Adds further hosts to the named members. Without names, all members get them, including later ones."""

        def added_to(present: list[str]) -> list[str]:
            return list(dict.fromkeys([*present, *hosts]))

        if not names:
            return self._replace(further_hosts=added_to(self.further_hosts))
        members = [
            each._replace(further_hosts=added_to(each.further_hosts)) if each.name in names else each
            for each in self.members
        ]
        return self._replace(members=members)

    def settings_of(self, member: Member) -> bytes:
        """The member's raftkv.toml."""
        # On its own machine, a host name often resolves to a loopback address, which the others cannot reach.
        listen = member.host if _is_ip_address(member.host) or member.host == "localhost" else "*"
        initial = [each for each in self.members if each.name in self.initial_names] or self.members
        settings = {
            "name": member.name,
            "cluster_name": self.name,
            "data_dir": "/var/lib/raftkv",
            "listen": join_address(listen, member.port),
            "listen_peer": join_address(listen, member.peer_port),
            "advertise": member.address,
            "advertise_peer": member.peer_address,
            "initial_cluster": ",".join(f"{each.name}={each.peer_address}" for each in initial),
            "join": ",".join(each.address for each in self.members),
            "cert_file": f"{SETTINGS_DIRECTORY}/cert.pem",
            "key_file": f"{SETTINGS_DIRECTORY}/key.pem",
            "trusted_ca_file": f"{SETTINGS_DIRECTORY}/ca.pem" if self.client_cert_auth else "",
            "client_cert_auth": self.client_cert_auth,
            "peer_cert_file": f"{SETTINGS_DIRECTORY}/peer-cert.pem",
            "peer_key_file": f"{SETTINGS_DIRECTORY}/peer-key.pem",
            "peer_trusted_ca_file": f"{SETTINGS_DIRECTORY}/peer-ca.pem",
            "peer_client_cert_auth": True,
        }
        lines = [
            f"# This folder belongs at {SETTINGS_DIRECTORY}, and the member's user must be able to read its files.",
            "# You can edit this file: `raftkv cert` does not write it again.",
            *(f"{name} = {json.dumps(value)}" for name, value in settings.items() if value),
        ]
        return "".join(f"{line}\n" for line in lines).encode()


def parse_member(text: str) -> Member:
    name, has_address, address = text.partition("=")
    if not is_name(name):
        raise ValueError(f"has an invalid name, which {NAME_RULE}")
    # A single port is refused, because it means the peer port in initial_cluster and the client port in join.
    found = re.fullmatch(_ADDRESS, address if has_address else name)
    if found is None:
        raise ValueError("must be NAME, NAME=HOST or NAME=HOST:CLIENTPORT:PEERPORT, with an IPv6 address in brackets")
    port, peer_port = int(found[2] or 2379), int(found[3] or 2380)
    if port == peer_port or not (0 < port < 65536 and 0 < peer_port < 65536):
        raise ValueError("must have two different ports from 1 to 65535")
    return Member(name, _parse_host(found[1]), port, peer_port, [])


def parse_hosts(text: str) -> str:
    return ",".join(_parse_host(part.strip()) for part in text.split(","))


def parse_cluster_name(text: str) -> str:
    if not is_name(text):
        raise ValueError(NAME_RULE)
    return text


def parse_user(text: str) -> str:
    """A user's name that can be both a common name and the name of a folder."""
    if not re.fullmatch(r"\w[\w.@+-]*", text) or len(text.encode()) > COMMON_NAME_BYTES_MAX:
        raise ValueError(
            f"must have at most {COMMON_NAME_BYTES_MAX} bytes: letters, digits and _, and after the first also . @ + -"
        )
    return text


def _parse_host(text: str) -> str:
    bare = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    if _is_ip_address(bare):
        address = ip_address(bare)
        if address.is_unspecified or address.is_multicast or "%" in bare:
            raise ValueError("must have an address that other machines can connect to")
        return str(address)
    if len(text) > 253 or not re.fullmatch(_HOST_NAME, text.lower()):
        raise ValueError("has a host that is neither an IP address nor a DNS name, like 10.0.0.1 or kv1.example")
    return text.lower()


def _is_ip_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True
