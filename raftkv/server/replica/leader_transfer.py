"""Policies for automatic leadership transfer: away from an unhealthy member, or to a voter with a higher priority.

Time and the state of the disk are arguments, so that the simulator runs the same code as the daemon.
"""

from typing import Final, Mapping

from raftkv.common.units import NO_NODE, Index, Milliseconds, NodeId, Term
from raftkv.errors import TransferRefused
from raftkv.server.raft.node import Raft
from raftkv.server.raft.progress import REPLICATE
from raftkv.server.replica.slowness import FACTOR, REPORT_MS_MAX, RESOURCE_NAMES, Report

RETRY_MS: Final = 5_000  # An unhealthy leader waits this long before it retries a failed transfer.
# A member that fails to make a snapshot is unhealthy for this long. If a follower still needs the snapshot, the member
# tries again to make it within this time.
SNAPSHOT_FAILURE_MS: Final = 10_000
# An unhealthy leader that has tried to transfer leadership to every other voter waits this long before it tries again.
ALL_TRIED_PAUSE_MS: Final = 30_000
# The pause between transfers that do not help doubles from the first of these times to the second.
PAUSE_MS_MIN: Final = 10_000
PAUSE_MS_MAX: Final = 600_000
SERIES_GAP_MS_MAX: Final = 2 * PAUSE_MS_MAX  # After this time without a replaced slow leader, the pause starts over.


class SlowLeaderPause:
    """The pause after a slow leader was replaced, which doubles each time.

    If all members have a limit that only a leader's load reaches, such as a CPU quota, each leader becomes slow in
    turn. Every member counts the slow leaders of the whole cluster, so that more members do not cause more transfers.
    """

    def __init__(self) -> None:
        self._leader = self._predecessor = NO_NODE
        self._changed_ms: Milliseconds = 0  # When the leader last changed.
        self._began_ms: Milliseconds = 0
        self._pause_ms: Milliseconds = 0
        self._worst_ms: dict[str, Milliseconds] = {}  # The longest delay of the replaced leaders, by resource.

    def observe(self, now_ms: Milliseconds, leader: NodeId, reports: Mapping[NodeId, Report]) -> None:
        """Begin a pause if leadership has just left a slow member."""
        if leader not in (NO_NODE, self._leader):
            self._predecessor, self._leader, self._changed_ms = self._leader, leader, now_ms
        report = reports.get(self._predecessor)
        # On a thin link, the predecessor's report may arrive after the election.
        if report is None or not report.slow or now_ms - self._changed_ms > REPORT_MS_MAX:
            return
        if now_ms - self._began_ms > SERIES_GAP_MS_MAX:
            self._pause_ms, self._worst_ms = 0, {}
        self._predecessor, self._began_ms = NO_NODE, self._changed_ms
        self._pause_ms = min(max(2 * self._pause_ms, PAUSE_MS_MIN), PAUSE_MS_MAX)
        self._worst_ms[report.slow] = max(self._worst_ms.get(report.slow, 0), report.delay_ms(report.slow))

    def applies(self, now_ms: Milliseconds, own: Report) -> bool:
        """Whether a leader with this report waits. It does not if it is much slower than its predecessors were."""
        is_alike = own.delay_ms(own.slow) < FACTOR * self._worst_ms.get(own.slow, 0)
        return is_alike and now_ms < self._began_ms + self._pause_ms


class UnhealthyLeaderPolicy:
    """Transfers leadership away from an unhealthy member.

    A member is unhealthy if it lacks disk space or memory, has a stalled disk, is much slower than a majority
    (slowness.py), or cannot make a snapshot. Without a snapshot, a leader cannot catch up a follower that is far
    behind. If the quorum depends on that follower, the leader accepts writes but cannot commit them.

    One attempt is not enough: the target may have the same problem and transfer back, the transfer may fail, and a
    member with a bad disk may be elected. So while the problem lasts, the leader tries each voter in turn. A voter that
    reports a problem itself is never the target. If all disks are full, the leader stays, because each election uses up
    room in the logs.
    """

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._not_before_ms: Milliseconds = 0
        self._no_snapshots_until_ms: Milliseconds = 0
        self._tried: set[NodeId] = set()
        self._slow = ""  # The slow resource, if this member should not lead because of it.
        self._pause = SlowLeaderPause()

    def on_measured(self, now_ms: Milliseconds, reports: Mapping[NodeId, Report]) -> None:
        """Decide from `Slowness.reports` whether this member is too slow to lead."""
        raft = self._raft
        own = reports[raft.node_id]
        self._pause.observe(now_ms, raft.leader, reports)
        # A member that was slow before its election does not wait, because leading is not what has slowed it.
        is_waiting = raft.is_leader and not self._slow and self._pause.applies(now_ms, own)
        # A learner may be promoted although it is slow.
        self._slow = own.slow if raft.is_voter(raft.node_id) and not is_waiting else ""

    def on_snapshot_failed(self, now_ms: Milliseconds) -> None:
        """This member could not make the snapshot that a follower needs."""
        self._no_snapshots_until_ms = now_ms + SNAPSHOT_FAILURE_MS

    def on_snapshot_made(self) -> None:
        """This member can make snapshots again."""
        self._no_snapshots_until_ms = 0

    def reason(self, now_ms: Milliseconds, *, is_full: bool, is_stalled: bool, is_short_of_memory: bool = False) -> str:
        """Why this member should not lead, for `transfer_if_unhealthy` and log messages; empty if it is healthy."""
        if is_full:
            return "its disk is full"
        if is_stalled:
            return "its disk is stalled"
        if is_short_of_memory:
            return "it is short of memory"
        if self._slow:
            return f"its {RESOURCE_NAMES[self._slow]} is much slower than those of the other members"
        return "it cannot make the snapshot that a follower needs" if now_ms < self._no_snapshots_until_ms else ""

    def transfer_if_unhealthy(self, now_ms: Milliseconds, reason: str) -> bool:
        """Start a transfer if this member leads and `reason` is not empty. Returns True if a transfer has started.

        Raises TransferRefused if no other voter can take over. Only a later call shows whether the transfer succeeded.
        """
        raft = self._raft
        raft.report_unhealthy(bool(reason), is_slow=bool(self._slow))
        others = raft.configuration.voters - {raft.node_id}
        if not reason:
            self._not_before_ms = 0
            self._tried.clear()
            return False
        if not raft.is_leader:
            if not self._tried >= others:
                # Some voters were not tried yet. If leadership returns to this member, it tries the next one at once.
                self._not_before_ms = 0
            return False
        unhealthy = {peer for peer in others if (view := raft.progress_of(peer)) is not None and view.unhealthy}
        if others == unhealthy or raft.is_transferring or now_ms < self._not_before_ms:
            return False
        if self._tried >= others:
            self._tried.clear()
        self._not_before_ms = now_ms + RETRY_MS
        try:
            raft.transfer_leadership(avoid=self._tried | unhealthy)
        except TransferRefused:
            self._tried.clear()  # Every reachable voter was tried, so the next attempt may choose any of them again.
            raise
        target = raft.transfer_target
        assert target is not None, "a transfer that has started has a target"
        self._tried.add(target)
        if self._tried >= others:
            self._not_before_ms = now_ms + ALL_TRIED_PAUSE_MS
        return True


LED_MS_MIN: Final = 5_000  # For this long, a new leader starts no transfer to a voter with a higher priority.
CAUGHT_UP_MS_MIN: Final = 2_000
# A transfer counts as failed if this member becomes the leader again within this time.
TRANSFER_HELD_MS_MIN: Final = 60_000


class LeaderPriorityPolicy:
    """Transfers leadership to a voter with a higher priority, once that voter is able to lead.

    Priority never affects votes: any voter can be elected, and it then transfers leadership. So a preferred member that
    is down, slow or partitioned does no harm. Members publish their priorities through the log, so all of them compare
    the same numbers.

    A voter is able to lead if it answers, reports no problem, and has kept up for a while. Keeping up means that at
    each check it has saved all entries that the leader had at the previous check. After a failed transfer the leader
    pauses, twice as long each time. A transfer also counts as failed if leadership returns within a minute.
    """

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._term: Term = 0  # The term in which this member leads, or 0 if it does not lead.
        self._led_since_ms: Milliseconds = 0
        # The leader's last log index at the previous check of the voters. A voter that has saved it is keeping up.
        self._index_before: Index = 0
        self._caught_up_since_ms: dict[NodeId, Milliseconds] = {}
        self._attempted_ms: Milliseconds | None = None
        self._not_before_ms: Milliseconds = 0
        self._pause_ms: Milliseconds = PAUSE_MS_MIN

    def transfer_to_preferred(
        self, now_ms: Milliseconds, priorities: Mapping[NodeId, int], *, is_healthy: bool
    ) -> NodeId | None:
        """Start a transfer if a voter with a higher priority is able to lead, and return that voter.

        No transfer starts if `is_healthy` is False, because UnhealthyLeaderPolicy then chooses the target.
        """
        raft = self._raft
        if not raft.is_leader:
            self._term = 0
            return None
        if raft.term != self._term:
            self._start_term(now_ms)
        self._update_caught_up(now_ms)
        if raft.is_transferring:
            return None
        self._rate_last_attempt(now_ms)
        if not is_healthy or now_ms < self._not_before_ms or now_ms - self._led_since_ms < LED_MS_MIN:
            return None
        target = self._best_target(now_ms, priorities)
        if target is None:
            return None
        self._attempted_ms = now_ms
        try:
            raft.transfer_leadership(target)
        except TransferRefused:
            return None  # `_attempted_ms` is set, so `_rate_last_attempt` will count this attempt as failed.
        return target

    def _start_term(self, now_ms: Milliseconds) -> None:
        self._term = self._raft.term
        self._led_since_ms = now_ms
        self._index_before = self._raft.log.last_index
        self._caught_up_since_ms.clear()

    def _update_caught_up(self, now_ms: Milliseconds) -> None:
        raft, since_ms = self._raft, self._caught_up_since_ms
        for peer in raft.configuration.members() - {raft.node_id}:
            view = raft.progress_of(peer)
            if (
                view is not None
                and view.recently_active
                and not view.unhealthy
                and view.state == REPLICATE
                and view.match_index >= self._index_before
            ):
                since_ms.setdefault(peer, now_ms)
            else:
                since_ms.pop(peer, None)
        self._index_before = raft.log.last_index

    def _rate_last_attempt(self, now_ms: Milliseconds) -> None:
        """This member still leads, or leads again: find out whether the last transfer failed, and pause if so."""
        attempted_ms, self._attempted_ms = self._attempted_ms, None
        if attempted_ms is None:
            return
        if now_ms - attempted_ms >= TRANSFER_HELD_MS_MIN:
            self._pause_ms = PAUSE_MS_MIN
            return
        self._not_before_ms = now_ms + self._pause_ms
        self._pause_ms = min(2 * self._pause_ms, PAUSE_MS_MAX)

    def _best_target(self, now_ms: Milliseconds, priorities: Mapping[NodeId, int]) -> NodeId | None:
        """The caught-up voter with the highest priority, if above this member's. On a tie, the smaller id wins."""
        raft = self._raft
        own = priorities.get(raft.node_id, 0)
        able = [
            peer
            for peer, since_ms in self._caught_up_since_ms.items()
            if now_ms - since_ms >= CAUGHT_UP_MS_MIN
            and peer in raft.configuration.voters
            and priorities.get(peer, 0) > own
        ]
        return max(able, key=lambda peer: (priorities.get(peer, 0), -peer), default=None)
