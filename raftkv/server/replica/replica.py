"""One pass ("turn") of a member's main loop: the scheduled steps (`RunQueue`), then Raft's `Effects` (etcd's Ready).

Effects are executed in the order that Raft's safety needs: send, save, send what had to wait for the save, apply,
answer (raft/effects.py). Slow work runs behind the interfaces in ports.py and reports back by callback. So this file
runs unchanged in the daemon's event loop and in the simulator. Client requests are handled in service.py.
"""

from collections import deque
from functools import partial
from typing import Callable, Final, Protocol, Sequence

from raftkv.common.limits import Limits
from raftkv.common.units import Milliseconds
from raftkv.server.raft.effects import Effects, ReadReady, RoleChange, SendSnapshotChunk
from raftkv.server.raft.messages import Entry, InstallSnapshot, Message, SnapshotMeta
from raftkv.server.raft.node import Raft
from raftkv.server.replica.digests import Digests
from raftkv.server.replica.ports import Journal, Network, SnapshotReader, StateMachine
from raftkv.server.store.steps import WORK_PER_STEP
from raftkv.wire.commands import Answer

LEASES: Final = 1
WRITES: Final = 2
READ_ROUNDS: Final = 4
PORTIONS: Final = 8
WATCHES: Final = 16
APPLY: Final = 32  # This bit is set if committed entries remain for the next `Replica.turn` to apply.
ALL: Final = 63
REQUESTS: Final = LEASES | WRITES | READ_ROUNDS

DEFERRED_ENTRIES_MAX: Final = 32
DEFERRED_ENTRY_BYTES_MAX: Final = 1024


class RunQueue:
    """Records which steps have work in the next turn (one pass of the member's main loop). `due` has a bit per step.

    Code that creates work for a step, or unblocks it, schedules that step. Steps are never polled for work.
    `Replica.turn` carries out the scheduled steps in this order:

        LEASES      propose checkpoints of the leases' remaining TTLs, and request a ReadIndex round before leases
                    expire. This step is first, because its commands go to the front of the write queue
        WRITES      propose the queued writes as log entries
        READ_ROUNDS start a ReadIndex round, and answer the reads and lease requests whose read index is applied
        PORTIONS    continue reads that have large answers, and continue measuring the usage of a new role quota
        WATCHES     start watches, deliver events
        then        execute the Raft core's effects (send, save, apply, answer), and finally sync the journal

    Applying entries may allow the leader to propose another entry, or a ReadIndex round to start. So a turn runs the
    steps a second time if they were scheduled meanwhile. Each tick schedules all steps, so that work which only waits
    for time to pass continues, for example after a refused proposal.
    """

    __slots__ = ("due", "is_awake", "turn", "wake")

    def __init__(self) -> None:
        self.due = 0
        self.is_awake = False  # True while a call of `Replica.turn` is scheduled or running.
        self.wake: Callable[[], None] = lambda: None  # Asks the event loop to call `Replica.turn` soon.
        # Calls `Replica.turn` at once. The caller must set `is_awake` first.
        self.turn: Callable[[], None] | None = None

    def schedule(self, steps: int = ALL) -> None:
        """Schedule `steps` (a bit mask of LEASES, WRITES, ...) for the next `Replica.turn`.

        By default all steps are scheduled. That is for events that may unblock any step: a slow client resumes reading
        its answers, the disk has free space again, or the Raft role has changed.
        """
        if not self.is_awake:
            self.wake()
        self.due |= steps


class ReplicaListener(Protocol):
    """The part of a member that handles client requests (service.py). `Replica` reports results to it."""

    run_queue: RunQueue

    @property
    def waits_for_apply(self) -> bool: ...

    def step(self, now_ms: Milliseconds) -> None: ...

    def on_applied(self, entry: Entry, answers: Sequence[Sequence[Answer]]) -> None: ...

    def on_reads_ready(self, ready: Sequence[ReadReady]) -> None: ...

    def on_reads_failed(self, contexts: Sequence[int]) -> None: ...

    def on_role_change(self, change: RoleChange) -> None: ...


class Replica:
    """Drives a Raft core with a journal, a network and a state machine. It is not thread-safe, and never blocks.

    The input methods (`receive`, `on_*`) schedule a call of `turn` if there is work. Code that calls `raft` directly
    must schedule that call itself.
    """

    __slots__ = (
        "_applies_in_parts",
        "_apply_budget_bytes",
        "_backlog",
        "_compacted_index",
        "_defers_apply",
        "_has_steps",
        "_installing",
        "_journal",
        "_limits",
        "_listener",
        "_making_snapshot",
        "_must_sync",
        "_network",
        "_run_queue",
        "_snapshot",
        "_unsaved",
        "_work_left",
        "digests",
        "raft",
        "snapshot_bytes_received",
        "snapshot_bytes_sent",
        "state_machine",
    )

    def __init__(
        self,
        *,
        raft: Raft,
        journal: Journal,
        network: Network,
        state_machine: StateMachine,
        limits: Limits,
        listener: ReplicaListener,
        apply_budget_bytes: int = 64 * 1024,
    ) -> None:
        self.raft = raft
        self.state_machine = state_machine
        self._journal = journal
        self._network = network
        self._limits = limits
        self._listener = listener
        self._run_queue = listener.run_queue
        # Only this many bytes are applied at a time, so that a follower that is catching up does not block the loop.
        self._apply_budget_bytes = apply_budget_bytes
        # Small entries can be expensive, too. This much work (store/steps.py) is left until requests are served again.
        self._work_left = 0
        self._applies_in_parts = False  # True while the first entry of the backlog is partly applied.
        self._defers_apply = False  # True while applying the backlog is deferred, see `_may_defer_apply`.
        self._has_steps = False  # True if the running call of `turn` began with work scheduled in the RunQueue.
        self._backlog: deque[Entry] = deque()  # Entries that are committed but not applied.
        # For each pending save: its number in the journal (ticket), its id in the Raft core, and the messages to send
        # once it is durable.
        self._unsaved: deque[tuple[int, int, list[Message]]] = deque()
        self._must_sync = False  # True if there were saves since the last sync.
        # The snapshot that the Raft core may send to followers. It stays open while they may need it.
        self._snapshot: SnapshotReader | None = None
        self._making_snapshot = False
        self._installing: SnapshotMeta | None = None
        self._compacted_index = raft.log.start_index
        self.digests = Digests(limits.digests_kept_max, state_machine.store.applied_index, state_machine.store.digest)
        self.snapshot_bytes_sent = 0  # This total includes retransmitted chunks.
        self.snapshot_bytes_received = 0

    # Events from the network, the journal and the state machine.

    def receive(self, messages: Sequence[Message]) -> None:
        """Pass messages from peers to the Raft core, in the order of arrival."""
        step = self.raft.step
        for message in messages:
            step(message)
        if self.raft.has_effects and not self._run_queue.is_awake:
            self._run_queue.wake()

    def on_journal_saved(self, ticket: int) -> None:
        """All saves up to `ticket` are durable: send the messages that had to wait for them."""
        unsaved = self._unsaved
        waiting: list[Message] = []
        save_ids: list[int] = []
        while unsaved and unsaved[0][0] <= ticket:
            _, save_id, messages = unsaved.popleft()
            waiting += messages
            save_ids.append(save_id)
        if waiting:
            self._network.send(waiting)
        for save_id in save_ids:
            self.raft.on_saved(save_id)
        if self.raft.has_effects and not self._run_queue.is_awake:
            self._run_queue.wake()

    def on_snapshot_made(self, reader: SnapshotReader | None) -> None:
        """The state machine has made the requested snapshot, or failed (None)."""
        assert self._making_snapshot, "only one snapshot is made at a time"
        self._making_snapshot = False
        if reader is None:
            self.raft.withdraw_snapshot()  # The Raft core requests a snapshot again if a follower still needs one.
        else:
            self._close_snapshot()
            self._snapshot = reader
            self.raft.offer_snapshot(reader.meta)
        self._run_queue.wake()

    def on_snapshot_installed(self, meta: SnapshotMeta, *, ok: bool) -> None:
        """The state machine has installed the received snapshot, or refused it and is unchanged."""
        assert self._installing is not None, "an installation was begun"
        self._installing = None
        if ok:
            assert self.state_machine.store.applied_index == meta.index, "the store is at the snapshot's index"
            while self._backlog and self._backlog[0].index <= meta.index:
                self._backlog.popleft()
            self.digests.restart(meta.index, self.state_machine.store.digest)
            self.raft.report_digest(0, 0)  # Clear any unsent digest report, because it describes the old store.
        self.raft.on_snapshot_installed(meta, ok)
        self._run_queue.schedule()

    # The work that the main loop drives: Raft's effects, digest checks and log compaction.

    @property
    def unsaved(self) -> int:
        """The number of writes to the journal that are not durable yet."""
        return len(self._unsaved)

    def turn(self, now_ms: Milliseconds) -> None:
        """Make one pass of the main loop: run the work scheduled in RunQueue, then the Raft core's effects.

        Writes and reads that this completes are answered before it returns.
        """
        self._has_steps = bool(self._run_queue.due)
        if self._has_steps:
            self._defers_apply = False
        # A second iteration is needed if applying entries has unblocked the next proposal or ReadIndex round.
        for _ in range(2):
            self._listener.step(now_ms)
            self._work_left = WORK_PER_STEP
            self._carry_out_all()
            if self._backlog and not self._defers_apply:
                self._apply_backlog()
                # Applying may give the Raft core more work. For example, once a new member's record is applied, the
                # leader proposes the configuration that adds the member.
                self._carry_out_all()
            if not self._run_queue.due & REQUESTS:
                break
        if self._must_sync:
            # The sync comes last, so that one sync covers all saves of this pass and overlaps with the followers'
            # saves.
            self._sync()

    def compare_digests(self) -> None:
        """Exchange and compare digests, the running hashes of the applied changes. Call it before each `Raft.tick`.

        Raises Diverged: then this member must stop at once.
        """
        raft, digests = self.raft, self.digests
        if raft.is_leader:
            agreed = digests.agreed_digest(raft.term, raft.node_id, raft.configuration)
            if agreed is not None:
                raft.announce_digest(*agreed)
        elif raft.wants_digest:
            raft.report_digest(*digests.next_report())
        digests.check()

    def compact_log(self) -> None:
        """Delete log entries that are durable in the state machine and not kept for slow followers."""
        raft, limits = self.raft, self._limits
        if raft.has_effects:
            return  # The Raft core may have reset its log to a snapshot. That must be saved before compacting.
        if self._making_snapshot and raft.log.held_bytes <= limits.log_held_bytes_max:
            return  # A follower that gets the snapshot being made will need the entries after it, so keep them.
        index = raft.compactable_index(
            retained_entries_max=limits.log_retained_entries_max, retained_bytes_max=limits.log_retained_bytes_max
        )
        index = min(index, self.state_machine.durable_applied_index)
        if index > raft.log.start_index:
            raft.compact(index)
        if raft.log.start_index > self._compacted_index:
            self._compacted_index = raft.log.start_index
            self._journal.compact(raft.log.start_index, raft.log.start_term)

    def release_snapshot(self) -> None:
        """Close the snapshot that was made for followers, unless it is being sent to one."""
        if self._snapshot is not None and not self.raft.snapshot_in_use:
            self.raft.withdraw_snapshot()
            self._close_snapshot()

    # Executing the Raft core's effects (send, save, apply, answer) in the order that safety needs.

    def _carry_out_all(self) -> None:
        while self.raft.has_effects:
            self._carry_out(self.raft.take_effects())

    def _carry_out(self, effects: Effects) -> None:
        if effects.send_now:
            self._network.send(effects.send_now)
        if effects.save_id:
            self._save(effects)
            if effects.entries and not self.raft.is_leader:
                # A follower syncs before it applies, because the leader is waiting for the acknowledgement and nobody
                # is waiting for the apply.
                self._sync()
        if effects.received_chunks:
            self._store_chunks(effects.received_chunks)
        if effects.snapshot_chunks:
            self._send_chunks(effects.snapshot_chunks)
        if effects.need_snapshot and not self._making_snapshot:
            self._making_snapshot = True
            # The snapshot needs the configuration as of its own index. The latest one in the log may be newer.
            configuration = self.raft.history.at(self.state_machine.durable_applied_index)
            self.state_machine.begin_snapshot(configuration)
        if effects.committed:
            self._backlog.extend(effects.committed)
            self._defers_apply = not self.raft.is_leader and self._may_defer_apply(effects)
            if not self._defers_apply:
                self._apply_backlog()
        if effects.reads:
            self._listener.on_reads_ready(effects.reads)
        if effects.reads_failed:
            self._listener.on_reads_failed(effects.reads_failed)
        if effects.digests and self.raft.is_leader:
            self.digests.start_term(self.raft.term)
        for reported in effects.digests:
            self.digests.on_peer_digest(reported)
        if effects.role_change is not None:
            # The role change is reported last, because it may fail pending writes. The writes that were just committed
            # must be answered first.
            self._listener.on_role_change(effects.role_change)

    def _save(self, effects: Effects) -> None:
        nothing_to_write = effects.hard_state is None and not effects.entries and effects.restored is None
        if nothing_to_write and not self._unsaved:
            # Everything saved so far is durable already, so the messages need not wait.
            if effects.send_after_save:
                self._network.send(effects.send_after_save)
            self.raft.on_saved(effects.save_id)
            return
        ticket = self._journal.save(effects.hard_state, effects.entries, effects.restored)
        self._unsaved.append((ticket, effects.save_id, effects.send_after_save))
        self._must_sync = True

    def _sync(self) -> None:
        self._must_sync = False
        self._journal.sync()

    def _may_defer_apply(self, effects: Effects) -> bool:
        """Whether a follower may collect small entries that arrive one by one, to apply them together.

        It may if none of its clients waits for them. Applying each entry at once is slower, and competes for the CPU
        with a leader on the same machine that is answering the client. Deferred entries are applied on the next tick
        or request, or when the leader advances the commit index without sending a new entry.
        """
        return (
            len(effects.entries) == len(effects.committed) == 1
            and len(effects.committed[0].data) <= DEFERRED_ENTRY_BYTES_MAX
            and len(self._backlog) <= DEFERRED_ENTRIES_MAX
            and not (self._has_steps or self._listener.waits_for_apply)
        )

    def _apply_backlog(self) -> None:
        """Apply committed entries, up to `apply_budget_bytes` per call, and until `_work_left` is used up.

        Applying pauses while a snapshot is being installed, or while the store has too much data that is not on disk
        yet. The main loop is woken when either condition clears. A large entry is applied in parts, one per call, so
        that heartbeats are sent and received in between.
        """
        if self._installing is not None:
            return
        backlog, store, budget = self._backlog, self.state_machine.store, self._apply_budget_bytes
        while backlog and store.has_room:
            if budget <= 0 or self._work_left <= 0:
                self._run_queue.schedule(APPLY)
                return
            entry = backlog[0]
            assert entry.index == store.applied_index + 1, "entries are applied in order, once (3.5)"
            # Clients wait only at the member that has proposed the entry, and only while it leads.
            answers = store.apply_step(entry, self.raft.is_leader and entry.term == self.raft.term)
            self._work_left -= store.step_work
            if answers is None:
                self._applies_in_parts = True
                self._work_left = 0
                self._run_queue.schedule(APPLY)
                return
            backlog.popleft()
            self.digests.note(entry.index, store.digest)
            budget -= len(entry.data) + 64
            self._listener.on_applied(entry, answers)
            if self._applies_in_parts:
                self._applies_in_parts = False
                self._run_queue.schedule()  # Reads and watches were blocked until the whole entry was applied.
                self._work_left = 0  # They run first, because the next entry may block them again.

    # Sending and receiving snapshots.

    def _send_chunks(self, wanted: Sequence[SendSnapshotChunk]) -> None:
        reader = self._snapshot
        for chunk in wanted:
            if reader is None or reader.meta.snapshot_id != chunk.snapshot.snapshot_id:
                continue  # This chunk's snapshot is no longer open. The Raft core will ask for a new one.
            reader.fetch(chunk.offset, chunk.size_max, partial(self._send_chunk, chunk))

    def _send_chunk(self, chunk: SendSnapshotChunk, data: bytes) -> None:
        done = chunk.offset + len(data) >= chunk.snapshot.size_bytes
        self.snapshot_bytes_sent += len(data)
        self._network.send(
            [InstallSnapshot(chunk.term, self.raft.node_id, chunk.target, chunk.snapshot, chunk.offset, data, done)]
        )

    def _store_chunks(self, chunks: Sequence[InstallSnapshot]) -> None:
        for message in chunks:
            if self._installing is not None:
                continue  # The chunk is a duplicate from the snapshot that is being installed.
            meta = message.snapshot
            self.snapshot_bytes_received += len(message.data)
            next_offset = self.state_machine.receive_chunk(meta, message.offset, message.data)
            assert 0 <= next_offset <= meta.size_bytes, "the next offset is within the snapshot"
            self.raft.on_chunk_stored(message, next_offset)
            if next_offset == meta.size_bytes:
                self._installing = meta
                self.state_machine.begin_install(meta)

    def _close_snapshot(self) -> None:
        if self._snapshot is not None:
            self._snapshot.close()
            self._snapshot = None
