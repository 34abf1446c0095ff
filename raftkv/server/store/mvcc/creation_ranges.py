"""Answers a RANGE that is sorted by create revision and has a limit, from the index in creation_order.py.

The answer must equal that of ranges.py: every member executes a range in a Raft log entry, and members of different
versions must get the same result. The exception is the flag ENTRIES_ONLY, which returns only the keys of a lock's
holders and waiters. A command with that flag never enters the log.
"""

from itertools import chain, islice
from typing import Any, Final, Sequence

from raftkv.common.units import Revision
from raftkv.server.store.mvcc.changed_ranges import ChangedCursor
from raftkv.server.store.mvcc.creation_order import OrderedRange
from raftkv.server.store.mvcc.hinted_ranges import HintedCursor
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.ranges import RangeCursor, ReplyBudget, range_bound
from raftkv.server.store.mvcc.records import key_value, without_value
from raftkv.wire.commands import (
    COUNT_ONLY,
    ENTRIES_ONLY,
    KEYS_ONLY,
    OK,
    SORT_CREATE,
    SORT_DESCEND,
    SORT_NONE,
    UNCOUNTED,
    WITHOUT_READERS,
    Answer,
)
from raftkv.wire.hints import HINTS_FIELD
from raftkv.wire.layouts import RangeCommand
from raftkv.wire.queue_entries import READER

LIMIT_MAX: Final = 1_000
SHORT_KEYS: Final = 64  # A range with at most this many keys is simply read and sorted.


def uses_creation_order(command: Sequence[Any]) -> bool:
    """Whether a valid RANGE can be answered from the index."""
    _, flags, _, range_end, limit, revision, sort_order, sort_target, min_mod, max_mod, _, _ = command  # RangeCommand
    is_queue = sort_target == SORT_CREATE and sort_order != SORT_NONE and 0 < limit <= LIMIT_MAX and range_end
    return bool(is_queue and revision <= 0 and not (flags & COUNT_ONLY or min_mod or max_mod))


def open_range(
    mvcc: Mvcc, command: Sequence[Any], reply_bytes_max: int, *, live: bool = False, at: Revision | None = None
) -> "RangeCursor | CreationCursor":
    """The cursor for a valid RANGE. For the arguments and errors see RangeCursor."""
    if len(command) > HINTS_FIELD:
        return HintedCursor(mvcc, command, reply_bytes_max)
    if uses_creation_order(command):
        return CreationCursor(mvcc, command, reply_bytes_max, live, at)
    _, flags, _, range_end, _, _, _, _, min_mod, _, _, _ = command  # RangeCommand
    if min_mod > 0 and range_end and not live and flags & UNCOUNTED and not flags & COUNT_ONLY:
        return ChangedCursor(mvcc, command, reply_bytes_max, at)
    return RangeCursor(mvcc, command, reply_bytes_max, live=live, at=at)


class CreationCursor:
    """A range read in creation order, with the interface of RangeCursor.

    An answer from the index shows the revision at which the cursor finishes, not the one at which it started.
    """

    def __init__(
        self, mvcc: Mvcc, command: Sequence[Any], reply_bytes_max: int, live: bool, at: Revision | None
    ) -> None:
        self._mvcc = mvcc
        self._command = command
        self._reply_bytes_max = reply_bytes_max
        self._live = live
        self._at = at
        self._ordered: OrderedRange | None = None
        self._plain: RangeCursor | None = None
        read = RangeCommand(*command)
        _, resume = mvcc.scan_keys(read.key, range_bound(read.key, read.range_end), SHORT_KEYS)
        if resume is None and not read.flags & ENTRIES_ONLY:
            self._read_plainly()
        self._answer: Answer = []

    def switch_store(self, mvcc: Mvcc) -> None:
        """Continue the read in `mvcc`, which replaces the member's store and has the same contents."""
        self._mvcc = mvcc
        if self._plain is not None:
            self._plain.switch_store(mvcc)

    def step(self) -> bool:
        """Continue for a few milliseconds. Returns True when the range is complete."""
        if self._plain is not None:
            return self._plain.step()
        _, flags, key, range_end, limit, _, sort_order, _, _, _, min_create, max_create = self._command  # RangeCommand
        ordered = self._mvcc.in_creation_order(key, range_bound(key, range_end), bool(flags & ENTRIES_ONLY))
        # A request for an overlapping range may have evicted this range's index. The cursor then falls back to a plain
        # scan. If it rebuilt the index, two cursors could evict each other's indexes forever.
        is_replaced = self._ordered not in (None, ordered)
        self._ordered = ordered
        # The index is completed even if this request can no longer use it, so that the next request need not scan.
        if ordered.resume is not None and not is_replaced:
            return False
        # Scan the range instead if its index was evicted, or if the read is at an older revision. The index describes
        # only the current revision.
        if is_replaced or (self._at is not None and self._at != self._mvcc.revision):
            self._read_plainly()
            return False
        keys = (ordered.descending if sort_order == SORT_DESCEND else ordered.ascending)(min_create, max_create)
        if flags & ENTRIES_ONLY and flags & WITHOUT_READERS:
            keys = chain([each for each in islice(keys, LIMIT_MAX) if not each.endswith(READER)], keys)  # a short step
        found = map(self._mvcc.get, islice(keys, limit + 1))
        records = [record for record in found if record is not None]
        budget = ReplyBudget(limit, self._reply_bytes_max)
        fit = budget.take(list(map(without_value, records)) if flags & KEYS_ONLY else records)
        header = self._mvcc.revision_in_progress()
        self._answer = [OK, header, list(map(key_value, fit)), budget.more, len(ordered)]  # RangeAnswer
        return True

    def answer(self) -> Answer:
        """The answer, once `step` has returned True."""
        return self._answer if self._plain is None else self._plain.answer()

    def _read_plainly(self) -> None:
        self._plain = RangeCursor(self._mvcc, self._command, self._reply_bytes_max, live=self._live, at=self._at)
