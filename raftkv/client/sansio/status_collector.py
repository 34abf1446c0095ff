"""Collects the status of all members: decides which addresses to ask, and builds one row per member. No I/O.

The client's endpoints are asked first. Their handshakes list the members, and any member that no endpoint has led to
is then asked at its advertised address. Members that are still missing are sought behind the endpoints that may be load
balancers. A member that answers at two addresses gets one row.
"""

from collections import Counter
from typing import Final

from raftkv.client.sansio.endpoints import ClusterView
from raftkv.common.units import NO_NODE
from raftkv.errors import RaftKVError, Unreachable
from raftkv.wire import causes
from raftkv.wire.status import StatusRow

UNREACHABLE: Final = "unreachable"

CONNECTIONS_PER_MEMBER: Final = 6
"""A balancer that chooses at random misses a given member in fewer than 1 of 400 searches of this length."""
SAME_MEMBER_CONNECTIONS: Final = 5
"""An endpoint is taken for a tunnel or an alias once this many further connections have met no other member."""

_UNKNOWN: Final[StatusRow] = {
    "name": "",
    "id": NO_NODE,
    "endpoint": "",
    "role": UNREACHABLE,
    "term": 0,
    "leader": "",
    "commit_index": 0,
    "applied_index": 0,
    "revision": 0,
    "db_size_bytes": 0,
    "version": "",
    "errors": [],
}


class StatusCollector:
    """Ask `next_addresses` and `add` the replies until none is left; likewise `next_balancer`. Then call `rows`."""

    def __init__(self, cluster_view: ClusterView) -> None:
        self._cluster_view = cluster_view
        self._asked: set[str] = set()
        self._rows: dict[int, StatusRow] = {}
        self._failed: dict[str, RaftKVError] = {}
        self._met: dict[str, set[int]] = {}  # the ids of the members that have answered at each address
        self._reconnects: Counter[str] = Counter()

    def next_addresses(self) -> list[str]:
        """The addresses to ask now: first the endpoints, then the advertised addresses of members that have not
        answered.
        """
        cluster_view = self._cluster_view
        wanted = [address for address in cluster_view.endpoints if address not in self._asked]
        if not wanted:
            wanted = [
                peer.address
                for peer in cluster_view.members.values()
                if peer.id not in self._rows and peer.address and peer.address not in self._asked
            ]
        self._asked.update(wanted)
        return wanted

    def next_balancer(self) -> str:
        """An endpoint at which a new connection may lead to a missing member, or "" if there is none."""
        view = self._cluster_view
        if all(peer.id in self._rows or not peer.address for peer in view.members.values()):
            return ""
        for address in sorted(view.endpoints, key=self._reconnects.__getitem__):
            met = self._met.get(address, ())
            limit = CONNECTIONS_PER_MEMBER * len(view.members) if len(met) > 1 else SAME_MEMBER_CONNECTIONS
            if met and view.may_be_balancer(address) and self._reconnects[address] < limit:
                self._reconnects[address] += 1
                return address
        return ""

    def add(self, address: str, reply: StatusRow | RaftKVError) -> None:
        """Record the status from this address, or the error that prevented asking it."""
        if isinstance(reply, RaftKVError):
            self._failed[address] = reply
            return
        row: StatusRow = {**_UNKNOWN, "errors": [], "endpoint": address, **reply}
        row["causes"] = causes.causes_of_row(row)
        if row["endpoint"] != address:
            row["answered_at"] = address
        self._rows.setdefault(int(row["id"]), row)
        self._met.setdefault(address, set()).add(int(row["id"]))

    def rows(self) -> list[StatusRow]:
        """One mapping per member, ordered by name. Endpoints without a known member come last."""
        cluster_view = self._cluster_view
        # A replacement member that is still catching up lists its predecessor, which has the same name and address but
        # a removed id. That predecessor must not be reported as missing.
        answered = {(row["name"], row["endpoint"]) for row in self._rows.values()}
        missing = [
            peer
            for peer in cluster_view.members.values()
            if peer.id not in self._rows and (peer.name, peer.address) not in answered
        ]
        # The advertised address of a member that has answered elsewhere is of no interest.
        wanted = {*cluster_view.endpoints, *(peer.address for peer in missing)}
        silent = {address: error for address, error in self._failed.items() if address in wanted}
        rows = list(self._rows.values())
        for peer in missing:
            addresses = [a for a in cluster_view.addresses_of(peer.id) if a in self._failed]
            error = self._failed[addresses[0]] if addresses else None
            if error is None and peer.address in self._met:
                error = Unreachable(f"another member answers at {peer.address}", details={"cause": causes.OTHER_MEMBER})
            for address in addresses:
                silent.pop(address, None)  # several members may advertise the same address
            rows.append(_unreachable(peer.id, peer.name, addresses[0] if addresses else peer.address, error))
        # Another cluster always gets a row. A guessed member could hide it, and so could a balancer's other answers.
        foreign = [address for address, error in silent.items() if is_of_other_cluster(error)]
        if len(missing) == 1 and len(silent) == 1 and not foreign:
            # Exactly one member and one endpoint are silent, so assume that the endpoint is that member's.
            address, error = silent.popitem()
            rows[-1] = _unreachable(missing[0].id, missing[0].name, address, error)
        rows.sort(key=lambda row: (str(row["name"]), int(row["id"])))
        rows += [
            _unreachable(NO_NODE, "", address, error)
            for address, error in silent.items()
            if address in foreign or cluster_view.member_at(address) not in self._rows
        ]
        return rows


def is_of_other_cluster(error: RaftKVError) -> bool:
    """Whether a member has answered, but belongs to another cluster than the client's."""
    return not {causes.OTHER_CLUSTER, causes.OTHER_CLUSTER_NAME}.isdisjoint(causes.causes_of_call(error))


def way_to(row: StatusRow) -> str:
    """The address at which this client has asked the member of the row."""
    return row.get("answered_at", row["endpoint"])


def _unreachable(member_id: int, name: str, address: str, error: RaftKVError | None) -> StatusRow:
    text = "no address is known" if error is None else error.message
    cause = causes.NO_ADDRESS if error is None else causes.causes_of_call(error)[0]  # Only one address was asked.
    return {**_UNKNOWN, "id": member_id, "name": name, "endpoint": address, "errors": [text], "causes": [cause]}
