"""Writes that are refused or given up are reported once each, with the error that the client gets."""

import pytest

from raftkv.server.raft.effects import RoleChange
from raftkv.server.replica.groups import SINK_DISCONNECTED
from raftkv.server.replica.service import SWEEP_INTERVAL_MS
from raftkv.server.replica.write_queue import ABANDONED_AFTER_MS, SHEDDING_LASTS_MS, ProposedWrites
from tests.unit.server.replica.fakes import Bench
from tests.unit.server.replica.response_sinks import ResponseRecorder, put_group


def test_dropped_writes_are_reported_once():
    bench, client, dropped = Bench(), ResponseRecorder(), []
    bench.service.report_dropped_writes(lambda group, error: dropped.append((group.commands[0][2], error.code)))
    for key in ("late", "lost"):  # each becomes an entry of its own
        bench.service.submit_writes(put_group(client, key, deadline_ms=10 if key == "late" else 100_000))
        bench.step(now_ms=1)
    bench.service.submit_writes(put_group(client, "queued"))
    bench.service.tick(SWEEP_INTERVAL_MS)
    assert dropped == [(b"late", "deadline_exceeded")]

    bench.follow(2)
    bench.service.on_role_change(RoleChange("follower", 2, 2))
    bench.service.submit_writes(put_group(client, "refused"))
    assert dropped[1:] == [(b"lost", "leadership_lost"), (b"queued", "not_leader"), (b"refused", "not_leader")]
    assert [error.code for error in client.errors] == [code for _, code in dropped]


@pytest.mark.parametrize(
    ("arrives_ms", "is_flood", "event", "count"),
    [
        (2_000, True, "timeout", 2),
        (2_000, True, "election", 0),
        (2_000, False, "timeout", 0),
        (100, True, "timeout", 0),
    ],
    ids=["overload", "lost leadership", "lost quorum", "after an election"],
)
def test_only_an_overload_counts_as_one(arrives_ms, is_flood, event, count):
    bench, counted = Bench(), []
    service = bench.service
    service.report_dropped_writes(lambda group, error: counted.append(service.is_overload(group, error)))
    for now_ms in range(0, arrives_ms + 1, 50):
        bench.step(now_ms)
    for key in "abcd":
        service.submit_writes(put_group(ResponseRecorder(), key, deadline_ms=arrives_ms + 10, size_bytes=10**6))
        if not is_flood or key == "d":
            bench.step(arrives_ms)
    if event == "election":
        bench.follow(2)
        service.on_role_change(RoleChange("follower", 2, 2))
    service.tick(arrives_ms + SWEEP_INTERVAL_MS - 1)
    assert (len(counted), sum(counted)) == (4, count)


@pytest.mark.parametrize("cleared", ["", "held back", "disconnected", "late"])
def test_a_write_whose_client_has_left_the_backlog_is_reported(cleared):
    proposed, client, dropped = ProposedWrites(), ResponseRecorder(), []
    proposed.on_dropped = lambda group, error: dropped.append(error.may_have_happened)
    group = put_group(client, "a")
    group.was_held_back = cleared != "held back"
    if cleared != "disconnected":
        client.sink_state = SINK_DISCONNECTED
    proposed.add(1, 1, [group], 0)
    proposed.on_applied(1, 1, [[[0]]], ABANDONED_AFTER_MS - (cleared == "late"))
    assert dropped == ([] if cleared else [True])


def test_every_client_is_told_of_a_backlog_while_writes_are_shed():
    bench = Bench()
    service, never_held_back = bench.service, put_group(ResponseRecorder(), "quiet")
    for key in "abcdef":
        deadline_ms = 10 if key == "f" else 100_000
        service.submit_writes(put_group(ResponseRecorder(), key, deadline_ms=deadline_ms, size_bytes=10**6))
    bench.step(1)
    assert not service.has_backlog(never_held_back)

    service.tick(SWEEP_INTERVAL_MS)
    assert service.has_backlog(never_held_back)

    service.tick(SWEEP_INTERVAL_MS + SHEDDING_LASTS_MS)
    assert not service.has_backlog(never_held_back)
