"""TXN, including nested ones. It behaves exactly as in etcd (its server/etcdserver/txn/txn.go).

There are three passes, so that an error means no change at all. First all compares, including nested ones, are
evaluated on the state before the transaction. That selects the branches: the plan. Then the operations of the plan are
checked, all puts before all ranges. Then they are executed at one revision. Each operation sees the changes of those
before it.
"""

import operator
from dataclasses import dataclass
from typing import Any, Callable, Final, Sequence

from raftkv.common.units import Revision
from raftkv.errors import KeyNotFound
from raftkv.server.store.mvcc import operations
from raftkv.server.store.mvcc.creation_ranges import open_range
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.ranges import check_revision, compacted, is_one_key, range_bound, read_key
from raftkv.server.store.mvcc.records import unpack_header, value_of
from raftkv.server.store.steps import Steps
from raftkv.wire.commands import (
    COMPARE_CREATE,
    COMPARE_LEASE,
    COMPARE_MOD,
    COMPARE_VALUE,
    COMPARE_VERSION,
    DELETE_RANGE,
    EQUAL,
    GREATER,
    IGNORE_LEASE,
    IGNORE_VALUE,
    LESS,
    NOT_EQUAL,
    OK,
    PUT,
    RANGE,
    TXN,
    Answer,
    Command,
)

_RESULTS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    EQUAL: operator.eq,
    GREATER: operator.gt,
    LESS: operator.lt,
    NOT_EQUAL: operator.ne,
}
_HEADER_FIELD: Final = {COMPARE_MOD: 0, COMPARE_CREATE: 3, COMPARE_VERSION: 4, COMPARE_LEASE: 5}


@dataclass(slots=True)
class Plan:
    """The operations of the selected branch. A nested transaction has its own plan."""

    succeeded: bool
    steps: "list[tuple[Command, Plan | None]]"


def apply_txn(mvcc: Mvcc, command: Command, reply_bytes_max: int) -> Steps[Answer]:
    """Apply a validated TXN.

    Raises KeyNotFound, LeaseNotFound, FutureRevision or Compacted; nothing has changed then.
    """
    assert not mvcc.sub, "no other command is in progress"
    plan = yield from _plan(mvcc, command)
    _check_puts(mvcc, plan, [])
    _check_ranges(mvcc, plan)
    mvcc.stats.txns += 1
    responses = yield from _execute(mvcc, plan, reply_bytes_max)
    return [OK, mvcc.finish(), plan.succeeded, responses]


def read_txn(mvcc: Mvcc, command: Sequence[Any], reply_bytes_max: int, revision: Revision) -> Steps[Answer]:
    """Answer a validated READ_TXN at a revision. Raises FutureRevision or Compacted."""
    plan = yield from _plan(mvcc, command, revision)
    _check_ranges(mvcc, plan)
    mvcc.stats.txns += 1
    responses = yield from _execute(mvcc, plan, reply_bytes_max, revision)
    return [OK, revision, plan.succeeded, responses]


def _plan(mvcc: Mvcc, command: Sequence[Any], revision: Revision | None = None) -> Steps[Plan]:
    """Evaluate the compares at a revision (None: now)."""
    _, _, compares, success, failure = command
    succeeded = True
    for compare in compares:
        if compare[4]:
            succeeded = yield from _holds_for_all(mvcc, compare, revision)
        else:
            key = compare[2]
            succeeded = _holds(compare, mvcc.get(key) if revision is None else mvcc.get_at(key, revision))
        if not succeeded:
            break
    plan = Plan(succeeded, [])
    for operation in success if succeeded else failure:
        plan.steps.append((operation, (yield from _plan(mvcc, operation, revision)) if operation[0] == TXN else None))
    return plan


def _holds(compare: Sequence[Any], record: bytes | None) -> bool:
    """Evaluate a compare for one key. A missing key has zeros and no value."""
    result, target, _, operand, _ = compare
    if target == COMPARE_VALUE:
        return record is not None and _RESULTS[result](value_of(record), operand or b"")
    return _RESULTS[result](0 if record is None else unpack_header(record)[_HEADER_FIELD[target]], operand or 0)


def _holds_for_all(mvcc: Mvcc, compare: Sequence[Any], revision: Revision | None) -> Steps[bool]:
    """Evaluate a compare for each key of its range, which counts as a missing key if it is empty."""
    is_empty = True
    for number, records in enumerate(operations.pieces(mvcc, compare[2], compare[4], revision)):
        if number:
            yield
            if revision is not None:
                check_revision(mvcc, revision)  # it may have been compacted meanwhile
        if not all(_holds(compare, record) for record in records):
            return False
        is_empty = is_empty and not records
    return not is_empty or _holds(compare, None)


def _check_puts(mvcc: Mvcc, plan: Plan, deleted: list[tuple[bytes, bytes | None]]) -> None:
    for operation, nested in plan.steps:
        if nested is not None:
            _check_puts(mvcc, nested, deleted)
        elif operation[0] == DELETE_RANGE:
            deleted.append((operation[2], range_bound(operation[2], operation[3])))
        elif operation[0] == PUT:
            _, _, key, _, lease, flags = operation
            if flags & (IGNORE_VALUE | IGNORE_LEASE):
                # The duplicate-key rule does not cover open-ended deletes. etcd panics on a key that was just deleted.
                gone = any(start <= key and (end is None or key < end) for start, end in deleted)
                if gone or mvcc.get(key) is None:
                    raise KeyNotFound("ignore_value and ignore_lease need an existing key")
            mvcc.leases.check(lease, key)


def _check_ranges(mvcc: Mvcc, plan: Plan) -> None:
    for operation, nested in plan.steps:
        if nested is not None:
            _check_ranges(mvcc, nested)
        elif operation[0] == RANGE:
            revision = operation[5]
            if revision > 0:
                check_revision(mvcc, revision)
            elif revision < 0 and revision < mvcc.compact_revision:
                raise compacted(revision, mvcc.compact_revision)


def _execute(
    mvcc: Mvcc, plan: Plan, reply_bytes_max: int, read_revision: Revision | None = None
) -> Steps[list[list[Any]]]:
    """Execute a plan. Each response is the code of the operation, followed by its answer without the status.

    A plan that only reads has a `read_revision`. Otherwise its ranges see the changes in progress.
    """
    responses: list[list[Any]] = []
    for operation, nested in plan.steps:
        kind = operation[0]
        if nested is not None:
            inner = yield from _execute(mvcc, nested, reply_bytes_max, read_revision)
            responses.append([TXN, read_revision or mvcc.revision_in_progress(), nested.succeeded, inner])
        elif kind == PUT:
            previous = operations.put(mvcc, operation)
            responses.append([PUT, mvcc.revision_in_progress(), previous])
        elif kind == DELETE_RANGE:
            if operation[3]:
                count, previous_all = yield from operations.delete_range(mvcc, operation)
            else:
                count, previous_all = operations.delete_key(mvcc, operation)
            responses.append([DELETE_RANGE, mvcc.revision_in_progress(), count, previous_all])
        else:
            assert kind == RANGE, "validated"
            if is_one_key(operation) and read_revision in (None, mvcc.revision):
                responses.append([RANGE, *read_key(mvcc, operation)[1:]])
                continue
            cursor = open_range(mvcc, operation, reply_bytes_max, live=read_revision is None, at=read_revision)
            while not cursor.step():
                yield
            responses.append([RANGE, *cursor.answer()[1:]])
    return responses
