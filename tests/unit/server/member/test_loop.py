"""Errors in callbacks that stop the member, and ticks in a busy event loop."""

from itertools import pairwise
from unittest.mock import MagicMock

import pytest

from raftkv.errors import Corruption, DiskFailure, NoSpace
from raftkv.server.member.loop import ReplicaLoop, fatal_error_of
from raftkv.server.raft.messages import Heartbeat
from raftkv.server.replica.replica import RunQueue
from tests.unit.server.raft.solo import Solo, of_kind


@pytest.mark.parametrize("error", [AssertionError("3.6"), DiskFailure(), Corruption()])
def test_a_broken_invariant_or_disk_in_any_callback_stops_the_member(error: BaseException) -> None:
    assert fatal_error_of({"message": "a callback failed", "exception": error}) is error


@pytest.mark.parametrize("error", [OSError(24, "Too many open files"), NoSpace(), ValueError(), None])
def test_other_errors_are_only_logged(error: BaseException | None) -> None:
    assert fatal_error_of({"message": "a callback failed", "exception": error}) is None
    assert fatal_error_of({"message": "no exception at all"}) is None


def heartbeats_in_a_busy_loop(solo: Solo, iterations: int) -> list[int]:
    """Run an event loop whose iterations take 0.25 s of virtual time. Returns those that sent a heartbeat."""
    loop, replica, ready, sent, found = MagicMock(), MagicMock(), [], [], []
    loop.time.return_value = 0.0
    loop.call_soon = lambda *call: ready.append(call)
    loop.call_at = lambda when, *call: ready.append(call)  # Each timer is overdue in the next iteration.
    replica.turn = lambda now_ms: sent.extend(solo.drain())
    member = ReplicaLoop(
        loop=loop,
        raft=solo.raft,
        replica=replica,
        service=MagicMock(run_queue=RunQueue()),
        storage=MagicMock(),
        journal=MagicMock(),
        tick_ms=25,
        fsync_stall_ms_max=2_000,
        journal_bytes_max=1,
        counters=MagicMock(),
        memory=MagicMock(check=lambda: False),
        send_probe=MagicMock(),
    )
    member.start()
    for number in range(iterations):
        loop.time.return_value += 0.25
        for _ in range(len(ready)):
            callback, *arguments = ready.pop(0)
            callback(*arguments)
        if of_kind(Heartbeat, sent):
            found.append(number)
        sent.clear()
    member.failed.set_result.assert_not_called()
    return found


@pytest.mark.plain_build
def test_a_busy_leader_sends_heartbeats_within_the_election_timeout() -> None:
    solo = Solo(heartbeat_ticks=4, election_timeout_ticks=40)
    solo.tick(30)
    solo.lead()
    sent_in = heartbeats_in_a_busy_loop(solo, 30)
    assert max(after - before for before, after in pairwise([0, *sent_in, 30])) <= 3
    assert solo.raft.is_leader, "missed ticks do not count as time without a quorum"


@pytest.mark.plain_build
def test_a_busy_follower_does_not_count_missed_ticks_towards_an_election() -> None:
    solo = Solo(heartbeat_ticks=4, election_timeout_ticks=40)
    assert heartbeats_in_a_busy_loop(solo, 30) == []
    assert solo.raft.role == "follower"
