"""Linearizable reads without the log: ReadIndex rounds (6.4), shared by concurrent reads, and leader leases (6.4.1).

A round is one broadcast of heartbeats. If a quorum answers, this member still led when the round began, so the commit
index of that moment is safe to read at. Reads that arrive during a round share the next one. An old answer never
confirms a new read, because round numbers only grow and answers from older terms are dropped earlier.

A leader lease is measured from the time at which a round was sent. AppendEntries does not extend the lease, because its
acknowledgement may answer an earlier copy of the same entries, so the send time is uncertain.
"""

from collections import deque
from typing import TYPE_CHECKING, Final, Iterable, TypeAlias

from raftkv.common.units import NO_NODE, Index, Milliseconds, NodeId, Term
from raftkv.server.raft.effects import ReadReady
from raftkv.server.raft.messages import Heartbeat, HeartbeatResponse, ReadIndex, ReadIndexResponse
from raftkv.server.raft.progress import Progress
from raftkv.server.raft.quorum import UNBOUNDED, joint_value

if TYPE_CHECKING:
    from raftkv.server.raft.state import State

Reader: TypeAlias = tuple[NodeId, int]
"""The follower that asked (NO_NODE: this member itself), and the context (id) of its read."""

SEND_TIMES_KEPT_MAX: Final = 256
"""The number of heartbeat rounds whose send time is kept. Answers to older rounds do not extend the leader lease."""
SLOW_LINK_TIMEOUTS: Final = 8
"""After a late answer, a follower waits this many election timeouts for the answer to a ReadIndex."""


class ReadRounds:
    """The reads that wait for a quorum to confirm the leadership.

    The caller gives each read an id, called its context. The core numbers the heartbeat rounds that confirm the reads.
    """

    __slots__ = (
        "_barred_term",
        "asked",
        "expired",
        "in_flight",
        "last_round",
        "lease_until_ms",
        "sent_at",
        "timeouts",
        "unasked",
        "waiting",
    )

    def __init__(self) -> None:
        self.last_round = 0
        self.waiting: list[Reader] = []  # Reads that wait for the next heartbeat round.
        # Each unconfirmed heartbeat round: its number, the commit index at its start, and its reads.
        self.in_flight: deque[tuple[int, Index, list[Reader]]] = deque()
        self.unasked: list[int] = []  # On a follower: the contexts (ids) of reads that await the next ReadIndex.
        # On a follower: the unanswered ReadIndex messages. The key is the message's context (its id). The value is the
        # tick at which it was sent, and the contexts of all reads that wait for its answer.
        self.asked: dict[int, tuple[int, list[int]]] = {}
        self.timeouts = 1  # On a follower: after how many election timeouts a ReadIndex counts as lost.
        self.expired: deque[int] = deque(maxlen=SLOW_LINK_TIMEOUTS)  # The contexts of the latest that counted so.
        self.sent_at: deque[tuple[int, Milliseconds]] = deque(maxlen=SEND_TIMES_KEPT_MAX)
        self.lease_until_ms: Milliseconds = 0
        self._barred_term: Term = 0

    def drain(self) -> list[Reader]:
        """Forget the leader lease and all pending reads. Returns those reads as (member, read id); NO_NODE is local."""
        readers = [reader for _, _, shared in self.in_flight for reader in shared] + self.waiting
        readers += [(NO_NODE, context) for _, contexts in self.asked.values() for context in contexts]
        readers += [(NO_NODE, context) for context in self.unasked]
        self.waiting, self.unasked = [], []
        self.in_flight.clear()
        self.asked.clear()
        self.timeouts = 1
        self.sent_at.clear()
        self.lease_until_ms = 0
        return readers

    def bar_lease(self, term: Term) -> None:
        """Disable the leader lease for the rest of this term, because a transfer target was told to campaign (3.10)."""
        self._barred_term = term
        self.lease_until_ms = 0

    def is_lease_barred(self, term: Term) -> bool:
        return self._barred_term == term


# Accepting read requests from this member and from followers.


def register(state: "State", context: int) -> None:
    """Register a local read. `context` is its id, which the caller never reuses, not even after a restart."""
    if state.is_leader:
        _serve(state, (NO_NODE, context))
    elif state.leader == NO_NODE or len(state.reads.unasked) >= state.limits.pending_reads_max:
        state.refuse_read(NO_NODE, context)
    else:
        state.reads.unasked.append(context)
        state.has_effects = True


def on_read_index(state: "State", message: ReadIndex) -> None:
    """A follower asks for a read index. A member that does not lead refuses at once."""
    if state.is_leader:
        _serve(state, (message.source, message.context))
    else:
        state.refuse_read(message.source, message.context)


def _serve(state: "State", reader: Reader) -> None:
    if len(state.reads.waiting) >= state.limits.pending_reads_max:
        state.refuse_read(*reader)
    elif state.config.lease_reads and has_lease(state):
        _deliver(state, state.commit_index, (reader,))
    else:
        state.reads.waiting.append(reader)
        state.has_effects = True


def on_read_index_response(state: "State", message: ReadIndexResponse) -> None:
    """Handle the leader's answer to a ReadIndex. Duplicates and answers from previous leaders are ignored."""
    reads = state.reads
    asked_tick, contexts = reads.asked.pop(message.context, (0, ()))
    if message.context in reads.expired:
        # The answer was not lost, but waited behind entries on a slow link. Each repetition would be late as well.
        reads.timeouts = SLOW_LINK_TIMEOUTS
    elif contexts and state.ticks - asked_tick < state.config.election_timeout_ticks // 2:
        reads.timeouts = 1
    state.has_effects = True
    if message.index > 0:
        state.effects.reads.extend(ReadReady(context, message.index) for context in contexts)
    else:
        state.effects.reads_failed.extend(contexts)


# Heartbeat rounds, which confirm the leadership for waiting reads.


def flush(state: "State") -> None:
    """Get all waiting reads confirmed at once: a leader starts one heartbeat round, a follower sends one ReadIndex."""
    reads = state.reads
    if state.is_leader:
        if reads.waiting and not reads.in_flight and state.committed_in_term:
            configuration = state.configuration
            start_round(state, (configuration.voters | configuration.voters_outgoing).intersection(state.progress))
    elif reads.unasked:
        contexts, reads.unasked = reads.unasked, []
        reads.asked[contexts[0]] = (state.ticks, contexts)
        # The request carries this member's term, so it must wait until that term is durable. `answer` ensures this.
        state.answer(ReadIndex(state.term, state.node_id, state.leader, contexts[0]))


def start_round(state: "State", peers: Iterable[NodeId], digest: tuple[Index, int] = (0, 0)) -> None:
    """Broadcast a heartbeat whose answers will confirm all waiting reads. It also carries the store's `digest`.

    A leader knows the commit index only after it has committed an entry of its own term (6.4). Until then, the reads
    keep waiting.
    """
    assert state.is_leader, "only a leader sends heartbeats (3.4)"
    reads = state.reads
    reads.last_round += 1
    if reads.waiting and state.committed_in_term:
        reads.in_flight.append((reads.last_round, state.commit_index, reads.waiting))
        reads.waiting = []
    if state.config.lease_reads and state.config.clock_ms is not None:
        reads.sent_at.append((reads.last_round, state.config.clock_ms()))
    for peer in peers:
        progress = state.progress[peer]
        commit_index = min(progress.match_index, state.commit_index)
        progress.commit_sent = max(progress.commit_sent, commit_index)
        state.send(Heartbeat(state.term, state.node_id, peer, commit_index, reads.last_round, *digest))
    if reads.in_flight and len(state.configuration.voters) == 1:
        _confirm(state)  # If this leader is the only voter, it confirms the round without any answer.


def on_round_answered(state: "State", progress: Progress, message: HeartbeatResponse) -> None:
    """Record a follower's answer to a heartbeat round. The answer also counts for all earlier rounds."""
    assert message.read_round <= state.reads.last_round, "only rounds that were sent are answered (6.4)"
    if message.read_round <= progress.acked_round:
        return
    progress.acked_round = message.read_round
    if state.config.lease_reads and message.promise_ms > 0:
        _extend_lease(state, progress, message)
    if state.reads.in_flight:
        _confirm(state)


def _confirm(state: "State") -> None:
    """Give the waiting reads their read index, for each heartbeat round that a quorum has answered."""
    in_flight = state.reads.in_flight
    acked = {state.node_id: state.reads.last_round}
    for peer, progress in state.progress.items():
        acked[peer] = progress.acked_round
    confirmed_round = joint_value(state.configuration, acked)
    while in_flight and in_flight[0][0] <= confirmed_round:
        _, index, readers = in_flight.popleft()
        _deliver(state, index, readers)


def _deliver(state: "State", index: Index, readers: Iterable[Reader]) -> None:
    assert 0 < index <= state.commit_index, "reads are served at a committed index (6.4)"
    for source, context in readers:
        if source == NO_NODE:
            state.effects.reads.append(ReadReady(context, index))
            continue
        state.send(ReadIndexResponse(state.term, state.node_id, source, context, index))
        progress = state.progress.get(source)
        if progress is not None and progress.commit_sent < index:
            progress.append_due = True  # The follower needs this commit index to serve the read.
    state.has_effects = True


def tick_follower(state: "State") -> None:
    """Fail the reads that got no answer in time.

    ReadIndex messages may be lost. The caller retries with a new context.
    """
    reads = state.reads
    timeout_ticks = reads.timeouts * state.config.election_timeout_ticks
    while reads.asked:
        oldest = next(iter(reads.asked))
        asked_tick, contexts = reads.asked[oldest]
        if state.ticks - asked_tick < timeout_ticks:
            break
        del reads.asked[oldest]
        reads.expired.append(oldest)
        state.effects.reads_failed.extend(contexts)
        state.has_effects = True


# Reads under the leader's lease.


def has_lease(state: "State") -> bool:
    """Whether a quorum still promises to elect no other leader (6.4.1). Reads the clock, unless leases are off."""
    config = state.config
    if not config.lease_reads or config.clock_ms is None or not state.committed_in_term:
        return False
    lease_until_ms = state.reads.lease_until_ms
    return lease_until_ms > 0 and config.clock_ms() < lease_until_ms


def _extend_lease(state: "State", progress: Progress, message: HeartbeatResponse) -> None:
    """Extend the lease with a follower's promise not to vote.

    The promise began when the follower received the heartbeat. Counting from the earlier send time is therefore safe.
    The duration is reduced to allow for clock drift.
    """
    reads = state.reads
    sent_ms = next((sent_ms for number, sent_ms in reads.sent_at if number == message.read_round), None)
    if sent_ms is None or reads.is_lease_barred(state.term):
        return
    worth_ms = message.promise_ms * (100 - state.config.clock_drift_percent_max) // 100
    progress.lease_until_ms = max(progress.lease_until_ms, sent_ms + worth_ms)
    ends = {peer: other.lease_until_ms for peer, other in state.progress.items()}
    # The lease lasts as long as a quorum has promised not to vote for another member. The leader is part of that
    # quorum, and its own promise is taken to expire with the latest promise of any peer. So a leader that is the only
    # voter gets a lease only from a learner's promise.
    ends[state.node_id] = max(ends.values())
    reads.lease_until_ms = joint_value(state.configuration, ends)
    assert reads.lease_until_ms < UNBOUNDED, "a lease rests on another member's promise (6.4.1)"
