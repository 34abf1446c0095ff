"""How many bytes a valid write would add to the keys that count for the quota of a role."""

from typing import Sequence

from raftkv.server.store.mvcc.range_sizes import charge, size_of
from raftkv.server.store.quotas import QuotaUse
from raftkv.wire.commands import APPEND, DELETE_RANGE, GUARDED, IGNORE_VALUE, INCREMENT, PUT, TAKE, TXN, Command


def growth_bytes(use: QuotaUse, role: str, command: Command) -> int:
    """The bytes that the write would add to the role's usage. 0 or less if it only deletes, shrinks or replaces."""
    kind = command[0]
    if kind == GUARDED:
        return growth_bytes(use, role, command[3])
    if kind == TXN:
        return max(_of_branch(use, role, command[3]), _of_branch(use, role, command[4]))
    if kind == TAKE:
        # TAKE can move keys from one prefix to another, as queue consumers do. A move within the role's key ranges
        # counts as 0, so that it works even when the quota is used up. A move into those ranges from outside counts as
        # 1 byte, because the size of the moved keys is not known here.
        return int(bool(command[5]) and use.covers(role, command[5]) and not use.covers(role, command[3]))
    if kind not in (PUT, APPEND, INCREMENT) or not use.covers(role, command[2]):
        return 0
    key, old_bytes = command[2], size_of(use.record_of(command[2]))
    if kind == PUT:
        return 0 if command[5] & IGNORE_VALUE else charge(len(key), len(command[3])) - old_bytes
    if kind == APPEND:
        return len(command[3]) + (0 if old_bytes else charge(len(key), 0))
    return 0 if old_bytes else charge(len(key), len(str(command[3])))


def _of_branch(use: QuotaUse, role: str, branch: Sequence[Command]) -> int:
    """The bytes that one transaction branch would add.

    Only single-key deletes are subtracted, because the size of a deleted range is not known without reading it.
    """
    deleted = {operation[2] for operation in branch if operation[0] == DELETE_RANGE and not operation[3]}
    freed_bytes = sum(size_of(use.record_of(key)) for key in deleted if use.covers(role, key))
    return sum(growth_bytes(use, role, operation) for operation in branch) - freed_bytes
