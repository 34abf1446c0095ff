"""PUT, DELETE_RANGE, TAKE and the RANGE of one key, for plain commands and for operations of a transaction.

Commands were validated before (wire/validate.py). All errors are raised before the first change, so an error means that
nothing has changed.
"""

from typing import Any, Iterator, Sequence

from raftkv.common.units import Revision
from raftkv.errors import KeyNotFound, KeyTooLarge
from raftkv.errors.base import how_to_raise
from raftkv.server.store.answer_size import AnswerSize
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.ranges import ReplyBudget, range_bound
from raftkv.server.store.mvcc.records import HEADER_BYTES, key_of, key_value, lease_of, value_of, without_value
from raftkv.server.store.steps import Steps
from raftkv.wire.commands import (
    COUNT_ONLY,
    IGNORE_LEASE,
    IGNORE_VALUE,
    KEYS_ONLY,
    PREV_KV,
    RANGE,
    Command,
    prefix_range_end,
)


def put(mvcc: Mvcc, command: Command) -> list[Any] | None:
    """Apply one PUT. Returns the previous key-value if requested. Raises KeyNotFound."""
    flags: int
    _, _, key, value, lease, flags = command  # PutCommand
    old = mvcc.get(key)
    if flags & (IGNORE_VALUE | IGNORE_LEASE):
        if old is None:
            raise KeyNotFound("ignore_value and ignore_lease need an existing key")
        if flags & IGNORE_VALUE:
            value = value_of(old)
        if flags & IGNORE_LEASE:
            lease = lease_of(old)
    mvcc.put_over(old, key, value, lease)
    return key_value(old) if flags & PREV_KV and old is not None else None


def delete_key(mvcc: Mvcc, command: Command) -> tuple[int, list[list[Any]]]:
    """Like `delete_range` for a single key, but a plain function instead of a generator."""
    _, _, key, _, flags = command  # DeleteCommand
    record = mvcc.get(key)
    if record is None:
        return 0, []
    mvcc.delete_key(key, record)
    return 1, [key_value(record)] if flags & PREV_KV else []


def is_one_key(command: Command) -> bool:
    """Whether `read_key` can answer this RANGE."""
    _, flags, _, range_end, _, revision, _, _, min_mod, max_mod, min_create, max_create = command  # RangeCommand
    has_filters = min_mod or max_mod or min_create or max_create
    return not (range_end or flags & COUNT_ONLY or revision > 0 or has_filters)


def read_key(mvcc: Mvcc, command: Command) -> list[Any]:
    """Answer a RANGE of one key inside a transaction. It sees the transaction's earlier writes.

    The response is the same as that of a RangeCursor.
    """
    _, flags, key, _, _, _, _, _, _, _, _, _ = command  # RangeCommand
    record = mvcc.get(key)
    if record is None:
        return [RANGE, mvcc.revision_in_progress(), [], False, 0]
    found = key_value(without_value(record) if flags & KEYS_ONLY else record)
    return [RANGE, mvcc.revision_in_progress(), [found], False, 1]


def delete_range(mvcc: Mvcc, command: Sequence[Any], size: AnswerSize) -> Steps[tuple[int, list[list[Any]]]]:
    """Apply one DELETE_RANGE. Returns the count, and the previous key-values in key order if requested.

    They are counted in `size`, and are incomplete if that drops the answer.
    """
    _, _, key, range_end, flags = command  # DeleteCommand
    count = 0
    previous: list[list[Any]] = []
    for number, records in enumerate(pieces(mvcc, key, range_end)):
        if number:
            yield
        mvcc.delete(records)
        count += len(records)
        if flags & PREV_KV:
            size.add(len(records), sum(map(len, records)) - HEADER_BYTES * len(records))
            if not size.is_dropped:
                previous += map(key_value, records)
    return count, previous


def take(mvcc: Mvcc, command: Sequence[Any], bytes_max: int, key_bytes_max: int) -> Steps[list[list[Any]]]:
    """Apply one TAKE: delete the first keys of a prefix, or move them to another prefix. Raises KeyTooLarge.

    Returns their key-values, up to `bytes_max` in total. The first one is returned even if it is larger.
    """
    _, _, _, prefix, limit, new_prefix = command  # TakeCommand
    budget, records = ReplyBudget(limit, bytes_max), list[bytes]()
    start, end, window = prefix, range_bound(prefix, prefix_range_end(prefix)), limit
    while start is not None and budget.count < limit and not budget.more:
        if window > max(limit, mvcc.keys_per_step):
            window = mvcc.keys_per_step
            yield
        found, start = mvcc.scan(start, end, None, window)
        records += budget.take(found)
        # The loop repeats only if the scan met deleted keys. More of them may follow, so the next scan covers more
        # keys.
        window *= 4
    if not new_prefix:
        mvcc.delete(records)
        return list(map(key_value, records))
    new_keys = [new_prefix + key_of(record)[len(prefix) :] for record in records]
    if (longest := max(map(len, new_keys), default=0)) > key_bytes_max:
        raise KeyTooLarge(
            f"a moved key would have {longest} bytes, at most {key_bytes_max} are accepted (key_bytes_max); "
            + how_to_raise("key_bytes_max")
        )
    mvcc.delete(records)
    for key, record in zip(new_keys, records, strict=True):
        if mvcc.has_worked_a_step():  # The keys that are overwritten may have large values.
            yield
        mvcc.put_over(mvcc.get(key), key, value_of(record), 0)
    return list(map(key_value, mvcc.events[len(mvcc.events) - len(records) :]))


def pieces(mvcc: Mvcc, key: bytes, range_end: bytes, revision: Revision | None = None) -> Iterator[list[bytes]]:
    """The records of a range, in lists that are short enough to process without yielding to the event loop.

    `revision` None: the current ones, including changes in progress. The caller may delete the keys of one list before
    it takes the next one.
    """
    if not range_end:
        record = mvcc.get(key) if revision is None else mvcc.get_at(key, revision)
        yield [] if record is None else [record]
        return
    start: bytes | None = key
    end = range_bound(key, range_end)
    while start is not None:
        records, start = mvcc.scan(start, end, revision, mvcc.keys_per_step)
        yield records
