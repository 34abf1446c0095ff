"""RANGE with `min_mod` over a large range. It is answered from the events since `min_mod` if there are few.

This is used only for reads that bypass the Raft log and need no count. It returns the same keys as ranges.py.
"""

from typing import Any, Final, Sequence

from raftkv.common.units import Revision
from raftkv.server.store.mvcc.history import position_of, read_puts
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.ranges import (
    EVENT_BYTES_PER_STEP,
    EVENTS_PER_STEP,
    RECENT_ITEMS_PER_STEP,
    RangeCursor,
    check_revision,
)
from raftkv.server.store.mvcc.records import key_of, revision_of
from raftkv.wire.layouts import RangeCommand

CHANGED_KEYS_MAX: Final = 50_000  # The changed keys are sorted in one step, so their number is limited.


class ChangedCursor(RangeCursor):
    """A range read that wants only the keys modified at or after the revision `min_mod`.

    It is not known in advance which is shorter: the range, or the history since `min_mod`. So the cursor reads both
    alternately, and the one that finishes first gives the answer.
    """

    def __init__(self, mvcc: Mvcc, command: Sequence[Any], reply_bytes_max: int, at: Revision | None) -> None:
        super().__init__(mvcc, command, reply_bytes_max, at=at)
        self._since: Revision = RangeCommand(*command).min_mod
        # The position of the next event to read. None: the history is not read any further.
        self._event: bytes | None = position_of(self._since)
        self._changed: set[bytes] = set()
        self._left: list[bytes] | None = None  # The changed keys that are still to be read, in descending order.
        self._is_history_step = False

    def _walk(self) -> None:
        if self._left is not None:
            self._read_changed(self._left)
            return
        self._is_history_step = not self._is_history_step
        if self._is_history_step and self._event is not None and not self._mvcc.sub:
            self._read_history(self._event)
        else:
            super()._walk()

    def _read_history(self, position: bytes) -> None:
        assert self._next is not None, "there are more keys"
        if self._since < self._mvcc.compact_revision or len(self._changed) > CHANGED_KEYS_MAX:
            self._event, self._changed = None, set()
            return
        # Only a put can add a key to the answer, so deletes are skipped. Otherwise one expired lease with many keys
        # could push `_changed` over its limit, CHANGED_KEYS_MAX.
        puts, self._event = read_puts(self._mvcc, position, EVENTS_PER_STEP, EVENT_BYTES_PER_STEP)
        start, end = self._next, self._end
        self._changed.update(key for key in map(key_of, puts) if start <= key and (end is None or key < end))
        if self._event is None or revision_of(self._event) > self._revision:
            # The cursor alternates between reading the history and scanning the range. The scan has already covered the
            # keys before `start`.
            self._left = sorted((key for key in self._changed if key >= start), reverse=True)
            self._read_changed(self._left)

    def _read_changed(self, left: list[bytes]) -> None:
        check_revision(self._mvcc, self._revision)
        keys = [left.pop() for _ in range(min(len(left), RECENT_ITEMS_PER_STEP))]
        found = (self._mvcc.get_at(key, self._revision) for key in keys)
        records = [record for record in found if record is not None and self._within_bounds(record)]
        self._count += len(records)
        self._add_records(records)
        if self._full or not left:
            self._next = None
