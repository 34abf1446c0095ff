"""The state of one member: role, term, vote, leader, timers in ticks, and the transitions between roles (figure 3.3).

The Raft rules (election, replication, snapshot, membership, transfer, reads) are functions in other files that share
one `State`. The `become_*` methods change role and term and clear the state of the old role; they never send. Messages
go through `send` (at once) or `answer` (once the state that they depend on is durable).
"""

from typing import Callable, Final

from raftkv.common.units import NO_NODE, Index, NodeId, Term
from raftkv.server.raft.config import RaftConfig, SavedState
from raftkv.server.raft.configurations import History, on_appended
from raftkv.server.raft.effects import Effects
from raftkv.server.raft.log import RaftLog
from raftkv.server.raft.messages import (
    ENTRY_CONFIGURATION,
    Message,
    ReadIndexResponse,
    RequestVote,
    SnapshotMeta,
)
from raftkv.server.raft.progress import Progress
from raftkv.server.raft.quorum import has_quorum
from raftkv.server.raft.reads import ReadRounds
from raftkv.server.raft.sending_limit import SendingLimit
from raftkv.server.raft.transfer import Transfer

FOLLOWER: Final = "follower"
PRE_CANDIDATE: Final = "pre_candidate"
CANDIDATE: Final = "candidate"
LEADER: Final = "leader"
LEARNER: Final = "learner"  # The role reported for a follower without a vote. Inside the core its role is FOLLOWER.

NEVER: Final = -(1 << 62)
"""A tick so long ago that every timeout since then is over."""

TIMEOUTS_WITHOUT_STORE: Final = 3
"""The number of election timeouts for which a member that has lost its store (state machine) does not campaign.

After that it campaigns, because it may be the only member that can win.
"""

ELECTION_DOUBLINGS_MAX: Final = 3

NO_DIGEST: Final[tuple[Index, int]] = (0, 0)


class State:
    """The mutable state of one member. Its owner is node.Raft."""

    __slots__ = (
        "_draw_ticks",
        "_leader_seen",
        "commit_index",
        "committed_in_term",
        "config",
        "configuration",
        "configuration_index",
        "contact_tick",
        "delivered_hard_state",
        "delivered_index",
        "digest_agreed",
        "digest_report",
        "durable_term",
        "durable_vote",
        "early_pre_vote",
        "effects",
        "election_elapsed",
        "election_timeout",
        "failed_elections",
        "has_effects",
        "heartbeat_elapsed",
        "history",
        "is_leader",
        "is_slow",
        "is_stopping",
        "is_timeout_shortened",
        "lacks_before",
        "lacks_store",
        "last_save_ticks",
        "leader",
        "leader_commit_index",
        "limits",
        "log",
        "node_id",
        "offered_snapshot",
        "progress",
        "reads",
        "received_tick",
        "role",
        "save_id",
        "save_ticks",
        "saved_id",
        "sending_limit",
        "snapshot_budget_bytes",
        "snapshot_wanted",
        "stopping",
        "term",
        "ticked_saved_id",
        "ticks",
        "timeouts_waited",
        "trace",
        "transfer",
        "unhealthy",
        "vote",
        "votes",
    )

    def __init__(self, config: RaftConfig, saved: SavedState, draw_ticks: Callable[[int, int], int]) -> None:
        self.config = config
        self.limits = config.limits
        self.trace = config.trace
        self.node_id: NodeId = config.node_id
        self._draw_ticks = draw_ticks
        self.ticks = 0
        self.save_id = 0
        self.saved_id = self.ticked_saved_id = 0  # The last save that is durable: now, and at the last tick.
        self.save_ticks = self.last_save_ticks = 0  # The time at the disk of the running save, and of the last one.
        self.failed_elections = 0  # This member's elections that have timed out since it last knew a leader.
        self.sending_limit = SendingLimit(config.election_timeout_ticks)
        self.effects = Effects()
        self.has_effects = False  # `Raft.take_effects` has something to return
        self._restart_from(saved)

        self.role: str = FOLLOWER
        # A member that lost its store (state machine) to damage runs on and waits for a snapshot. It campaigns only
        # after TIMEOUTS_WITHOUT_STORE election timeouts without a leader. This field counts those timeouts.
        self.timeouts_waited = 0
        self.is_leader = False
        self.leader: NodeId = NO_NODE
        # The highest index that a leader has announced as committed. It only measures how far this member is behind.
        self.leader_commit_index: Index = 0
        self._leader_seen: tuple[Term, NodeId] = (0, NO_NODE)
        # Leader leases rely on a follower's promise not to vote soon after contact with the leader (6.4.1). That
        # promise must survive a restart, so a restarted member behaves as if it had just had such contact.
        self.contact_tick = 0 if self.promise_ms else NEVER
        self.received_tick: dict[NodeId, int] = {}  # When the last complete message of each peer has arrived.
        # True if fast failover has shortened the running election timeout. It does so when the connection from the
        # leader is reset, or when a peer connects before the cluster's first election.
        self.is_timeout_shortened = False
        # The last pre-vote request that this member ignored because it still had a leader, and its tick of arrival. The
        # leader may have failed already. If this member notices such a failure soon, it answers the request after all.
        self.early_pre_vote: tuple[RequestVote, int] | None = None
        self._reset_election_timer()
        if config.fast_failover and self.configuration.voters | self.configuration.voters_outgoing == {self.node_id}:
            self.election_timeout = 1  # The only voter campaigns at once, because no other member can lead.
        self.heartbeat_elapsed = 0

        self.votes: dict[NodeId, bool] = {}
        # The progress of each other member. It is empty unless this member leads.
        self.progress: dict[NodeId, Progress] = {}
        self.committed_in_term = False
        self.transfer: Transfer | None = None
        self.reads = ReadRounds()
        self.offered_snapshot: SnapshotMeta | None = None
        self.snapshot_wanted = False
        # A digest is a checksum of the store. The core only relays digests (see replica/digests.py). A leader's
        # heartbeats carry `digest_agreed`, the digest that a quorum has. A follower sends its own digest,
        # `digest_report`, to the leader, each report only once.
        self.digest_agreed = self.digest_report = NO_DIGEST
        self.unhealthy = self.is_slow = False
        self.is_stopping = False
        self.stopping: set[NodeId] = set()  # The other members that have announced their shutdown.
        # The number of snapshot bytes that may still be sent in this tick. It is negative if the last chunk overdrew
        # it.
        self.snapshot_budget_bytes = 0

    def _restart_from(self, saved: SavedState) -> None:
        """Load the saved state (3.8)."""
        self.log = RaftLog(saved.log_start_index, saved.log_start_term, saved.entries)
        assert saved.log_start_index <= saved.applied_index <= self.log.last_index, (
            "the state machine is neither behind the log's start nor ahead of its end (3.8)"
        )
        self.durable_term, self.durable_vote = saved.hard_state.term, saved.hard_state.vote
        self.delivered_hard_state = (self.durable_term, self.durable_vote)
        self.term: Term = self.durable_term
        self.vote: NodeId = self.durable_vote
        if self.term < self.log.last_term:
            # The member stopped after saving a received snapshot, but before saving the snapshot's term. It cannot have
            # voted in that term, because a vote is sent only after its term is saved (3.8).
            self.term, self.vote = self.log.last_term, NO_NODE
            self.has_effects = True
        # The saved commit index is only a hint (3.8). It may point past the end of a log whose last write was torn.
        self.commit_index: Index = max(saved.applied_index, min(saved.hard_state.commit, self.log.last_index))
        # `lacks_before` is a term, and is nonzero only if the log was damaged. This member may then lack entries that
        # it acknowledged, so its vote could elect a leader without them (3.6.1). Recovery has therefore moved it to the
        # term `lacks_before`, in which it never took part. It votes for nobody until it has an entry of that term or a
        # later one.
        # Voting is safe again from then on. The leader that created that entry was elected without this member's vote,
        # so it held every committed entry (3.6.3). It appended the entry after them, so this log now has them too
        # (3.5). Acknowledgements need no special rule, because a leader counts replicas only for entries of its own
        # term.
        self.lacks_before: Term = saved.lacks_before if self.log.last_term < saved.lacks_before else 0
        assert self.term >= self.lacks_before, "a damaged member has left the terms that it took part in (3.4)"
        # Losing the store (the state machine) leaves the term, the vote and the log intact. So this member still votes
        # and counts for commits. It passes no committed entries to the caller until a snapshot is installed.
        self.lacks_store = saved.lacks_store
        self.delivered_index: Index = self.commit_index if saved.lacks_store else saved.applied_index
        if self.delivered_index < self.commit_index:
            self.has_effects = True
        self.history = History(saved.log_start_index, saved.configuration)
        self.configuration, self.configuration_index = saved.configuration, saved.log_start_index
        self.is_leader = False
        on_appended(self, [entry for entry in saved.entries if entry.kind == ENTRY_CONFIGURATION])

    # This member's role, and the transitions between roles.

    @property
    def shown_role(self) -> str:
        """The role to report in RoleChange and in the status. A follower that is not a voter is shown as a learner."""
        return LEARNER if self.role == FOLLOWER and not self.is_voter(self.node_id) else self.role

    @property
    def promise_ms(self) -> int:
        """For how long after contact with a leader this member promises not to vote for another member (6.4.1).

        Leader leases rely on this promise. 0 means that the member makes no promise.

        The promise is one tick shorter than the timeout, because the first tick may come right after the contact.
        """
        config = self.config
        if not config.lease_reads or not config.check_quorum or config.fast_failover:
            return 0
        return (config.election_timeout_ticks - 1) * config.tick_ms

    def is_voter(self, node_id: NodeId) -> bool:
        return node_id in self.configuration.voters or node_id in self.configuration.voters_outgoing

    def may_campaign(self) -> bool:
        """Whether this member may campaign: it is a voter, or the entry that removes its vote is not committed yet.

        Until that entry is committed, this member may be the only one whose log lets it win (4.2.2, figure 4.6).
        """
        if self.lacks_before:
            return False
        if self.lacks_store and self.timeouts_waited < TIMEOUTS_WITHOUT_STORE:
            # A member that has lost its store (state machine) lets the others campaign first. It cannot apply entries,
            # so as leader it could only bring the followers up to date and transfer leadership to one.
            return False
        possible = self.history.possible(self.commit_index)
        return any(self.node_id in known.voters | known.voters_outgoing for known in possible)

    def note_durable(self) -> None:
        """Let a member whose log was damaged vote again, once it has all committed entries (see `_restart_from`)."""
        log = self.log
        # `durable_index` is below `start_index` while a received snapshot has replaced the log but is not saved yet.
        if log.durable_index >= log.start_index and log.term_of(log.durable_index) >= self.lacks_before:
            self.lacks_before = 0

    def become_follower(self, term: Term, leader: NodeId) -> None:
        """Step down, follow another leader, or enter a newer term. `leader` is NO_NODE while it is not known."""
        assert term >= self.term, "terms never decrease (3.3)"
        if term > self.term:
            self.term, self.vote = term, NO_NODE
        self._leave_role(FOLLOWER, leader)

    def become_pre_candidate(self) -> None:
        """Ask whether an election could be won; term and vote stay as they are (9.6)."""
        assert not self.is_leader, "a leader does not start an election (3.4)"
        assert self.may_campaign(), "a learner never starts an election (4.2.1)"
        self._leave_role(PRE_CANDIDATE, NO_NODE)
        self.votes[self.node_id] = True

    def become_candidate(self) -> None:
        """Start an election in the next term. The member's own vote counts only once it is durable (3.8)."""
        assert not self.is_leader, "a leader does not start an election (3.4)"
        assert self.may_campaign(), "a learner never starts an election (4.2.1)"
        self.term, self.vote = self.term + 1, self.node_id
        self._leave_role(CANDIDATE, NO_NODE)
        # A voter's disk may need longer to save its vote than the last election has waited.
        self.election_timeout *= 1 << min(self.failed_elections, ELECTION_DOUBLINGS_MAX)

    def become_leader(self) -> None:
        """The election is won. The caller appends the first entry of the term (3.6.2)."""
        assert self.role == CANDIDATE, "only a candidate becomes leader (figure 3.3)"
        assert (self.durable_term, self.durable_vote) == (self.term, self.node_id), "the own vote is durable (3.8)"
        self._leave_role(LEADER, self.node_id)
        self.note_leader(self.node_id)
        self.is_leader = True
        self.heartbeat_elapsed = 0
        next_index = self.log.last_index + 1
        for peer in sorted(self.configuration.members() - {self.node_id}):
            self.progress[peer] = Progress(peer, next_index, self.ticks)

    def _leave_role(self, role: str, leader: NodeId) -> None:
        """Clear what belonged to the previous role, term or leader."""
        for source, context in self.reads.drain():
            self.refuse_read(source, context)
        self.role, self.leader = role, leader
        self.is_leader = False
        if leader != NO_NODE:
            self.timeouts_waited = self.failed_elections = 0
        self.votes = {}
        self.progress = {}
        self.committed_in_term = False
        self.transfer = None
        self.snapshot_wanted = False
        self.digest_agreed = NO_DIGEST
        self.early_pre_vote = None
        self._reset_election_timer()
        self.has_effects = True

    # Contact with the leader and the other members, and the election timer.

    def follow(self, source: NodeId) -> None:
        """Follow `source`, the leader of this term, whose message has just arrived, and restart the election timer."""
        assert not self.is_leader, (
            f"two leaders in term {self.term}: {self.node_id} and {source} (3.2, election safety)"
        )
        if self.role != FOLLOWER or self.leader != source:
            self.become_follower(self.term, source)
        self.note_leader(source)
        self.contact_tick = self.ticks
        self.election_elapsed = 0
        if self.is_timeout_shortened:
            self._reset_election_timer()

    def note_leader(self, leader: NodeId) -> None:
        """Remember who led this term; there is at most one (3.2)."""
        term, seen = self._leader_seen
        assert term != self.term or seen == leader, f"two leaders in term {term}: {seen} and {leader} (3.2)"
        self._leader_seen = (self.term, leader)

    def is_active(self, progress: Progress) -> bool:
        """Whether a follower answered within the last election timeout."""
        return self.ticks - progress.answered_tick < self.config.election_timeout_ticks

    def may_take_over(self, progress: Progress) -> bool:
        """Whether a follower may be given the leadership: it answered recently and is not shutting down."""
        return self.is_active(progress) and progress.node_id not in self.stopping

    def has_leader_contact(self) -> bool:
        """Whether a leader sent a message within the minimum election timeout. Votes are refused then (4.2.3)."""
        return self.is_leader or self.ticks - self.contact_tick < self.config.election_timeout_ticks

    def has_quorum_contact(self) -> bool:
        """Whether this member can reach a quorum.

        A leader counts the members that answered it. A non-leader counts the members that sent it messages. For a
        non-leader, contact with a leader is enough, because a leader without a quorum steps down within an election
        timeout.
        """
        present = self.present_members()
        since = self.ticks - self.config.election_timeout_ticks
        if not self.is_leader and self.leader in present and self.contact_tick > since:
            return True
        return has_quorum(self.configuration, present)

    def present_members(self) -> set[NodeId]:
        """This member and the peers that were in contact within the minimum election timeout.

        A leader counts only answers. A non-leader counts any message.
        """
        since = self.ticks - self.config.election_timeout_ticks
        if self.is_leader:
            present = {peer for peer, progress in self.progress.items() if progress.answered_tick > since}
        else:
            present = {peer for peer, tick in self.received_tick.items() if tick > since}
            if self.leader != NO_NODE and self.contact_tick > since:
                present.add(self.leader)  # Its message may still be arriving.
        return present | {self.node_id}

    def draw_ticks(self, low: int, high: int) -> int:
        ticks = self._draw_ticks(low, high)
        assert low <= ticks <= high, "draw_ticks(low, high) gives an int in [low, high]"
        return ticks

    def _reset_election_timer(self) -> None:
        """Restart the timer with a random 1 to 2 times the minimum timeout, so that votes rarely split (3.4, 9.3)."""
        timeout = self.config.election_timeout_ticks
        self.election_elapsed = 0
        self.election_timeout = self.draw_ticks(timeout, 2 * timeout - 1)
        self.is_timeout_shortened = False

    # Committing entries and sending messages.

    def commit_to(self, index: Index) -> None:
        """Move the commit index forward; a smaller one is ignored."""
        if index <= self.commit_index:
            return
        assert index <= self.log.last_index, "only entries of the log are committed (3.5)"
        self.commit_index = index
        if self.lacks_store:
            self.delivered_index = index
        self.has_effects = True

    def send(self, message: Message) -> None:
        """Send a message at once. It must not claim that anything is durable on this member."""
        self.effects.send_now.append(message)
        self.has_effects = True

    def answer(self, message: Message, durable_to: Index = 0) -> None:
        """Send a message once the term, the vote and the log up to `durable_to` are durable.

        An answer is never sent before the hard state on which it is based has been saved (3.8).
        """
        is_durable = (
            self.durable_term == self.term
            and self.durable_vote == self.vote
            and durable_to <= self.log.durable_index
            and self.effects.restored is None
        )
        (self.effects.send_now if is_durable else self.effects.send_after_save).append(message)
        self.has_effects = True

    def refuse_read(self, source: NodeId, context: int) -> None:
        """Tell the member that asked that the read cannot be confirmed. NO_NODE stands for this member itself."""
        if source == NO_NODE:
            self.effects.reads_failed.append(context)
        else:
            self.answer(ReadIndexResponse(self.term, self.node_id, source, context, 0))
        self.has_effects = True
