"""Automatic compaction, and the alarm of a store that is over its quota."""

from typing import Any

import pytest

from raftkv.common.limits import Limits
from raftkv.server.replica.system_proposals import AutoCompaction
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.wire.commands import SET_ALARM, decode_batch
from tests.unit.server.replica.fakes import Bench
from tests.unit.server.replica.minicluster import MiniCluster
from tests.unit.server.replica.response_sinks import ResponseRecorder, put_group


def test_old_history_is_compacted():
    history = AutoCompaction(age_ms_max=60_000, revisions_max=1_000_000)
    history.record(0, 10)
    history.record(30_000, 20)
    assert history.revision_to_compact(59_999, 25, -1) == 0
    assert history.revision_to_compact(60_000, 25, -1) == 10
    assert history.revision_to_compact(60_000, 25, 10) == 0, "that was done"
    assert history.revision_to_compact(90_000, 25, 10) == 20


def test_an_empty_store_is_not_compacted() -> None:
    history = AutoCompaction(age_ms_max=1_000, revisions_max=10)
    history.record(0, 1)
    assert history.revision_to_compact(1_000_000, 1, -1) == 0


def test_too_many_revisions_are_compacted_in_steps_whatever_their_age():
    history = AutoCompaction(age_ms_max=60_000, revisions_max=100)
    assert history.revision_to_compact(0, 111, -1) == 0
    assert history.revision_to_compact(0, 112, -1) == 12
    assert history.revision_to_compact(0, 122, 12) == 0
    assert history.revision_to_compact(0, 123, 12) == 23


def test_samples_are_bounded_and_cover_the_age() -> None:
    history = AutoCompaction(age_ms_max=3_200_000, revisions_max=10**9)
    for second in range(10_000):
        history.record(second * 1000, second + 2)
    wanted = history.revision_to_compact(9_999_000, 10_001, -1)
    assert 9_999 - 3_200 - 110 <= wanted <= 9_999 - 3_200 + 2


@pytest.mark.slow
def test_the_leader_compacts_by_itself_and_so_does_the_next_one() -> None:
    cluster = MiniCluster(Limits(history_ms_max=10_000, history_revisions_max=10**6))
    leader = cluster.elect()
    for _ in range(5):
        leader.service.submit_writes(put_group(ResponseRecorder(), "k"))
    cluster.settle()
    reached = leader.storage.store.revision
    cluster.pass_time(12_000)
    assert all(member.storage.store.compact_revision == reached for member in cluster.members.values())
    leader.service.submit_writes(put_group(ResponseRecorder(), "k"))
    cluster.settle()
    cluster.pass_time(5_000)
    cluster.cut.add(leader.node_id)
    successor = cluster.elect()
    assert successor is not leader
    cluster.pass_time(12_000)
    assert successor.storage.store.compact_revision == reached + 1


def alarms(bench: Bench) -> list[list[Any]]:
    groups = [group for entry in bench.proposed for group in decode_batch(entry.data)[1]]
    return [command for group in groups for command in group[5] if command[0] == SET_ALARM]


def tick(bench: Bench, now_ms: int) -> None:
    bench.service.tick(now_ms)
    bench.step(now_ms)


def test_the_quota_alarm_is_raised_and_cleared(monkeypatch):
    bench = Bench(Limits(quota_bytes=1_000))
    monkeypatch.setattr(MemoryKeyspace, "used_bytes", lambda self: used_bytes)
    used_bytes = 1_000
    tick(bench, 1000)
    assert alarms(bench) == [], "the quota may be used up"
    used_bytes = 1_001
    tick(bench, 2000)
    assert alarms(bench) == [[SET_ALARM, 0, 1, True]]
    bench.apply_next()
    used_bytes = 951
    tick(bench, 3000)
    assert len(alarms(bench)) == 1, "not with every page"
    used_bytes = 950
    tick(bench, 4000)
    assert alarms(bench)[1:] == [[SET_ALARM, 0, 1, False]]
