"""The table of leases in the memory that a program shares with its lease process (threads/lease_process.py).

Neither side ever waits for the other, so either may be blocked, stopped or killed at any point. Each cell is one
aligned 64-bit word, which is read and written atomically and has one writer. Times are milliseconds of `lease_clock`,
which is the same in all processes of a machine.
"""

import mmap
import os
from typing import Final, NamedTuple
from weakref import ref

from raftkv.client.process import fork
from raftkv.errors import TooManyLeases

ROWS_MAX: Final = 2**20  # rows that were never used take no memory

# The cells of the header.
_ROWS, _IS_PAUSED = range(2)
_HEADER: Final = 2
# The cells of a row. A row is in use while its id is not 0. The lease process writes only the last cell.
_ID, _TTL, _IS_LEFT_TO_EXPIRE, _IS_PATIENT, _VALID_UNTIL, _REPORT = range(6)
_ROW: Final = 6
_BYTES: Final = 8 * (_HEADER + _ROW * ROWS_MAX)

# The lease process reports a renewal as `time * _TAGS + id % _TAGS`. The tag identifies the lease, because the row may
# have been given to another lease during the renewal. Time and tag share one word, so that they are written atomically.
_TAGS: Final = 1_048_573  # a prime, so that the regular ids that programs choose also get different tags
_TIME_MS_MAX: Final = 2**43 - 1
_GONE: Final = 1  # reported instead of a time if the lease does not exist


class Lease(NamedTuple):
    """A row, as the lease process has read it."""

    ends_at: float
    lease_id: int
    is_left_to_expire: bool
    first_cell: int


class LeaseTable:
    """One process's view of the shared table."""

    def __init__(self, descriptor: int) -> None:
        self._cells = memoryview(mmap.mmap(descriptor, _BYTES)).cast("q")
        self._rows: dict[int, _RowReference] = {}
        self._free: list[_RowReference] = []

    @staticmethod
    def new_file() -> int:
        """Create an empty table and return its file descriptor. Raises OSError."""
        if hasattr(os, "memfd_create"):
            descriptor = os.memfd_create("raftkv-leases")
        else:
            import tempfile

            descriptor, path = tempfile.mkstemp(prefix="raftkv-leases-")
            os.unlink(path)
        os.ftruncate(descriptor, _BYTES)
        return descriptor

    @property
    def is_paused(self) -> bool:
        """Whether the program wants no renewals for now."""
        return bool(self._cells[_IS_PAUSED])

    # For the program.

    def pause(self, is_paused: bool) -> None:
        self._cells[_IS_PAUSED] = is_paused

    def new_row(self, lease_id: int) -> "Row":
        """Allocate a row, which the caller then fills.

        Only one thread at a time may call this. Raises TooManyLeases.
        """
        if self._free:
            first_cell = self._free.pop().first_cell
        elif (count := self._cells[_ROWS]) < ROWS_MAX:
            first_cell = _HEADER + _ROW * count
            self._cells[_ROWS] = count + 1
        else:
            raise TooManyLeases(f"a client with lease_process keeps at most {ROWS_MAX} leases alive: use more clients")
        row = Row(self._cells, first_cell, lease_id)
        # A row is reused only after its Row was garbage collected, because a thread may still write to a withdrawn row.
        reference = self._rows[first_cell] = _RowReference(row, self._free.append)
        reference.first_cell = first_cell
        return row

    # For the lease process.

    def leases(self, now: float = 0.0, left_max: float = float("inf")) -> list[Lease]:
        """The leases that have at most the fraction `left_max` of their TTL left at `now`, by default all."""
        end = _HEADER + _ROW * self._cells[_ROWS]
        columns = (self._cells[_HEADER + column : end : _ROW].tolist() for column in (_ID, _TTL, _VALID_UNTIL))
        found, now_ms = [], 1000 * now
        for number, (lease_id, ttl_ms, until_ms) in enumerate(zip(*columns, strict=True)):
            if lease_id and until_ms - now_ms <= left_max * ttl_ms:
                first_cell = _HEADER + _ROW * number
                ends_at = self.ends_at(first_cell, lease_id)
                if 1000 * ends_at - now_ms <= left_max * ttl_ms:
                    is_left_to_expire = bool(self._cells[first_cell + _IS_LEFT_TO_EXPIRE])
                    found.append(Lease(ends_at, lease_id, is_left_to_expire, first_cell))
        return found

    def ends_at(self, first_cell: int, lease_id: int) -> float:
        """Return when the lease expires, by the latest renewal of either process, or 0 if it is gone or withdrawn."""
        reported = _reported(self._cells[first_cell + _REPORT], lease_id)
        if reported is None or self._cells[first_cell + _ID] != lease_id:
            return 0.0
        return max(reported, self._cells[first_cell + _VALID_UNTIL] / 1000)

    def is_wanted(self, lease: Lease, now: float) -> bool:
        """Whether the lease should still be renewed.

        The program treats an expired lease as lost. Only a patient lease (see `Row.fill`) is renewed after its expiry.
        """
        ends_at = self.ends_at(lease.first_cell, lease.lease_id)
        return ends_at > (0.0 if self._cells[lease.first_cell + _IS_PATIENT] else now)

    def report(self, lease: Lease, valid_until: float | None) -> None:
        """Record the result of a renewal. `valid_until` is None if the lease does not exist."""
        time_ms = _GONE if valid_until is None else min(int(1000 * valid_until), _TIME_MS_MAX)
        self._cells[lease.first_cell + _REPORT] = time_ms * _TAGS + lease.lease_id % _TAGS


class Row:
    """The row of one lease, for the program. lease_schedule.SharedTimes describes the methods."""

    __slots__ = ("__weakref__", "_cells", "_first", "_generation", "_lease_id")

    def __init__(self, cells: memoryview, first_cell: int, lease_id: int) -> None:
        self._cells = cells
        self._first = first_cell
        self._lease_id = lease_id
        self._generation = fork.generation()

    def fill(self, ttl_s: float, is_left_to_expire: bool, valid_until: float, is_patient: bool = False) -> None:
        """Hand the lease to the lease process.

        A lease that is left to expire is not revoked when the program has exited. A patient lease is renewed even after
        its local expiry, until the cluster answers that it is gone.
        """
        cells, first = self._cells, self._first
        cells[first + _TTL] = int(1000 * ttl_s)
        cells[first + _IS_LEFT_TO_EXPIRE] = is_left_to_expire
        cells[first + _IS_PATIENT] = is_patient
        cells[first + _REPORT] = 0  # clear the report of an earlier lease with this id
        self.publish(valid_until)
        # The id comes last, so that the row stays unused if the program is killed while filling it.
        cells[first + _ID] = self._lease_id

    def publish(self, valid_until: float) -> None:
        self._cells[self._first + _VALID_UNTIL] = int(1000 * valid_until)

    def valid_until(self) -> float | None:
        return _reported(self._cells[self._first + _REPORT], self._lease_id)

    def withdraw(self) -> None:
        if self._generation == fork.generation():  # a forked child shares the memory, but the lease is its parent's
            self._cells[self._first + _ID] = 0


class _RowReference(ref[Row]):
    __slots__ = ("first_cell",)
    first_cell: int


def _reported(report: int, lease_id: int) -> float | None:
    """Decode a report: the time of expiry, 0 if the report is about another lease, or None if the lease is gone."""
    time_ms, tag = divmod(report, _TAGS)
    if tag != lease_id % _TAGS:
        return 0.0
    return None if time_ms == _GONE else time_ms / 1000
