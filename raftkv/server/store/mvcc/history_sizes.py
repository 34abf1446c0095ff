"""How many bytes a compaction at a revision would free: the versions that were superseded up to it, and tombstones.

Bytes are counted as entries are applied. The history from before the store was opened is estimated from a sample of its
revisions. The figures are local to a member and are not stored. The result of applying an entry never depends on them.
"""

from bisect import bisect_left, bisect_right
from operator import itemgetter
from typing import Final

from raftkv.common.units import Revision
from raftkv.server.store.mvcc.history import position_of, read_events
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.records import DELETE_EVENT, POSITION_BYTES, key_of, revision_of

MARK_BYTES_MIN: Final = 1024
# The history's size is recorded, with the current revision, each time that it has grown by 1/128.
MARKS_PER_HISTORY: Final = 128
SAMPLES_MAX = 1024
SAMPLE_EVENTS_MAX: Final = 128  # At most this many events are read from one sampled revision.
EVENTS_PER_STEP: Final = 32
BYTES_PER_STEP: Final = 1024 * 1024

_revision_in: Final = itemgetter(0)
_bytes_in: Final = itemgetter(1)


class HistorySizes:
    """The size of the history of one store, by revision."""

    def __init__(self, mvcc: Mvcc) -> None:
        self._mvcc = mvcc
        # Pairs of a revision and the history's size at it, oldest first. Sizes are relative to the size when the store
        # was opened (`Mvcc.history_bytes_added`), so they are negative for earlier revisions.
        self._marks: list[tuple[Revision, int]] = [(mvcc.revision, 0)]
        self.next_mark_bytes = MARK_BYTES_MIN
        self._stride = 1 + (mvcc.revision - self._oldest) // SAMPLES_MAX
        self._opened_at = mvcc.revision
        self._has_skipped = self._stride > 1

    @property
    def _oldest(self) -> Revision:
        return max(self._mvcc.compact_revision, 1)

    def mark(self) -> None:
        """Record the history's size at this revision.

        Call it after an entry that has grown the history to `next_mark_bytes`.
        """
        added_bytes = self._mvcc.history_bytes_added
        self._marks.append((self._mvcc.revision, added_bytes))
        del self._marks[: self._oldest_mark()]
        self.next_mark_bytes = added_bytes + max(MARK_BYTES_MIN, self.total_bytes // MARKS_PER_HISTORY)

    def _oldest_mark(self) -> int:
        return max(0, bisect_right(self._marks, self._oldest, key=_revision_in) - 1)

    @property
    def total_bytes(self) -> int:
        """The bytes that a compaction at the current revision would free. Too low until `is_measured` is true."""
        if self._oldest == self._mvcc.revision:
            return 0
        return self._mvcc.history_bytes_added - self._marks[self._oldest_mark()][1]

    def revision_that_keeps(self, kept_bytes: int) -> Revision:
        """The oldest revision at which a compaction leaves at most this much history."""
        number = bisect_left(self._marks, self._mvcc.history_bytes_added - kept_bytes, key=_bytes_in)
        return self._marks[number][0] if number < len(self._marks) else self._mvcc.revision

    @property
    def uncertain_revision(self) -> Revision:
        """The revision up to which the history's size may be underestimated, or 0 if there is none.

        The size of the history from before the store was opened is only estimated from samples.
        """
        return self._opened_at if self._has_skipped and self._opened_at > self._oldest else 0

    @property
    def is_measured(self) -> bool:
        """Whether the figures include the history from before the store was opened."""
        return self._marks[0][0] <= self._oldest

    def measure(self) -> None:
        """Sample the history from before the store was opened, for a millisecond or two.

        Do not call it while a log entry is partly applied.
        """
        mvcc, events_read, bytes_read = self._mvcc, 0, 0
        while not self.is_measured and events_read < EVENTS_PER_STEP and bytes_read < BYTES_PER_STEP:
            revision, mark_bytes = self._marks[0]
            events, _ = read_events(mvcc, position_of(revision), SAMPLE_EVENTS_MAX, BYTES_PER_STEP)
            own = [event for event in events if revision_of(event) == revision]
            size_bytes = 0
            for event in own:
                size_bytes += len(mvcc.get_at(key_of(event), revision - 1) or b"")
                size_bytes += len(event) if event[POSITION_BYTES] == DELETE_EVENT else 0
                if size_bytes >= BYTES_PER_STEP:
                    break
            read_bytes = sum(map(len, own))
            if len(own) == SAMPLE_EVENTS_MAX or (len(own) > 1 and max(size_bytes, read_bytes) >= BYTES_PER_STEP):
                self._has_skipped = True
            before = max(self._oldest, revision - self._stride)
            self._marks.insert(0, (before, mark_bytes - size_bytes * (revision - before)))
            events_read += max(1, len(own))
            bytes_read += size_bytes + read_bytes
