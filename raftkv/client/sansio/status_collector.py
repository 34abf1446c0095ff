"""Collects the status of all members: decides which addresses to ask, and builds one row per member. No I/O.

The client's endpoints are asked first. Their handshakes list the members, and any member that no endpoint has led to
is then asked at its advertised address. A member that answers at two addresses gets one row.
"""

from typing import Final

from raftkv.client.sansio.endpoints import ClusterView
from raftkv.common.units import NO_NODE
from raftkv.errors import RaftKVError
from raftkv.wire import causes
from raftkv.wire.status import StatusRow

UNREACHABLE: Final = "unreachable"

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
    """Ask `next_addresses` and `add` the replies until there are no more addresses. Then call `rows`."""

    def __init__(self, cluster_view: ClusterView) -> None:
        self._cluster_view = cluster_view
        self._asked: set[str] = set()
        self._rows: dict[int, StatusRow] = {}
        self._failed: dict[str, RaftKVError] = {}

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

    def add(self, address: str, reply: StatusRow | RaftKVError) -> None:
        """Record the status from this address, or the error that prevented asking it."""
        if isinstance(reply, RaftKVError):
            self._failed[address] = reply
            return
        row: StatusRow = {**_UNKNOWN, "errors": [], "endpoint": address, **reply}
        row["causes"] = causes.causes_of_row(row)
        self._rows.setdefault(int(row["id"]), row)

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
        silent = dict(self._failed)
        rows = list(self._rows.values())
        for peer in missing:
            addresses = [a for a in cluster_view.addresses_of(peer.id) if a in silent]
            error = silent[addresses[0]] if addresses else None
            for address in addresses:
                del silent[address]
            rows.append(_unreachable(peer.id, peer.name, addresses[0] if addresses else peer.address, error))
        if len(missing) == 1 and len(silent) == 1:
            # Exactly one member and one endpoint are silent, so assume that the endpoint is that member's.
            address, error = silent.popitem()
            rows[-1] = _unreachable(missing[0].id, missing[0].name, address, error)
        rows.sort(key=lambda row: (str(row["name"]), int(row["id"])))
        rows += [
            _unreachable(NO_NODE, "", address, error)
            for address, error in silent.items()
            if cluster_view.member_at(address) not in self._rows
        ]
        return rows


def _unreachable(member_id: int, name: str, address: str, error: RaftKVError | None) -> StatusRow:
    text = "no address is known" if error is None else error.message
    cause = causes.NO_ADDRESS if error is None else causes.causes_of_call(error)[0]  # Only one address was asked.
    return {**_UNKNOWN, "id": member_id, "name": name, "endpoint": address, "errors": [text], "causes": [cause]}
