"""Claims about members with damaged data: 3.6.1, 3.8, and "Protocol-Aware Recovery for Consensus-Based Storage"."""

import pytest

from raftkv.errors import Corruption
from raftkv.server.raft.config import SavedState
from raftkv.server.raft.messages import (
    AppendEntriesResponse,
    Configuration,
    HardState,
    InstallSnapshotResponse,
    RequestVoteResponse,
    SnapshotMeta,
    TimeoutNow,
)
from raftkv.server.raft.node import Raft
from tests.unit.server.raft.cluster import TIMEOUT, Cluster, config_of
from tests.unit.server.raft.solo import Solo, entries_of, of_kind


def damaged(terms: list[int], lacks_before: int) -> Solo:
    """Member 1 of 3, whose log was cut behind these entries."""
    solo = Solo()
    saved = SavedState(
        hard_state=HardState(lacks_before),
        entries=entries_of(terms),
        configuration=Configuration(frozenset({1, 2, 3})),
        lacks_before=lacks_before,
    )
    solo.raft = Raft(config_of(1), saved, lambda low, high: low)
    return solo


def test_a_member_that_may_lack_entries_does_not_vote() -> None:
    """3.6.1: it cannot tell which logs are as complete as its own was."""
    solo = damaged([1, 1], lacks_before=3)
    for term, pre_vote in ((4, True), (4, False), (9, False)):
        answers = of_kind(RequestVoteResponse, solo.step(solo.request(term, (99, 2), pre_vote=pre_vote)))
        assert [answer.granted for answer in answers] == [False]


def test_a_damaged_member_starts_no_election() -> None:
    """3.6.1, and 3.10: not even when the leader asks for it."""
    solo = damaged([1, 1], lacks_before=3)
    assert solo.tick(5 * TIMEOUT) == []
    solo.step(solo.append((2, 1), [], term=4))
    assert solo.step(TimeoutNow(4, 2, 1)) == []
    assert solo.raft.role == "follower"


@pytest.mark.parametrize(("terms", "votes"), [([2, 2], False), ([2, 3], True), ([5], True)])
def test_a_damaged_member_votes_again_with_an_entry_of_a_term_it_took_no_part_in(terms: list[int], votes: bool) -> None:
    """3.6.3: the leader of that term was elected without it, so by members that hold every committed entry."""
    solo = damaged([1, 1], lacks_before=3)
    solo.step(solo.append((2, 1), terms, term=5))
    assert solo.raft.lacks_before is not votes
    solo.tick(TIMEOUT - 1)
    (answer,) = of_kind(RequestVoteResponse, solo.step(solo.request(6, (99, 5), transfer=True)))
    assert answer.granted is votes


def test_the_entry_counts_once_it_is_durable() -> None:
    """3.8: otherwise another restart could lose it again."""
    solo = damaged([1, 1], lacks_before=3)
    solo.raft.step(solo.append((2, 1), [5], term=5))
    solo.take()
    assert solo.raft.lacks_before
    solo.save()
    assert not solo.raft.lacks_before


def test_a_snapshot_counts_once_it_is_durable() -> None:
    """3.8: an earlier save may finish after the snapshot has replaced the log."""
    solo = damaged([1, 1], lacks_before=3)
    solo.raft.step(solo.append((2, 1), [2], term=5))
    solo.take()
    solo.raft.on_snapshot_installed(SnapshotMeta(9, 5, solo.raft.configuration, 45, 0, 1), True)
    solo.take()
    solo.save()
    assert solo.raft.lacks_before
    solo.save()
    assert not solo.raft.lacks_before


def test_a_damaged_member_never_lets_acknowledged_entries_go() -> None:
    """3.6.3: each member of three in turn, with each part of its log, while each other one lacks the entry."""
    for leader, victim, behind in ((1, 2, 3), (2, 3, 1), (3, 1, 2)):
        for first_lost in range(1, 5):
            cluster = Cluster(3)
            cluster.elect(leader)
            cluster.isolate(behind)
            cluster.write(b"a", b"b", b"acknowledged")
            cluster.crash(leader)
            cluster.crash(victim)
            cluster.heal()
            cluster.nodes[victim].disk.damage(first_lost)
            cluster.restart(victim)
            cluster.tick(10 * TIMEOUT)
            assert cluster.leader() is None
            cluster.restart(leader)
            cluster.tick_until(lambda cluster=cluster: cluster.leader() is not None)
            cluster.tick(5)
            assert all(node.data == [b"a", b"b", b"acknowledged"] for node in cluster.nodes.values())
            cluster.crash(leader)
            cluster.tick_until(lambda cluster=cluster: cluster.leader() is not None)


def test_a_member_without_a_store_votes_and_counts_but_does_not_lead() -> None:
    """3.8: the state machine is volatile for Raft, as long as a snapshot replaces what the log does not
    have any more.
    """
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.write(b"a", b"b", b"c")
    for node in cluster.nodes.values():
        node.compact(3)
    cluster.crash(2)
    cluster.crash(3)
    cluster.nodes[3].disk.applied = []
    cluster.restart(3)
    cluster.makes_snapshots = False
    cluster.write(b"d", leader=1)
    assert cluster[1].commit_index == 5, "its copy counts"
    cluster.crash(1)
    cluster.tick(2 * TIMEOUT)
    assert cluster[3].role == "follower"
    cluster.restart(1)
    cluster.tick_until(lambda: cluster[1].is_leader)
    cluster.tick_until(lambda: any(type(message) is InstallSnapshotResponse for message in cluster.history))
    cluster.makes_snapshots = True
    cluster[1].withdraw_snapshot()  # what it was asked for could not be made
    cluster.tick_until(lambda: not cluster[3].lacks_store)
    assert cluster.nodes[3].data == [b"a", b"b", b"c", b"d"]
    cluster.restart(2)
    cluster.tick(3)
    cluster.crash(1)
    cluster.tick_until(lambda: cluster.leader() is not None)


def test_without_a_configuration_a_member_votes_and_does_not_lead() -> None:
    """4.1: it cannot tell how many votes are a majority.

    Its store is lost, and its log begins behind the configuration.
    """
    solo = Solo()
    saved = SavedState(
        hard_state=HardState(3),
        log_start_index=7,
        log_start_term=3,
        configuration=Configuration(frozenset()),
        applied_index=7,
        lacks_store=True,
    )
    solo.raft = Raft(config_of(1), saved, lambda low, high: low)
    assert solo.tick(10 * TIMEOUT) == []
    (answer,) = of_kind(RequestVoteResponse, solo.step(solo.request(4, (7, 3))))
    assert answer.granted


def test_two_damaged_members_are_one_whole_copy_together() -> None:
    """3.6.1: only the member without a store has the newest entry. It leads until another one has the whole log."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.write(b"a", b"b", b"c")
    for node in cluster.nodes.values():
        node.compact(3)
    cluster.crash(3)
    cluster.cuts.add((1, 2))
    cluster.write(b"newest", leader=1)
    cluster.crash(1)
    cluster.heal()
    cluster.nodes[1].disk.applied = []
    cluster.restart(1)
    assert cluster[1].lacks_store
    cluster.tick_until(lambda: cluster[2].is_leader)
    cluster.tick_until(lambda: not cluster[1].lacks_store)
    cluster.tick(3)
    assert cluster.nodes[1].data == cluster.nodes[2].data == [b"a", b"b", b"c", b"newest"]


@pytest.mark.parametrize(
    ("previous", "terms"),
    [((2, 1), [3]), ((2, 1), [1, 3, 3, 3]), ((3, 3), []), ((4, 3), []), ((1, 3), [])],
    ids=["its first entry", "entries beyond the commit", "the entry before", "at the commit", "in what is compacted"],
)
def test_a_member_stops_at_a_leader_that_lacks_what_it_has_committed(previous, terms):
    """3.6.3: this does not hold if a voter has lost entries without noticing it.

    This member may have the only copy then.
    """
    solo = Solo(start=(2, 1), terms=[1, 1], commit=4)
    with pytest.raises(Corruption, match="may have the only copy"):
        solo.step(solo.append(previous, terms, term=3))


def test_a_follower_acknowledges_only_committed_entries_that_it_has_compared():
    """3.5: otherwise that leader would never send the entry that differs."""
    solo = Solo(terms=[1, 1, 1, 1], commit=4)
    (answer,) = of_kind(AppendEntriesResponse, solo.step(solo.append((2, 1), [], term=3)))
    assert (answer.rejected, answer.match_index) == (False, 2)


def test_a_leader_survives_a_follower_that_acknowledges_more_than_it_was_sent():
    """3.5: the match index names an entry of the leader's log."""
    cluster = Cluster(3)
    cluster.elect(1)
    leader = cluster[1]
    leader.step(AppendEntriesResponse(leader.term, 2, 1, leader.log.last_index + 50))
    assert leader.is_leader and leader.progress_of(2).match_index <= leader.log.last_index
