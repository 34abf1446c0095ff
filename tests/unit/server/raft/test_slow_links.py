"""Links on which one message takes longer than a heartbeat interval, or than an election timeout."""

from raftkv.common.limits import MIB
from raftkv.server.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshotResponse,
    Message,
    ReadIndexResponse,
    RequestVote,
    SnapshotMeta,
)
from tests.unit.server.raft.cluster import TIMEOUT
from tests.unit.server.raft.solo import Solo, of_kind, to


def receive_slowly(solo: Solo, peer: int) -> list[Message]:
    """For longer than any election timeout, and just within the first limit for one message."""
    sent = []
    for _ in range(5 * TIMEOUT // 2):
        solo.raft.on_peer_sending(peer)
        sent += solo.tick()
    return sent


def test_a_large_probe_is_repeated_without_its_entries() -> None:
    solo = Solo()
    solo.lead()
    solo.raft.on_peer_unreachable(2)
    solo.raft.propose(1, bytes(MIB))
    first, *repeated = of_kind(AppendEntries, to(2, solo.drain() + solo.tick(TIMEOUT - 1)))
    assert len(first.entries) == 1
    assert {len(probe.entries) for probe in repeated} == {0}
    # This answer shows that the first probe was lost.
    assert of_kind(AppendEntries, solo.step(solo.accept(2, 1)))[0].entries == first.entries


def test_snapshot_chunks_are_sent_again_only_once_none_arrives() -> None:
    solo = Solo(start=(5, 1), commit=5)
    solo.elect()
    raft = solo.raft
    raft.offer_snapshot(
        SnapshotMeta(snapshot_id=9, index=5, term=1, configuration=raft.configuration, size_bytes=9 * MIB)
    )
    solo.step(AppendEntriesResponse(raft.term, 2, 1, 5, rejected=True))
    stored = InstallSnapshotResponse(raft.term, 2, 1, 9, MIB)
    solo.step(stored)
    for answer, is_resent in ((stored, False), (solo.heartbeat_response(2, 0), True)):
        solo.effects.clear()
        for _ in range(2 * TIMEOUT):
            solo.step(answer)
            solo.tick()
        assert any(effects.snapshot_chunks for effects in solo.effects) == is_resent


def test_a_follower_answers_while_a_message_of_its_leader_arrives() -> None:
    solo = Solo()
    solo.step(solo.heartbeat(1))
    sent = receive_slowly(solo, 2)
    assert len(sent) > 3
    assert all(message == HeartbeatResponse(1, 1, 2, 0, 0) for message in sent)
    assert solo.raft.has_quorum_contact()
    assert of_kind(RequestVote, solo.tick(TIMEOUT))


def test_data_of_another_follower_postpones_no_election() -> None:
    solo = Solo()
    solo.step(solo.heartbeat(1))
    assert of_kind(RequestVote, receive_slowly(solo, 3))


def test_a_leader_stays_while_a_message_of_a_follower_arrives_and_confirms_nothing() -> None:
    solo = Solo()
    solo.lead()
    solo.raft.propose(1, b"x")
    solo.raft.read_index(7)
    receive_slowly(solo, 2)
    solo.step(solo.heartbeat_response(2, 0), solo.heartbeat_response(3, 0))
    assert solo.raft.is_leader
    assert solo.raft.commit_index == 1
    assert not any(effects.reads for effects in solo.effects)
    solo.tick(TIMEOUT)
    assert not solo.raft.is_leader


def test_a_follower_waits_longer_for_a_read_index_only_after_a_late_answer():
    solo = Solo(terms=[1], commit=1)
    heartbeat = Heartbeat(1, 2, 1, 1, 1)
    solo.step(heartbeat)
    for context, ticks in enumerate((2 * TIMEOUT, 2 * TIMEOUT, 1, 2 * TIMEOUT), start=1):
        solo.raft.read_index(context)
        solo.drain()
        for _ in range(ticks):
            solo.raft.tick()
            solo.step(heartbeat)
        solo.step(ReadIndexResponse(1, 2, 1, context, 1))
    assert [ready.context for effects in solo.effects for ready in effects.reads] == [2, 3]


def test_a_trickle_postpones_an_election_briefly_and_for_the_next_leader_longer():
    solo = Solo()
    for term, is_replaced in ((1, True), (2, False)):
        solo.step(solo.heartbeat(term))
        assert bool(of_kind(RequestVote, receive_slowly(solo, 2) + receive_slowly(solo, 2))) == is_replaced


def test_a_trickle_does_not_keep_a_leader_for_ever():
    solo = Solo()
    solo.lead()
    receive_slowly(solo, 2)
    receive_slowly(solo, 2)
    assert not solo.raft.is_leader


def test_missed_ticks_bring_no_heartbeat_forward_on_a_slow_leader():
    solo = Solo()
    solo.lead()
    for is_slow in (False, True):
        solo.raft.report_unhealthy(is_slow, is_slow=is_slow)
        solo.raft.on_ticks_missed(TIMEOUT)
        assert bool(of_kind(Heartbeat, solo.drain())) != is_slow
