"""The commands of leases: grant and revoke for clients, expire and checkpoint for the leader.

A leader's command contains its term, and is ignored if its log entry has another term. The proposer has then lost
leadership, so its lease deadlines are obsolete (etcd#15247). Applying a command does not check deadlines, because only
the leader's Lessor knows them.
"""

import struct
from hashlib import blake2b
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftkv.errors import InvalidRequest, LeaseExists, LeaseNotFound, TooManyLeases
from raftkv.errors.base import how_to_raise
from raftkv.server.store.steps import OPERATION_WORK, Steps
from raftkv.wire.admin_layouts import LeaderLeasesCommand
from raftkv.wire.commands import OK, Answer, Command
from raftkv.wire.layouts import LeaseRevokeCommand
from raftkv.wire.validate import validate
from raftkv.wire.versions import TEAMS_FORMAT

if TYPE_CHECKING:
    from raftkv.server.store.state import State

_DRAW: Final = struct.Struct(">QI")
_EFFECT: Final = struct.Struct(">cqQ")
_INT64_MAX: Final = 2**63 - 1
# At most this many keys of a lease are deleted before apply yields to the event loop. The limit is low because each key
# may be on a different page, which has to be read from disk and verified.
_KEYS_PER_STEP_MAX: Final = 32


def grant(state: "State", command: Command) -> Answer:
    """LEASE_GRANT. A TTL below the minimum is raised to it, as etcd does."""
    settings = state.cluster.settings
    validate(command, settings)
    _, _, lease_id, ttl_ms = command  # LeaseGrantCommand
    leases = state.mvcc.leases
    if lease_id in leases:
        raise LeaseExists(f"lease {lease_id} already exists")
    if len(leases) >= settings.leases_max:
        raise TooManyLeases(
            f"the limit of {settings.leases_max} leases is reached (leases_max): revoke some, or wait until some "
            f"expire; {how_to_raise('leases_max')}"
        )
    if not lease_id:
        lease_id = new_lease_id(state)
    ttl_ms = max(ttl_ms, settings.lease_ttl_ms_min)
    user = state.user if type(state.user) is str else ""
    leases.grant(lease_id, ttl_ms, user, stores_user=state.cluster.format >= TEAMS_FORMAT)
    state.mvcc.stats.leases_granted += 1
    state.effects.append(_EFFECT.pack(b"g", lease_id, ttl_ms))
    return [OK, state.mvcc.revision, lease_id, ttl_ms]  # LeaseGrantAnswer


def new_lease_id(state: "State") -> int:
    """An unused lease id above 0.

    It is derived from the position in the log, so that every member computes the same.
    """
    while True:
        state.ids_drawn += 1
        digest = blake2b(_DRAW.pack(state.index, state.ids_drawn), digest_size=8).digest()
        lease_id = int.from_bytes(digest) >> 1
        if lease_id and lease_id not in state.mvcc.leases:
            return lease_id


def revoke(state: "State", command: Command) -> Steps[Answer]:
    """LEASE_REVOKE: delete a lease and its keys, at one revision."""
    validate(command, state.cluster.settings)
    lease_id = LeaseRevokeCommand(*command).lease
    if lease_id not in state.mvcc.leases:
        raise LeaseNotFound(f"lease {lease_id} does not exist")
    count = yield from _end(state, lease_id)
    return [OK, state.mvcc.revision, count]


def expire(state: "State", command: Command) -> Steps[Answer]:
    """EXPIRE_LEASES: delete leases with their keys. The keys of each lease are deleted in a revision of their own.

    Stops at the limit of keys that one command may delete.
    """
    term, lease_ids = _of_leader(command)
    keys_left = state.cluster.settings.lease_expiry_keys_max
    expired = 0
    if term == state.term:
        for lease_id in lease_ids:
            if type(lease_id) is not int:
                raise InvalidRequest("EXPIRE_LEASES must list lease ids")
        for lease_id in lease_ids:
            if keys_left <= 0:
                break  # The leader proposes the remaining leases again.
            if lease_id in state.mvcc.leases:
                keys_left -= 1 + (yield from _end(state, lease_id))
                expired += 1
    state.mvcc.stats.leases_expired += expired
    return [OK, state.mvcc.revision, expired]


def checkpoint(state: "State", command: Command) -> Answer:
    """CHECKPOINT_LEASES: store the remaining time of leases, so that a new leader continues from there."""
    term, rows = _of_leader(command)
    if not all(type(row) is list and len(row) == 2 and type(row[0]) is type(row[1]) is int for row in rows):
        raise InvalidRequest("CHECKPOINT_LEASES must list lease ids with their remaining time")
    leases = state.mvcc.leases
    changed = 0
    if term == state.term:
        for lease_id, remaining_ms in rows:
            lease = leases.get(lease_id)
            if lease is not None:
                remaining_ms = min(max(1, remaining_ms), lease.ttl_ms)
                leases.set_remaining(lease_id, remaining_ms)
                state.effects.append(_EFFECT.pack(b"c", lease_id, remaining_ms))
                changed += 1
    state.mvcc.work += len(rows) * OPERATION_WORK
    return [OK, state.mvcc.revision, changed]


def _of_leader(command: Command) -> tuple[int, list[Any]]:
    given = LeaderLeasesCommand(*command) if len(command) == 4 else None
    if given is None or type(given.term) is not int or type(given.leases) is not list:
        raise InvalidRequest("a leader's lease command needs a term and a list")
    return given.term, given.leases


def _end(state: "State", lease_id: int) -> Steps[int]:
    """Delete a lease and its keys, in key order, at one revision. Returns the number of keys."""
    mvcc = state.mvcc
    lease = mvcc.leases.get(lease_id)
    assert lease is not None, "the caller has checked that the lease exists"
    count, step_keys = len(lease.keys), min(mvcc.keys_per_step, _KEYS_PER_STEP_MAX)
    for start in range(0, count, step_keys):
        if start:
            yield
        # Deleting a key detaches it from the lease, so each step takes the first keys that are left.
        for key in list(islice(lease.keys, step_keys)):
            if mvcc.has_worked_a_step():  # Large values end a step early.
                yield
            record = mvcc.get(key)
            assert record is not None, "an attached key exists"
            mvcc.delete_key(key, record)
            mvcc.leases.lost_keys.append((key, lease.user))
    mvcc.leases.end(lease_id)
    mvcc.work += OPERATION_WORK
    mvcc.stats.leases_revoked += 1
    state.effects.append(_EFFECT.pack(b"e", lease_id, count))
    mvcc.finish()
    return count
