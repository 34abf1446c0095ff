"""Finds out whether a follower is far behind its leader. That is measured in time, because entries differ in size.

The clients of such a follower move to another member (docs/contributing/decisions/0009-overload.md).
"""

from typing import Final

from raftkv.common.units import Index
from raftkv.server.raft.node import Raft

PERIOD_MS: Final = 1_000
"""A follower has this long to apply the entries that its leader has announced as committed.

Every follower is briefly behind after a large entry, so a shorter period would move clients away from healthy members.
With a longer one, reads and watches would stay longer on a member that delays them.
"""


class ApplyLag:
    """A member is behind if it has not applied what its leader had announced as committed one period ago."""

    def __init__(self, raft: Raft) -> None:
        self.is_behind = False
        self._raft = raft
        self._due_index: Index = 0
        self._due_tick = 0

    def tick(self, applied_index: Index) -> None:
        # Ticks are not counted while the process is stopped, so a single pause does not count as lag.
        raft = self._raft
        if raft.ticks >= self._due_tick:
            self.is_behind = applied_index < self._due_index
            self._due_index = raft.leader_commit_index
            self._due_tick = raft.ticks + PERIOD_MS // raft.config.tick_ms
