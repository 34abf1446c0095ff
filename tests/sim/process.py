"""One run of a member's process: the counterpart of server/member/loop.py and of the setup in server/member/member.py.

As there, inputs only record what happened, and one pump per turn acts on all of it. A turn may take time
(knobs.turn_us); what arrives meanwhile is one batch. Errors that are fatal in the daemon end the process here, too. A
broken invariant ends the seed instead, because that is what the simulator looks for.
"""

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raftkv.common.limits import Limits
from raftkv.common.units import Milliseconds, NodeId
from raftkv.errors import DiskFailure, Diverged, NoSpace, RaftKVError, TransferRefused
from raftkv.server.member.startup import open_state
from raftkv.server.raft.config import RaftConfig
from raftkv.server.raft.effects import RoleChange
from raftkv.server.raft.messages import AppendEntries, Message, SnapshotMeta
from raftkv.server.raft.node import Raft
from raftkv.server.replica.announcer import CommitAnnouncer
from raftkv.server.replica.leader_transfer import LeaderPriorityPolicy, UnhealthyLeaderPolicy
from raftkv.server.replica.ports import SnapshotReader
from raftkv.server.replica.replica import Replica
from raftkv.server.replica.service import LEADER, Service
from raftkv.server.replica.slowness import Slowness
from raftkv.server.replica.system_proposals import BootstrapRecord
from raftkv.wire.settings import settings_of
from tests.sim import trace
from tests.sim.client_port import ClientPort

from .journal import SimJournal
from .storage import SimStorage

if TYPE_CHECKING:
    from .machine import Machine

HOUSEKEEPING_TICKS = 20
FSYNC_STALL_MS_MAX = 2_000
SHUTDOWN_GRACE_US = 3_000_000


class Process:
    """A running member. Raises what a start of the daemon raises."""

    def __init__(self, machine: "Machine") -> None:
        world = machine.world
        knobs = world.knobs
        self.world = world
        self.machine = machine
        self.knobs = knobs
        self.alive = True
        self._random = world.stream(f"process {machine.node_id} {machine.lives}")
        files = machine.read_log()
        self.storage = SimStorage(self)
        initial = world.configuration_known_by(machine.node_id)
        wal, recovered, saved = open_state(
            files, machine.identity, self.storage.store, initial, knobs.limits, may_repair=True
        )
        machine.lacks_store = saved.lacks_store
        world.checks.on_start(machine.observed, recovered, saved, self.storage.store)
        self.raft = Raft(self._raft_config(), saved, self._random.randint)
        self.state = self.raft  # read by the checks after every event
        self.journal = SimJournal(self, wal, self.raft.log.last_index)
        self.service = self._new_service()
        self._announcer = CommitAnnouncer(self.raft, self._announce_after)
        self.replica = Replica(
            raft=self.raft,
            journal=self.journal,
            network=self,
            state_machine=self.storage,
            limits=self._replica_limits(),
            listener=self.service,
            apply_budget_bytes=knobs.apply_budget_bytes,
        )
        self.client_port = ClientPort(self)
        self.service.on_leader_change = self._on_leader_change
        self._waiting_for_space: NoSpace | None = None
        self.slowness = Slowness(self.raft, self._probe)
        self._unhealthy_leader = UnhealthyLeaderPolicy(self.raft)
        self._leader_priority = LeaderPriorityPolicy(self.raft)
        self._ticks = self._tick_due_us = 0
        self._busy_until_us = 0
        self._pump_scheduled = False
        self._shutdown_deadline_us: int | None = None
        self._told = (self.raft.commit_index, self.raft.log.durable_index, self.raft.log.start_index)
        self._tick_us = machine.clock.virtual_us(knobs.tick_ms * 1000)

    def start(self) -> None:
        """Begin to tick. The links to the others are open."""
        self.world.after(int(self._random.random() * self._tick_us), self._on_tick)
        self.raft.on_peer_connected()
        self.turn()

    def _raft_config(self) -> RaftConfig:
        knobs, machine = self.knobs, self.machine
        return RaftConfig(
            node_id=machine.node_id,
            heartbeat_ticks=knobs.heartbeat_ticks,
            election_timeout_ticks=knobs.election_timeout_ticks,
            tick_ms=knobs.tick_ms,
            pre_vote=knobs.pre_vote,
            check_quorum=knobs.check_quorum,
            fast_failover=knobs.fast_failover,
            lease_reads=knobs.lease_reads,
            snapshot_bytes_per_tick=knobs.snapshot_bytes_per_tick,
            clock_ms=self.now_ms,
            limits=knobs.limits,
        )

    def _replica_limits(self) -> Limits:
        limits = self.knobs.limits
        if self.knobs.long_logs and self.machine.node_id % 2 == 0:
            all_of_it = 1 << 40
            limits = replace(
                limits,
                log_retained_entries_max=all_of_it,
                log_retained_bytes_max=all_of_it,
                log_held_bytes_max=all_of_it,
            )
        return limits

    def _new_service(self) -> Service:
        world, machine = self.world, self.machine
        record = [machine.node_id, machine.name, machine.incarnation, machine.address, machine.peer_address]
        record.append(self.knobs.version)
        record.append(machine.node_id % 3 if self.knobs.priorities else 0)
        service = Service(
            raft=self.raft,
            state_machine=self.storage,
            forwarder=self,
            limits=self.knobs.limits,
            bootstrap=BootstrapRecord(
                self._random.getrandbits(62) or 1, world.CLUSTER_NAME, world.founders(), settings_of(self.knobs.limits)
            ),
            own_record=lambda: record,
            first_read_context=self._random.getrandbits(48) or 1,
            draw_id=world.draw_member_id,
            answer_limits=self.knobs.answer_limits,
        )
        if self.knobs.answer_limits is not None:
            service.hold_back_large_answers(lambda: self.now_ms() % 1_000 >= 100)
        return service

    def now_ms(self) -> Milliseconds:
        """The machine's monotonic clock."""
        return self.machine.clock.now_ms(self.world.now_us)

    # replica.ports.Network and replica.forwarding.Forwarder.

    def send(self, messages: Any) -> None:
        self.world.network.send(self.machine.node_id, messages)

    def forward(self, request_id: int, target: NodeId, payload: bytes) -> bool:
        self._carry(target, "on_forward", request_id, self.machine.node_id, payload)
        return True

    def answer(self, request_id: int, target: NodeId, payload: bytes) -> None:
        self._carry(target, "on_forward_answer", request_id, payload)

    def _probe(self, target: NodeId, payload: bytes) -> None:
        self._carry(target, "on_probe", self.machine.node_id, payload)

    def _carry(self, target: NodeId, method: str, *arguments: Any) -> None:
        machine = self.world.machines.get(target)
        if machine is not None:
            self.world.network.post(self.machine.node_id, target, machine.receive, method, arguments)

    # Events.

    def on_message(self, message: Message) -> None:
        """A peer's message."""
        if not self.alive:
            return
        too_much = self.journal.pending_bytes > self.knobs.limits.pending_writes_bytes_max
        if not (too_much and type(message) is AppendEntries):
            self.raft.step(message)
        self.turn()

    def on_forward(self, request_id: int, source: NodeId, payload: bytes) -> None:
        self.service.on_forward(request_id, source, payload)
        self.turn()

    def on_forward_answer(self, request_id: int, payload: bytes) -> None:
        self.service.on_forward_answer(request_id, payload)
        self.turn()

    def on_probe(self, source: NodeId, payload: bytes) -> None:
        self.slowness.on_probe(source, payload, self.now_ms())

    def on_peer_reset(self, node_id: NodeId) -> None:
        """An established connection from that peer broke."""
        self.raft.on_peer_reset(node_id)
        self.service.on_peer_reset(node_id)
        self.raft.on_peer_unreachable(node_id)
        self.service.on_peer_connected(node_id)  # the simulated network needs no time to connect again
        self.turn()

    def on_peer_sending(self, node_id: NodeId) -> None:
        self.raft.on_peer_sending(node_id)
        if self.raft.has_effects:
            self.turn()

    def on_saved(self, ticket: int) -> None:
        self.replica.on_journal_saved(ticket)
        self.turn()

    def on_space(self, error: NoSpace | None) -> None:
        self._waiting_for_space = error
        self._check_space()
        if self._hears_of_its_end():
            self.machine.retire()

    def on_snapshot_made(self, reader: SnapshotReader | None) -> None:
        if reader is None:
            self._unhealthy_leader.on_snapshot_failed(self.now_ms())
        else:
            self._unhealthy_leader.on_snapshot_made()
        self.replica.on_snapshot_made(reader)
        self.turn()

    def on_snapshot_installed(self, meta: SnapshotMeta, *, ok: bool) -> None:
        self.replica.on_snapshot_installed(meta, ok=ok)
        self.turn()

    def fail(self, error: RaftKVError) -> None:
        """The disk broke a promise: the process ends, as the daemon does."""
        self.world.tell(f"{self.machine.name} stops: {error.code}: {error.message}")
        self.machine.kill()

    # The turn.

    def turn(self) -> None:
        """Act on what has come, now or when the turn under way is over."""
        if not self.alive or self._pump_scheduled:
            return
        if self.knobs.turn_us and self.world.now_us < self._busy_until_us:
            self._schedule_pump(self._busy_until_us - self.world.now_us)
        else:
            self._pump()

    def stall(self, stall_us: int) -> None:
        """The turn under way takes this much longer."""
        self._busy_until_us = self.world.now_us + stall_us

    def _schedule_pump(self, delay_us: int) -> None:
        self._pump_scheduled = True
        self.world.after(delay_us, self.machine.input, (self, self._pump_later))

    def _pump_later(self) -> None:
        self._pump_scheduled = False
        self._pump()

    def _pump(self) -> None:
        revision = self.storage.store.revision
        self.replica.turn(self.now_ms())
        writes_us = self.knobs.write_us * (self.storage.store.revision - revision)
        self.machine.cpu_us += writes_us
        if self.raft.is_leader:
            self._announcer.after_turn(self.now_ms())
        if self.storage.wants_commit:
            self.storage.commit_if_due(self.journal.durable_index)
        self._busy_until_us = self.world.now_us + self.knobs.turn_us + writes_us
        if self.service.run_queue.due and not self._pump_scheduled and self.alive:
            self._schedule_pump(max(self.knobs.turn_us + writes_us, 10))
        if self.world.story is not None:
            self._tell_progress()
        self.world.checks.after_event(self)

    def _announce_after(self, delay_ms: Milliseconds) -> None:
        delay_us = self.machine.clock.virtual_us(delay_ms * 1000)
        self.world.after(delay_us, self.machine.input, (self, self._announce_if_due))

    def _announce_if_due(self) -> None:
        self._announcer.on_timer(self.now_ms())
        if self.raft.has_effects:
            self.turn()

    def _tell_progress(self) -> None:
        """Before the checks, so that a violation stands below what led to it."""
        raft = self.raft
        told, self._told = self._told, (raft.commit_index, raft.log.durable_index, raft.log.start_index)
        if self._told != told:
            start = f"{raft.log.start_index + 1}" if raft.log.last_index > raft.log.start_index else "nothing"
            self.world.tell(
                f"{self.machine.name} holds {start} to {raft.log.last_index}/{raft.log.last_term}, durable to "
                f"{raft.log.durable_index}, commit {raft.commit_index}, applied {self.storage.store.applied_index}"
            )

    def _on_tick(self) -> None:
        if not self.alive:
            return
        if self.machine.paused:
            self.machine.ticks_late = True  # the inbox is drained first, then comes one tick
            self._tick_due_us = self.world.now_us
            return
        self.tick()

    def tick_late(self) -> None:
        """The tick that was due during a pause."""
        missed = (self.world.now_us - self._tick_due_us) // self._tick_us
        if missed >= 2:
            self.raft.on_ticks_missed(missed)
        self.tick()

    def tick(self) -> None:
        """One tick of the loop, and the next one scheduled."""
        self._tick_us = self.machine.clock.virtual_us(self.knobs.tick_ms * 1000)
        self.world.after(self._tick_us, self._on_tick)
        self._ticks += 1
        if self.knobs.commits_at_each_tick:
            self.storage.commit_if_due(self.journal.durable_index)
        if self._ticks % HOUSEKEEPING_TICKS == 0:
            self._housekeeping()
        try:
            self.replica.compare_digests()
        except Diverged as error:
            # No store should diverge here, so either one did, or the comparison is wrong.
            self.world.checks.violate(f"{self.machine.name} stops as diverged (5.3): {error.message}")
        self.raft.tick()
        if self.slowness.tick(self.now_ms(), self.machine.cpu_us // 1000):
            self._unhealthy_leader.on_measured(self.now_ms(), self.slowness.reports())
            self._check_space()
        self.service.tick(self.now_ms())
        if self._shutdown_deadline_us is not None:
            self._watch_shutdown()
        self.turn()

    def _housekeeping(self) -> None:
        self.storage.commit_if_due(self.journal.durable_index)
        self.replica.compact_log()
        self.replica.release_snapshot()
        self._check_space()
        self.machine.damage.note_progress(self)

    def _check_space(self) -> None:
        error = self._waiting_for_space or self.storage.full
        if error is None and not self.journal.has_space:
            error = NoSpace("the disk has no room for the next segment of the log")
        self.service.write_block = error
        is_stalled = self.journal.oldest_save_us > 1000 * self.slowness.stall_ms_max(FSYNC_STALL_MS_MAX)
        self.service.on_disk_checked(
            "full" if error is not None else "stalled" if is_stalled else "",
            takes_entries=self._waiting_for_space is None and not is_stalled,
        )
        reason = self._unhealthy_leader.reason(self.now_ms(), is_full=error is not None, is_stalled=is_stalled)
        try:
            if self._unhealthy_leader.transfer_if_unhealthy(self.now_ms(), reason):
                self.world.tell(f"{self.machine.name} hands over: {reason}")
                self.turn()
        except TransferRefused as refusal:
            self.world.tell(f"{self.machine.name} cannot hand over although {reason}: {refusal.message}")
        priorities = {member["id"]: member["priority"] for member in self.storage.store.members()}
        priorities = self.slowness.without_suspects(priorities)
        preferred = self._leader_priority.transfer_to_preferred(self.now_ms(), priorities, is_healthy=not reason)
        if preferred is not None:
            self.world.tell(f"{self.machine.name} hands over to {preferred}, which is preferred")
            self.turn()

    def _hears_of_its_end(self) -> bool:
        """From its own log, or from any member that it tries to connect with and that has applied it."""
        me, network = self.machine.node_id, self.world.network
        return self.storage.store.is_removed(me) or any(
            other.process is not None
            and other.process.storage.store.is_removed(me)
            and not (network.is_cut(me, other.node_id) or network.is_cut(other.node_id, me))
            for other in (self.world.machines.values() if self.knobs.spares else ())
        )

    # Leadership.

    def transfer(self, target: NodeId | None) -> None:
        """An operator moves the leader."""
        try:
            self.raft.transfer_leadership(target)
        except TransferRefused as refusal:
            self.world.tell(f"{self.machine.name} refuses to hand over: {refusal.message}")
        self.turn()

    def _hand_over(self, reason: str) -> None:
        if self.raft.role != LEADER:
            return
        self.world.tell(f"{self.machine.name} hands over: {reason}")
        self.transfer(None)

    def _on_leader_change(self, change: RoleChange) -> None:
        self.world.tell(
            f"{self.machine.name} is {change.role} in term {change.term}, leader {trace.member(change.leader)}"
        )

    # SIGTERM.

    def begin_shutdown(self) -> None:
        """Hand over, finish what is in flight, close."""
        if self._shutdown_deadline_us is None:
            self._shutdown_deadline_us = self.world.now_us + SHUTDOWN_GRACE_US
            self._hand_over("it shuts down")

    def _watch_shutdown(self) -> None:
        assert self._shutdown_deadline_us is not None, "it shuts down"
        is_late = self.world.now_us >= self._shutdown_deadline_us
        if self.raft.role == LEADER and self.raft.is_transferring and not is_late:
            return
        self.service.begin_shutdown()
        if not is_late and not (self.service.is_idle and self.journal.is_idle):
            return
        self.machine.close_in_order()

    def close_log(self) -> None:
        """The end of an orderly shutdown."""
        try:
            self.journal.write_batch()
            self.journal.wal.close()
        except DiskFailure as error:
            self.world.tell(f"{self.machine.name} closes with {error.code}")
