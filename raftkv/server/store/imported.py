"""Fills an empty keyspace with the state of another store, whose events keep their revisions and versions.

Apply cannot do this, because it numbers the events itself, and a compacted history has gaps. So the events are added
directly to an overlay (the in-memory layer of changes), and a normal commit writes it. new_cluster.py then turns the
state into a new cluster.
"""

from typing import Final, Iterable

from raftkv.common.limits import Limits
from raftkv.common.units import Index, Revision, Term
from raftkv.server.store.auth.users import Auth
from raftkv.server.store.commit import CommitJob
from raftkv.server.store.keyspace.keyspace import HEAD, Keyspace, TableChange
from raftkv.server.store.leases.leases import LeaseChanges, Leases
from raftkv.server.store.members import Cluster
from raftkv.server.store.meta import StoredState
from raftkv.server.store.mvcc.overlay import Overlay
from raftkv.server.store.mvcc.records import DELETE_EVENT, POINTER_BYTES, POSITION_BYTES, key_of, revision_of
from raftkv.wire.settings import settings_of
from raftkv.wire.versions import BCRYPT_FORMAT

# The index is not 0: the log must start after the imported state, so that a joining member receives it as a snapshot.
_INDEX: Final[Index] = 1
_TERM: Final[Term] = 1


def write_imported(
    keyspace: Keyspace,
    limits: Limits,
    events: Iterable[bytes],
    *,
    revision: Revision,
    compact_revision: Revision,
    leases: Leases,
    auth: Auth,
) -> None:
    """Write the state durably. `events` are records (mvcc/records.py) in their order. Raises NoSpace, DiskFailure."""
    cluster = Cluster(settings_of(limits.with_etcd_values()))
    if any(user.password for user in auth.users.values()):
        cluster.format = BCRYPT_FORMAT
    state = StoredState(cluster.format, _INDEX, _TERM, revision, compact_revision)

    def commit(overlay: Overlay, lease_changes: LeaseChanges, records: list[TableChange]) -> None:
        overlay.sort_keys()
        CommitJob(keyspace, overlay, _INDEX, state.pack(), cluster.pack(), [], [], lease_changes, records, []).run()
        keyspace.renew()

    overlay = Overlay()
    for record in events:
        _add_event(keyspace, overlay, record)
        if overlay.size_bytes >= limits.commit_bytes:
            commit(overlay, LeaseChanges({}, {}), [])
            overlay = Overlay()
    commit(overlay, leases.take_changes(), [auth.take_changes()])


def _add_event(keyspace: Keyspace, overlay: Overlay, record: bytes) -> None:
    key = key_of(record)
    old = overlay.head[key] if key in overlay.head else keyspace.get(HEAD, key)
    if old is not None:
        overlay.supersede(key, old[:POINTER_BYTES])
    if record[POSITION_BYTES] == DELETE_EVENT:
        # The tombstone is stored even if the version that it deletes was compacted away (`old` is None). A watch that
        # starts at the compacted revision must still receive the delete event.
        overlay.supersede(key, record[:POINTER_BYTES])
        overlay.deleted_revision = revision_of(record)
        overlay.add(key, record, None)
    else:
        overlay.add(key, record, record)
