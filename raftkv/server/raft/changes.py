"""Membership changes (chapter 4): which configuration follows a change, and when a change is refused.

A change of at most one voter takes one step, because the majorities before and after it overlap (4.2). Any other change
goes through a joint configuration (4.3), which the leader leaves automatically. The leader refuses a change before
appending it if it would stop commits: a promotion of a member that lags or whose disk is full or stalled (4.2.1), or a
quorum that needs members that are unresponsive or catching up. The leader itself may be removed. It steps down once
that is committed (4.2.2); to avoid the election, transfer leadership first.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Callable, Iterable

from raftkv.common.units import NodeId
from raftkv.errors import (
    LearnerNotReady,
    MemberNotFound,
    MembershipBusy,
    MembershipRefused,
    NotALearner,
    NotLeader,
    QuorumWouldBeLost,
)
from raftkv.server.raft.messages import Configuration
from raftkv.server.raft.progress import PROBE, SNAPSHOT
from raftkv.server.raft.quorum import has_quorum

if TYPE_CHECKING:
    from raftkv.server.raft.state import State

_NONE: frozenset[NodeId] = frozenset()


@dataclass(frozen=True, slots=True)
class Change:
    """A membership change. Each member appears in at most one of the sets."""

    learn: frozenset[NodeId] = _NONE  # New members, which join as learners.
    promote: frozenset[NodeId] = _NONE  # Learners that become voters.
    demote: frozenset[NodeId] = _NONE  # Voters that become learners.
    remove: frozenset[NodeId] = _NONE

    def member_ids(self) -> list[NodeId]:
        return [*self.learn, *self.promote, *self.demote, *self.remove]


def next_configuration(now: Configuration, change: Change, name_of: Callable[[NodeId], str] = str) -> Configuration:
    """Return the configuration that results from applying `change` to `now`, which must not be joint.

    Raises MembershipRefused if the change is not valid for that configuration.
    """
    assert not now.voters_outgoing, "a joint configuration is left before the next change (4.3)"
    _check_sense(now, change, name_of)
    voters = (now.voters | change.promote) - change.demote - change.remove
    learners = (now.learners | change.learn) - change.promote - change.remove
    if not voters:
        raise QuorumWouldBeLost("the change would leave no voting member")
    if len(voters ^ now.voters) <= 1:
        return Configuration(voters, learners=learners | change.demote)
    # A demoted voter stays in the outgoing half until the joint configuration is left. It becomes a learner only then,
    # because no member is a voter and a learner at once.
    return Configuration(voters, now.voters, learners, change.demote, auto_leave=True)


def _check_sense(now: Configuration, change: Change, name_of: Callable[[NodeId], str]) -> None:
    named = change.member_ids()
    if not named:
        raise MembershipRefused("the change names no member")
    if len(named) != len(set(named)):
        raise MembershipRefused("the change names a member twice")
    members = now.members()
    for node_id in sorted(change.learn & members):
        raise MembershipRefused(f"member {name_of(node_id)} is already part of the cluster")
    for node_id in sorted((change.promote | change.demote | change.remove) - members):
        raise MemberNotFound(f"member {name_of(node_id)} is not part of the cluster")
    for node_id in sorted(change.promote & now.voters):
        raise NotALearner(f"member {name_of(node_id)} already has a vote")
    for node_id in sorted(change.demote - now.voters):
        raise MembershipRefused(f"member {name_of(node_id)} is already a learner")


def check(state: "State", change: Change, *, force: bool) -> Configuration:
    """The configuration that this leader may append for the change.

    `force` allows the change even if too few members of the new configuration answer and have caught up. Raises
    NotLeader (also during a leadership transfer), MembershipBusy or MembershipRefused.
    """
    if not state.is_leader:
        raise NotLeader
    if state.transfer is not None:
        raise NotLeader(f"leadership is being transferred to member {state.config.name_of(state.transfer.target)}")
    if state.history.latest_index > state.commit_index or state.configuration.voters_outgoing:
        raise MembershipBusy("another membership change is not finished: try again in a moment")
    if not state.committed_in_term:
        raise MembershipBusy("this leader has not committed anything yet: try again in a moment")
    following = next_configuration(state.configuration, change, state.config.name_of)
    for node_id in sorted(change.promote):
        _check_caught_up(state, node_id)
    if not force:
        _check_quorum(state, following)
    return following


def _check_caught_up(state: "State", node_id: NodeId) -> None:
    progress, name = state.progress[node_id], state.config.name_of(node_id)
    if not state.is_active(progress):
        silent_ms = (state.ticks - progress.answered_tick) * state.config.tick_ms
        raise LearnerNotReady(f"member {name} cannot get a vote: it has not answered for {silent_ms} ms")
    if progress.unhealthy:
        raise LearnerNotReady(f"member {name} cannot get a vote: its disk is full or stalled")
    if progress.state == SNAPSHOT:
        raise LearnerNotReady(f"member {name} cannot get a vote yet: it is being sent a snapshot")
    lag, lag_max = state.log.last_index - progress.match_index, state.limits.promotion_lag_entries_max
    if lag > lag_max or progress.match_index == 0:
        raise LearnerNotReady(
            f"member {name} cannot get a vote yet: it is {lag} entries behind ({progress.match_index} of"
            f" {state.log.last_index}), at most {lag_max} may be left (promotion_lag_entries_max)"
        )


def catching_up(state: "State") -> dict[NodeId, str]:
    """The followers that answer, but could not acknowledge a new entry soon, each with the reason."""
    found, limits = {}, state.limits
    for peer, follower in sorted(state.progress.items()):
        if follower.state == PROBE or not state.is_active(follower):
            continue
        # The lag counts from the commit index, because a burst of writes puts all followers behind the leader's log.
        lag = state.commit_index - follower.match_index
        # A few entries take long, too, if they are so large that they do not fit into the window.
        room_bytes = limits.append_bytes_in_flight_max - follower.inflight.size_bytes
        is_window_full = follower.inflight.size_bytes > 0 and room_bytes < limits.append_message_bytes_max
        if follower.state == SNAPSHOT:
            found[peer] = "is being sent a snapshot"
        elif lag > limits.promotion_lag_entries_max or (is_window_full and follower.next_index <= state.commit_index):
            found[peer] = f"is {lag} entries behind"
    return found


def _check_quorum(state: "State", following: Configuration) -> None:
    """Refuse the change unless responsive, caught-up members form a quorum of `following` (of both halves, if joint).

    A member in the probe state (etcd: StateProbe) does not count as responsive even if it answered recently, because
    its connection may have broken since. If the quorum lacks only members that have had no time to answer this leader
    yet, the error is MembershipBusy instead of QuorumWouldBeLost.
    """
    active = {peer: follower for peer, follower in state.progress.items() if state.is_active(follower)}
    present = {state.node_id} | {peer for peer, follower in active.items() if follower.state != PROBE}
    behind, voters = catching_up(state), state.configuration.voters
    ready = present - set(behind)
    # A change that adds no voter and keeps all that are ready, such as the removal of a failed member, delays nothing.
    is_harmless = voters & ready <= following.voters <= voters
    counted = present if is_harmless else ready
    if has_quorum(following, counted):
        return
    votes = following.voters | following.voters_outgoing
    unknown = {peer for peer, follower in active.items() if follower.is_unknown()}
    if has_quorum(following, counted | unknown):
        raise MembershipBusy(
            f"this leader has no answer from {_listed(state, votes & unknown)} yet: try again in a moment"
        )
    if has_quorum(following, present):
        reasons = ", ".join(f"{_listed(state, [peer])} {text}" for peer, text in behind.items() if peer in votes)
        raise QuorumWouldBeLost(
            f"writes would stop, because the new quorum needs a member that is catching up: {reasons}. "
            "Try again when `raftkv doctor` no longer reports that"
        )
    silent = _listed(state, votes - present)
    raise QuorumWouldBeLost(f"the cluster would lose its quorum: of {len(votes)} voters {silent} would not answer")


def _listed(state: "State", node_ids: Iterable[NodeId]) -> str:
    return ", ".join(f"member {state.config.name_of(node_id)}" for node_id in sorted(node_ids))
