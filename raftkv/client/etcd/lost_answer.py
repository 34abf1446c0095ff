"""Rebuilds the lost answer of a transaction from etcd's history.

A transaction that was applied at some revision has found the state of the revision before. etcd evaluates all
comparisons in that state, also those of nested transactions, before it runs the first operation. So the history shows
which branches have run, and what their operations have found.
"""

import operator
from typing import Any, Final, Sequence

from raftkv.client.etcd.messages import OPERANDS, kv_items, range_items, range_request, read
from raftkv.client.etcd.rpcs import Steps
from raftkv.common.units import Revision
from raftkv.errors import AnswerDropped, Compacted, PermissionDenied
from raftkv.wire.commands import (
    COMPARE_VALUE,
    DELETE_RANGE,
    EQUAL,
    GREATER,
    LESS,
    NOT_EQUAL,
    PREV_KV,
    PUT,
    RANGE,
    TXN,
    Command,
)
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.layouts import CompareFields, DeleteCommand, PutCommand, TxnCommand

COMPARED_KEYS_PER_READ: Final = 1000
_RELATIONS: Final = {EQUAL: operator.eq, NOT_EQUAL: operator.ne, GREATER: operator.gt, LESS: operator.lt}


def rebuild_items(branch: Sequence[Command], revision: Revision) -> Steps:
    """Return the items of the answer to a branch that was applied at `revision`. Raises AnswerDropped."""
    executed: list[tuple[Command, list[Any]]] = []
    try:
        items = yield from _follow(branch, revision, executed)
        commands = [command for command, _ in executed]
        for position, (command, item) in enumerate(executed):
            item += yield from _result(command, commands[:position], commands[position + 1 :], revision)
    except Compacted:
        raise AnswerDropped("the write was applied, but its answer is compacted history") from None
    except PermissionDenied:
        raise AnswerDropped("the write was applied, but its answer was lost, and the user may not read it") from None
    return items


def _follow(branch: Sequence[Command], revision: Revision, executed: list[tuple[Command, list[Any]]]) -> Steps:
    """Return the items of a branch, with those of the nested branches that have run.

    The item of a put, a delete or a read has only its kind so far. It is added to `executed`, with its command.
    """
    items: list[list[Any]] = []
    for command in branch:
        if command[0] == TXN:
            nested = TxnCommand(*command)
            succeeded = True
            for compare in nested.compares:
                succeeded = succeeded and (yield from _holds(CompareFields(*compare), revision - 1))
            inner = yield from _follow(nested.success if succeeded else nested.failure, revision, executed)
            items.append([TXN, revision, succeeded, inner])
        else:
            items.append([command[0]])
            executed.append((command, items[-1]))
    return items


def _holds(compare: CompareFields, revision: Revision) -> Steps:
    """Whether the comparison held for each key of its range. An empty range counts as one missing key."""
    is_of_value = compare.target == COMPARE_VALUE
    relation, field = _RELATIONS[compare.result], OPERANDS[compare.target]
    operand = compare.operand or (b"" if is_of_value else 0)
    start = compare.key
    while True:
        request = rpc.RangeRequest(
            key=start, range_end=compare.range_end, revision=revision, limit=COMPARED_KEYS_PER_READ
        )
        response = yield read(request)
        if not response.kvs:
            # A missing key has no value to compare, and its numbers are 0.
            return not is_of_value and relation(0, operand)
        if not all(relation(getattr(kv, field), operand) for kv in response.kvs):
            return False
        if not response.more:
            return True
        start = response.kvs[-1].key + b"\0"


def _result(command: Command, earlier: Sequence[Command], later: Sequence[Command], revision: Revision) -> Steps:
    """Return the result of a put, a delete or a read, given the other operations that have run."""
    if command[0] == RANGE:
        request = range_request(command)
        is_changed_before = any(_changes(other, command) for other in earlier)
        if not request.revision and is_changed_before and any(_changes(other, command) for other in later):
            raise _not_in_history()
        request.revision = request.revision or (revision if is_changed_before else revision - 1)
        return range_items(command, (yield read(request)), revision)
    # The revision before shows what a write has found, except for what the transaction itself had changed by then.
    deletes = [other for other in earlier if other[0] == DELETE_RANGE]
    if command[0] == PUT:
        put = PutCommand(*command)
        if not put.flags & PREV_KV or any(_covers(delete, put.key) for delete in deletes):
            return [revision, None]
        response = yield read(rpc.RangeRequest(key=put.key, revision=revision - 1))
        return [revision, kv_items(response.kvs[0]) if response.kvs else None]
    if any(other[0] == PUT and _changes(other, command) for other in earlier):
        raise _not_in_history()
    own = DeleteCommand(*command)
    has_values = bool(own.flags & PREV_KV)
    # Without PREV_KV, the keys are only counted. So etcd's `keys_only`, which promises no other field, is enough.
    request = rpc.RangeRequest(key=own.key, range_end=own.range_end, revision=revision - 1, keys_only=not has_values)
    response = yield read(request)
    kvs = [kv_items(kv) for kv in response.kvs if not any(_covers(delete, kv.key) for delete in deletes)]
    return [revision, len(kvs), kvs if has_values else []]


def _not_in_history() -> AnswerDropped:
    """The error for an operation that has seen its keys between two changes, in a state that no revision has."""
    return AnswerDropped("the transaction was applied, but its answer was lost and cannot be told from history")


def _changes(other: Command, command: Command) -> bool:
    """Whether `other` is a write that can change a key in the range of a read or a delete."""
    if other[0] == PUT:
        return _covers(command, PutCommand(*other).key)
    if other[0] == DELETE_RANGE:
        # Two ranges overlap if one of them has the first key of the other.
        return _covers(command, _bounds(other)[0]) or _covers(other, _bounds(command)[0])
    return False


def _covers(command: Command, key: bytes) -> bool:
    first_key, range_end = _bounds(command)
    return first_key <= key and (range_end == b"\0" or key < range_end) if range_end else first_key == key


def _bounds(command: Command) -> tuple[bytes, bytes]:
    """A RangeCommand has its bounds at the same positions."""
    _, _, first_key, range_end, *_ = command  # DeleteCommand
    return first_key, range_end
