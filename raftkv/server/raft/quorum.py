"""Majorities, plain and joint (4.3): how far a quorum agrees, and who won a vote.

This is pure arithmetic over sets of voters. Learners never count (4.2.1). A joint configuration needs both majorities,
so each result is the weaker of the two. tests/properties/test_quorum.py compares every function with a deliberately
naive implementation. The interface follows the quorum package of etcd-io/raft.
"""

from itertools import repeat
from typing import Collection, Final, Mapping

from raftkv.common.units import NodeId
from raftkv.server.raft.messages import Configuration

VOTE_PENDING: Final = "pending"
VOTE_WON: Final = "won"
VOTE_LOST: Final = "lost"

UNBOUNDED: Final = (1 << 63) - 1
"""The result of `majority_value` for an empty set of voters. It is so large that `min` picks the other set's result."""


def majority_value(voters: Collection[NodeId], acked: Mapping[NodeId, int]) -> int:
    """The largest value that a majority of `voters` has reached; a voter that is missing in `acked` counts as 0."""
    count = len(voters)
    if count == 0:
        return UNBOUNDED
    values = sorted(map(acked.get, voters, repeat(0)))
    return values[(count - 1) // 2]


def joint_value(configuration: Configuration, acked: Mapping[NodeId, int]) -> int:
    """The largest log index, read round or lease expiry that a quorum of the configuration has reached."""
    assert configuration.voters, "a configuration without voters decides nothing (4.3)"
    value = majority_value(configuration.voters, acked)
    if not configuration.voters_outgoing:
        return value
    return min(value, majority_value(configuration.voters_outgoing, acked))


def majority_vote(voters: Collection[NodeId], votes: Mapping[NodeId, bool]) -> str:
    """VOTE_WON, VOTE_LOST (it can no longer be won) or VOTE_PENDING among `voters`."""
    needed = len(voters) // 2 + 1 if voters else 0
    granted = sum(1 for voter in voters if votes.get(voter) is True)
    refused = sum(1 for voter in voters if votes.get(voter) is False)
    if granted >= needed:
        return VOTE_WON
    return VOTE_LOST if len(voters) - refused < needed else VOTE_PENDING


def joint_vote(configuration: Configuration, votes: Mapping[NodeId, bool]) -> str:
    """The result of an election: in a joint configuration, winning takes both majorities, and either can reject."""
    assert configuration.voters, "a configuration without voters elects no leader (4.3)"
    incoming = majority_vote(configuration.voters, votes)
    outgoing = majority_vote(configuration.voters_outgoing, votes)
    if VOTE_LOST in (incoming, outgoing):
        return VOTE_LOST
    return VOTE_WON if incoming == outgoing == VOTE_WON else VOTE_PENDING


def has_quorum(configuration: Configuration, present: Collection[NodeId]) -> bool:
    """Whether `present` includes a quorum. A member that knows no voters yet (it is about to join) never has one."""
    if not configuration.voters:
        return False
    return joint_vote(configuration, dict.fromkeys(present, True)) == VOTE_WON
