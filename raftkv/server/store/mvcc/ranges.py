"""RANGE with etcd's filters, sorting, limit and count, in steps that do not block the event loop.

A range is answered at the revision at which it started, however many steps it takes and whatever is written meanwhile.
Each step sorts the records that it has found. The sorted pieces are merged, about a thousand records per step, when the
range is complete or when they exceed the memory limit: records that cannot be in the answer are dropped then. `count`
is etcd's: all keys of the range, before limit and filters. Keys beyond the limit are only counted, not read
(key_counts.py). A client that does not need the count sets the flag UNCOUNTED.
"""

from bisect import bisect_right
from heapq import merge
from itertools import accumulate, islice
from typing import Any, Callable, Final, Iterator, Sequence

from raftkv.common.units import Revision
from raftkv.errors import Compacted, FutureRevision
from raftkv.server.store.mvcc.history import position_of, read_events
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.records import DELETE_EVENT, key_of, key_value, unpack_header, value_of, without_value
from raftkv.wire.commands import (
    COUNT_ONLY,
    KEYS_ONLY,
    OK,
    SORT_CREATE,
    SORT_DESCEND,
    SORT_KEY,
    SORT_MOD,
    SORT_NONE,
    SORT_VALUE,
    SORT_VERSION,
    UNCOUNTED,
    Answer,
    KeyValueItems,
)

MERGED_PER_STEP: Final = 1024
# Each record counts this much more than its size against the reply's size limit. Otherwise a reply of 4 MiB could hold
# so many small records that serializing it would take too long.
RECORD_COST_BYTES: Final = 64


class ReplyBudget:
    """Limits the records of an answer by number and size. `more`: some records did not fit."""

    __slots__ = ("_bytes_left", "_limit", "count", "more")

    def __init__(self, limit: int, bytes_max: int) -> None:
        self._limit = limit
        self._bytes_left = bytes_max
        self.count = 0
        self.more = False

    def take(self, records: list[bytes]) -> list[bytes]:
        """The leading `records` that still fit into the answer. An empty answer accepts one record of any size."""
        fit = records[: self._limit - self.count] if self._limit else records
        size = sum(map(len, fit)) + RECORD_COST_BYTES * len(fit)
        if size > self._bytes_left:
            sizes = list(accumulate(len(record) + RECORD_COST_BYTES for record in fit))
            fit = fit[: max(bisect_right(sizes, self._bytes_left), 0 if self.count else 1)]
            size = sum(map(len, fit)) + RECORD_COST_BYTES * len(fit)
        self._bytes_left -= size
        self.count += len(fit)
        self.more = self.more or len(fit) < len(records)
        return fit


class Sorter:
    """Sorts records by a key function.

    Equal records stay in the order in which they were added, also in descending order.
    """

    __slots__ = ("_descending", "_key", "_merged", "_pieces", "count", "exhausted", "held_bytes")

    def __init__(self, key: Callable[[bytes], Any], descending: bool) -> None:
        self._key = key
        self._descending = descending
        self._pieces: list[list[bytes]] = []
        self._merged: Iterator[bytes] = iter(())
        self.count = 0
        self.exhausted = False
        self.held_bytes = 0

    def add(self, records: list[bytes]) -> None:
        """Add records. Their keys must come after those of all records added before."""
        self._pieces.append(sorted(records, key=self._key, reverse=self._descending))
        self.count += len(records)
        self.held_bytes += sum(map(len, records))

    def start(self) -> None:
        """Start to merge all records in order."""
        self.exhausted = False
        self._merged = merge(*self._pieces, key=self._key, reverse=self._descending)

    def take(self) -> list[bytes]:
        """Return the next records in sorted order. Sets `exhausted` when none are left."""
        records = list(islice(self._merged, MERGED_PER_STEP))
        self.exhausted = len(records) < MERGED_PER_STEP
        return records

    def restart(self, records: list[bytes]) -> None:
        """Replace the sorter's contents with `records`, which are already sorted."""
        self._pieces, self.count, self.held_bytes = [], 0, 0
        self._merged = iter(())
        if records:
            self._pieces.append(records)
            self.count, self.held_bytes = len(records), sum(map(len, records))


HEAD_ITEMS_PER_STEP: Final = 2048
RECENT_ITEMS_PER_STEP: Final = 512
PAST_ITEMS_PER_STEP: Final = 256
ITEMS_PER_SHORT_STEP: Final = 256
EVENTS_PER_STEP: Final = 1024
EVENT_BYTES_PER_STEP: Final = 1024 * 1024
# A read at most this many revisions in the past derives its count from the current count and the events since. A read
# further in the past counts by reading the keys.
COUNTED_REVISIONS_MAX: Final = 100_000
KEYS_PER_STEP: Final = 2048

_SORT_KEYS: Final[dict[int, Callable[[bytes], Any]]] = {
    SORT_KEY: key_of,
    SORT_VERSION: lambda record: unpack_header(record)[4],
    SORT_CREATE: lambda record: unpack_header(record)[3],
    SORT_MOD: lambda record: unpack_header(record)[0],
    SORT_VALUE: value_of,
}


def check_revision(mvcc: Mvcc, revision: Revision) -> None:
    """Check that a revision above 0 can be read. Raises FutureRevision or Compacted."""
    if revision > mvcc.revision:
        raise FutureRevision(f"revision {revision} has not been reached, the store is at {mvcc.revision}")
    if revision < mvcc.compact_revision:
        raise compacted(revision, mvcc.compact_revision)


def compacted(revision: Revision, compact_revision: Revision) -> Compacted:
    """The error for a read of compacted history. It tells the client up to which revision the store is compacted."""
    return Compacted(
        f"revision {revision} has been compacted, up to {compact_revision}",
        details={"compact_revision": compact_revision},
    )


def range_bound(key: bytes, range_end: bytes) -> bytes | None:
    """Convert a request's `key` and `range_end` to an exclusive end key. None means that there is no upper bound."""
    if not range_end:
        return key + b"\0"
    return None if range_end == b"\0" else range_end


class RangeCursor:
    """One range read in progress. Call `step` until it returns True, then `answer()`.

    A step takes a few milliseconds at most. Raises FutureRevision or Compacted. Compacted can also be raised by `step`,
    if the revision is compacted between two steps. `live`: the range is part of a transaction and sees its changes.
    `at`: the range is part of a read-only transaction that started at this revision.
    """

    def __init__(
        self,
        mvcc: Mvcc,
        command: Sequence[Any],
        reply_bytes_max: int,
        *,
        live: bool = False,
        at: Revision | None = None,
    ) -> None:
        _, flags, key, range_end, limit, revision, sort_order, sort_target, *bounds = command  # RangeCommand
        if revision > 0:
            check_revision(mvcc, revision)
        self._mvcc = mvcc
        self._live = live and revision <= 0
        self._revision: Revision = revision if revision > 0 else at or mvcc.revision
        self._header: Revision = at or mvcc.revision_in_progress()
        self._first: bytes = key
        self._next: bytes | None = key
        self._end = range_bound(key, range_end)
        self._keys_only, self._count_only = bool(flags & KEYS_ONLY), bool(flags & COUNT_ONLY)
        self._counted = self._count_only or not flags & UNCOUNTED
        self._limit, self._reply_bytes_max = max(limit, 0), reply_bytes_max
        self._bounds = bounds if any(bounds) else None
        self._sorter: Sorter | None = None
        if not self._count_only and (sort_target != SORT_KEY or sort_order == SORT_DESCEND):
            self._sorter = Sorter(_SORT_KEYS[sort_target], sort_order == SORT_DESCEND)
        # With KEYS_ONLY, values are dropped at once, unless the range is sorted by value.
        self._values_dropped = self._keys_only and (self._sorter is None or sort_target != SORT_VALUE)
        self._budget = ReplyBudget(self._limit, reply_bytes_max)
        self._key_values: list[KeyValueItems] = []
        self._is_merging = False
        self._merged: list[bytes] = []
        self._full = self._count_only  # True once no further record can be added to the answer.
        self._more = False
        self._count = 0
        # Keys beyond the request's limit must still be counted. One step does that by scanning, and sets this flag. If
        # the range has even more keys, its count comes from the cache in key_counts.py.
        self._is_long = False
        # A read at an old revision computes its key count as the current count minus `_gained`. `_gained` is the number
        # of keys created minus those deleted in the range, from that revision up to the event at `_position`.
        self._gained = 0
        self._position = b""
        # With SORT_NONE and a sort target other than the key, etcd reads only the first limit + 1 keys and sorts those
        # (its range.go). `_fetch_max` imitates that.
        self._fetched = 0
        self._fetch_max = 0
        if sort_order == SORT_NONE and sort_target != SORT_KEY and self._limit and self._bounds is None:
            self._fetch_max = self._limit + 1

    def switch_store(self, mvcc: Mvcc) -> None:
        """Continue the read in `mvcc`, which replaces the member's store and has the same contents.

        This is safe because the cursor holds only keys and records, no references into the old store.
        """
        assert mvcc.revision == self._mvcc.revision, "both stores have the same revision"
        self._mvcc = mvcc

    def step(self) -> bool:
        """Continue for a few milliseconds. Returns True when the range is complete."""
        if self._is_merging:
            self._merge_step()
        elif self._next is not None:
            self._walk()
            sorter = self._sorter
            if sorter is not None and (self._next is None or sorter.held_bytes > 2 * self._reply_bytes_max):
                self._is_merging = True
                self._merged, self._budget = [], ReplyBudget(self._limit, self._reply_bytes_max)
                sorter.start()
                if sorter.count <= HEAD_ITEMS_PER_STEP:
                    self._merge_step()
        return self._next is None and not self._is_merging

    def answer(self) -> Answer:
        """The answer, once `step` has returned True."""
        assert self._next is None and not self._is_merging, "the range is complete"
        return [OK, self._header, self._key_values, self._more, self._count]  # RangeAnswer

    def _walk(self) -> None:
        """Read the next keys of the range."""
        assert self._next is not None, "there are more keys"
        mvcc = self._mvcc
        at_head = self._live or (self._revision == mvcc.revision and not mvcc.sub)
        if at_head and self._full and not self._is_long:
            counted, self._next = mvcc.scan_keys(self._next, self._end, KEYS_PER_STEP)
            self._count += counted
            self._is_long = True
            return
        if not self._live:
            check_revision(mvcc, self._revision)
        is_near_head = at_head or (not mvcc.sub and mvcc.revision - self._revision <= COUNTED_REVISIONS_MAX)
        if self._full and is_near_head:
            self._count_all(at_head)
            return
        if at_head:
            items_max = HEAD_ITEMS_PER_STEP
        else:
            items_max = RECENT_ITEMS_PER_STEP if mvcc.is_recent(self._revision) else PAST_ITEMS_PER_STEP
        if mvcc.is_step_short:
            items_max = min(items_max, ITEMS_PER_SHORT_STEP)
        records = self._scan(self._next, items_max)
        self._count += len(records)
        if not self._full:
            self._add_records(records if self._bounds is None else list(filter(self._within_bounds, records)))
        if self._full and not self._counted:
            self._next = None

    def _scan(self, start: bytes, items_max: int) -> list[bytes]:
        """Read the records that the answer needs among about `items_max` keys from `start` on, and advance `_next`."""
        # The number of records that the answer still needs. One record beyond the limit is read, to find out whether
        # there are more.
        left = None
        if self._limit and not self._full and self._sorter is None and self._bounds is None:
            left = self._limit + 1 - self._budget.count
        window = items_max if left is None else min(items_max, left)
        revision, wanted, covered = None if self._live else self._revision, window, window
        records, self._next = self._mvcc.scan(start, self._end, revision, window)
        while self._next is not None and len(records) < wanted and covered < items_max:
            # The scan returned too few records, because it met recently deleted keys, as at the front of a queue. More
            # of them may follow. So the next scan is enlarged by the number of keys skipped so far, which avoids many
            # short scans.
            window = min(wanted - len(records) + covered - len(records), items_max - covered)
            covered += window
            following, self._next = self._mvcc.scan(self._next, self._end, revision, window)
            records += following
        if left is not None and not self._counted:
            del records[left:]  # A scan may return more records than requested.
        return records

    def _count_all(self, at_head: bool) -> None:
        """Do one step of counting all keys of the range. Writes may be applied between two steps."""
        mvcc = self._mvcc
        if not at_head:
            position = self._position or position_of(self._revision + 1)
            events, following = read_events(mvcc, position, EVENTS_PER_STEP, EVENT_BYTES_PER_STEP)
            for event in events:
                _, _, kind, _, version, _, _ = unpack_header(event)
                key = key_of(event)
                if self._first <= key and (self._end is None or key < self._end):
                    self._gained += -1 if kind == DELETE_EVENT else version == 1
            self._position = following or position_of(mvcc.revision + 1)
            if following is not None:
                return
        count = mvcc.count_keys(self._first, self._end)
        if count is not None:
            self._count, self._next = count - self._gained, None

    def _add_records(self, records: list[bytes]) -> None:
        if self._fetch_max:
            records = records[: self._fetch_max - self._fetched]
        if self._values_dropped:
            records = list(map(without_value, records))
        self._fetched += len(records)
        if self._sorter is None:
            self._key_values += map(key_value, self._budget.take(records))
            self._full = self._more = self._budget.more
        else:
            self._sorter.add(records)
            self._full = 0 < self._fetch_max == self._fetched

    def _merge_step(self) -> None:
        """Merge the next sorted records.

        If the scan has not finished, the merge only saves memory: it drops the records that cannot be in the answer.
        """
        assert self._sorter is not None, "there is a sorter"
        records = self._sorter.take()
        fit = self._budget.take(records)
        self._merged += fit
        if self._next is None:
            self._key_values += map(key_value, map(without_value, fit) if self._keys_only else fit)
        if self._budget.more or self._sorter.exhausted:
            if self._budget.more and self._next is not None:
                # The scan goes on, so these records will be merged again with new ones. The first record that did not
                # fit the reply is kept, so that the next merge also stops at it. Otherwise a shorter record that sorts
                # after it could fit, and the answer would skip a record.
                self._merged.append(records[len(fit)])
            self._is_merging = False
            self._more = self._more or self._budget.more
            if self._next is not None:
                self._sorter.restart(self._merged)

    def _within_bounds(self, record: bytes) -> bool:
        assert self._bounds is not None, "there are filters"
        modified, _, _, created, _, _, _ = unpack_header(record)
        min_mod, max_mod, min_create, max_create = self._bounds
        modified_ok = (not min_mod or modified >= min_mod) and (not max_mod or modified <= max_mod)
        created_ok = (not min_create or created >= min_create) and (not max_create or created <= max_create)
        return bool(modified_ok and created_ok)
