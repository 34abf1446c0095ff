"""Watches on a cluster: on every member, behind a barrier, and sent away by a member that is cut off."""

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import RaftKVError
from raftkv.server.replica.watch_service import Waiter
from raftkv.wire.commands import Answer
from raftkv.wire.protocol import WAIT, WATCH_CREATE
from raftkv.wire.watching import UNTIL_EXISTS
from tests.unit.server.replica.minicluster import MiniCluster
from tests.unit.server.replica.watching import NO_ROOM, Sink, watch, write


def test_watches_on_all_members_get_the_same_events():
    cluster = MiniCluster()
    leader = cluster.elect()
    sinks = {node_id: Sink() for node_id in cluster.members}
    for node_id, member in cluster.members.items():
        watch(member, sinks[node_id])
    cluster.settle()
    write(cluster, leader, "a", "b")
    cluster.pass_time(200)
    assert {node_id: sink.keys(1) for node_id, sink in sinks.items()} == {key: [b"a", b"b"] for key in cluster.members}


def test_a_watch_begins_at_a_linearizable_point() -> None:
    """What was acknowledged before is no event of a watch from now on, also on a member that is behind."""
    cluster = MiniCluster()
    leader = cluster.elect()
    follower = cluster.followers()[0]
    cluster.cut.add(follower.node_id)
    write(cluster, leader, "a", "b", "c")
    cluster.cut.clear()
    sink = Sink()
    watch(follower, sink)
    cluster.pass_time(500)
    assert sink.created == {1: leader.storage.store.revision}
    assert sink.events == {}


def test_a_member_without_a_majority_ends_its_watches_and_waits():
    cluster = MiniCluster()
    cluster.elect()
    cluster.pass_time(500)
    follower = cluster.followers()[0]
    sink, answers = Sink(), list[Answer]()
    watch(follower, sink)
    follower.service.watch_service.wait([WAIT, UNTIL_EXISTS, True, [b"k"], 0], Waiter(answers.append), 1_000_000)
    cluster.settle()
    assert sink.created == {1: 1}
    cluster.cut.add(follower.node_id)
    cluster.pass_time(5_000)
    assert sink.canceled[1].code == "no_quorum"
    assert len(sink.canceled[1].details["members"]) == 3
    assert [answer[1] for answer in answers] == ["no_quorum"]
    refused: list[RaftKVError] = []
    watch(follower, sink, 2)
    refused += [sink.canceled[2]]
    assert refused[0].code == "no_quorum", "a new one is told at once"


def test_after_a_snapshot_a_watch_continues_from_history():
    cluster = MiniCluster(Limits(log_retained_entries_max=1, log_retained_bytes_max=1))
    leader = cluster.elect()
    follower = cluster.followers()[0]
    sink = Sink()
    watch(follower, sink)
    cluster.settle()
    write(cluster, leader, "k0")
    cluster.pass_time(200)
    cluster.cut.add(follower.node_id)
    for number in range(1, 6):
        write(cluster, leader, f"k{number}")
    for member in cluster.members.values():
        if member is not follower:
            member.storage.commit()
            member.replica.compact_log()
    assert leader.raft.log.start_index > follower.raft.log.last_index
    before = follower.storage.store
    cluster.cut.clear()
    cluster.pass_time(3_000)
    assert follower.storage.store is not before, "a snapshot was taken in"
    assert 1 not in sink.canceled
    assert sink.keys(1) == [b"k0", b"k1", b"k2", b"k3", b"k4", b"k5"]


@pytest.mark.slow
def test_a_member_that_applies_nothing_ends_its_watches_and_waits():
    """Its store takes no more, for a full disk perhaps: it hears the leader, and would keep its watches waiting for
    ever.
    """
    cluster = MiniCluster()
    leader = cluster.elect()
    cluster.pass_time(500)
    follower, other = cluster.followers()
    sink, elsewhere, answers = Sink(), Sink(), list[Answer]()
    watch(follower, sink)
    watch(other, elsewhere)
    follower.service.watch_service.wait([WAIT, UNTIL_EXISTS, True, [b"k"], 0], Waiter(answers.append), 1_000_000)
    cluster.settle()
    cluster.pass_time(20_000)
    assert not sink.canceled, "nothing happens, and it could confirm that"
    stuck = follower.storage
    stuck.store._limits = NO_ROOM
    write(cluster, leader, "a")
    cluster.pass_time(12_000)
    assert stuck.store.revision < leader.storage.store.revision
    assert sink.canceled[1].code == "deadline_exceeded"
    assert [answer[1] for answer in answers] == ["deadline_exceeded"]
    assert not elsewhere.canceled
    assert elsewhere.keys(1) == [b"a"]


@pytest.mark.slow
def test_a_wait_without_a_deadline_does_not_delay_the_end_of_others():
    """Its barrier is not confirmed for as long as it is willing to wait."""
    cluster = MiniCluster()
    leader = cluster.elect()
    cluster.pass_time(500)
    stuck = cluster.followers()[0]
    stuck.storage.store._limits = NO_ROOM
    write(cluster, leader, "a")
    answers, sink = list[Answer](), Sink()
    stuck.service.watch_service.wait([WAIT, UNTIL_EXISTS, True, [b"k"], 0], Waiter(answers.append), 1 << 40)
    watch(stuck, sink)
    cluster.pass_time(12_000)
    assert [answer[1] for answer in answers] == ["deadline_exceeded"]
    assert sink.canceled[1].code == "deadline_exceeded"


@pytest.mark.slow
def test_starts_with_short_deadlines_do_not_keep_watches_on_a_member_that_is_behind():
    cluster = MiniCluster()
    leader = cluster.elect()
    cluster.pass_time(500)
    stuck, sink = cluster.followers()[0], Sink()
    watch(stuck, sink)
    cluster.settle()
    stuck.storage.store._limits = NO_ROOM
    write(cluster, leader, "a")
    for tag in range(40):
        stuck.service.watch_service.open([WATCH_CREATE, b"k", b"", 0, 0], Sink(), tag, stuck.service.deadline(500))
        cluster.pass_time(300)
    assert sink.created and sink.canceled[1].code == "deadline_exceeded"
