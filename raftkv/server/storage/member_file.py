"""The files `member.json` (this member's identity) and `peers.json` (the other members') of a data directory.

`member.json` is created with the directory. It has the member's name, its incarnation (a random id of the directory)
and the initial members, which apply until the log lists the members. `peers.json` has each peer's first incarnation.
A peer that returns with another incarnation has lost its disk, and is refused: see server/member/joining.py.
After a restore or a recovery, `store/former_members.json` has the client addresses of the old cluster's members.
Further files in `store/` record what the member has learned about another cluster with its name (`Mark`).
"""

import enum
import hashlib
import secrets
from dataclasses import asdict, dataclass, field
from pathlib import Path

from raftkv.common.units import NodeId
from raftkv.errors import Corruption, Overloaded
from raftkv.server.raft.messages import Configuration
from raftkv.server.storage import json_files
from raftkv.server.support.repairs import data_error

_POSITIVE_63_BITS = (1 << 63) - 1
# The file is in `store/`, so that a restore or recovery moves it into place together with the new store.
_FORMER_MEMBERS = Path("store", "former_members.json")


def node_id_of(cluster_name: str, name: str) -> NodeId:
    """The id of an initial member. It is derived from the names, so that all initial members know it."""
    digest = hashlib.sha256(f"raftkv member\0{cluster_name}\0{name}".encode()).digest()
    return int.from_bytes(digest[:8], "big") & _POSITIVE_63_BITS or 1


@dataclass(frozen=True, slots=True)
class Membership:
    """The content of `member.json`."""

    cluster_name: str
    name: str
    node_id: NodeId
    incarnation: int
    initial_cluster: dict[str, str]  # member name -> peer address
    format: int = 1
    cluster_id: int = 0  # The id of the cluster that this member joined. Initial members learn the id from the log.
    # The ids of the members at the time of joining, by name. Empty for initial members.
    ids: dict[str, NodeId] = field(default_factory=dict)
    removed: bool = False  # True once the member was removed from the cluster, which is final.

    @classmethod
    def bootstrap(cls, cluster_name: str, name: str, initial_cluster: dict[str, str]) -> "Membership":
        """Create the identity of an initial member, with a random incarnation (the id of its data directory)."""
        assert name in initial_cluster, "the member is part of the initial cluster"
        incarnation = secrets.randbits(63) or 1
        return cls(cluster_name, name, node_id_of(cluster_name, name), incarnation, dict(initial_cluster))

    @property
    def is_restored(self) -> bool:
        """Whether a restore or a recovery created this member. Only then does `ids` list this member alone."""
        return list(self.ids) == [self.name]

    def peers(self) -> dict[NodeId, tuple[str, str]]:
        """Name and peer address of every initial member by id, this one included."""
        return {
            self.ids.get(name) or node_id_of(self.cluster_name, name): (name, address)
            for name, address in self.initial_cluster.items()
        }

    def initial_configuration(self) -> Configuration:
        """The configuration until the log has one: the initial members.

        A member that joined later starts with an empty configuration.
        """
        return Configuration(frozenset() if self.ids else frozenset(self.peers()))


def load_membership(directory: Path) -> Membership | None:
    """Read `member.json`; None if there is none. Raises Corruption if it cannot be parsed."""
    path = directory / "member.json"
    try:
        return Membership(**json_files.read(path))
    except FileNotFoundError:
        return None
    except (ValueError, TypeError) as error:
        raise data_error(Corruption, f"{path}: cannot be read ({error})") from error


def save_membership(directory: Path, membership: Membership) -> None:
    """Write `member.json` durably."""
    json_files.write(directory / "member.json", asdict(membership))


def save_former_addresses(directory: Path, addresses: list[str]) -> None:
    """Durably save the client addresses of the old cluster, from which this data was restored or recovered."""
    json_files.write(directory / _FORMER_MEMBERS, addresses)


def load_former_addresses(directory: Path) -> list[str]:
    """The client addresses of the cluster before a restore or recovery; empty if they are missing or unreadable."""
    try:
        return [str(address) for address in json_files.read(directory / _FORMER_MEMBERS)]
    except (OSError, ValueError, TypeError):
        return []


class Mark(enum.Enum):
    """A fact that outlasts a restart. Its file is in `store/`, so a restore or a recovery moves it aside."""

    REPLACED = "replaced.json"  # This member has found the successor of its cluster.
    OUTLIVED = "outlived.json"  # This member was restored or recovered, and has found another cluster with a leader.


def save_mark(directory: Path, mark: Mark) -> None:
    """Record the fact durably. Raises OSError."""
    json_files.write(directory / "store" / mark.value, {})


def has_mark(directory: Path, mark: Mark) -> bool:
    """Whether the fact was recorded."""
    return (directory / "store" / mark.value).exists()


class Incarnations:
    """The incarnation (random id of the data directory) that each peer had at its first connection.

    It is saved before the peer is accepted.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / "peers.json"
        self._seen: dict[str, int] = {}
        try:
            self._seen = json_files.read(self._path)
        except FileNotFoundError:
            pass
        except ValueError as error:
            raise data_error(Corruption, f"{self._path}: cannot be read ({error})") from error

    def first_seen(self, node_id: NodeId, name: str, incarnation: int, *, may_change: bool = False) -> int:
        """Return the incarnation (data directory id) that a peer had at its first connection. Save that of a new peer.

        With `may_change`, `incarnation` replaces the saved one. Raises Overloaded if the incarnation cannot be saved:
        the peer is not accepted then, but may try again.
        """
        known = self._seen.get(str(node_id))
        if known is None or (may_change and known != incarnation):
            seen = {**self._seen, str(node_id): incarnation}
            try:
                json_files.write(self._path, seen)
            except OSError as error:
                raise Overloaded(f"the incarnation of member {name} cannot be saved: {error}") from error
            self._seen = seen
        return self._seen[str(node_id)]
