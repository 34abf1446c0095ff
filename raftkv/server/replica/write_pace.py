"""Measures how fast the leader serves writes: how many fit into an entry, and how long its queue will take.

A proposed write cannot be withdrawn, and all later ones wait for it. The size of a transaction does not show how many
keys it will visit, so an entry takes only as many writes as were recently applied in APPLY_MS_MAX.
"""

from collections import deque
from typing import Final, Sequence

from raftkv.common.units import Milliseconds
from raftkv.server.replica.groups import Group
from raftkv.wire.commands import DELETE_RANGE, GUARDED, TAKE, TXN

OF_UNKNOWN_COST: Final = frozenset({TXN, GUARDED, DELETE_RANGE, TAKE})
"""Only these writes wait for a later entry because of the limit."""
APPLY_MS_MAX: Final = 30
APPLY_PER_COMMIT: Final = 2
"""An entry may take this many times a commit. Shorter ones would leave the leader idle until the next commit."""
FIRST_WRITES_MAX: Final = 32
"""The limit while there is no recent measurement, if commits are fast."""
FIRST_WRITES_PER_COMMIT_MS: Final = 5
"""Each step of the growth costs a commit. From commits of 200 ms on, a client's whole window fits at once."""
COMMITS_WITHOUT_BACKLOG: Final = 3
"""Any write can wait for a free entry, for the sync of the entry before its own, and for its own."""
MEASURED_SHARE_MIN: Final = 0.25
"""An entry that has taken less of the allowed time proves little, so the limit then moves by GROWTH_MAX or DECAY."""
GROWTH_MAX: Final = 8
DECAY: Final = 0.875
DEFICIT_PER_EXCESS: Final = 3
"""Plain puts have no limit, so their entries can take far longer than those of the writes that wait because of it.

Those writes then get this many times the excess, and so about three quarters of the leader's time.
"""
DEFICIT_MS_MAX: Final = 1_000
MEASUREMENT_AGE_MS_MAX: Final = 1_000
ENTRIES_KEPT: Final = 8
ENTRIES_MIN: Final = 3
"""So many entries give a rate even without the slowest one."""


class WritePace:
    """The measurements of one leader."""

    def __init__(self) -> None:
        self.is_backlogged = False
        """Whether writes were left in the queue when the last entry was proposed."""
        self.deficit_ms: Milliseconds = 0
        """For how long the deferred writes go before newer ones, instead of alternating with them."""
        self._writes_max = FIRST_WRITES_MAX
        self._measured_ms: Milliseconds = 0
        self._applied_ms: Milliseconds = 0
        self._applied_writes = 0
        self._commit_ms: Milliseconds = 0
        self._lone_commit_ms: Milliseconds | None = None
        self._applying_since_ms: Milliseconds | None = None
        self._entries: deque[tuple[Milliseconds, int]] = deque(maxlen=ENTRIES_KEPT)  # time and writes, in a backlog

    def entry_writes_max(self, now_ms: Milliseconds) -> int:
        if not self.is_backlogged and now_ms > self._measured_ms + MEASUREMENT_AGE_MS_MAX:
            self._writes_max = self._first_writes_max()
        return self._writes_max

    def _first_writes_max(self) -> int:
        return max(FIRST_WRITES_MAX, FIRST_WRITES_PER_COMMIT_MS * self._commit_ms)

    def _on_committed(self, commit_ms: Milliseconds, *, was_alone: bool) -> None:
        """The time of an entry behind another is only an upper bound. One lone entry may have met a pause."""
        if was_alone:
            self._commit_ms = commit_ms if self._lone_commit_ms is None else self._lone_commit_ms
            self._lone_commit_ms = commit_ms
        self._commit_ms = min(self._commit_ms, commit_ms)

    def is_delayed_by_backlog(self, took_ms: Milliseconds, queued: int) -> bool:
        """Whether the client of a write that was just applied should slow down. `queued` writes still wait.

        On slow disks, a write that has missed one entry takes hardly longer than any other. A backlog is over if
        its rest fits into one more entry. And while there is a deficit, the puts of other clients have caused it.
        """
        is_delayed = took_ms >= COMMITS_WITHOUT_BACKLOG * self._commit_ms
        return self.is_backlogged and is_delayed and queued > self._applied_writes and not self.deficit_ms

    def write_ms(self) -> float:
        """The time per write during the present backlog, or 0 while it is not known."""
        entries = self._usual_entries()
        return sum([took_ms for took_ms, _ in entries]) / sum([writes for _, writes in entries]) if entries else 0.0

    def entry_ms(self) -> Milliseconds:
        """The time of a large entry during the present backlog, or 0 while it is not known."""
        entries = self._usual_entries()
        # The first entries of a backlog can be far larger than the limit that they have led to.
        return min(entries[-1][0], int(self._writes_max * self.write_ms())) if entries else 0

    def _usual_entries(self) -> list[tuple[Milliseconds, int]]:
        """The recent entries in the order of their times, without the slowest, which may have included a pause."""
        return sorted(self._entries)[:-1] if len(self._entries) >= ENTRIES_MIN else []

    def on_applying(self, since_ms: Milliseconds) -> None:
        """An entry was not finished by the step that began at this time."""
        if self._applying_since_ms is None:
            self._applying_since_ms = since_ms

    def on_applied(self, groups: Sequence[Group], proposed_ms: Milliseconds, now_ms: Milliseconds) -> None:
        """An entry of this leader was applied."""
        took_ms = now_ms - max(proposed_ms, self._applied_ms)
        apply_ms = 0 if self._applying_since_ms is None else min(took_ms, now_ms - self._applying_since_ms)
        self._on_committed(now_ms - apply_ms - proposed_ms, was_alone=proposed_ms >= self._applied_ms)
        self._applied_ms = now_ms
        self._applying_since_ms = None
        operations = [command[0] for group in groups for command in group.commands]
        writes = len(operations)
        self._applied_writes = writes
        alldeficit_ms = max(APPLY_MS_MAX, APPLY_PER_COMMIT * max(self._commit_ms, took_ms - apply_ms))
        if self.is_backlogged:
            self._entries.append((took_ms, writes))
            has_excess = apply_ms > alldeficit_ms and writes > self._writes_max
            deficit_ms = self.deficit_ms + (DEFICIT_PER_EXCESS * (apply_ms - alldeficit_ms) if has_excess else -took_ms)
            self.deficit_ms = min(max(deficit_ms, 0), DEFICIT_MS_MAX)
        elif self._entries:
            self._entries.clear()
            self.deficit_ms = 0
        if OF_UNKNOWN_COST.isdisjoint(operations):
            return
        self._measured_ms = now_ms
        fitting = max(1, writes * alldeficit_ms // max(1, apply_ms))
        if apply_ms > MEASURED_SHARE_MIN * alldeficit_ms:
            self._writes_max = fitting
        else:
            # A limit that is not used falls back to the first.
            unused = min(self._writes_max, max(self._first_writes_max(), int(self._writes_max * DECAY)))
            self._writes_max = max(unused, min(fitting, GROWTH_MAX * writes))
