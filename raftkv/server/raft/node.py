"""class Raft: the interface of the consensus core. Inputs go in one by one; one `Effects` per batch says what to do.

The rules are in the files named after the parts of Raft. Here are only the table of message handlers, the order of work
in a tick, and how a batch is put together. Sans-IO: no clock, no randomness, no sockets, no disks.
"""

from typing import Any, Callable, Collection, Final

from raftkv.common.units import NO_NODE, Index, Milliseconds, NodeId, Term
from raftkv.errors import InvalidRequest, NotLeader
from raftkv.server.raft import changes, configurations, election, reads, replication, snapshot, transfer
from raftkv.server.raft.config import RaftConfig, SavedState
from raftkv.server.raft.effects import Effects, RoleChange
from raftkv.server.raft.messages import (
    ENTRY_CONFIGURATION,
    AppendEntries,
    AppendEntriesResponse,
    Entry,
    HardState,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    InstallSnapshotResponse,
    Message,
    ReadIndex,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
    SnapshotMeta,
    TimeoutNow,
)
from raftkv.server.raft.progress import ProgressView
from raftkv.server.raft.state import CANDIDATE, FOLLOWER, State


def _on_timeout_now(state: State, message: TimeoutNow) -> None:
    """The leader wants this member to take over (3.10)."""
    if state.is_stopping:
        return  # The leader learns that this member is stopping and chooses another target.
    can_lead = state.is_voter(state.node_id) and not state.lacks_store and not state.lacks_before
    if state.role == FOLLOWER and state.leader == message.source and can_lead:
        text = "%(peer)s transfers leadership to this member in term %(term)d"
        state.trace(text, peer=message.source, term=state.term)
        election.campaign(state, transfer=True)


HANDLERS: Final[dict[type, Callable[[State, Any], None]]] = {
    RequestVote: election.on_request_vote,
    RequestVoteResponse: election.on_request_vote_response,
    AppendEntries: replication.on_append_entries,
    AppendEntriesResponse: replication.on_append_entries_response,
    Heartbeat: replication.on_heartbeat,
    HeartbeatResponse: replication.on_heartbeat_response,
    InstallSnapshot: snapshot.on_install_snapshot,
    InstallSnapshotResponse: snapshot.on_install_snapshot_response,
    TimeoutNow: _on_timeout_now,
    ReadIndex: reads.on_read_index,
    ReadIndexResponse: reads.on_read_index_response,
}


class Raft(State):
    """One member's consensus core.

    Give it inputs, then call `take_effects` once per batch and do what it says, in the order that effects.py fixes. Not
    thread-safe. A broken invariant raises AssertionError; the member must then stop.
    """

    __slots__ = ("_seen", "_shown")

    def __init__(self, config: RaftConfig, saved: SavedState, draw_ticks: Callable[[int, int], int]) -> None:
        """Start as a follower from the saved state. `draw_ticks(low, high)` returns a random int in [low, high]."""
        super().__init__(config, saved, draw_ticks)
        self._shown = (self.shown_role, self.term, self.leader)
        self._seen = (self.role, self.term, self.leader, self.configuration)

    # The calls with which the caller drives this node.

    def step(self, message: Message) -> None:
        """Process a message from a peer. Messages for other members are dropped."""
        if message.target != self.node_id or message.source == self.node_id:
            return
        self.received_tick[message.source] = self.ticks
        if message.term == self.term or election.check_term(self, message):
            HANDLERS[type(message)](self, message)

    def tick(self) -> None:
        """Advance the core's time by one tick. The caller does this every `RaftConfig.tick_ms` milliseconds."""
        self.ticks += 1
        _time_saves(self)
        if self.is_leader:
            _tick_leader(self)
        else:
            reads.tick_follower(self)
            election.tick(self)

    def on_ticks_missed(self, count: int) -> None:
        """The caller was too busy for `count` ticks. They count towards a leader's next heartbeat, and no timeout.

        The followers' election timers kept running. So a leader that counted only the ticks it gets would lose its
        leadership in a series of stalls that are each far shorter than an election timeout. A leader that is known to
        be slow does not get this help, so the followers can replace it if its transfer fails.
        """
        if self.is_leader and not self.is_slow:
            _advance_heartbeat(self, count)

    def announce_commit(self) -> None:
        """If this member leads, send a new commit index now, and not with the next entry or tick."""
        if self.is_leader:
            replication.announce_commit(self)

    def propose(self, kind: int, data: bytes) -> tuple[Index, Term]:
        """Append an entry and return its index and term.

        The proposal has succeeded once `Effects.committed` contains an entry with this index and this term.

        Raises NotLeader (also while leadership is being transferred), and InvalidRequest for a configuration while an
        earlier one is not committed, or before this leader has committed anything (4.1).
        """
        if not self.is_leader:
            raise NotLeader
        if self.transfer is not None:
            raise NotLeader(f"leadership is being transferred to member {self.config.name_of(self.transfer.target)}")
        if kind == ENTRY_CONFIGURATION and (self.configuration_index > self.commit_index or not self.committed_in_term):
            raise InvalidRequest("another configuration change is not finished")
        entry = replication.append(self, kind, data)
        return entry.index, entry.term

    def check_change(self, change: changes.Change, *, force: bool = False) -> None:
        """Raise what propose_change would raise now."""
        changes.check(self, change, force=force)

    def propose_change(self, change: changes.Change, *, force: bool = False) -> tuple[Index, Term]:
        """Append the configuration that results from a change. The leader exits joint consensus by itself (4.3).

        Raises NotLeader, or MembershipRefused with the reason (see changes.check). `force` allows the change even if
        too few members answer to form a quorum.
        """
        following = changes.check(self, change, force=force)
        entry = replication.append(self, ENTRY_CONFIGURATION, configurations.encode_configuration(following))
        return entry.index, entry.term

    def read_index(self, context: int) -> None:
        """Ask for an index that is safe to read at. The answer comes in `Effects.reads` or `reads_failed`.

        Use each `context` only once, even after a restart: a late answer must not serve a later read.
        """
        reads.register(self, context)

    def transfer_leadership(self, target: NodeId | None = None, avoid: Collection[NodeId] = ()) -> None:
        """Hand leadership to `target` (None: the most caught-up voter that is not in `avoid`).

        Raises TransferRefused.
        """
        transfer.start(self, target, avoid)

    def on_saved(self, save_id: int) -> None:
        """Report that the journal (WAL) write `save_id` is durable, and with it all earlier writes."""
        save = self.log.save_finished(save_id)
        if save is None:
            return
        self.saved_id, self.durable_term, self.durable_vote = save.save_id, save.term, save.vote
        if self.lacks_before:
            self.note_durable()
        if self.is_leader and self.log.durable_index > self.commit_index:
            replication.maybe_commit(self)
        elif self.role == CANDIDATE and (save.term, save.vote) == (self.term, self.node_id):
            election.on_own_vote_saved(self)

    def on_peer_connected(self) -> None:
        """A peer has connected. If the cluster has never had a leader, this speeds up the first election."""
        election.on_peer_connected(self)

    def on_peer_reset(self, peer: NodeId) -> None:
        """The connection from `peer` was reset. If it was the leader, fast failover treats it as failed."""
        election.on_peer_reset(self, peer)

    def on_peer_unreachable(self, peer: NodeId) -> None:
        """The link to `peer` broke, so what was sent may be lost."""
        replication.on_peer_unreachable(self, peer)

    def on_peer_sending(self, peer: NodeId) -> None:
        """A part of a large message from `peer` has arrived, so its link is slow and not silent."""
        replication.on_peer_sending(self, peer)

    def on_peer_stopping(self, peer: NodeId) -> None:
        """`peer` has announced that it stops: no leadership is transferred to it."""
        self.stopping.add(peer)
        transfer.on_peer_stopping(self, peer)

    def on_peer_started(self, peer: NodeId) -> None:
        """`peer` has opened a connection, so it is no longer considered to be stopping."""
        self.stopping.discard(peer)

    def begin_shutdown(self) -> None:
        """Prepare to stop. This member starts no new election, but it still votes and finishes a running one."""
        election.begin_shutdown(self)

    def compact(self, index: Index) -> None:
        """Drop the log up to `index`, except for entries that are still needed. `log.start_index` shows the result."""
        snapshot.compact(self, index)

    def offer_snapshot(self, meta: SnapshotMeta) -> None:
        """The caller has a snapshot ready. The core may now ask it to send chunks of that snapshot to followers."""
        snapshot.offer(self, meta)

    def withdraw_snapshot(self) -> None:
        """Report that the snapshot given to `offer_snapshot` is gone, or that a requested one could not be made."""
        snapshot.withdraw(self)

    def on_chunk_stored(self, message: InstallSnapshot, next_offset: int) -> None:
        """Report that a received snapshot chunk was stored or dropped. All bytes before `next_offset` are stored."""
        snapshot.on_chunk_stored(self, message, next_offset)

    def on_snapshot_installed(self, meta: SnapshotMeta, ok: bool) -> None:
        """Report that the state machine has installed the snapshot durably or, if `ok` is False, has failed to.

        The caller must not install a snapshot at or below its applied index, nor apply entries during an installation.
        """
        snapshot.on_installed(self, meta, ok)

    def announce_digest(self, index: Index, digest: int) -> None:
        """Announce in each further heartbeat of this term that a quorum has this store digest (checksum) at `index`."""
        assert self.is_leader, "only a leader knows of a quorum"
        self.digest_agreed = (index, digest)

    def report_digest(self, index: Index, digest: int) -> None:
        """Send the digest (checksum) of this member's store at `index` once, with the next heartbeat response.

        An `index` of 0 means that there is nothing to report.
        """
        self.digest_report = (index, digest)

    def report_unhealthy(self, unhealthy: bool, *, is_slow: bool = False) -> None:
        """Record whether this member should not lead. Its heartbeat responses report this to the leader.

        A leader does not promote an unhealthy learner, and it prefers healthy voters as transfer targets.
        """
        self.unhealthy, self.is_slow = unhealthy, is_slow

    @property
    def wants_digest(self) -> bool:
        """True if no store checksum is waiting to be sent to the leader. The caller then calls `report_digest`."""
        return self.digest_report[0] == 0

    # Outputs of the consensus core: the work that the caller must do.

    def take_effects(self) -> Effects:
        """Return the effects of the inputs since the last call. Each effect is returned exactly once.

        `has_effects` is True while there is something to return.
        """
        if self.reads.waiting or self.reads.unasked:
            reads.flush(self)
        if self.is_leader:
            replication.flush(self)
        effects, self.effects = self.effects, Effects()
        self.has_effects = False
        log = self.log
        if log.journaled_index < log.last_index:
            effects.entries = log.take_unjournaled()
        if effects.entries or effects.restored is not None or (self.term, self.vote) != self.delivered_hard_state:
            # A new commit index alone does not cause a save. It is only saved along with other changes (3.8).
            effects.hard_state = HardState(self.term, self.vote, self.commit_index)
            self.delivered_hard_state = (self.term, self.vote)
        if self.delivered_index < self.commit_index:
            self._put_committed(effects)
        if (self.role, self.term, self.leader, self.configuration) != self._seen:
            self._put_role_change(effects)
        if effects.hard_state is not None or effects.send_after_save:
            self.save_id += 1
            effects.save_id = self.save_id
            log.save_started(self.save_id, self.term, self.vote)
        return effects

    def _put_committed(self, effects: Effects) -> None:
        """Add newly committed entries to `effects`, up to a byte limit per batch."""
        effects.committed, _ = self.log.slice(
            self.delivered_index + 1, self.commit_index, self.limits.append_bytes_in_flight_max
        )
        self.delivered_index = effects.committed[-1].index
        self.has_effects = self.delivered_index < self.commit_index
        assert self.delivered_index <= self.commit_index, "only committed entries are given out (3.6)"

    def _put_role_change(self, effects: Effects) -> None:
        self._seen = (self.role, self.term, self.leader, self.configuration)
        shown = (self.shown_role, self.term, self.leader)
        if shown != self._shown:
            keeps_leader = self.leader != NO_NODE and shown[1:] == self._shown[1:]
            self._shown = shown
            effects.role_change = RoleChange(self.shown_role, self.term, self.leader, keeps_leader)
            self.trace(
                "%(role)s in term %(term)d: vote %(vote)s, last entry %(end)s, commit index %(commit)d, "
                "voters %(voters)s",
                role=self.shown_role,
                term=self.term,
                vote=self.vote,
                end=self.log.end,
                commit=self.commit_index,
                voters=self.configuration.voters,
            )

    # Queries for the caller and for status pages. The fields of State are read-only outside the core.

    @property
    def election_timeout_ms(self) -> Milliseconds:
        """The minimum election timeout. It is long enough for several round trips between the members."""
        return self.config.election_timeout_ticks * self.config.tick_ms

    @property
    def is_transferring(self) -> bool:
        return self.transfer is not None

    @property
    def transfer_target(self) -> NodeId | None:
        """The target of the running leadership transfer, or None if there is no transfer."""
        return None if self.transfer is None else self.transfer.target

    @property
    def snapshot_in_use(self) -> bool:
        """Whether a snapshot is being sent to a follower. Compaction then keeps the entries after that snapshot."""
        return snapshot.is_in_use(self)

    def compactable_index(self, *, retained_entries_max: int, retained_bytes_max: int) -> Index:
        """The index up to which the log must be compacted to fit both limits; `log.start_index` if it fits already."""
        return self.log.first_retained_index(retained_entries_max, retained_bytes_max) - 1

    def held_entries(self, first: Index, last: Index, bytes_max: int) -> list[Entry]:
        """The entries from `first` to `last` that fit into `bytes_max`, at least one. Empty if `first` is compacted."""
        assert first <= last <= self.log.last_index, "what was appended"
        return self.log.slice(first, last, bytes_max)[0] if first > self.log.start_index else []

    def catching_up(self) -> dict[NodeId, str]:
        """The followers that a membership change cannot rely on yet, with the reasons. Only a leader knows any."""
        return changes.catching_up(self)

    def progress_of(self, peer: NodeId) -> ProgressView | None:
        """A follower as this leader sees it; None when this member does not lead or does not know it."""
        progress = self.progress.get(peer)
        if progress is None:
            return None
        return ProgressView(
            progress.match_index,
            progress.next_index,
            progress.state,
            len(progress.inflight.messages),
            self.may_take_over(progress),
            progress.unhealthy,
        )


def _time_saves(state: State) -> None:
    """Count the ticks from one completed save to the next, while any is pending."""
    if state.saved_id != state.ticked_saved_id:
        state.ticked_saved_id, state.last_save_ticks, state.save_ticks = state.saved_id, state.save_ticks, 0
    if state.saved_id < state.save_id:
        state.save_ticks += 1


def _tick_leader(state: State) -> None:
    """A leader steps down when no quorum answers it, so that clients do not wait for it (6.2)."""
    if state.config.check_quorum and not state.has_quorum_contact():
        state.become_follower(state.term, NO_NODE)
        return
    transfer.tick(state)
    if state.lacks_store:
        transfer.hand_over_without_store(state)
    if state.configuration.voters_outgoing:
        replication.leave_joint(state)
    snapshot.tick(state)
    replication.tick(state)
    _advance_heartbeat(state, 1)


def _advance_heartbeat(state: State, ticks: int) -> None:
    state.heartbeat_elapsed += ticks
    if state.heartbeat_elapsed >= state.config.heartbeat_ticks:
        state.heartbeat_elapsed = 0
        reads.start_round(state, list(state.progress), state.digest_agreed)
