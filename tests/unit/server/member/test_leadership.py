"""Transfers of leadership: the answers to requests, and the transfers that a member starts by itself."""

import asyncio
import logging
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.common.limits import Limits
from raftkv.common.units import NO_NODE
from raftkv.errors import NotLeader
from raftkv.server.member.leadership import REQUEST_SECONDS_MAX, Leadership
from raftkv.server.raft.effects import RoleChange
from raftkv.server.raft.messages import Configuration, RequestVoteResponse, TimeoutNow
from raftkv.server.replica.leader_transfer import RETRY_MS
from raftkv.wire.commands import OK, Answer, error_of
from tests.support.waiting import eventually
from tests.unit.server.raft.cluster import TIMEOUT
from tests.unit.server.raft.solo import Solo


class FakeService:
    """Knows the leader; never has requests in progress."""

    is_idle = True
    closing = False

    def leader_hint(self) -> dict[str, Any]:
        return {"id": 2, "name": "n2", "address": "there:1"}

    def not_leader_error(self) -> NotLeader:
        return NotLeader(details={"leader": self.leader_hint()})

    def begin_shutdown(self):
        self.closing = True


class Bench:
    """The Leadership of member 1, and its answers."""

    def __init__(self, solo: Solo):
        self.solo = solo
        self.now = 100.0
        self.pumps = 0
        self.stopped = False
        self.answers: list[Answer] = []
        service = FakeService()
        service.run_queue = SimpleNamespace(schedule=self.pump)
        self.leadership = Leadership(
            solo.raft,
            service,
            now=lambda: self.now,
            members=lambda: [{"id": number, "name": f"n{number}"} for number in (1, 2, 3, 4)],
            is_stopped=lambda: self.stopped,
            send_probe=lambda target, payload: None,
        )

    def pump(self):
        self.pumps += 1

    def transfer(self, target: int | None):
        self.leadership.transfer(target, self.answers.append)

    def refusal(self) -> str:
        (answer,) = self.answers
        error = error_of(answer)
        assert error.code == "transfer_refused"
        return error.message


def leading(**settings: Any) -> Bench:
    solo = Solo(name_of="n{}".format, **settings)
    solo.lead()
    return Bench(solo)


def test_a_request_is_answered_when_there_is_a_new_leader():
    bench = leading()
    bench.transfer(2)
    assert (bench.pumps, bench.answers) == (1, [])
    bench.leadership.on_leader_change(RoleChange("follower", 2, NO_NODE))
    assert bench.answers == [], "there is no new leader yet"
    bench.leadership.on_leader_change(RoleChange("follower", 2, 2))
    assert bench.answers == [[OK, {"leader": {"id": 2, "name": "n2", "address": "there:1"}}]]


def test_any_member_will_do_when_none_was_named():
    bench = leading()
    bench.transfer(None)
    bench.leadership.on_leader_change(RoleChange("follower", 2, 3))
    assert bench.answers[0][0] == OK


@pytest.mark.parametrize(("role", "leader"), [("follower", 3), ("leader", 1)])
def test_another_leader_than_the_named_one_is_a_refusal(role: str, leader: int):
    bench = leading()
    bench.transfer(2)
    bench.leadership.on_leader_change(RoleChange(role, 2, leader))
    assert bench.refusal() == f"member n{leader} was elected instead"


def test_an_aborted_transfer_is_answered_at_once():
    bench = leading()
    bench.transfer(2)
    for _ in range(TIMEOUT):
        assert bench.answers == []
        bench.solo.tick()
        bench.solo.step(bench.solo.heartbeat_response(3, 0))
        bench.leadership.tick()
    assert bench.refusal() == "leadership was not transferred to member n2 within an election timeout; nothing changed"


def test_refusals_contain_names_instead_of_ids():
    bench = leading(
        configuration=Configuration(frozenset({1, 2, 3}), learners=frozenset({4})),
        limits=Limits(transfer_lag_entries_max=2),
    )
    bench.transfer(4)
    assert bench.refusal() == "member n4 has no vote in the configuration, so it cannot lead"
    bench.answers.clear()
    for number in range(3):
        bench.solo.raft.propose(1, b"%d" % number)
    bench.transfer(3)
    assert bench.refusal() == (
        "member n3 is 3 entries behind, at most 2 may be left (transfer_lag_entries_max): "
        "try again when it has caught up"
    )
    assert bench.pumps == 0, "nothing changed"


def test_a_follower_redirects_to_the_leader():
    bench = Bench(Solo())
    bench.transfer(2)
    assert error_of(bench.answers[0]).code == "not_leader"


def test_a_transfer_to_the_leader_itself_succeeds():
    bench = leading()
    bench.transfer(1)
    assert bench.answers[0][0] == OK


def test_a_stalled_disk_is_logged_once_and_transfers_are_retried(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.WARNING)
    bench = leading()

    def watch(oldest: float, most: float):
        bench.leadership.check_resources(oldest, most, is_full=False)

    watch(1.9, 2.0)
    assert (bench.leadership.stalled_seconds, bench.pumps) == (0.0, 0)
    watch(2.5, 2.0)
    watch(3.0, 2.0)
    assert (bench.leadership.stalled_seconds, bench.pumps) == (3.0, 1)
    assert bench.solo.raft.is_transferring
    for _ in range(TIMEOUT):
        bench.solo.tick()
        bench.solo.step(bench.solo.heartbeat_response(2, 0), bench.solo.heartbeat_response(3, 0))
    assert not bench.solo.raft.is_transferring
    watch(4.0, 2.0)
    assert bench.pumps == 1
    bench.now += RETRY_MS / 1000
    watch(9.0, 2.0)
    assert bench.pumps == 2
    watch(0.0, 2.0)
    assert bench.leadership.stalled_seconds == 0.0
    said = [record.getMessage() for record in caplog.records]
    assert said.count("an fsync of the log has not returned for 2.5 s (limit 2.0 s)") == 1
    assert said[-1] == "the stalled fsync completed"


def test_leadership_goes_to_a_member_with_a_higher_priority(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.INFO)
    bench = leading()
    bench.leadership._members = lambda: [
        {"id": number, "name": f"n{number}", "priority": 7 if number == 2 else 0} for number in (1, 2, 3)
    ]
    for _ in range(12):
        bench.now += 0.5
        for peer in (2, 3):
            bench.solo.step(bench.solo.accept(peer, bench.solo.raft.log.last_index))
        bench.leadership.check_priorities(is_healthy=True)
    assert bench.solo.raft.transfer_target == 2
    assert (bench.pumps, bench.leadership.transfers_started) == (1, 1)
    assert [record.getMessage() for record in caplog.records if "priority" in record.getMessage()] == [
        "transferring leadership to member n2: its priority is 7, that of this member 0"
    ]


async def test_a_shutdown_of_the_only_member_does_not_wait():
    alone = leading(size=1)
    await alone.leadership.transfer_before_stop(alone.now + 10)
    await alone.leadership.drain(alone.now + 10)
    assert alone.solo.raft.is_leader


async def test_a_shutdown_waits_for_the_transfer_and_not_beyond_its_deadline():
    bench = leading()

    def now() -> float:
        bench.now += 0.5
        return bench.now

    bench.leadership._now = now
    await bench.leadership.transfer_before_stop(bench.now + 10)
    assert bench.solo.raft.is_transferring
    assert bench.pumps == 1


def test_the_outcome_is_unknown_while_there_is_no_new_leader():
    """The request ends at its deadline."""
    bench = leading()
    bench.transfer(2)
    bench.leadership.on_leader_change(RoleChange("follower", 2, NO_NODE))
    bench.now += REQUEST_SECONDS_MAX - 0.1
    bench.leadership.tick()
    assert bench.answers == []
    bench.now += 0.1
    bench.leadership.tick()
    (answer,) = bench.answers
    assert error_of(answer).code == "outcome_unknown"
    bench.leadership.on_leader_change(RoleChange("follower", 2, 2))
    assert len(bench.answers) == 1, "answered once"


async def test_a_shutdown_does_not_wait_after_a_fatal_error():
    bench = leading()
    bench.stopped = True
    bench.leadership._now = lambda: 0.0  # the clock stands still: only the error ends the wait
    FakeService.is_idle, idle = False, FakeService.is_idle
    try:
        await bench.leadership.transfer_before_stop(10.0)
        await bench.leadership.drain(10.0)
    finally:
        FakeService.is_idle = idle


async def test_a_candidate_that_stops_transfers_once_it_is_elected():
    """Others may have voted for it already: without a transfer they would wait an election timeout for
    the next leader.
    """
    solo = Solo(terms=[1])
    solo.step(solo.heartbeat(1))
    solo.step(TimeoutNow(1, 2, 1))
    bench = Bench(solo)
    solo.raft.begin_shutdown()
    stopping = asyncio.create_task(bench.leadership.transfer_before_stop(bench.now + 10))
    await asyncio.sleep(0)
    assert (solo.raft.role, stopping.done()) == ("candidate", False)
    solo.step(RequestVoteResponse(2, 3, 1, True, False))
    await eventually(lambda: solo.raft.is_transferring)
    bench.stopped = True
    await stopping
