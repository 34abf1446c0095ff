"""The client's view of the cluster: the addresses of its members, the leader, and which addresses to avoid. No I/O.

A member has two kinds of addresses: endpoints that the client was given, and the address that the member advertises.
They may differ, for example with published container ports. Once a handshake has shown that an endpoint leads to a
member, that endpoint is preferred to the advertised address. An address that has failed is tried last for a while,
longer after each failure, but is never dropped. retry.py uses this view to route each call.
"""

from typing import Any, Final, Mapping, NamedTuple, Sequence

from raftkv.client.sansio.debug_log import debug
from raftkv.common.input_text import without_login
from raftkv.common.units import NO_NODE, NodeId
from raftkv.errors import ClusterMismatch, ConfigError, RaftKVError
from raftkv.wire import causes
from raftkv.wire.versions import Version, read_version

DEFAULT_PORT: Final = 2379

UNREACHABLE_PENALTY_S: Final = 1.0
UNREACHABLE_PENALTY_S_MAX: Final = 10.0
REFUSAL_PENALTY_S: Final = 1.0
MISMATCH_PENALTY_S: Final = 30.0


def parse_endpoints(endpoints: str | Sequence[str]) -> tuple[str, ...]:
    """Turn "a:2379,b:2379", or a sequence of such strings, into addresses in the given order, without duplicates.

    The default port is 2379. IPv6 addresses are in brackets. The prefix https:// selects TLS (client/tls.py). Raises
    ConfigError, which names the invalid part.
    """
    addresses = [_normal_address(part.strip()) for part in split_endpoints(endpoints) if part.strip()]
    if not addresses:
        raise ConfigError("no endpoint given: expected HOST:PORT, several separated by commas")
    return tuple(dict.fromkeys(addresses))


def split_endpoints(endpoints: str | Sequence[str]) -> list[str]:
    """Split the endpoints at commas. Raises ConfigError for other types, such as None from an unset variable."""
    given = [endpoints] if isinstance(endpoints, str) else endpoints
    try:
        # An endpoint with a login is refused later. It is not split, because its password may contain a comma.
        return [part for endpoint in given for part in ([endpoint] if "@" in endpoint else endpoint.split(","))]
    except (TypeError, AttributeError):
        text = f"endpoints must be a text such as 'a:2379,b:2379', or several, not {without_login(repr(endpoints))}"
        raise ConfigError(text) from None


def split_address(address: str) -> tuple[str, int]:
    """Host and port of "host:port" or "[::1]:port"; the host without brackets. Raises ConfigError."""
    host, colon, port = address.rpartition(":")
    if "@" in address:
        raise ConfigError(
            f"endpoint {without_login(address)!r} was given with a login: give user and password separately (--user)"
        )
    if not colon or not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ConfigError(f"endpoint {address!r} is not HOST:PORT")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ConfigError(f"endpoint {address!r}: an IPv6 address stands in brackets, as in [::1]:{DEFAULT_PORT}")
    if not host or not host.isprintable() or any(c in host for c in " /?#"):
        raise ConfigError(f"endpoint {address!r} is not HOST:PORT")
    return host, int(port)


def without_scheme(text: str) -> str:
    """HOST:PORT of https://HOST:PORT. Raises ConfigError for any other scheme."""
    scheme, has_scheme, rest = text.partition("://")
    if not has_scheme:
        return text
    if scheme.lower() not in ("http", "https"):
        raise ConfigError(f"endpoint {without_login(text)!r} is not HOST:PORT, nor https://HOST:PORT")
    return rest.rstrip("/")


def _normal_address(text: str) -> str:
    if ";" in text or len(text.split()) > 1:
        raise ConfigError(f"endpoint {without_login(text)!r}: several endpoints are separated by commas")
    text = without_scheme(text)
    bare_host = text.endswith("]") if text.startswith("[") else ":" not in text
    address = f"{text}:{DEFAULT_PORT}" if bare_host else text
    split_address(address)
    return address


class Peer(NamedTuple):
    """A member as it is described in leader hints and handshakes."""

    id: NodeId
    name: str
    address: str


def peer_or_none(mapping: Any) -> Peer | None:
    """Parse a mapping {id, name, address} that a member has sent. Returns None if it is malformed."""
    if not isinstance(mapping, Mapping):
        return None
    member_id, name, address = mapping.get("id"), mapping.get("name"), mapping.get("address")
    if type(member_id) is not int or member_id == NO_NODE or not isinstance(address, str):
        return None
    return Peer(member_id, str(name or ""), address)


class Handshake(NamedTuple):
    """What a member says about itself and the cluster in its answer to HELLO."""

    member_id: NodeId
    member_name: str
    cluster_id: int
    cluster_name: str
    leader: Peer | None
    members: tuple[Peer, ...]
    version: str
    request_bytes_max: int
    key_bytes_max: int
    value_bytes_max: int
    session_ttl_s: float
    request_bytes_ceiling: int = 0
    """`request_bytes_max` can rise up to this while the connection is open. 0 for members before 0.3.2."""


class _Health:
    """The recent failures of one address."""

    __slots__ = ("bad_until", "failures", "unreachable")

    def __init__(self) -> None:
        self.bad_until = 0.0
        self.failures = 0
        self.unreachable = False


class Replacement:
    """Shared by all views of one client. Any thread may set and clear its flag."""

    def __init__(self) -> None:
        self.is_suspected = False
        """An address has answered for another cluster, as after a restore, and the leases were not checked since."""


class ClusterView:
    """What one client knows of the cluster. It is changed only under the client's lock, or in its event loop."""

    def __init__(self, endpoints: Sequence[str]) -> None:
        assert endpoints, "parse_endpoints gives one at least"
        self.endpoints: tuple[str, ...] = tuple(endpoints)
        self.leader_id: NodeId = NO_NODE
        self.members: dict[NodeId, Peer] = {}
        self.was_reached = False
        """Whether a member has ever answered. Until then, the endpoints may be wrong."""
        self.replacement = Replacement()
        self._versions: dict[NodeId, str] = {}
        self._cluster_id = 0
        self._cluster_name = ""
        self._member_of: dict[str, NodeId] = {}
        self._health: dict[str, _Health] = {}

    def learn_from(self, other: "ClusterView") -> None:
        """Add what another view knows of the cluster and its members. Another thread may be changing `other`."""
        self._cluster_id = self._cluster_id or other._cluster_id
        self._cluster_name = self._cluster_name or other._cluster_name
        self.members = other.members.copy() | self.members
        if other.was_reached and not self.was_reached:
            self.was_reached = True
            self._member_of = other._member_of.copy()
            self.leader_id = other.leader_id

    def are_members_since(self, version: Version) -> bool:
        """Whether at least one member has completed a handshake, and all that did have this version or a newer one."""
        known = [read_version(text) for text in self._versions.values()]
        return bool(known) and all(each is not None and each >= version for each in known)

    # Updates from handshakes, hints and failures.

    def on_handshake(self, address: str, handshake: Handshake) -> None:
        """Record a handshake. Raises ClusterMismatch if the client has talked to a different cluster before."""
        if self._cluster_id and handshake.cluster_id and handshake.cluster_id != self._cluster_id:
            self.replacement.is_suspected = True
            raise ClusterMismatch(
                f"{address} belongs to cluster {handshake.cluster_name!r} ({handshake.cluster_id:x}), "
                f"this client talks to cluster {self._cluster_name!r} ({self._cluster_id:x})",
                details={"cause": causes.OTHER_CLUSTER},
            )
        self._cluster_id = self._cluster_id or handshake.cluster_id
        self._cluster_name = self._cluster_name or handshake.cluster_name
        self.was_reached = True
        # Replace the dict instead of changing it, because other threads may be iterating over it.
        self._versions = {**self._versions, handshake.member_id: handshake.version}
        self._member_of[address] = handshake.member_id
        self._health.pop(address, None)
        self.on_hint(handshake.leader, handshake.members)
        leader_name = "unknown" if handshake.leader is None else handshake.leader.name
        debug(
            "%s: connected to member %s %s of cluster %r, the leader is %s",
            address,
            handshake.member_name,
            handshake.version,
            handshake.cluster_name,
            leader_name,
        )

    def on_hint(self, leader: Peer | None, members: Sequence[Peer]) -> None:
        """Record the leader and the members that a member has named. `leader` is None during an election."""
        self.on_members(members)
        if leader is not None and leader.address:
            self.members[leader.id] = leader
        self.leader_id = NO_NODE if leader is None else leader.id

    def on_members(self, members: Sequence[Peer]) -> None:
        """Record the members that a member has named, without changing the known leader."""
        if members:
            self.members = {peer.id: peer for peer in members}

    def on_refusal(self, address: str, now: float) -> None:
        """The member answered that it cannot serve (no quorum, shutting down): try it last for a while."""
        health = self._health.setdefault(address, _Health())
        health.bad_until, health.unreachable = now + REFUSAL_PENALTY_S, False
        self._forget_leader_at(address)

    def on_unreachable(self, address: str, now: float) -> None:
        """The member did not answer, or its connection was lost: try it last for a while, twice as long each time.

        Every call on a lost connection reports the failure, but it is counted only once.
        """
        health = self._health.setdefault(address, _Health())
        self._forget_leader_at(address)
        if health.unreachable and now < health.bad_until:
            return
        penalty_s = min(UNREACHABLE_PENALTY_S_MAX, UNREACHABLE_PENALTY_S * 2 ** min(health.failures, 8))
        health.failures += 1
        health.bad_until, health.unreachable = now + penalty_s, True

    def on_mismatch(self, address: str, now: float) -> None:
        """The address belongs to another cluster."""
        health = self._health.setdefault(address, _Health())
        health.bad_until, health.unreachable = now + MISMATCH_PENALTY_S, True

    def _forget_leader_at(self, address: str) -> None:
        if self.leader_id != NO_NODE and address in self.addresses_of(self.leader_id):
            self.leader_id = NO_NODE

    @property
    def is_silent(self) -> bool:
        """Whether a call has failed at some address, and no leader is known."""
        return self.leader_id == NO_NODE and bool(self._health)

    # Where to send calls.

    def addresses_of(self, member_id: NodeId) -> list[str]:
        """The addresses of this member, the preferred one first."""
        found = [address for address in self.endpoints if self._member_of.get(address) == member_id]
        peer = self.members.get(member_id)
        if peer is not None and peer.address and peer.address not in found:
            found.append(peer.address)
        return found

    def member_at(self, address: str) -> NodeId:
        """The member that answered at this address, or NO_NODE."""
        return self._member_of.get(address, NO_NODE)

    def has_member_at(self, address: str) -> bool:
        """Whether a current member of this client's cluster has answered at this address, or advertises it."""
        return self.member_at(address) in self.members or any(peer.address == address for peer in self.members.values())

    def is_unreachable(self, address: str, now: float) -> bool:
        health = self._health.get(address)
        return health is not None and health.unreachable and now < health.bad_until

    def unknown_endpoints(self, now: float) -> list[str]:
        """Endpoints that have neither answered nor failed: any member may be there."""
        return [a for a in self.endpoints if a not in self._member_of and not self.is_unreachable(a, now)]

    def candidates(self, now: float) -> list[str]:
        """All addresses in the order to try: endpoints, then advertised addresses; those that failed recently last."""
        met = {self._member_of[address] for address in self.endpoints if address in self._member_of}
        addresses = list(self.endpoints)
        for peer in self.members.values():
            if peer.id not in met and peer.address and peer.address not in addresses:
                addresses.append(peer.address)
        bad_until = {address: self._bad_until(address, now) for address in addresses}
        return sorted(addresses, key=bad_until.__getitem__)

    def _bad_until(self, address: str, now: float) -> float:
        health = self._health.get(address)
        return health.bad_until if health is not None and health.bad_until > now else 0.0


def hint_of(error: RaftKVError) -> tuple[Peer | None, list[Peer]]:
    """The leader and the members that a member has named in an error. Malformed entries are ignored."""
    members = error.details.get("members")
    peers = [peer_or_none(member) for member in members] if isinstance(members, list) else []
    leader: Any = error.details.get("leader")
    return peer_or_none(leader), [peer for peer in peers if peer is not None]
