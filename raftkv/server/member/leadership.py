"""Transfers leadership: on request, at shutdown, if this member is unhealthy, or to a member with higher priority.

raft/transfer.py carries out a transfer and decides when it is refused. This module starts transfers and answers the
requests for them: with the new leader, or with an error that says what happened.
"""

import asyncio
import logging
from typing import Callable, NamedTuple, Sequence

from raftkv.common.units import NO_NODE, Milliseconds, NodeId
from raftkv.errors import OutcomeUnknown, RaftKVError, TransferRefused
from raftkv.server.raft.effects import RoleChange
from raftkv.server.raft.node import Raft
from raftkv.server.raft.state import CANDIDATE
from raftkv.server.replica.leader_transfer import LeaderPriorityPolicy, UnhealthyLeaderPolicy
from raftkv.server.replica.reconfiguration import name_of
from raftkv.server.replica.service import LEADER, Service
from raftkv.server.replica.slowness import RESOURCE_NAMES, Slowness
from raftkv.wire.commands import OK, Answer, failure
from raftkv.wire.rows import MemberRecord

log = logging.getLogger("raftkv.leadership")

TRANSFER_POLL_SECONDS = 0.005
POST_TRANSFER_POLLS = 20
# A transfer request fails if no new leader is known after this time, even if the election is still in progress.
REQUEST_SECONDS_MAX = 5.0


class TransferRequest(NamedTuple):
    """A client's request to transfer leadership, while it waits for the result."""

    target: NodeId | None  # The member that should become leader; None if any member will do.
    deadline: float  # The request fails at this time, in seconds on the monotonic clock.
    done: Callable[[Answer], None]


class Leadership:
    """Starts leadership transfers, and answers the clients that have requested one. Used by the event loop only."""

    def __init__(
        self,
        raft: Raft,
        service: Service,
        *,
        now: Callable[[], float],
        members: Callable[[], Sequence[MemberRecord]],
        is_stopped: Callable[[], bool],
        send_probe: Callable[[NodeId, bytes], None],
    ) -> None:
        self._raft = raft
        self._service = service
        self._now = now  # It returns the monotonic time in seconds.
        self._members = members
        self._schedule = service.run_queue.schedule
        # This callback returns True after a fatal error. A shutdown then stops waiting, because Raft no longer runs.
        self._is_stopped = is_stopped
        self._requests: list[TransferRequest] = []
        self.slowness = Slowness(raft, send_probe)
        self._unhealthy_leader = UnhealthyLeaderPolicy(raft)
        self._leader_priority = LeaderPriorityPolicy(raft)
        # True if this member still led when its shutdown began, or won an election during it.
        self._has_transferred = False
        self.transfers_started = 0  # Counts the transfers that this member started without a request.
        self.stalled_seconds = 0.0  # How long the current fsync has been stalled; 0 if none is.

    # Leadership transfers that a client requests.

    def transfer(self, target: NodeId | None, done: Callable[[Answer], None]) -> None:
        """Transfer leadership. `done` is called once a new leader is known, or with an error if the transfer fails."""
        if self._raft.role != LEADER:
            done(failure(self._service.not_leader_error()))
            return
        try:
            self._raft.transfer_leadership(target)
        except TransferRefused as refusal:
            done(failure(refusal))
            return
        if target == self._raft.node_id:
            done([OK, {"leader": self._service.leader_hint()}])
            return
        self._requests.append(TransferRequest(target, self._now() + REQUEST_SECONDS_MAX, done))
        self._schedule()

    def on_leader_change(self, change: RoleChange) -> None:
        """Answer the waiting requests once a new leader is known."""
        if change.leader == NO_NODE or not self._requests:
            return
        requests, self._requests = self._requests, []
        leader = self._service.leader_hint()
        for request in requests:
            if change.role == LEADER or request.target not in (None, change.leader):
                request.done(failure(TransferRefused(f"member {self._name(change.leader)} was elected instead")))
            else:
                request.done([OK, {"leader": leader}])

    def tick(self) -> None:
        """Fail the requests whose transfer was aborted or whose deadline has passed. Call it after the core's tick."""
        if not self._requests:
            return
        if self._raft.role == LEADER and not self._raft.is_transferring:
            requests, self._requests = self._requests, []
            for request in requests:
                target = "" if request.target is None else f" to member {self._name(request.target)}"
                message = f"leadership was not transferred{target} within an election timeout; nothing changed"
                request.done(failure(TransferRefused(message)))
            return
        now = self._now()
        late = [request for request in self._requests if request.deadline <= now]
        self._requests = [request for request in self._requests if request.deadline > now]
        for request in late:
            request.done(failure(OutcomeUnknown("leadership was transferred, but no new leader is known yet")))

    def _name(self, node_id: NodeId) -> str:
        return name_of(node_id, self._members())

    # Leadership transfers that this member starts itself.

    def start_transfer(self, reason: str) -> bool:
        """Start a leadership transfer if this member leads. Returns False if no voter can take over."""
        if self._raft.role != LEADER or self._raft.is_transferring:
            return True
        try:
            self._raft.transfer_leadership()
        except RaftKVError as refusal:
            log.warning("cannot transfer leadership although %s: %s", reason, refusal.message)
            return False
        log.warning("transferring leadership: %s", reason)
        self._on_started()
        return True

    def measure(self, now_ms: Milliseconds, cpu_ms: Milliseconds) -> bool:
        """Call it after the core's tick. Returns True if `check_resources` has a result to act on."""
        before = self.slowness.report.slow
        if not self.slowness.tick(now_ms, cpu_ms):
            return False
        report = self.slowness.report
        if report.slow and report.slow != before:
            text = "the %s of this member is much slower than those of the others: it adds about %d ms"
            log.warning(text, RESOURCE_NAMES[report.slow], report.delay_ms(report.slow))
        elif before and not report.slow:
            log.warning(
                "the %s of this member is no longer much slower than those of the others", RESOURCE_NAMES[before]
            )
        self._unhealthy_leader.on_measured(now_ms, self.slowness.reports())
        return bool(before or report.slow)

    def check_resources(
        self, oldest_save_seconds: float, seconds_max: float, *, is_full: bool, is_short_of_memory: bool = False
    ) -> None:
        """Transfer leadership while the disk is full, an fsync is stalled, memory is short, or this member is slow.

        A leader that is short of disk space or memory refuses writes. A leader with a stalled fsync cannot vote, and
        entries are committed only once a majority without it has saved them.
        """
        stalled_seconds = oldest_save_seconds if oldest_save_seconds > seconds_max and not is_full else 0.0
        if self.stalled_seconds and not stalled_seconds:
            log.warning("the stalled fsync completed")
        elif stalled_seconds and not self.stalled_seconds:
            log.error("an fsync of the log has not returned for %.1f s (limit %.1f s)", stalled_seconds, seconds_max)
        self.stalled_seconds = stalled_seconds
        now_ms = int(self._now() * 1000)
        reason = self._unhealthy_leader.reason(
            now_ms, is_full=is_full, is_stalled=stalled_seconds > 0, is_short_of_memory=is_short_of_memory
        )
        try:
            is_started = self._unhealthy_leader.transfer_if_unhealthy(now_ms, reason)
        except TransferRefused as refusal:
            log.warning("cannot transfer leadership although %s: %s", reason, refusal.message)
            return
        if is_started:
            log.warning("transferring leadership: %s", reason)
            self._on_started()

    def check_priorities(self, *, is_healthy: bool) -> None:
        """Transfer leadership to a caught-up member with a higher priority.

        Call it after each `check_resources`.
        """
        priorities = self.slowness.without_suspects({member["id"]: member["priority"] for member in self._members()})
        target = self._leader_priority.transfer_to_preferred(int(self._now() * 1000), priorities, is_healthy=is_healthy)
        if target is not None:
            log.info(
                "transferring leadership to member %s: its priority is %d, that of this member %d",
                self._name(target),
                priorities[target],
                priorities.get(self._raft.node_id, 0),
            )
            self._on_started()

    def _on_started(self) -> None:
        self.transfers_started += 1
        self._schedule()

    def on_snapshot_failed(self) -> None:
        """Record that this leader could not make a snapshot that a follower needs.

        Leadership may then be transferred, because another member may have the disk space for a snapshot.
        """
        self._unhealthy_leader.on_snapshot_failed(int(self._now() * 1000))

    def on_snapshot_made(self) -> None:
        """Record that this member has made a snapshot, so an earlier failure to make one no longer counts."""
        self._unhealthy_leader.on_snapshot_made()

    async def transfer_before_stop(self, deadline: float) -> None:
        """Before a shutdown, transfer leadership to the most caught-up voter that is not stopping too.

        `deadline` is in seconds on the monotonic clock.
        """
        # If this member is a candidate, it may be about to win. So wait for the election, and transfer if it wins.
        while self._now() < deadline and self._raft.role in (LEADER, CANDIDATE) and not self._is_stopped():
            is_leader = self._raft.role == LEADER
            if is_leader and not self._raft.is_transferring and not self.start_transfer("this member shuts down"):
                break
            self._has_transferred = self._has_transferred or is_leader
            await asyncio.sleep(TRANSFER_POLL_SECONDS)

    async def drain(self, deadline: float) -> None:
        """Refuse new requests, and wait until those in progress are answered. Call it after `transfer_before_stop`."""
        self._service.begin_shutdown()
        # Followers that do not know the new leader yet still forward requests to this member. Keep running briefly: a
        # refusal tells them that a request was not executed, but a closed connection would not.
        polls_left = POST_TRANSFER_POLLS if self._has_transferred else 0
        while self._now() < deadline and not self._is_stopped() and (polls_left > 0 or not self._service.is_idle):
            polls_left -= 1
            await asyncio.sleep(TRANSFER_POLL_SECONDS)
