"""When a leader transfers leadership: because its disk is full or stalled, or because another voter has a higher
priority.
"""

import itertools

import pytest

from raftkv.errors import TransferRefused
from raftkv.server.raft.messages import Configuration, HeartbeatResponse
from raftkv.server.replica.leader_transfer import (
    ALL_TRIED_PAUSE_MS,
    CAUGHT_UP_MS_MIN,
    LED_MS_MIN,
    PAUSE_MS_MAX,
    PAUSE_MS_MIN,
    RETRY_MS,
    SERIES_GAP_MS_MAX,
    SNAPSHOT_FAILURE_MS,
    TRANSFER_HELD_MS_MIN,
    LeaderPriorityPolicy,
    SlowLeaderPause,
    UnhealthyLeaderPolicy,
)
from raftkv.server.replica.slowness import CPU, DISK, Report
from tests.unit.server.raft.cluster import HEARTBEAT, TIMEOUT
from tests.unit.server.raft.solo import Solo, of_kind

FULL = "its disk is full"


def leading(size: int = 3) -> Solo:
    solo = Solo(size)
    solo.lead()
    return solo


def abort_transfer(solo: Solo) -> None:
    """The target does not take over, and all members answer."""
    others = solo.raft.configuration.voters - {1}
    for _ in range(TIMEOUT):
        solo.tick()
        solo.step(*(solo.heartbeat_response(peer, 0) for peer in sorted(others)))
    assert not solo.raft.is_transferring


def test_a_healthy_leader_stays() -> None:
    solo = leading()
    assert not UnhealthyLeaderPolicy(solo.raft).transfer_if_unhealthy(0, "")
    assert not solo.raft.is_transferring


def test_a_follower_with_a_full_disk_transfers_nothing():
    solo = Solo()
    assert not UnhealthyLeaderPolicy(solo.raft).transfer_if_unhealthy(0, FULL)


def test_a_member_reports_its_full_disk_to_the_leader():
    solo = Solo()
    said = []
    for now_ms, reason in enumerate(("", FULL, FULL, "")):
        UnhealthyLeaderPolicy(solo.raft).transfer_if_unhealthy(now_ms, reason)
        (answer,) = of_kind(HeartbeatResponse, solo.step(solo.heartbeat(1)))
        said.append(answer.unhealthy)
    assert said == [False, True, True, False]


def test_a_single_member_transfers_nothing():
    solo = leading(size=1)
    assert not UnhealthyLeaderPolicy(solo.raft).transfer_if_unhealthy(0, FULL)


def test_the_leader_retries_with_voters_that_it_has_not_tried():
    solo = leading()
    policy = UnhealthyLeaderPolicy(solo.raft)
    assert policy.transfer_if_unhealthy(0, FULL)
    assert solo.raft.transfer_target == 2
    abort_transfer(solo)
    assert not policy.transfer_if_unhealthy(RETRY_MS - 1, FULL), "not in every turn"
    assert policy.transfer_if_unhealthy(RETRY_MS, FULL)
    assert solo.raft.transfer_target == 3
    abort_transfer(solo)
    assert not policy.transfer_if_unhealthy(2 * RETRY_MS, FULL), "every voter was tried"
    assert policy.transfer_if_unhealthy(RETRY_MS + ALL_TRIED_PAUSE_MS, FULL)
    assert solo.raft.transfer_target == 2


def test_when_every_reachable_voter_was_tried_it_starts_again():
    solo = leading()
    policy = UnhealthyLeaderPolicy(solo.raft)
    assert policy.transfer_if_unhealthy(0, FULL)
    for _ in range(TIMEOUT):
        solo.tick()
        solo.step(solo.heartbeat_response(2, 0))
    with pytest.raises(TransferRefused, match="already tried"):
        policy.transfer_if_unhealthy(RETRY_MS, FULL)
    assert policy.transfer_if_unhealthy(2 * RETRY_MS, FULL), "then from the start"
    assert solo.raft.transfer_target == 2


def test_a_member_elected_with_a_full_disk_transfers_leadership():
    solo = Solo()
    policy = UnhealthyLeaderPolicy(solo.raft)
    assert not policy.transfer_if_unhealthy(0, FULL)
    solo.lead()
    assert policy.transfer_if_unhealthy(500, FULL)


def test_when_leadership_returns_the_next_voter_is_tried_at_once():
    """Two full disks must not hand it to each other while a third member is well."""
    solo = leading()
    policy = UnhealthyLeaderPolicy(solo.raft)
    assert policy.transfer_if_unhealthy(0, FULL)
    assert solo.raft.transfer_target == 2
    solo.step(solo.heartbeat(solo.raft.term + 1))
    assert not policy.transfer_if_unhealthy(500, FULL)
    solo.lead()
    assert policy.transfer_if_unhealthy(1_000, FULL)
    assert solo.raft.transfer_target == 3


def report(solo: Solo, peer: int, *, unhealthy: bool) -> None:
    answer = solo.heartbeat_response(peer, 0)
    answer.unhealthy = unhealthy
    solo.step(answer)


@pytest.mark.parametrize("recovers", [2, 3])
def test_the_leader_stays_while_all_disks_are_full(recovers):
    solo = leading()
    policy = UnhealthyLeaderPolicy(solo.raft)
    for peer in (2, 3):
        report(solo, peer, unhealthy=True)
    assert not any(policy.transfer_if_unhealthy(now_ms, FULL) for now_ms in range(0, 100_000, 500))
    report(solo, recovers, unhealthy=False)
    assert policy.transfer_if_unhealthy(100_000, FULL)
    assert solo.raft.transfer_target == recovers


def test_a_full_voter_is_no_target_when_the_other_one_is_down():
    solo = leading()
    for _ in range(TIMEOUT):
        solo.tick()
        report(solo, 2, unhealthy=True)
    with pytest.raises(TransferRefused, match="cannot lead either"):
        UnhealthyLeaderPolicy(solo.raft).transfer_if_unhealthy(0, FULL)


def test_a_leader_that_cannot_make_a_snapshot_transfers_leadership():
    """A seed of the simulator: the followers that needed the snapshot were what a majority lacked."""
    solo = leading()
    policy = UnhealthyLeaderPolicy(solo.raft)
    assert policy.reason(0, is_full=False, is_stalled=False) == ""
    policy.on_snapshot_failed(1_000)
    reason = policy.reason(2_000, is_full=False, is_stalled=False)
    assert "snapshot" in reason
    assert policy.transfer_if_unhealthy(2_000, reason)
    assert solo.raft.is_transferring


def test_a_failed_snapshot_is_forgotten_when_no_follower_needs_one():
    policy = UnhealthyLeaderPolicy(leading().raft)
    policy.on_snapshot_failed(1_000)
    assert policy.reason(1_000 + SNAPSHOT_FAILURE_MS - 1, is_full=False, is_stalled=False)
    assert policy.reason(1_000 + SNAPSHOT_FAILURE_MS, is_full=False, is_stalled=False) == ""


def test_a_failed_snapshot_is_forgotten_when_the_next_one_is_made():
    policy = UnhealthyLeaderPolicy(leading().raft)
    policy.on_snapshot_failed(1_000)
    policy.on_snapshot_made()
    assert policy.reason(1_001, is_full=False, is_stalled=False) == ""


def test_the_most_serious_reason_is_reported():
    policy = UnhealthyLeaderPolicy(leading().raft)
    policy.on_snapshot_failed(0)
    assert policy.reason(0, is_full=True, is_stalled=True) == FULL
    assert policy.reason(0, is_full=False, is_stalled=True, is_short_of_memory=True) == "its disk is stalled"
    assert policy.reason(0, is_full=False, is_stalled=False, is_short_of_memory=True) == "it is short of memory"


LOOK_MS = 500
SECOND = {2: 5}


class LeaderWithPeers:
    """Member 1 leads; 2 and 3 answer and acknowledge all, unless the test says otherwise.

    A tick is 25 ms, a look 20 of them.
    """

    def __init__(self, **settings: object) -> None:
        self.solo = Solo(**settings)
        self.solo.lead()
        self.policy = LeaderPriorityPolicy(self.solo.raft)
        self.now_ms = 0
        self.answering = {2, 3}
        self.acknowledging = {2, 3}
        self.unhealthy: set[int] = set()

    def pass_time(
        self, milliseconds: int, priorities: dict[int, int], *, is_healthy: bool = True
    ) -> list[tuple[int, int]]:
        """Looks at their times; returns (ms, target) of every transfer begun."""
        begun = []
        end_ms = self.now_ms + milliseconds
        while self.now_ms < end_ms:
            self.now_ms += LOOK_MS
            for _ in range(LOOK_MS // 25 // HEARTBEAT):
                self.solo.tick(HEARTBEAT)
                for peer in sorted(self.answering):
                    report(self.solo, peer, unhealthy=peer in self.unhealthy)
                for peer in sorted(self.acknowledging & self.answering):
                    self.solo.step(self.solo.accept(peer, self.solo.raft.log.last_index))
            target = self.policy.transfer_to_preferred(self.now_ms, priorities, is_healthy=is_healthy)
            if target is not None:
                begun.append((self.now_ms, target))
        return begun

    def write(self) -> None:
        self.solo.raft.propose(1, b"x")
        self.solo.drain()


@pytest.mark.slow
def test_without_priorities_nothing_happens() -> None:
    leader = LeaderWithPeers()
    assert leader.pass_time(60_000, {}) == []
    assert leader.pass_time(60_000, {1: 3, 2: 3, 3: 3}) == []
    assert leader.pass_time(60_000, {1: 9, 2: 5}) == [], "this member is the preferred one"


def test_no_transfer_right_after_an_election():
    leader = LeaderWithPeers()
    (first, *_) = leader.pass_time(LED_MS_MIN + LOOK_MS, SECOND)
    assert first == (LED_MS_MIN + LOOK_MS, 2), "counted from the first look"
    assert leader.solo.raft.transfer_target == 2


def test_the_highest_priority_that_is_able_to_lead_wins():
    leader = LeaderWithPeers()
    leader.answering = leader.acknowledging = {2}
    assert leader.pass_time(LED_MS_MIN + LOOK_MS, {1: 1, 2: 5, 3: 9}) == [(LED_MS_MIN + LOOK_MS, 2)]
    leader = LeaderWithPeers()
    assert leader.pass_time(LED_MS_MIN + LOOK_MS, {1: 1, 2: 5, 3: 9})[0][1] == 3


def test_a_voter_that_lags_or_has_a_stalled_disk_is_no_target():
    """It answers heartbeats, and what it was sent half a second ago is not on its disk."""
    leader = LeaderWithPeers()
    leader.acknowledging = {3}
    leader.write()
    assert leader.pass_time(30_000, SECOND) == []
    leader.acknowledging = {2, 3}
    returned_ms = leader.now_ms
    ((begun_ms, target),) = leader.pass_time(CAUGHT_UP_MS_MIN + LOOK_MS, SECOND)
    assert target == 2
    assert begun_ms - returned_ms >= CAUGHT_UP_MS_MIN, "not at once"


def test_a_voter_that_lacks_only_entries_in_flight_is_a_target():
    """Under load no follower ever has the whole log."""
    leader = LeaderWithPeers()
    leader.acknowledging = set()
    begun = []
    for _ in range(2 * LED_MS_MIN // LOOK_MS):
        leader.write()
        leader.solo.step(
            leader.solo.accept(2, leader.solo.raft.log.last_index),
            leader.solo.accept(3, leader.solo.raft.log.last_index),
        )
        leader.write()  # on its way when the look comes
        begun += leader.pass_time(LOOK_MS, SECOND)
        if begun:
            break
    assert begun, "it was caught up at every look"


def test_a_voter_that_does_not_answer_is_no_target():
    leader = LeaderWithPeers()
    leader.answering = {3}
    assert leader.pass_time(30_000, SECOND) == []


def test_a_voter_with_a_full_disk_is_no_target_although_it_keeps_up():
    leader = LeaderWithPeers()
    leader.unhealthy = {2}
    assert leader.pass_time(30_000, SECOND) == []


def test_a_learner_is_no_target():
    leader = LeaderWithPeers(configuration=Configuration(frozenset({1, 2}), learners=frozenset({3})))
    assert leader.pass_time(30_000, {3: 5}) == []


def test_with_a_bad_disk_the_other_policy_chooses_the_target():
    leader = LeaderWithPeers()
    assert leader.pass_time(30_000, SECOND, is_healthy=False) == []


@pytest.mark.slow
def test_pauses_after_failed_attempts_double() -> None:
    """The target never takes over: proposals stop during each attempt, so attempts become rare."""
    leader = LeaderWithPeers()
    begun = [begun_ms for begun_ms, _ in leader.pass_time(400_000, SECOND)]
    pauses = [later - earlier for earlier, later in itertools.pairwise(begun)]
    assert len(pauses) >= 4
    for number, pause_ms in enumerate(pauses):
        expected_ms = min(PAUSE_MS_MIN * 2**number, PAUSE_MS_MAX)
        assert expected_ms <= pause_ms <= expected_ms + TIMEOUT * 25 + 2 * LOOK_MS


def lose_leadership(leader: LeaderWithPeers) -> None:
    leader.solo.step(leader.solo.heartbeat(leader.solo.raft.term + 1))
    assert leader.policy.transfer_to_preferred(leader.now_ms, SECOND, is_healthy=True) is None


def test_a_transfer_counts_as_failed_if_leadership_returns_soon():
    leader = LeaderWithPeers()
    leader.pass_time(LED_MS_MIN + LOOK_MS, SECOND)
    lose_leadership(leader)
    leader.solo.lead()
    back_ms = leader.now_ms
    ((begun_ms, _),) = leader.pass_time(PAUSE_MS_MIN + 2 * LOOK_MS, SECOND)
    assert begun_ms - back_ms >= PAUSE_MS_MIN, "two members must not pass leadership back and forth"
    lose_leadership(leader)
    leader.now_ms += TRANSFER_HELD_MS_MIN
    leader.solo.lead()
    back_ms = leader.now_ms
    begun = leader.pass_time(LED_MS_MIN + 2 * LOOK_MS, SECOND)
    assert begun, "it stayed away for long: no pause"
    assert begun[0][0] - back_ms <= LED_MS_MIN + 2 * LOOK_MS


STARVED = Report(cpu_ms=100, slow=CPU)


def test_the_pause_between_slow_leaders_doubles_up_to_a_limit_and_starts_over_after_a_quiet_time():
    pause, leaders, now_ms = SlowLeaderPause(), itertools.cycle((1, 2, 3)), 0
    reports = dict.fromkeys((1, 2, 3), STARVED)
    pause.observe(now_ms, next(leaders), reports)
    for _ in range(2):
        for seconds in (10, 20, 40, 80, 160, 320, 600, 600):
            pause.observe(now_ms, next(leaders), reports)
            now_ms += 1000 * seconds
            assert (pause.applies(now_ms - 1, STARVED), pause.applies(now_ms, STARVED)) == (True, False)
        now_ms += SERIES_GAP_MS_MAX


@pytest.mark.parametrize(
    ("predecessor", "as_follower", "as_leader", "waits"),
    [
        (STARVED, Report(), STARVED, True),
        (Report(), Report(), STARVED, False),
        (STARVED, STARVED, STARVED, False),
        (STARVED, Report(), Report(cpu_ms=400, slow=CPU), False),
        (STARVED, Report(), Report(disk_ms=100, slow=DISK), False),
    ],
)
def test_a_leader_waits_only_if_it_became_slow_like_its_predecessor(predecessor, as_follower, as_leader, waits):
    solo = Solo()
    policy = UnhealthyLeaderPolicy(solo.raft)
    solo.step(solo.heartbeat(1))
    policy.on_measured(0, {1: as_follower, 2: predecessor})
    solo.lead()
    policy.on_measured(2_000, {1: as_leader, 2: predecessor})
    assert bool(policy.reason(2_000, is_full=False, is_stalled=False)) != waits
    assert policy.reason(2_000, is_full=True, is_stalled=False) == FULL
