"""Measures how fast the leader serves writes: how many fit into an entry, and how long its queue will take.

A proposed write cannot be withdrawn, and all later ones wait for it. The size of a transaction does not show how many
keys it will visit, so an entry takes only as many writes as were recently applied in APPLY_MS_MAX.
docs/contributing/decisions/0009-overload.md explains how this works together with the other rules of overload.
"""

from collections import deque
from typing import Final, Sequence

from raftkv.common.units import Milliseconds
from raftkv.server.replica.groups import Group
from raftkv.wire.commands import DELETE_RANGE, GUARDED, TAKE, TXN

OF_UNKNOWN_COST: Final = frozenset({TXN, GUARDED, DELETE_RANGE, TAKE})
"""The size of these writes does not show their cost, so only they wait for a later entry because of the limit."""
APPLY_MS_MAX: Final = 30
"""An entry may take this long to apply if commits are fast.

Every later write waits for the entry, so a larger value delays quiet clients. A smaller value makes more entries, and
each entry has a fixed cost.
"""
APPLY_PER_COMMIT: Final = 2
"""If commits are slow, an entry may take this many times the commit latency to apply, even beyond APPLY_MS_MAX.

Only two entries are in flight at once. With shorter entries, the leader would be idle until the next commit.
"""
FIRST_WRITES_MAX: Final = 32
"""Without a recent measurement, an entry takes this many writes if commits are fast.

Nothing is known about the cost of these writes. A larger value risks a long first entry, and a smaller one makes a
burst of cheap writes wait for more commits until the limit has grown.
"""
FIRST_WRITES_PER_COMMIT_MS: Final = 5
"""Without a recent measurement, an entry takes at least this many writes per millisecond of commit latency.

The limit grows only once per commit, so a start at FIRST_WRITES_MAX would take seconds on a slow disk. At 200 ms, this
allows 1,000 writes, which is about one client's window.
"""
COMMITS_WITHOUT_BACKLOG: Final = 3
"""A write counts as delayed by a backlog only if it has taken at least this many times the commit latency.

Even without a backlog, a write can wait for three commits: until an entry may be proposed, for the sync of the entry
before its own, and for the sync of its own. A client that slowed down for that would only lose time.
"""
MEASURED_SHARE_MIN: Final = 0.25
"""An entry sets the limit directly only if it has taken more than this share of the allowed time to apply.

A shorter time says little about the cost of a write: it is 0 for an entry that was applied in one step. After such an
entry, the limit moves by GROWTH_MAX or DECAY instead.
"""
GROWTH_MAX: Final = 8
"""An entry that was too short to measure raises the limit to at most this many times its number of writes.

A larger factor reaches the right limit in fewer commits, but can overshoot it further.
"""
DECAY: Final = 0.875
"""Each entry that is too short to measure multiplies an unused limit by this, down to the limit without a measurement.

A high limit was measured with earlier writes, and the next burst may cost more. The factor is close to 1, so that a few
small entries between large ones do not discard the measurement.
"""
DEFICIT_PER_EXCESS: Final = 3
"""If an entry above the limit takes longer than allowed, the deferred writes get this many times the excess.

Plain puts have no limit, so their entries can take far longer than those of deferred writes. If the two kinds only
alternated, the puts would get nearly all of the leader's time. With this factor, the deferred writes get about three
quarters of it.
"""
DEFICIT_MS_MAX: Final = 1_000
"""The deficit is at most this long, because newer writes wait behind older deferred ones until it is used up."""
MEASUREMENT_AGE_MS_MAX: Final = 1_000
"""Outside a backlog, a measured limit is discarded after this time, because the next writes may be of another kind.

A shorter time would make a client that sends bursts wait more often for the limit to grow again.
"""
ENTRIES_KEPT: Final = 8
"""Shedding estimates the time of a backlog from this many recent entries.

More entries would give a steadier estimate, which would follow a change of the load later.
"""
ENTRIES_MIN: Final = 3
"""There is no estimate until a backlog has lasted for this many entries.

The slowest entry is left out, because it may have included a pause. Two then remain to give a rate.
"""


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
        allowed_ms = max(APPLY_MS_MAX, APPLY_PER_COMMIT * max(self._commit_ms, took_ms - apply_ms))
        if self.is_backlogged:
            self._entries.append((took_ms, writes))
            has_excess = apply_ms > allowed_ms and writes > self._writes_max
            deficit_ms = self.deficit_ms + (DEFICIT_PER_EXCESS * (apply_ms - allowed_ms) if has_excess else -took_ms)
            self.deficit_ms = min(max(deficit_ms, 0), DEFICIT_MS_MAX)
        elif self._entries:
            self._entries.clear()
            self.deficit_ms = 0
        if OF_UNKNOWN_COST.isdisjoint(operations):
            return
        self._measured_ms = now_ms
        fitting = max(1, writes * allowed_ms // max(1, apply_ms))
        if apply_ms > MEASURED_SHARE_MIN * allowed_ms:
            self._writes_max = fitting
        else:
            # A limit that is not used falls back to the first.
            unused = min(self._writes_max, max(self._first_writes_max(), int(self._writes_max * DECAY)))
            self._writes_max = max(unused, min(fitting, GROWTH_MAX * writes))
