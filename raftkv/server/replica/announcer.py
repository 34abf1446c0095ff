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
    """Keeps a timer running from the commit of the leader's last entry until the next entry.

    `announce_after(delay_ms)` schedules a call of `Raft.announce_commit`, and returns a function that cancels it.
    """

    __slots__ = ("_announce_after", "_cancel", "_committed_ms", "_is_lone", "_last_index", "_raft")

    def __init__(self, raft: Raft, announce_after: Callable[[Milliseconds], Callable[[], None]]) -> None:
        self._raft = raft
        self._announce_after = announce_after
        self._last_index: Index = 0
        self._is_lone = True
        self._committed_ms: Milliseconds = 0
        self._cancel: Callable[[], None] | None = None  # This is None until the entry at `_last_index` is committed.

    def after_turn(self, now_ms: Milliseconds) -> None:
        """Start or cancel the timer. Call this after each `Replica.turn`."""
        raft = self._raft
        if not raft.is_leader or not raft.progress:
            return
        last_index = raft.log.last_index
        if last_index != self._last_index:
            self._last_index = last_index
            cancel, self._cancel = self._cancel, None
            self._is_lone = cancel is not None and now_ms - self._committed_ms >= LONE_PAUSE_MS_MIN
            if cancel is not None:
                cancel()
        if self._cancel is None and raft.commit_index == last_index:
            self._committed_ms = now_ms
            # A lone entry uses the timer too, so that the answer to its client is sent first.
            self._cancel = self._announce_after(0 if self._is_lone else NEXT_ENTRY_WAIT_MS)
