"""Answers a RANGE with hints (wire/hints.py). The work of each step is limited, and so is that of the request."""

from typing import Any, Final, Sequence

from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.ranges import RECORD_COST_BYTES, RangeCursor, ReplyBudget
from raftkv.server.store.mvcc.records import key_of
from raftkv.wire.hints import HINTS_FIELD, Hints, may_match

# A request stops after about this many bytes, so it fits into the caller's timeout however large its range is.
SEARCHED_BYTES_MAX: Final = 8 * 1024 * 1024
# At worst, each byte of a record is compared with each byte of the hints. So long hints get shorter steps.
COMPARISONS_PER_STEP: Final = 16 * 1024 * 1024


class HintedCursor(RangeCursor):
    """A range read in key order that leaves out the records which cannot match."""

    def __init__(self, mvcc: Mvcc, command: Sequence[Any], reply_bytes_max: int) -> None:
        super().__init__(mvcc, command[:HINTS_FIELD], reply_bytes_max)
        self._hints: Hints = command[HINTS_FIELD]
        hint_bytes = sum(len(text) for texts in self._hints for text in texts)
        self._step_bytes = COMPARISONS_PER_STEP // hint_bytes
        self._bytes_left = SEARCHED_BYTES_MAX
        self._unsearched: list[bytes] = []
        self._after_unsearched: bytes | None = None

    def _scan(self, start: bytes, items_max: int) -> list[bytes]:
        """The records for one step, whatever the limit of the answer is. Advances `_next`."""
        if not self._unsearched:
            self._unsearched, self._after_unsearched = self._mvcc.scan(start, self._end, self._revision, items_max)
        records = ReplyBudget(items_max, self._step_bytes).take(self._unsearched)
        self._unsearched = self._unsearched[len(records) :]
        self._next = key_of(self._unsearched[0]) if self._unsearched else self._after_unsearched
        return records

    def _add_records(self, records: list[bytes]) -> None:
        self._bytes_left -= sum(map(len, records)) + RECORD_COST_BYTES * len(records)
        is_stopping = bool(records) and self._bytes_left <= 0 and self._next is not None
        # The client continues after the last key of the answer, so that record is added even if it does not match.
        last = [records.pop()] if is_stopping else []
        super()._add_records([record for record in records if may_match(record, self._hints)] + last)
        if is_stopping:
            self._full = True
            self._more = True
