"""The order of save, send, apply and answer, with the real core and store: what is durable before what is said."""

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import NoQuorum
from raftkv.server.raft.messages import AppendEntriesResponse, RequestVoteResponse
from raftkv.server.replica.replica import DEFERRED_ENTRIES_MAX
from raftkv.server.replica.watch_service import Waiter
from raftkv.wire.protocol import WAIT
from raftkv.wire.watching import UNTIL_EXISTS
from tests.unit.server.replica.minicluster import TICK_MS, MiniCluster
from tests.unit.server.replica.response_sinks import ResponseRecorder, get_group, put_group


def test_a_write_is_answered_and_applied_on_every_member():
    cluster, sink = MiniCluster(), ResponseRecorder()
    leader = cluster.elect()
    leader.service.submit_writes(put_group(sink, "a", "b"))
    cluster.settle()
    cluster.pass_time(200)  # the followers learn of the commit with the next heartbeat
    assert [answer[0] for answer in sink.answers[0]] == [0, 0]
    states = {
        (m.storage.store.applied_index, m.storage.store.revision, m.storage.store.digest)
        for m in cluster.members.values()
    }
    assert len(states) == 1


def test_no_vote_and_no_acknowledgement_leaves_before_its_save_is_durable() -> None:
    cluster = MiniCluster()
    leader = cluster.elect()
    (follower, other) = cluster.followers()
    cluster.cut.add(other.node_id)
    follower.journal.automatic = False
    sent: list[object] = []
    follower.send = lambda messages: sent.extend(messages)
    sink = ResponseRecorder()
    leader.service.submit_writes(put_group(sink, "a"))
    cluster.settle()
    acknowledgements = [m for m in sent if isinstance(m, AppendEntriesResponse)]
    assert acknowledgements == []
    assert sink.ends == 0
    follower.replica.on_journal_saved(len(follower.journal.saves))
    assert [m.match_index for m in sent if isinstance(m, AppendEntriesResponse)] == [leader.raft.log.last_index]
    assert not any(isinstance(m, RequestVoteResponse) for m in sent)


def test_a_follower_syncs_a_new_entry_before_it_applies_the_one_before() -> None:
    cluster, sink = MiniCluster(), ResponseRecorder()
    leader = cluster.elect()
    cluster.pass_time(200)
    follower = cluster.followers()[0]
    before = follower.storage.store.applied_index
    applied: list[int] = []
    follower.service.watch_service.wait([WAIT, UNTIL_EXISTS, True, [b"never"], 0], Waiter(print), 1 << 40)
    cluster.settle()
    follower.journal.sync = lambda: applied.append(follower.storage.store.applied_index)
    for key in "ab":  # the second entry brings the news that the first one is committed
        leader.service.submit_writes(put_group(sink, key))
        cluster.settle()
    assert applied == [before, before]
    assert follower.storage.store.applied_index == before + 1


@pytest.mark.parametrize("end", ["tick", "read", "many"])
def test_a_follower_applies_small_entries_together_while_nobody_waits_for_them(end: str) -> None:
    cluster, sink = MiniCluster(), ResponseRecorder()
    leader = cluster.elect()
    cluster.pass_time(200)
    follower = cluster.followers()[0]
    before = follower.storage.store.applied_index
    for number in range(DEFERRED_ENTRIES_MAX + 2 if end == "many" else 4):
        assert follower.storage.store.applied_index == before
        leader.service.submit_writes(put_group(sink, f"k{number}"))
        cluster.settle(only_busy=True)
    if end == "tick":
        cluster.pass_time(TICK_MS)
    elif end == "read":
        follower.service.submit_reads(get_group(sink, "k3"))
        cluster.settle(only_busy=True)
        assert sink.answers[-1][0][2][0] == b"k3"
    assert follower.storage.store.applied_index == follower.raft.commit_index > before


def test_the_leader_sends_before_its_own_disk_is_done_and_commits_by_others() -> None:
    cluster, sink = MiniCluster(), ResponseRecorder()
    leader = cluster.elect()
    leader.journal.automatic = False
    leader.service.submit_writes(put_group(sink, "a"))
    cluster.settle()
    assert sink.ends == 1, "two followers are a majority without the leader's disk"


def test_an_entry_on_the_leaders_disk_alone_is_not_answered() -> None:
    cluster, sink = MiniCluster(), ResponseRecorder()
    leader = cluster.elect()
    for follower in cluster.followers():
        follower.journal.automatic = False
    leader.service.submit_writes(put_group(sink, "a"))
    cluster.settle()
    assert sink.ends == 0


def test_a_leader_without_a_majority_steps_down():
    cluster, pending, late = MiniCluster(), ResponseRecorder(), ResponseRecorder()
    leader = cluster.elect()
    cluster.cut.add(leader.node_id)
    leader.service.submit_writes(put_group(pending, "a"))
    cluster.pass_time(2_500)
    leader.service.submit_writes(put_group(late, "b"))
    assert [(type(error), error.may_have_happened) for error in pending.errors] == [(NoQuorum, True)]
    assert [(type(error), error.may_have_happened) for error in late.errors] == [(NoQuorum, False)]


def test_followers_answer_linearizable_reads_by_asking_the_leader() -> None:
    cluster, writer, reader = MiniCluster(), ResponseRecorder(), ResponseRecorder()
    leader = cluster.elect()
    leader.service.submit_writes(put_group(writer, "a"))
    cluster.settle()
    follower = cluster.followers()[0]
    follower.service.submit_reads(get_group(reader, "a"))
    cluster.settle()
    cluster.pass_time(200)
    ((answer,),) = reader.answers
    assert answer[2][0] == b"a"


def test_a_member_that_was_away_comes_back_by_snapshot_while_others_write() -> None:
    limits = Limits(log_retained_entries_max=5, snapshot_chunk_bytes=64)
    cluster = MiniCluster(limits)
    leader = cluster.elect()
    away = cluster.followers()[0]
    cluster.cut.add(away.node_id)
    for number in range(30):
        leader.service.submit_writes(put_group(ResponseRecorder(), f"k{number}"))
        cluster.settle()
    for member in cluster.members.values():
        member.storage.commit()
        member.replica.compact_log()
    assert leader.raft.log.start_index > away.raft.log.last_index
    assert leader.journal.compacted_to == leader.raft.log.start_index
    cluster.cut.clear()
    sink = ResponseRecorder()
    cluster.pass_time(300)
    leader.service.submit_writes(put_group(sink, "meanwhile"))
    cluster.pass_time(3_000)
    assert sink.answers
    assert away.journal.saves[-1][2] is not None or any(save[2] for save in away.journal.saves)
    assert (away.storage.store.applied_index, away.storage.store.digest) == (
        leader.storage.store.applied_index,
        leader.storage.store.digest,
    )
    assert not leader.raft.snapshot_in_use
    leader.replica.release_snapshot()


def test_compaction_never_passes_what_the_store_has_on_disk() -> None:
    cluster = MiniCluster(Limits(log_retained_entries_max=1))
    leader = cluster.elect()
    for number in range(10):
        leader.service.submit_writes(put_group(ResponseRecorder(), f"k{number}"))
        cluster.settle()
    leader.replica.compact_log()
    assert leader.raft.log.start_index == 0
    leader.storage.commit()
    leader.replica.compact_log()
    assert 0 < leader.raft.log.start_index <= leader.storage.durable_applied_index


def test_apply_stops_while_the_store_has_no_room_and_goes_on_after_a_commit() -> None:
    cluster = MiniCluster(Limits(overlay_records_max=4))
    leader = cluster.elect()
    sinks = [ResponseRecorder() for _ in range(10)]
    for number, sink in enumerate(sinks):
        leader.service.submit_writes(put_group(sink, f"k{number}"))
        cluster.settle()
    assert 0 < sum(sink.ends for sink in sinks) < 10
    for _ in range(10):
        for member in cluster.members.values():
            member.storage.commit()
        cluster.settle()
    assert sum(bool(sink.answers) for sink in sinks) == 10


def test_a_read_that_waited_for_apply_is_answered_once_its_entry_is_applied() -> None:
    cluster = MiniCluster(Limits(overlay_records_max=4))
    leader = cluster.elect()
    follower = cluster.followers()[0]
    for number in range(10):
        leader.service.submit_writes(put_group(ResponseRecorder(), f"k{number}"))
        cluster.settle()
        leader.storage.commit()
    reader = ResponseRecorder()
    follower.service.submit_reads(get_group(reader, "k9"))
    cluster.pass_time(200)
    assert follower.storage.store.applied_index < leader.storage.store.applied_index
    assert reader.ends == 0
    while follower.storage.store.applied_index < leader.storage.store.applied_index:
        follower.storage.commit()
        follower.turn()
        cluster.settle(only_busy=True)
    assert reader.answers
