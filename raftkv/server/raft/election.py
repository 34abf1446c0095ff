"""Leader election: terms and votes (3.4), the election restriction (3.6.1), pre-vote and check-quorum (9.6, 6.2).

A vote is granted in `on_request_vote`. Every message passes `check_term` first, which compares the terms. A member that
had contact with a leader within the minimum election timeout ignores candidates and their higher terms (4.2.3), unless
the leader itself asked for the election (3.10). So a member that returns from a partition does not raise the term.
"""

from typing import Final

from raftkv.common.units import NO_NODE, NodeId, Term
from raftkv.server.raft import replication
from raftkv.server.raft.log import position
from raftkv.server.raft.messages import (
    ENTRY_NOOP,
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    InstallSnapshot,
    Message,
    ReadIndex,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
)
from raftkv.server.raft.quorum import VOTE_LOST, VOTE_WON, joint_vote
from raftkv.server.raft.state import CANDIDATE, FOLLOWER, NEVER, PRE_CANDIDATE, State

FROM_LEADERS: Final = frozenset({AppendEntries, Heartbeat, InstallSnapshot})
SAVE_TIMEOUTS_MAX: Final = 6  # A slow save of the vote adds at most this many election timeouts.


def check_term(state: State, message: Message) -> bool:
    """Compare a message's term with this member's, and enter a newer one (3.3).

    Returns False if the message must not be processed further.
    """
    if message.term == state.term:
        return True
    return _check_newer_term(state, message) if message.term > state.term else _answer_older_term(state, message)


def _check_newer_term(state: State, message: Message) -> bool:
    kind = type(message)
    if isinstance(message, RequestVote):
        if not message.transfer and state.config.check_quorum and state.has_leader_contact():
            if message.pre_vote:
                state.early_pre_vote = (message, state.ticks)
            reason = "it leads" if state.is_leader else "it had contact with %(leader)s within the election timeout"
            state.trace(
                f"ignored the %(kind)s request of %(peer)s for term %(asked)d in term %(term)d: {reason}",
                kind=_kind(message),
                peer=message.source,
                asked=message.term,
                term=state.term,
                leader=state.leader,
            )
            return False
        if message.pre_vote:
            return True
    elif isinstance(message, RequestVoteResponse) and message.pre_vote and message.granted:
        return True  # A granted pre-vote echoes the requested term, which no member has entered yet.
    state.trace("entering term %(term)d, in which %(peer)s is", term=message.term, peer=message.source)
    state.become_follower(message.term, message.source if kind in FROM_LEADERS else NO_NODE)
    return True


def _answer_older_term(state: State, message: Message) -> bool:
    """Reject a message from an older term. If it expects a response, the response carries this member's term."""
    source = message.source
    kind = type(message)
    if kind in FROM_LEADERS:
        # The sender may be a working leader whose term is lower than this member's. With check-quorum, the other
        # members ignore this member's vote requests, so this rejection is the only way to spread the higher term. It
        # makes the leader step down, after which all members can agree on a term.
        state.trace("rejected a message of %(peer)s: its term is older than %(term)d", peer=source, term=state.term)
        state.answer(AppendEntriesResponse(state.term, state.node_id, source, 0, rejected=True))
    elif isinstance(message, RequestVote):
        _refuse_vote(state, message)
    elif isinstance(message, ReadIndex):
        state.answer(ReadIndexResponse(state.term, state.node_id, source, message.context, 0))
    return False


def tick(state: State) -> None:
    """Advance the election timer of a non-leader by one tick, and handle its expiry."""
    if state.leader == NO_NODE and (state.durable_term, state.durable_vote) != (state.term, state.vote):
        # Nobody can answer before this member's vote is durable, and the voters then need about as long for theirs. So
        # the timer runs backwards, and afterwards allows them twice the time of this save.
        earliest = -SAVE_TIMEOUTS_MAX * state.config.election_timeout_ticks
        state.election_elapsed = max(state.election_elapsed - 2, earliest)
        return
    state.election_elapsed += 1
    if state.election_elapsed < state.election_timeout:
        return
    if state.role == CANDIDATE:
        state.failed_elections += 1
    if state.may_campaign() and not state.is_stopping:
        campaign(state)
        return
    if state.lacks_store:
        state.timeouts_waited += 1
    if state.leader != NO_NODE or state.role != FOLLOWER or state.lacks_store:
        state.become_follower(state.term, NO_NODE)  # This member starts no election, but it forgets the failed leader.


def begin_shutdown(state: State) -> None:
    """Start no further election. A running election continues, because this member may already have votes."""
    state.is_stopping = True
    if state.role == PRE_CANDIDATE:
        state.become_follower(state.term, NO_NODE)


def campaign(state: State, *, transfer: bool = False) -> None:
    """Start an election, with a pre-vote if configured.

    A transfer skips the pre-vote, because the leader asked for it (3.10).
    """
    assert not state.is_leader, "a leader does not start an election (3.4)"
    if state.config.pre_vote and not transfer:
        _start_pre_vote(state)
    else:
        _start_election(state, transfer=transfer)


def _start_pre_vote(state: State) -> None:
    state.become_pre_candidate()
    log = state.log
    for voter in _other_voters(state):
        state.send(RequestVote(state.term + 1, state.node_id, voter, log.last_index, log.last_term, pre_vote=True))
    _trace_campaign(state, "pre-vote", state.term + 1)
    _count_votes(state)


def _start_election(state: State, *, transfer: bool) -> None:
    state.become_candidate()
    log = state.log
    for voter in _other_voters(state):
        # The request is sent only once this member's vote for itself is durable. After a restart it must not vote for
        # another member in this term (3.8).
        state.effects.send_after_save.append(
            RequestVote(state.term, state.node_id, voter, log.last_index, log.last_term, transfer=transfer)
        )
    _trace_campaign(state, "vote", state.term)


def _trace_campaign(state: State, kind: str, term: Term) -> None:
    text = "asking %(voters)s for a %(kind)s in term %(term)d, last entry %(end)s"
    state.trace(text, voters=_other_voters(state), kind=kind, term=term, end=state.log.end)


def _kind(message: RequestVote | RequestVoteResponse) -> str:
    return "pre-vote" if message.pre_vote else "vote"


def _other_voters(state: State) -> list[NodeId]:
    return sorted((state.configuration.voters | state.configuration.voters_outgoing) - {state.node_id})


def on_request_vote(state: State, message: RequestVote) -> None:
    """Grant at most one vote per term, and only if the candidate's log is at least as up to date (3.4, 3.6.1).

    Learners vote when asked, because they may have been promoted without knowing it yet. A member whose log was damaged
    does not vote, because it cannot compare the candidate's log with the entries that it has lost.
    """
    source = message.source
    is_free = state.vote == source or (state.vote == NO_NODE and state.leader == NO_NODE)
    is_ahead = message.pre_vote and message.term > state.term
    is_up_to_date = state.log.is_up_to_date(message.last_index, message.last_term)
    if state.is_timeout_shortened and message.pre_vote:
        # This member is about to campaign because its connection from the leader was reset, but another voter has
        # started first. If that voter's log is up to date, this member delays its own campaign by one heartbeat
        # interval. Otherwise it campaigns one interval sooner.
        state.election_timeout += state.config.heartbeat_ticks if is_up_to_date else -state.config.heartbeat_ticks
    if not (is_free or is_ahead) or not is_up_to_date or state.lacks_before:
        _refuse_vote(state, message)
        return
    state.trace("granted a %(kind)s to %(peer)s in term %(term)d", kind=_kind(message), peer=source, term=message.term)
    if not message.pre_vote:
        assert message.term == state.term, "a vote is given in the own term only (3.4)"
        assert state.vote in (NO_NODE, source), "one vote per term (3.4)"
        state.vote = source
        state.election_elapsed = 0
    state.answer(RequestVoteResponse(message.term, state.node_id, source, True, message.pre_vote))


def _refuse_vote(state: State, message: RequestVote) -> None:
    state.trace(
        "refused a %(kind)s to %(peer)s for term %(asked)d, last entry %(asked_end)s: "
        "this member is in term %(term)d with vote %(vote)s, leader %(leader)s, last entry %(end)s",
        kind=_kind(message),
        peer=message.source,
        asked=message.term,
        asked_end=position(message.last_index, message.last_term),
        term=state.term,
        vote=state.vote,
        leader=state.leader,
        end=state.log.end,
    )
    state.answer(RequestVoteResponse(state.term, state.node_id, message.source, False, message.pre_vote))


def on_request_vote_response(state: State, message: RequestVoteResponse) -> None:
    """Count an answer if it belongs to the current pre-vote or election."""
    outcome = "granted" if message.granted else "refused"
    text = f"%(peer)s {outcome} a %(kind)s in term %(term)d"
    state.trace(text, peer=message.source, kind=_kind(message), term=message.term)
    if state.role != (PRE_CANDIDATE if message.pre_vote else CANDIDATE):
        return
    asked_term = state.term + 1 if message.pre_vote else state.term
    if message.granted and message.term != asked_term:
        return
    state.votes[message.source] = message.granted
    _count_votes(state)


def on_own_vote_saved(state: State) -> None:
    """Count the candidate's vote for itself, which is now durable."""
    assert state.role == CANDIDATE, "only a candidate counts votes (3.4)"
    assert state.vote == state.node_id, "a candidate votes for itself (3.4)"
    state.votes[state.node_id] = True
    _count_votes(state)


def _count_votes(state: State) -> None:
    result = joint_vote(state.configuration, state.votes)
    if result == VOTE_LOST:
        state.become_follower(state.term, NO_NODE)
    elif result == VOTE_WON and state.role == PRE_CANDIDATE:
        _start_election(state, transfer=False)
    elif result == VOTE_WON and state.votes.get(state.node_id):
        state.become_leader()
        # The no-op entry of the new term commits all earlier entries and allows reads to be served (3.6.2, 6.4).
        replication.append(state, ENTRY_NOOP, b"")


def on_peer_connected(state: State) -> None:
    """Speed up the first election: a cluster that never had a leader does not wait for an election timeout.

    Its voters campaign in the order of their ids, a heartbeat interval apart, so that they do not split the votes.
    """
    if state.config.fast_failover and state.term == state.log.last_index == 0 and state.may_campaign():
        position = 1 + sum(1 for voter in _other_voters(state) if voter < state.node_id)
        delay_ticks = position * state.config.heartbeat_ticks
        state.election_timeout = min(state.election_timeout, state.election_elapsed + delay_ticks)
        state.is_timeout_shortened = True


def on_peer_reset(state: State, peer: NodeId) -> None:
    """Fast failover: the connection from the leader was reset, so its process has probably exited.

    This member forgets its contact with the leader, so it may grant votes. It starts one election per reset. If the
    leader still works, the pre-vote fails, because the other members still have contact with it.

    All followers see the reset at the same time. If they campaigned together, they would split the vote and lose an
    election timeout. So they campaign one heartbeat interval apart, which is longer than an election takes. A
    pre-vote request that arrived just before the reset is answered now.
    """
    if not state.config.fast_failover or state.role != FOLLOWER or state.leader != peer:
        return
    for source, context in state.reads.drain():
        state.refuse_read(source, context)
    state.contact_tick = NEVER
    if state.may_campaign() and not state.is_stopping:
        delay_ticks = _position_after_leader(state, peer) * state.config.heartbeat_ticks
        state.election_timeout = min(state.election_timeout, state.election_elapsed + delay_ticks)
        state.is_timeout_shortened = True
    _answer_early_pre_vote(state)
    if state.is_timeout_shortened and state.election_elapsed >= state.election_timeout:
        campaign(state)


def _answer_early_pre_vote(state: State) -> None:
    """Process a recent pre-vote request that was ignored because the leader still seemed to work.

    This is safe, because it has the same effect as a message that the network has delayed.
    """
    early, state.early_pre_vote = state.early_pre_vote, None
    if early is None:
        return
    message, asked_tick = early
    if state.ticks - asked_tick <= state.config.heartbeat_ticks and check_term(state, message):
        on_request_vote(state, message)


def _position_after_leader(state: State, leader: NodeId) -> int:
    """This member's position in the order in which followers campaign after `leader` has failed; 0 is first.

    The order starts at the next id above the leader's and wraps around. So after successive failovers, the leaders that
    failed earlier usually come last. That is intended, because their logs may lag.
    """

    def distance(node_id: NodeId) -> tuple[bool, NodeId]:
        return node_id < leader, node_id

    own = distance(state.node_id)
    return sum(1 for voter in _other_voters(state) if voter != leader and distance(voter) < own)
