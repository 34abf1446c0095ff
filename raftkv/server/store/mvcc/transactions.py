"""TXN, including nested ones. It behaves exactly as in etcd (its server/etcdserver/txn/txn.go).

There are three passes, so that an error means no change at all. First all compares, including nested ones, are
evaluated on the state before the transaction. That selects the branches: the plan. Then the operations of the plan are
checked, all puts before all ranges. Then they are executed at one revision. Each operation sees the changes of those
before it.

All responses share one limit (answer_size.py). Once the answer is dropped, only the writes are still executed.
"""

from typing import Any, Final

from raftkv.common.units import Revision
from raftkv.errors import KeyNotFound
from raftkv.server.store.answer_size import AnswerSize, read_too_large
from raftkv.server.store.mvcc import operations
from raftkv.server.store.mvcc.creation_ranges import open_range
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.ranges import check_revision, compacted, range_bound
from raftkv.server.store.mvcc.records import create_revision_of, lease_of, revision_of, value_of, version_of
from raftkv.server.store.steps import RANGE_WORK, Steps
from raftkv.wire.commands import (
    COMPARE_CREATE,
    COMPARE_MOD,
    COMPARE_VALUE,
    COMPARE_VERSION,
    DELETE_RANGE,
    EQUAL,
    GREATER,
    IGNORE_LEASE,
    IGNORE_VALUE,
    NOT_EQUAL,
    OK,
    PUT,
    RANGE,
    TXN,
    Answer,
    Command,
)
from raftkv.wire.layouts import DeleteCommand

_END: Final[Command] = [-1]


class Plan:
    """The selected branches of a transaction and of those nested in it.

    `operations` are in the order of execution: each TXN, the outermost first, is followed by the operations of its
    selected branch, and then by `_END`. `outcomes` says for each TXN whether its compares hold. These lists are flat,
    because an object and a generator for each nested transaction would cost as much as its operations.
    `can_fail` is False if there are only deletes and plain puts, which need no check.
    """

    __slots__ = ("can_fail", "operations", "outcomes")

    def __init__(self) -> None:
        self.operations: list[Command] = []
        self.outcomes: list[bool] = []
        self.can_fail = False


def apply_txn(mvcc: Mvcc, command: Command, reply_bytes_max: int, size: AnswerSize) -> Steps[Answer]:
    """Apply a validated TXN. Its answer is counted in `size`, and is incomplete if that drops it.

    Raises KeyNotFound, LeaseNotFound, FutureRevision or Compacted; nothing has changed then.
    """
    assert not mvcc.sub, "no other command is in progress"
    plan = yield from _plan(mvcc, command)
    if plan.can_fail:
        yield from _check_puts(mvcc, plan)
        _check_ranges(mvcc, plan)
    mvcc.stats.txns += 1
    responses = yield from _execute(mvcc, plan, reply_bytes_max, size)
    return [OK, mvcc.finish(), plan.outcomes[0], responses]  # TxnAnswer


def read_txn(mvcc: Mvcc, command: Command, reply_bytes_max: int, size: AnswerSize, revision: Revision) -> Steps[Answer]:
    """Answer a validated READ_TXN at a revision. Raises FutureRevision, Compacted or RequestTooLarge."""
    plan = yield from _plan(mvcc, [TXN, *command[1:]], revision)
    _check_ranges(mvcc, plan)
    mvcc.stats.txns += 1
    responses = yield from _execute(mvcc, plan, reply_bytes_max, size, revision)
    if size.is_too_large:
        raise read_too_large(size.bytes_max, "split the transaction, or set a limit on its ranges")
    return [OK, revision, plan.outcomes[0], responses]  # TxnAnswer


def _plan(mvcc: Mvcc, command: Command, revision: Revision | None = None) -> Steps[Plan]:
    """Select the branches to execute, by evaluating the compares at `revision` (None: the current revision)."""
    plan = Plan()
    waiting = [command]  # A stack: the next operation is at the end.
    while waiting:
        operation = waiting.pop()
        plan.operations.append(operation)
        kind: int = operation[0]
        if kind == PUT:
            _, _, _, _, lease, flags = operation  # PutCommand
            if lease or flags:
                plan.can_fail = True
        elif kind == RANGE:
            plan.can_fail = True
        if kind != TXN:
            continue
        _, _, compares, success, failure = operation  # TxnCommand
        succeeded = True
        for compare in compares:
            if mvcc.has_worked_a_step():
                yield from _pause(mvcc, revision)
            _, _, key, _, range_end = compare  # CompareFields
            is_now = revision is None or revision == mvcc.revision
            if not range_end:
                record = mvcc.get(key) if revision is None else mvcc.get_at(key, revision)
                succeeded = _holds(compare, record)
            elif is_now and mvcc.is_unused(key, range_bound(key, range_end)):
                # This is a fast path: most range compares ask whether a prefix has no keys.
                succeeded = _holds(compare, None)
            else:
                succeeded = yield from _holds_for_all(mvcc, compare, revision)
            if not succeeded:
                break
        plan.outcomes.append(succeeded)
        branch: list[Command] = success if succeeded else failure
        waiting.append(_END)
        waiting += branch[::-1]
    return plan


def _pause(mvcc: Mvcc, revision: Revision | None) -> Steps[None]:
    """Finish a step. Raises Compacted if a read's `revision` is compacted before the next one."""
    yield
    if revision is not None:
        check_revision(mvcc, revision)


def _holds(compare: Command, record: bytes | None) -> bool:
    """Evaluate a compare for one key. A missing key has no value, and its revisions, version and lease are 0."""
    result: int
    target: int
    result, target, _, given_operand, _ = compare  # CompareFields
    operand: Any = given_operand or 0
    actual: Any
    if target == COMPARE_VALUE:
        if record is None:
            return False
        actual, operand = value_of(record), operand or b""
    elif record is None:
        actual = 0
    elif target == COMPARE_MOD:
        actual = revision_of(record)
    elif target == COMPARE_CREATE:
        actual = create_revision_of(record)
    else:
        actual = version_of(record) if target == COMPARE_VERSION else lease_of(record)
    if result == EQUAL:
        return bool(actual == operand)
    if result == NOT_EQUAL:
        return bool(actual != operand)
    return bool(actual > operand if result == GREATER else actual < operand)


def _holds_for_all(mvcc: Mvcc, compare: Command, revision: Revision | None) -> Steps[bool]:
    """Evaluate a compare for each key of its range. An empty range is treated like a missing key."""
    is_empty = True
    mvcc.work += RANGE_WORK
    _, _, key, _, range_end = compare  # CompareFields
    for number, records in enumerate(operations.pieces(mvcc, key, range_end, revision)):
        if number:
            yield from _pause(mvcc, revision)
        mvcc.count_bytes(sum(map(len, records)))
        if not all(_holds(compare, record) for record in records):
            return False
        is_empty = is_empty and not records
    return not is_empty or _holds(compare, None)


def _check_puts(mvcc: Mvcc, plan: Plan) -> Steps[None]:
    deletes: list[Command] = []
    for operation in plan.operations:
        kind: int = operation[0]
        if kind == DELETE_RANGE:
            deletes.append(operation)
        elif kind == PUT:
            _, _, key, _, lease, flags = operation  # PutCommand
            if flags & (IGNORE_VALUE | IGNORE_LEASE):
                record = None if _is_deleted(key, deletes) else mvcc.get(key)
                if record is None:
                    raise KeyNotFound("ignore_value and ignore_lease need an existing key")
                if mvcc.has_worked_a_step():
                    yield
            if lease:
                mvcc.leases.check(lease, key)


def _is_deleted(key: bytes, deletes: list[Command]) -> bool:
    """Whether one of the transaction's earlier deletes covers the key.

    Validation refuses a transaction that puts and deletes the same key, unless the delete's range has no upper end. So
    only such a delete can match here. etcd panics in that case.
    """
    for delete in deletes:
        earlier = DeleteCommand(*delete)
        end = range_bound(earlier.key, earlier.range_end)
        if earlier.key <= key and (end is None or key < end):
            return True
    return False


def _check_ranges(mvcc: Mvcc, plan: Plan) -> None:
    for operation in plan.operations:
        kind: int = operation[0]
        if kind == RANGE:
            _, _, _, _, _, revision, _, _, _, _, _, _ = operation  # RangeCommand
            if revision > 0:
                check_revision(mvcc, revision)
            elif revision < 0 and revision < mvcc.compact_revision:
                raise compacted(revision, mvcc.compact_revision)


def _execute(
    mvcc: Mvcc, plan: Plan, reply_bytes_max: int, size: AnswerSize, read_revision: Revision | None = None
) -> Steps[list[list[Any]]]:
    """Execute a plan. Each response is the code of the operation, followed by its answer without the status.

    A read-only transaction passes the revision to read at as `read_revision`. Without it, each range read sees the
    transaction's earlier writes.
    """
    responses: list[list[Any]] = []  # The responses of the innermost open transaction.
    outer: list[list[list[Any]]] = []  # The responses of the transactions that enclose the innermost one.
    begun = 0
    for operation in plan.operations:
        kind: int = operation[0]
        if kind == RANGE and size.is_dropped:
            continue  # A range changes nothing, and `_check_ranges` has raised all of its errors.
        if mvcc.has_worked_a_step():
            yield from _pause(mvcc, read_revision)
        if kind == TXN:
            inner: list[list[Any]] = []
            responses.append([TXN, 0, plan.outcomes[begun], inner])
            outer.append(responses)
            responses = inner
            begun += 1
        elif operation is _END:
            responses = outer.pop()
            responses[-1][1] = read_revision or mvcc.revision_in_progress()
        elif kind == PUT:
            previous = operations.put(mvcc, operation)
            if previous is not None:
                size.add_all((previous,))
            if not size.is_dropped:
                responses.append([PUT, mvcc.revision + 1, previous])
        elif kind == DELETE_RANGE:
            _, _, _, range_end, _ = operation  # DeleteCommand
            if range_end:
                mvcc.work += RANGE_WORK
                count, previous_all = yield from operations.delete_range(mvcc, operation, size)
            else:
                count, previous_all = operations.delete_key(mvcc, operation)
                size.add_all(previous_all)
            if not size.is_dropped:
                responses.append([DELETE_RANGE, mvcc.revision_in_progress(), count, previous_all])
        else:
            assert kind == RANGE, "validated"
            if operations.is_one_key(operation) and (read_revision is None or read_revision == mvcc.revision):
                response = operations.read_key(mvcc, operation)
                size.add_all(response[2])
            else:
                cursor = open_range(mvcc, operation, reply_bytes_max, live=read_revision is None, at=read_revision)
                while not cursor.step():
                    yield
                response = [RANGE, *cursor.answer()[1:]]
                size_before = size.size_bytes
                size.add_all(response[2])
                mvcc.work += RANGE_WORK
                mvcc.count_bytes(size.size_bytes - size_before)
            responses.append(response)
    outermost: list[list[Any]] = responses[0][3]
    return outermost
