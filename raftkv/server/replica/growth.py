"""How many bytes a valid write would add to the keys that count for the quota of a role."""

from typing import Sequence

from raftkv.server.store.mvcc.range_sizes import charge, size_of
from raftkv.server.store.quotas import QuotaUse
from raftkv.wire.commands import (
    APPEND,
    DELETE_RANGE,
    GUARDED,
    IGNORE_VALUE,
    INCREMENT,
    KEY_FIELD,
    PUT,
    TAKE,
    TXN,
    Command,
)
from raftkv.wire.layouts import (
    AppendCommand,
    DeleteCommand,
    GuardedCommand,
    IncrementCommand,
    PutCommand,
    TakeCommand,
    TxnCommand,
)


def growth_bytes(use: QuotaUse, role: str, command: Command) -> int:
    """The bytes that the write would add to the role's usage. 0 or less if it only deletes, shrinks or replaces."""
    kind = command[0]
    if kind == GUARDED:
        return growth_bytes(use, role, GuardedCommand(*command).inner)
    if kind == TXN:
        txn = TxnCommand(*command)
        return max(_of_branch(use, role, txn.success), _of_branch(use, role, txn.failure))
    if kind == TAKE:
        # TAKE can move keys from one prefix to another, as queue consumers do. A move within the role's key ranges
        # counts as 0, so that it works even when the quota is used up. A move into those ranges from outside counts as
        # 1 byte, because the size of the moved keys is not known here.
        take = TakeCommand(*command)
        moves_in = bool(take.new_prefix) and use.covers(role, take.new_prefix)
        return int(moves_in and not use.covers(role, take.prefix))
    if kind not in (PUT, APPEND, INCREMENT) or not use.covers(role, key := command[KEY_FIELD]):
        return 0
    old_bytes = size_of(use.record_of(key))
    if kind == PUT:
        put = PutCommand(*command)
        return 0 if put.flags & IGNORE_VALUE else charge(len(key), len(put.value)) - old_bytes
    if kind == APPEND:
        return len(AppendCommand(*command).value) + (0 if old_bytes else charge(len(key), 0))
    return 0 if old_bytes else charge(len(key), len(str(IncrementCommand(*command).delta)))


def _of_branch(use: QuotaUse, role: str, branch: Sequence[Command]) -> int:
    """The bytes that one transaction branch would add.

    Only single-key deletes are subtracted, because the size of a deleted range is not known without reading it.
    """
    deletes = [DeleteCommand(*operation) for operation in branch if operation[0] == DELETE_RANGE]
    deleted = {delete.key for delete in deletes if not delete.range_end}
    freed_bytes = sum(size_of(use.record_of(key)) for key in deleted if use.covers(role, key))
    return sum(growth_bytes(use, role, operation) for operation in branch) - freed_bytes
