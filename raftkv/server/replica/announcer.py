"""Decides when a leader sends its commit index without an entry, so that watches on followers get their events.

Each entry carries the commit index, and a message after every commit would slow back-to-back writes down by a tenth.
So the leader announces a commit only if no entry is likely to follow, or if none has followed.
"""

from typing import Callable, Final

from raftkv.common.units import Index, Milliseconds
from raftkv.server.raft.node import Raft

LONE_PAUSE_MS_MIN: Final = 10  # An entry after such a pause is probably not part of a series.
NEXT_ENTRY_WAIT_MS: Final = 5


class CommitAnnouncer:
    """Announces the commit of the leader's last entry, unless the next entry comes first.

    `start_timer(delay_ms)` schedules a call of `on_timer`. The timer is never cancelled, so that the entries of a
    series share it.
    """

    __slots__ = ("_committed_ms", "_has_timer", "_is_committed", "_last_index", "_raft", "_start_timer", "_wait_ms")

    def __init__(self, raft: Raft, start_timer: Callable[[Milliseconds], None]) -> None:
        self._raft = raft
        self._start_timer = start_timer
        self._has_timer = False
        self._last_index: Index = 0
        self._is_committed = False  # Whether the entry at `_last_index` is committed.
        self._committed_ms: Milliseconds = 0
        self._wait_ms: Milliseconds = 0

    def after_turn(self, now_ms: Milliseconds) -> None:
        """Record a new entry or its commit. Call this after each `Replica.turn` of a leader."""
        raft = self._raft
        last_index = raft.log.last_index
        if last_index != self._last_index:
            is_lone = self._is_committed and now_ms - self._committed_ms >= LONE_PAUSE_MS_MIN
            # A lone entry uses the timer too, so that the answer to its client is sent first.
            self._wait_ms = 0 if is_lone else NEXT_ENTRY_WAIT_MS
            self._last_index, self._is_committed = last_index, False
        if not self._is_committed and raft.commit_index == last_index:
            self._is_committed, self._committed_ms = True, now_ms
            if not self._has_timer and raft.progress:
                self._has_timer = True
                self._start_timer(self._wait_ms)

    def on_timer(self, now_ms: Milliseconds) -> None:
        """Announce the commit if that is due. The Raft core may have effects afterwards."""
        left_ms = self._committed_ms + self._wait_ms - now_ms
        self._has_timer = self._is_committed and left_ms > 0
        if self._has_timer:
            self._start_timer(left_ms)
        elif self._is_committed:
            self._raft.announce_commit()
