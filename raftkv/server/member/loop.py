"""Runs one member's Replica in the asyncio event loop: ticks, events and errors.

Events (messages, requests, completed saves and commits, ticks) only schedule work in the RunQueue. A turn (one call of
`Replica.turn`) does that work once per event loop iteration, so everything that arrived together forms one batch. On an
idle member, the turn runs at once. An error in the core stops the member, because a replica that broke an invariant
must not vote.
"""

import asyncio
import logging
import time
from typing import Any, Callable, Mapping, Sequence

import lmdb

from raftkv.common.units import NO_NODE, NodeId
from raftkv.errors import Corruption, DiskFailure, Internal, NoSpace, RaftKVError
from raftkv.server.host.memory_limits import MemoryCheck
from raftkv.server.member.divergence_report import DivergenceReporter
from raftkv.server.member.founding import FoundingWait
from raftkv.server.member.leadership import Leadership
from raftkv.server.raft.effects import RoleChange
from raftkv.server.raft.messages import AppendEntries, Heartbeat, Message, RequestVote, SnapshotMeta
from raftkv.server.raft.node import Raft
from raftkv.server.replica.announcer import CommitAnnouncer
from raftkv.server.replica.groups import Group
from raftkv.server.replica.ports import SnapshotReader
from raftkv.server.replica.replica import Replica
from raftkv.server.replica.service import Service
from raftkv.server.storage.journal import WalJournal
from raftkv.server.storage.storage import StoreDriver
from raftkv.server.support.histograms import Counters
from raftkv.server.support.logs import LogLimiter
from raftkv.server.support.repairs import without_repair
from raftkv.server.transport.frames import Forward, ForwardAnswer, Probe
from raftkv.server.transport.peers import PeerTransport

log = logging.getLogger("raftkv.loop")

HOUSEKEEPING_TICKS = 20  # Housekeeping runs once per this many ticks: twice a second with 25 ms ticks.
MEMORY_TICKS = 4
# When a peer connects, a new member checks whether it may bootstrap the cluster. It repeats the check after this delay,
# which is one heartbeat interval.
FIRST_ELECTION_CHECK_SECONDS = 0.05


# CLOCK_BOOTTIME also advances while the machine is suspended, unlike Linux's CLOCK_MONOTONIC. So a leader that resumes
# knows that its read lease has expired, and that clients could not renew their leases meanwhile.
CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def monotonic_ms() -> int:
    """Monotonic time in ms."""
    return time.clock_gettime_ns(CLOCK) // 1_000_000


def fatal_error_of(context: Mapping[str, Any]) -> BaseException | None:
    """Return the exception that asyncio reports in `context`, if that exception must stop the member.

    Returns None for other errors, such as too many open files.
    """
    error = context.get("exception")
    return error if isinstance(error, AssertionError | DiskFailure | Corruption | lmdb.Error) else None


class PeerNetwork:
    """Implements replica.ports.Network and replica.forwarding.Forwarder on the peer transport."""

    def __init__(self, node_id: NodeId) -> None:
        self._node_id = node_id
        # The transport is set once the peer port listens. Until then, messages are dropped.
        self.transport: PeerTransport | None = None

    def send(self, messages: Sequence[Message]) -> None:
        """Send the messages at once.

        If they waited for the next loop iteration, the thread that writes the log would take the GIL and delay them.
        """
        if self.transport is not None:
            self.transport.send(messages, at_once=True)

    def forward(self, request_id: int, target: NodeId, payload: bytes) -> bool:
        """Forward a client's request to the leader. Returns False if there is no connection to the leader."""
        message = Forward(request_id, self._node_id, target, payload)
        is_sent = self.transport is not None and self.transport.send([message])
        outcome = "forwarded" if is_sent else "no connection to forward"
        log.debug("%s request %d (%d bytes) to the leader", outcome, request_id, len(payload))
        return is_sent

    def answer(self, request_id: int, target: NodeId, payload: bytes) -> None:
        """Send this leader's answer to the follower that forwarded the request."""
        if self.transport is not None:
            self.transport.send([ForwardAnswer(request_id, self._node_id, target, payload)])

    def probe(self, target: NodeId, payload: bytes) -> None:
        """Send a ping or its answer at once, because its time is measured."""
        if self.transport is not None:
            self.transport.send([Probe(self._node_id, target, payload)], at_once=True)


class ReplicaLoop:
    """Handles the events of one member. `failed` is resolved with the first fatal error."""

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        raft: Raft,
        replica: Replica,
        service: Service,
        storage: StoreDriver,
        journal: WalJournal,
        tick_ms: int,
        fsync_stall_ms_max: int,
        journal_bytes_max: int,
        counters: Counters,
        memory: MemoryCheck,
        send_probe: Callable[[NodeId, bytes], None],
    ) -> None:
        self._loop = loop
        self._raft = raft
        self._replica = replica
        self._announcer = CommitAnnouncer(raft, self._announce_after)
        self._service = service
        self._storage = storage
        self._tick_seconds = tick_ms / 1000
        self._fsync_stall_ms_max = fsync_stall_ms_max
        self._journal_bytes_max = journal_bytes_max
        self._counters = counters
        self._memory = memory
        self._limiter = LogLimiter()
        self._journal = journal
        self._run_queue = service.run_queue
        self._run_queue.wake, self._run_queue.turn = self._wake, self._turn
        self._stopped = False
        self._ticks = 0
        self._next_tick_at = 0.0
        self._tick_handle: asyncio.TimerHandle | None = None
        self._waiting_for_space: NoSpace | None = None
        self._over_quota: frozenset[int] = frozenset()
        self.leadership = Leadership(
            raft,
            service,
            now=loop.time,
            # The store is looked up on each call, because a snapshot or a defragmentation replaces it.
            members=lambda: storage.store.members(),
            is_stopped=lambda: self._stopped,
            send_probe=send_probe,
        )
        self.divergence = DivergenceReporter(raft, replica.digests, lambda: storage.store.members())
        self.on_housekeeping: Callable[[], None] = lambda: None
        # This callback checks whether the cluster may be bootstrapped. It may end the wait for the other initial
        # members, or stop this member.
        self.before_first_election: Callable[[], None] = lambda: None
        # This is set while the member waits for the other initial members. The core then gets no ticks or messages.
        self.founding: FoundingWait | None = None
        # This returns False while the member checks that no other cluster has the same name (second_cluster.py). The
        # core then gets no ticks and no requests for votes, so this member helps to elect nobody.
        self.may_elect: Callable[[], bool] = lambda: True
        self.failed: asyncio.Future[BaseException] = loop.create_future()
        loop.set_exception_handler(self._on_unhandled)
        service.on_leader_change = self._on_leader_change
        service.report_dropped_writes(self._on_dropped_write)
        service.report_write_latency(counters.write_seconds.observe)
        service.on_read_confirmed = counters.read_seconds.observe
        storage.on_progress = self._run_queue.schedule
        storage.on_failed = self.fail
        storage.on_store_replaced = service.on_store_replaced
        storage.on_snapshot_made = self._on_snapshot_made
        storage.on_snapshot_installed = self._on_snapshot_installed
        journal.on_saved = self.on_saved
        journal.on_space = self.on_space
        journal.on_failed = self.fail

    def start(self) -> None:
        """Start the journal and the ticks."""
        self._journal.start()
        self._next_tick_at = self._loop.time() + self._tick_seconds
        self._tick_handle = self._loop.call_at(self._next_tick_at, self._on_tick)
        self._run_queue.schedule()

    def stop(self) -> None:
        """Stop the ticks and all processing of events."""
        self._stopped = True
        if self._tick_handle is not None:
            self._tick_handle.cancel()

    # Event handlers. They only update state. `_turn` does the resulting work at the end of the event loop iteration.

    def _wake(self) -> None:
        if not self._run_queue.is_awake and not self._stopped:
            self._run_queue.is_awake = True
            self._loop.call_soon(self._turn)

    def on_messages(self, messages: Sequence[Any]) -> None:
        """Handle all messages of one read from a peer's socket."""
        if self._stopped or (self.founding is not None and not self._ends_waiting(self.founding, messages)):
            return
        # If a call of `_turn` is already scheduled, it does the work that these messages cause. Otherwise this method
        # calls `_turn` itself, which saves a loop iteration.
        run_queue = self._run_queue
        was_idle, run_queue.is_awake = not run_queue.is_awake, True
        try:
            core: list[Message] = []
            for message in messages:
                if type(message) is Forward:
                    self._service.on_forward(message.request_id, message.source, message.payload)
                elif type(message) is ForwardAnswer:
                    self._service.on_forward_answer(message.request_id, message.payload)
                elif type(message) is Probe:
                    self.leadership.slowness.on_probe(message.source, message.payload, monotonic_ms())
                elif type(message) is not RequestVote or self.may_elect():
                    core.append(message)
            if core:
                if self._journal.pending_bytes > self._journal_bytes_max:
                    # The disk is full or stalled: drop entries that cannot be saved. The leader sends them again.
                    kept = [message for message in core if type(message) is not AppendEntries]
                    if len(kept) < len(core):
                        log.debug(
                            "dropped entries of the leader: %d bytes wait for the disk", self._journal.pending_bytes
                        )
                    core = kept
                self._replica.receive(core)
        except BaseException as error:
            self.fail(error)
        if was_idle and (run_queue.due or self._raft.has_effects):
            self._turn()
        elif was_idle:
            run_queue.is_awake = False

    def _ends_waiting(self, founding: FoundingWait, messages: Sequence[Any]) -> bool:
        """Whether these messages end this member's wait for the other initial members of a new cluster.

        A waiting member does not vote, but it follows a leader that the others have elected.
        """
        if any(type(message) in (AppendEntries, Heartbeat) for message in messages):
            founding.on_leader_message(messages[0].source)
            self.before_first_election()
        return self.founding is None

    def on_peer_connected(self, node_id: NodeId) -> None:
        """The connection to the peer is up. A new cluster may now hold its first election, and waiting reads resume."""
        self.before_first_election()
        self._loop.call_later(FIRST_ELECTION_CHECK_SECONDS, self.before_first_election)
        if not self._stopped:
            self._raft.on_peer_connected()
            self._service.on_peer_connected(node_id)

    def on_peer_reset(self, node_id: NodeId) -> None:
        """A connection from that peer was reset: its process may have failed."""
        self._raft.on_peer_reset(node_id)
        self._service.on_peer_reset(node_id)
        self._run_queue.schedule()

    def on_peer_sending(self, node_id: NodeId) -> None:
        """A part of a large message from that peer has arrived."""
        self._raft.on_peer_sending(node_id)
        if self._raft.has_effects:
            self._wake()

    def on_peer_stopping(self, node_id: NodeId) -> None:
        """The peer is about to stop, so leadership must not be transferred to it."""
        self._raft.on_peer_stopping(node_id)
        self._run_queue.schedule()

    def on_peer_started(self, node_id: NodeId) -> None:
        """The peer has connected to this member, so it is running."""
        self._raft.on_peer_started(node_id)
        self._service.on_peer_connected(node_id)

    def on_peer_unreachable(self, node_id: NodeId) -> None:
        """Messages to that peer were dropped."""
        self._raft.on_peer_unreachable(node_id)
        self._run_queue.schedule()

    def on_saved(self, ticket: int) -> None:
        """The journal (the log's writer thread) has made all saves up to the one numbered `ticket` durable."""
        if self._stopped:
            return
        try:
            self._replica.on_journal_saved(ticket)
        except BaseException as error:
            self.fail(error)

    def _on_snapshot_made(self, reader: SnapshotReader | None) -> None:
        if reader is None:
            self.leadership.on_snapshot_failed()
        else:
            self.leadership.on_snapshot_made()
        self._replica.on_snapshot_made(reader)

    def _on_snapshot_installed(self, meta: SnapshotMeta, ok: bool) -> None:
        self._replica.on_snapshot_installed(meta, ok=ok)

    def on_space(self, error: NoSpace | None) -> None:
        """The journal calls this with the error when its disk is full, and with None when it can save again."""
        self._waiting_for_space = error
        self._check_resources()

    def fail(self, error: BaseException) -> None:
        """Stop after a fatal error: this member does not vote or acknowledge anything from now on."""
        if self._stopped:
            return
        self._stopped = True
        if isinstance(error, MemoryError):
            error = Internal("there is no memory left, and a part of the state may be missing; start the member again")
        # Clients stay connected until the process exits. The state in memory may be wrong, so reads are refused.
        self._storage.refusal = error if isinstance(error, RaftKVError) else Internal("this member stops: see its log")
        # The error text may advise the operator to replace this member. That advice is not logged here, because the
        # member may still repair itself. If the repair fails, main.py prints the advice.
        cause = without_repair(error)
        log.critical("fatal, this member stops: %s", cause, exc_info=None if isinstance(error, RaftKVError) else error)
        if not self.failed.done():
            self.failed.set_result(error)

    def errors(self) -> list[str]:
        """The errors in this member's status: its own fatal error, and reports of members whose store has diverged."""
        fatal = self._storage.refusal if self._stopped else None
        return [f"{fatal.code}: {fatal.message}" for fatal in (fatal,) if fatal is not None] + self.divergence.errors()

    def _on_unhandled(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Handle an exception that an event loop callback did not catch.

        asyncio would only log it, but a broken invariant must stop the member.
        """
        error = fatal_error_of(context)
        if error is not None:
            self.fail(error)
        elif isinstance(context.get("exception"), MemoryError):
            if self._limiter.log_once_per(10, "memory"):
                log.error("closed a connection: there is no memory for what it sent")
        else:
            loop.default_exception_handler(context)

    # The work of one event loop iteration.

    def _turn(self) -> None:
        """Do the replica's pending work.

        Another call is scheduled if work is left, for example entries that became committed when the log was synced.
        """
        if self._stopped:
            return
        try:
            now_ms = monotonic_ms()
            self._replica.turn(now_ms)
            if self._raft.is_leader:
                self._announcer.after_turn(now_ms)
        except BaseException as error:
            self.fail(error)
            return
        if self._run_queue.due or self._raft.has_effects:
            self._loop.call_soon(self._turn)
        else:
            self._run_queue.is_awake = False

    def _announce_after(self, delay_ms: int) -> None:
        self._loop.call_later(delay_ms / 1000, self._announce_if_due)

    def _announce_if_due(self) -> None:
        self._announcer.on_timer(monotonic_ms())
        if self._raft.has_effects:
            self._wake()

    def _on_tick(self) -> None:
        now = self._loop.time()
        late = now - self._next_tick_at
        self._counters.loop_stall.observe(late)
        if late > 2 * self._tick_seconds:
            self._raft.on_ticks_missed(int(late / self._tick_seconds))
            if self._raft.has_effects:
                self._wake()
            # After a stall, read the sockets before the tick: they may hold heartbeats that prevent an election.
            self._next_tick_at = now
            self._loop.call_soon(self._loop.call_soon, self._tick)
            return
        self._tick()

    def _tick(self) -> None:
        if self._stopped:
            return
        self._next_tick_at += self._tick_seconds
        self._tick_handle = self._loop.call_at(self._next_tick_at, self._on_tick)
        self._ticks += 1
        try:
            self._storage.commit_if_due(self._journal.durable_index)
            if self._ticks % HOUSEKEEPING_TICKS == 0:
                # Housekeeping must run before the core's tick. Every tick may queue heartbeats, and log compaction is
                # skipped while the core has pending output.
                self._housekeeping()
            if self._ticks % MEMORY_TICKS == 0 and self._memory.check():
                self._check_resources()
            self._replica.compare_digests()
            if self.founding is None and self.may_elect():
                self._raft.tick()
            if self.leadership.measure(monotonic_ms(), time.process_time_ns() // 1_000_000):
                self._check_resources()  # A starved member gets too few ticks to wait for its housekeeping.
            self.leadership.tick()
            self._service.tick(monotonic_ms())
        except BaseException as error:
            self.fail(error)

    def _housekeeping(self) -> None:
        self._replica.compact_log()
        self._replica.release_snapshot()
        self._check_resources()
        self._check_quota()
        self.leadership.check_priorities(
            is_healthy=self._service.write_block is None and not self.leadership.stalled_seconds
        )
        self.divergence.report_changes()
        self.on_housekeeping()

    def _check_resources(self) -> None:
        """Refuse client writes when disk or memory runs short, so that room remains for elections and transfers."""
        full: RaftKVError | None = self._waiting_for_space or self._storage.full
        if full is None and not self._journal.has_space:
            full = NoSpace(
                f"there is no room for the next log file ({self._journal.refusal or 'disk full'}): "
                "free space on its disk"
            )
        if full is None and self._storage.lacks_room_for_snapshot:
            full = NoSpace("there is no room for the snapshot from the leader: free space on its disk")
        error = full or self._memory.shortage
        before, self._service.write_block = self._service.write_block, error
        if error is None and before is not None:
            log.warning("accepting writes again")
        elif error is not None and before is None:
            log.error("writes are refused: %s", error.message)
        oldest_save_seconds = self._journal.oldest_save_seconds()
        stall_seconds_max = self.leadership.slowness.stall_ms_max(self._fsync_stall_ms_max) / 1000
        self._check_catching_up(is_full=full is not None, is_stalled=oldest_save_seconds > stall_seconds_max)
        self.leadership.check_resources(
            oldest_save_seconds,
            stall_seconds_max,
            is_full=full is not None,
            is_short_of_memory=self._memory.shortage is not None,
        )

    def _check_catching_up(self, *, is_full: bool, is_stalled: bool) -> None:
        """Refuse reads while this member cannot save new entries, and so cannot catch up.

        A full disk does not block reads at once, because new entries still fit into the current log file for a while.
        """
        service, storage = self._service, self._storage
        waits_for_snapshot = storage.lacks_room_for_snapshot or (storage.is_replacing and storage.full is not None)
        before = service.read_block
        service.on_disk_checked(
            "full" if is_full else "stalled" if is_stalled else "",
            takes_entries=self._waiting_for_space is None and not is_stalled and not waits_for_snapshot,
        )
        if service.read_block is not None and before is None:
            log.warning("reads and watches are refused: %s", service.read_block.message)
        elif service.read_block is None and before is not None:
            log.warning("accepting reads again")

    def _check_quota(self) -> None:
        """Log changes of the quota alarm. Every member does so, because the alarm affects the whole cluster."""
        full = self._storage.store.full_members
        if full == self._over_quota:
            return
        self._over_quota = full
        if full:
            names = [str(row["name"]) for row in self._storage.store.members() if row["id"] in full]
            log.error(
                "the store is over its quota on %s: puts and grants are refused everywhere, reads and deletes go on; "
                "delete keys or raise quota_bytes; `raftkv doctor --usage` shows what uses the space",
                ", ".join(names) or full,
            )
        else:
            log.warning("the store is within its quota again: accepting writes")

    def _on_dropped_write(self, group: Group, error: RaftKVError) -> None:
        _log_dropped_write(group, error)
        if self._service.is_overload(group, error):
            self._counters.writes_shed += len(group.commands)
            self._counters.shed_at = time.monotonic()
            if self._limiter.log_once_per(60, "shed"):
                log.warning(
                    "overloaded: shedding writes, %d since the start; `raftkv doctor --usage` shows who writes",
                    self._counters.writes_shed,
                )

    # Changes of the Raft leader.

    def _on_leader_change(self, change: RoleChange) -> None:
        leader = self._service.leader_hint()
        if change.leader != NO_NODE and not change.keeps_leader:
            self._counters.leader_changes += 1
        log.info(
            "now %s in term %d, leader %s",
            change.role,
            change.term,
            leader["name"] or leader["id"] if leader else "unknown",
        )
        self.leadership.on_leader_change(change)


def _log_dropped_write(group: Group, error: RaftKVError) -> None:
    if log.isEnabledFor(logging.DEBUG):
        outcome = "the next leader may still commit it" if error.may_have_happened else "it was not proposed"
        log.debug(
            "dropped a write of %d commands: %s: %s (%s)", len(group.commands), error.code, error.message, outcome
        )
