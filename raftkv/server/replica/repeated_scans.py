"""The leader refuses a write transaction that would scan the same large range of keys again and again.

Every member applies a logged transaction in full, and all later writes wait for it. Members of all versions must get
the same result, so the limit is checked before proposing. A few scans of a range of any size are allowed, and so are
scans of disjoint ranges. Both branches of a transaction count, because the leader cannot know which one will run.
"""

from collections import Counter
from itertools import pairwise
from typing import Final, Iterator, Sequence

from raftkv.errors import RaftKVError, RequestTooLarge
from raftkv.server.store.mvcc.creation_ranges import uses_creation_order
from raftkv.server.store.mvcc.range_sizes import Range
from raftkv.server.store.mvcc.ranges import range_bound
from raftkv.server.store.store import Store
from raftkv.wire.commands import (
    COMPARE_CREATE,
    COMPARE_MOD,
    COMPARE_VERSION,
    COUNT_ONLY,
    EQUAL,
    RANGE,
    SORT_DESCEND,
    SORT_KEY,
    SORT_NONE,
    TXN,
    UNCOUNTED,
    Answer,
    Command,
    failure,
)

FREE_SCANS: Final = 8  # A key that at most this many scans cover does not count.
KEY_READS_MAX = 300_000  # Each other key counts once for each scan that covers it.
# The check blocks the event loop, so it lists only about this many keys for one batch of writes. That is twice what one
# transaction can need. Keys that were not listed do not count.
LISTED_KEYS_MAX = 2 * KEY_READS_MAX // FREE_SCANS
PAGE_KEYS = 1024
_NEVER_ZERO: Final = (COMPARE_VERSION, COMPARE_CREATE, COMPARE_MOD)  # No existing key has 0 in these fields.


def refusals_of_scans(store: Store, writes: Sequence[list[Command]]) -> dict[int, Answer]:
    """The failures of those valid writes that scan too much, by position. Each is given as `walk` lists it."""
    refusals: dict[int, Answer] = {}
    counter: _KeyCounter | None = None
    for position, operations in enumerate(writes):
        scans = _scans_of(operations)
        if len(scans) > FREE_SCANS:
            counter = counter or _KeyCounter(store)
            try:
                _check(scans, counter)
            except RaftKVError as error:
                refusals[position] = failure(error)
    return refusals


def _scans_of(operations: list[Command]) -> list[Range]:
    """The ranges that a transaction and its nested ones may read to their end."""
    scans: list[Range] = []
    indexed: Range | None = None  # This range was the last one to be read in creation order.
    for operation in operations:
        if operation[0] == TXN:
            _, _, compares, _, _ = operation  # TxnCommand
            for result, target, key, operand, range_end in compares:  # CompareFields
                # A compare that asks whether a range is empty stops at the first key.
                if range_end and not (result == EQUAL and target in _NEVER_ZERO and not operand):
                    scans.append((key, range_bound(key, range_end)))
        elif operation[0] == RANGE:
            _, _, key, range_end, *_ = operation  # RangeCommand
            if not (range_end and _is_scan(operation)):
                continue
            keys = key, range_bound(key, range_end)
            if uses_creation_order(operation):
                if keys == indexed:
                    continue  # The previous read has built the index. A read of another range could have evicted it.
                indexed = keys
            scans.append(keys)
    return scans


def _is_scan(operation: Command) -> bool:
    """Whether a RANGE may read far more keys than it returns (ranges.py). The size of the answer limits the others."""
    _, flags, _, _, limit, revision, sort_order, sort_target, *filters = operation  # RangeCommand
    if revision > 0 and (flags & COUNT_ONLY or not flags & UNCOUNTED):
        return True  # Only the current number of keys is cached.
    if flags & COUNT_ONLY:
        return False
    is_sorted = sort_order == SORT_DESCEND or (sort_target != SORT_KEY and (sort_order != SORT_NONE or limit <= 0))
    return bool(is_sorted or any(filters))


def _check(scans: Sequence[Range], counter: "_KeyCounter") -> None:
    """Raise RequestTooLarge if the scans are known to exceed KEY_READS_MAX."""
    reads_left = KEY_READS_MAX
    for keys, times in _overlaps(scans):
        if times > FREE_SCANS:
            reads_left -= times * counter.count(keys, reads_left // times + 1)
            if reads_left < 0:
                raise RequestTooLarge(
                    f"the transaction scans the same keys {times} times and would read more than {KEY_READS_MAX} keys "
                    f"while all other writes wait: use at most {FREE_SCANS} range compares and sorted or filtered "
                    "ranges on the same keys, or move the ranges to a transaction that only reads"
                )


def _overlaps(scans: Sequence[Range]) -> Iterator[tuple[Range, int]]:
    """Cut the key space at the bounds of all scans. Yields each part with the number of scans that cover it."""
    changes = Counter[bytes]()
    for start, end in scans:
        if end is None:
            changes[start] += 1
        elif start < end:
            changes[start] += 1
            changes[end] -= 1
    times = 0
    for first, following in pairwise([*sorted(changes), None]):
        assert first is not None, "only the last bound is open"
        times += changes[first]
        yield (first, following), times


class _KeyCounter:
    """Counts the keys of ranges for one batch of writes, whose transactions often have the same ranges."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._keys_left = LISTED_KEYS_MAX
        self._counted: dict[Range, tuple[int, bytes | None]] = {}  # The count so far, and the key to continue at.

    def count(self, keys: Range, enough: int) -> int:
        """A lower bound of the number of keys in the range. Counting stops at `enough`, or at LISTED_KEYS_MAX."""
        count, resume = self._counted.get(keys, (0, keys[0]))
        while resume is not None and count < enough and self._keys_left > 0:
            found, resume = self._store.scan_keys(resume, keys[1], PAGE_KEYS)
            count += found
            self._keys_left -= found if resume is None else PAGE_KEYS  # A page may be full of deleted keys.
        self._counted[keys] = count, resume
        return count
