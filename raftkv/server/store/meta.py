"""The state record and the cluster record in table META. They are written in the same transaction as the data.

If the applied index were saved separately from the data, members could diverge after a crash (etcd#13766).
A third record lists the clusters that this one continues. Only a restore or a recovery writes it.
"""

from dataclasses import astuple, dataclass
from typing import Final, NamedTuple

import msgpack

from raftkv.common.units import Index, Milliseconds, Revision, Term
from raftkv.errors import Corruption, Unsupported
from raftkv.server.store.keyspace.keyspace import META, Keyspace
from raftkv.server.store.members import Cluster, unpack_cluster
from raftkv.wire.settings import Settings
from raftkv.wire.versions import FIRST_FORMAT, NEWEST_FORMAT

STATE_KEY: Final = b"state"
CLUSTER_KEY: Final = b"cluster"
PREDECESSORS_KEY: Final = b"predecessors"


@dataclass(slots=True)
class StoredState:
    """The scalars of the state machine. `compact_revision` is -1 if nothing was ever compacted, as in etcd."""

    # A copy of the store's format version. The cluster record has the authoritative value, but this one is checked
    # when the store is opened.
    format: int = FIRST_FORMAT
    applied_index: Index = 0
    applied_term: Term = 0
    revision: Revision = 1
    compact_revision: Revision = -1
    clock_ms: Milliseconds = 0
    digest: int = 0

    def pack(self) -> bytes:
        packed: bytes = msgpack.packb(astuple(self))
        return packed


def load_state(keyspace: Keyspace) -> StoredState:
    """The last committed state, or that of an empty store. Raises Corruption, or Unsupported for a newer format."""
    return unpack_state(keyspace.get(META, STATE_KEY))


def unpack_state(data: bytes | None) -> StoredState:
    """Decode the state record. None gives the state of an empty store. Raises the same errors as `load_state`."""
    if data is None:
        return StoredState()
    try:
        version, *items = msgpack.unpackb(data)
    except (ValueError, TypeError) as error:
        raise Corruption(f"the state record of the store is damaged: {error}") from error
    if version not in range(FIRST_FORMAT, NEWEST_FORMAT + 1):
        raise Unsupported(
            f"the store has format {version}, but this version supports at most {NEWEST_FORMAT}: upgrade this member"
        )
    return StoredState(version, *items)


def load_cluster(keyspace: Keyspace, settings: Settings) -> Cluster:
    """The cluster record as last committed. If there is none, a record with the given settings and no id."""
    data = keyspace.get(META, CLUSTER_KEY)
    return Cluster(settings) if data is None else unpack_cluster(data)


class Predecessor(NamedTuple):
    """A cluster whose data this cluster took over or replaced at the Unix time `ended_us`."""

    cluster_id: int
    cluster_name: str
    ended_us: int


def load_predecessors(keyspace: Keyspace) -> list[Predecessor]:
    """The predecessors of the cluster, oldest first. Restores by versions up to 0.5 have recorded none."""
    data = keyspace.get(META, PREDECESSORS_KEY)
    return [] if data is None else [Predecessor(*fields[:3]) for fields in msgpack.unpackb(data)]
