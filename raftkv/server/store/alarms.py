"""Refuses writes while there is an alarm: NOSPACE refuses those that need space, CORRUPT refuses all that change data.

Apply checks the replicated alarms and not the store's size, because that size differs between members. A member raises
and clears its own NOSPACE alarm when its store crosses the quota (replica/system_proposals.py). The leader rejects or
clears that alarm while a majority has free space (replica/space.py). An operator can raise both kinds. Deletes and
compaction are allowed during NOSPACE, because they free space. Only the kind of a command counts, as in etcd: a put
needs space even if its value is smaller than the old one.

A write wrapped in the command RESERVED is allowed during NOSPACE, too, so that clients can finish work in progress.
Apply cannot check the size, so the leader limits these writes before they reach the log (replica/admission.py).
"""

from typing import Final

from raftkv.errors import CorruptAlarm, NoSpace
from raftkv.server.store.members import Cluster
from raftkv.wire.alarms import CORRUPT, NOSPACE
from raftkv.wire.commands import (
    APPEND,
    COMPACT,
    DELETE_RANGE,
    GUARDED,
    INCREMENT,
    LEASE_GRANT,
    LEASE_REVOKE,
    PUT,
    RESERVED,
    TAKE,
    TXN,
    Command,
)
from raftkv.wire.pools import POOL_DELETE, POOL_RELEASE, POOL_WRITES

_NEED_SPACE: Final = frozenset({PUT, INCREMENT, APPEND, LEASE_GRANT, *POOL_WRITES - {POOL_DELETE, POOL_RELEASE}})
_MODIFY_DATA: Final = _NEED_SPACE | {DELETE_RANGE, COMPACT, LEASE_REVOKE, POOL_DELETE, POOL_RELEASE, RESERVED}


def needs_space(command: Command) -> bool:
    """Whether a command, or a command nested in it, may need more storage space. False for an invalid command."""
    return _contains(command, _NEED_SPACE)


def modifies_data(command: Command) -> bool:
    """Whether a client's command or a command inside it may change data."""
    return _contains(command, _MODIFY_DATA)


def _contains(command: Command, kinds: frozenset[int]) -> bool:
    if not isinstance(command, list) or not command:
        return False
    kind = command[0]
    if kind == GUARDED and len(command) == 4:
        _, _, _, inner = command  # GuardedCommand
        return _contains(inner, kinds)
    if kind == TAKE and len(command) == 6:
        _, _, _, _, _, new_prefix = command  # TakeCommand
        return (PUT if new_prefix else DELETE_RANGE) in kinds
    if kind == TXN and len(command) == 5:
        branches = [branch for branch in command[3:] if isinstance(branch, list)]
        return any(_contains(inner, kinds) for branch in branches for inner in branch)
    return kind in kinds


def check_alarms(command: Command, cluster: Cluster) -> None:
    """Raises NoSpace or CorruptAlarm if an alarm forbids the command."""
    if (names := cluster.alarm_names(NOSPACE)) and needs_space(command):
        raise NoSpace(
            f"the store is over its quota on {', '.join(names)}: delete keys or raise quota_bytes; "
            "`raftkv doctor --usage` shows what uses the space",
            details={"members": names},
        )
    if (names := cluster.alarm_names(CORRUPT)) and modifies_data(command):
        raise CorruptAlarm(
            f"there is a CORRUPT alarm for {', '.join(names)}: writes are refused until it is cleared; "
            "`raftkv doctor` says what to do",
            details={"members": names},
        )
