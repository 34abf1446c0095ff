"""Turns a store into the first state of a new cluster, for a forced recovery and for restoring a backup.

The new cluster has one member and a new id, so that members of the old cluster are not accepted. Its revision is
above any that an earlier cluster can have reached, and everything before is compacted. So no watch continues with a
gap, and no fencing token is given out twice. Sessions are deleted, because the answers that they keep may not match the
recovered data, and leases are marked as restored. The revision and the leases may stay unchanged only if the state
contains all writes of the old cluster.
"""

from typing import Final, Mapping, Sequence

import msgpack

from raftkv.common.units import NodeId, Revision
from raftkv.server.raft.configurations import encode_configuration
from raftkv.server.raft.messages import Configuration
from raftkv.server.store.auth.users import auth_keys
from raftkv.server.store.keyspace.keyspace import LEASES, META, SESSIONS, Keyspace, TableChange
from raftkv.server.store.leases.leases import load_leases
from raftkv.server.store.meta import (
    CLUSTER_KEY,
    PREDECESSORS_KEY,
    STATE_KEY,
    Predecessor,
    load_cluster,
    load_predecessors,
    load_state,
)
from raftkv.wire.limit_changes import changed
from raftkv.wire.settings import Settings
from raftkv.wire.versions import TEAMS_FORMAT

REVISION_STEP: Final[Revision] = 1_000_000_000
# Revisions are taken from a clock that ticks every 10 microseconds since the start of 2026. It stays below 10^14 until
# 2057, which matters because Lua prints numbers with 14 digits.
_EPOCH_US: Final = 1_767_225_600_000_000
_TICK_US: Final = 10
_LEAD_TICKS_MAX: Final = 86_400_000_000 // _TICK_US  # A revision may be a day ahead because the clocks of hosts differ.
_PREDECESSORS_MAX: Final = 100
_KEYS_MAX: Final = 1024


def reset_to_new_cluster(
    keyspace: Keyspace,
    settings: Settings,
    *,
    cluster_id: int,
    cluster_name: str,
    node_id: NodeId,
    name: str,
    address: str,
    keep_users: bool = True,
    at_least: Mapping[str, int] | None = None,
    keeps_revision: bool = False,
    replaced_revision: Revision = 0,
    replaced_clusters: Sequence[Predecessor] = (),
    now_us: int = 0,
) -> None:
    """Durably turn the committed state of `keyspace` into that of a new cluster with one member.

    No other code may use the keyspace meanwhile. `settings` are used only if the state has none. `address` is the
    member's peer address. Without `keep_users`, all users and roles are deleted and authentication is off. `at_least`
    gives minimum values for limits of the cluster. `replaced_revision` is the revision of the data that this state
    replaces, and `replaced_clusters` are the clusters of that data. `now_us` is the Unix time in microseconds.

    Raises InvalidRequest if `raftkv limits set` would refuse the limits that `at_least` increases.
    """
    state = load_state(keyspace)
    cluster = load_cluster(keyspace, settings)
    current = cluster.settings.to_items()
    if raised := {name: value for name, value in (at_least or {}).items() if value > current.get(name, value)}:
        cluster.settings = changed(cluster.settings, raised)
        state.format = cluster.format = max(cluster.format, TEAMS_FORMAT)
    leases = load_leases(keyspace)
    if not keeps_revision:
        state.revision = state.compact_revision = _next_revision(max(state.revision, replaced_revision), now_us)
        # The log index is moved forward too, because lease ids are derived from it. Otherwise a new lease could get the
        # id of a lease that the old cluster granted after the backup. The holder of that old lease could then renew the
        # new one. Its clock counts microseconds in all releases, so it also exceeds the indexes of their restores.
        state.applied_index = _beyond(state.applied_index, now_us)
        leases.mark_as_restored()
    known = {*lineage(keyspace, now_us), *replaced_clusters}
    predecessors = sorted(known, key=lambda each: each.ended_us)[-_PREDECESSORS_MAX:]
    cluster.reset_to_new_cluster(
        cluster_id, cluster_name, node_id, name, address, encode_configuration(Configuration(frozenset({node_id})))
    )
    sessions: list[bytes] = []
    start: bytes | None = b"\0"
    while start is not None:
        keys, start = keyspace.keys(SESSIONS, start, None, _KEYS_MAX)
        sessions += keys
    keyspace.commit(
        [
            TableChange(
                META,
                [
                    (STATE_KEY, state.pack()),
                    (CLUSTER_KEY, cluster.pack()),
                    (PREDECESSORS_KEY, msgpack.packb(predecessors)),
                ],
                [] if keep_users else auth_keys(keyspace),
            ),
            TableChange(SESSIONS, [], sessions),
            TableChange(LEASES, leases.take_changes().puts()),
        ]
    )
    keyspace.renew()


def lineage(keyspace: Keyspace, now_us: int) -> list[Predecessor]:
    """The predecessors of a cluster that continues this store from now on."""
    cluster = load_cluster(keyspace, Settings())
    return [*load_predecessors(keyspace), Predecessor(cluster.cluster_id, cluster.cluster_name, now_us)]


def _next_revision(known: Revision, now_us: int) -> Revision:
    """The first revision of the new cluster, given the highest one that is known."""
    ticks = (now_us - _EPOCH_US) // _TICK_US
    # A revision that is far ahead does not come from this clock: versions up to 0.5 counted microseconds since 1970.
    # Such data stays on that clock, because a fixed step would give two restores of one backup the same revisions.
    return _beyond(known, now_us if 0 < ticks < known - _LEAD_TICKS_MAX else ticks)


def _beyond(known: int, clock: int) -> int:
    """A revision or index that no earlier cluster has reached, given the highest one that is known.

    Other clusters may have been restored from the same data, and their revisions and indexes are unknown here. Each of
    them started counting at the value that `clock` had then, and adds less than one per tick on average. So the clock
    is above all their numbers. If it is not above both `known` and REVISION_STEP, it is wrong, and the result is
    `known` plus REVISION_STEP instead.
    """
    return clock if clock > max(known, REVISION_STEP) else known + REVISION_STEP
