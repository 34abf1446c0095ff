"""Leases under a leader, over real consensus: renewing alive beside the log, ended through it, never shorter than what
was answered.
"""

from typing import Any

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import NoSpace, NotLeader
from raftkv.server.replica import lease_queues, lessor
from raftkv.server.replica.groups import Group
from raftkv.wire.commands import (
    CHECKPOINT_LEASES,
    EXPIRE_LEASES,
    LEASE_GRANT,
    LEASE_REVOKE,
    LEASE_TTL,
    PUT,
    WITH_KEYS,
    decode_batch,
)
from raftkv.wire.key_leases import key_lease_id
from raftkv.wire.protocol import KEEP_ALIVE
from tests.unit.server.replica.minicluster import TICK_MS, Member, MiniCluster
from tests.unit.server.replica.response_sinks import ResponseRecorder, get_group, put_group

TTL_MS = 10_000
LATE_MS = lease_queues.SLOT_MS + 3 * TICK_MS  # how long after its time a lease may end here


def write(cluster: MiniCluster, leader: Member, *commands: list[Any]) -> list[Any]:
    sink = ResponseRecorder()
    request_ids = [0] * len(commands)
    leader.service.submit_writes(Group(sink, request_ids, list(commands), size_bytes=100, deadline_ms=1 << 40))
    cluster.settle()
    assert not sink.errors, sink.errors
    return sink.answers[0]


def grant(cluster: MiniCluster, leader: Member, lease: int = 7, ttl_ms: int = TTL_MS) -> None:
    """A lease with a key on it."""
    key = b"on %d" % lease
    answers = write(cluster, leader, [LEASE_GRANT, 0, lease, ttl_ms], [PUT, 0, key, b"", lease, 0])
    assert answers[0][2:] == [lease, ttl_ms]


def ask(member: Member, *commands: list[Any], deadline_ms: int = 1 << 40) -> ResponseRecorder:
    sink = ResponseRecorder()
    member.service.submit_lease_request(Group(sink, [1] * len(commands), list(commands), deadline_ms=deadline_ms))
    return sink


def keep_alive(cluster: MiniCluster, leader: Member, *lease_ids: int) -> list[int]:
    sink = ask(leader, [KEEP_ALIVE, list(lease_ids)])
    cluster.settle()
    ((answer,),) = sink.answers
    ttls: list[int] = answer[2]
    return ttls


def time_left_ms(cluster: MiniCluster, leader: Member, lease: int = 7) -> int:
    sink = ask(leader, [LEASE_TTL, 0, lease])
    cluster.settle()
    left_ms: int = sink.answers[0][0][2]
    return left_ms


def lives(member: Member, lease: int = 7) -> bool:
    """The lease and its key, which come and go together."""
    has_key = member.storage.store.read([64, 0, b"on %d" % lease])[2] is not None
    assert has_key == (lease in member.storage.store.leases)
    return has_key


def fail_over(cluster: MiniCluster, leader: Member) -> Member:
    """Another member leads; the old one comes back as a follower."""
    cluster.cut = {leader.node_id}
    successor = cluster.elect()
    cluster.cut = set()
    cluster.settle()
    assert successor is not leader
    return successor


def entries_of(member: Member, *operations: int) -> list[Any]:
    """The commands of these kinds that the journal of a member was given, in the order of the log."""
    found = []
    for _, entries, _ in member.journal.saves:
        for entry in entries:
            if entry.kind == 2 or not entry.data:
                continue
            try:
                _, groups = decode_batch(entry.data)
            except Exception:
                continue
            found += [command for group in groups for command in group[5] if command[0] in operations]
    return found


@pytest.fixture
def mini_cluster() -> MiniCluster:
    return MiniCluster()


@pytest.fixture
def leader(mini_cluster: MiniCluster) -> Member:
    leader = mini_cluster.elect()
    mini_cluster.pass_time(2000)  # every member has published itself
    return leader


@pytest.mark.slow
def test_a_lease_ends_with_its_keys_after_its_time_and_not_before(mini_cluster: MiniCluster, leader: Member) -> None:
    grant(mini_cluster, leader)
    mini_cluster.pass_time(TTL_MS - TICK_MS)
    assert lives(leader)
    mini_cluster.pass_time(LATE_MS)
    assert not any(lives(member) for member in mini_cluster.members.values())


@pytest.mark.slow
def test_a_lease_renewed_in_time_continues_without_log_entries(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader)
    before = leader.raft.log.last_index
    for _ in range(20):
        mini_cluster.pass_time(TTL_MS // 3)
        assert keep_alive(mini_cluster, leader, 7) == [TTL_MS]
    assert lives(leader)
    assert leader.raft.log.last_index == before


def test_one_keep_alive_renews_many_leases_and_an_unknown_one_has_no_time(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader, 7)
    grant(mini_cluster, leader, -8, 4000)
    assert keep_alive(mini_cluster, leader, 7, 99, -8) == [TTL_MS, 0, 4000]


def test_lease_ttl_returns_the_keys(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader)
    mini_cluster.pass_time(3000)
    sink = ask(leader, [LEASE_TTL, WITH_KEYS, 7], [LEASE_TTL, 0, 7], [LEASE_TTL, WITH_KEYS, 99])
    mini_cluster.settle()
    revision = leader.storage.store.revision
    left_ms = TTL_MS - 3000
    assert sink.answers == [
        [[0, revision, left_ms, TTL_MS, [b"on 7"]], [0, revision, left_ms, TTL_MS, []], [0, revision, -1, 0, []]]
    ]


@pytest.mark.plain_build
def test_lease_ttl_refuses_too_many_bytes_of_keys(mini_cluster: MiniCluster, leader: Member, monkeypatch):
    monkeypatch.setattr("raftkv.server.replica.lessor.answer_bytes_max", lambda settings: len(b"on 7") - 1)
    grant(mini_cluster, leader)
    sink = ask(leader, [LEASE_TTL, WITH_KEYS, 7], [LEASE_TTL, 0, 7])
    mini_cluster.settle()
    ((refused, answered),) = sink.answers
    assert (refused[1], answered[3]) == ("request_too_large", TTL_MS)


@pytest.mark.slow
def test_a_revoked_lease_is_forgotten_by_the_lessor(mini_cluster: MiniCluster, leader: Member):
    for _ in range(50):
        grant(mini_cluster, leader)
        write(mini_cluster, leader, [LEASE_REVOKE, 0, 7])
    kept = leader.service._lessor
    assert not (kept._deadlines or any(wheel._slots or wheel._slot_of for wheel in kept._wheels))
    assert keep_alive(mini_cluster, leader, 7) == [0]


def test_an_id_that_is_granted_again_has_its_own_time(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader, ttl_ms=3000)
    mini_cluster.pass_time(2000)
    write(mini_cluster, leader, [LEASE_REVOKE, 0, 7], [LEASE_GRANT, 0, 7, TTL_MS])
    assert time_left_ms(mini_cluster, leader) == TTL_MS


def test_a_follower_names_the_leader_or_forwards_the_request(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader)
    follower = mini_cluster.followers()[0]
    (error,) = ask(follower, [KEEP_ALIVE, [7]]).errors
    assert type(error) is NotLeader
    assert error.details["leader"]["id"] == leader.node_id
    forwarded = ResponseRecorder()
    commands: list[list[Any]] = [[KEEP_ALIVE, [7]], [LEASE_TTL, WITH_KEYS, 7]]
    follower.service.forward(Group(forwarded, [1, 2], commands, size_bytes=0, deadline_ms=1 << 40))
    mini_cluster.settle()
    revision = leader.storage.store.revision
    assert forwarded.answers == [[[0, revision, [TTL_MS]], [0, revision, TTL_MS, TTL_MS, [b"on 7"]]]]


@pytest.mark.slow
def test_a_leader_without_a_majority_renews_and_ends_no_lease(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader, ttl_ms=2000)
    mini_cluster.pass_time(1900)
    mini_cluster.cut = {leader.node_id}
    sink = ask(leader, [KEEP_ALIVE, [7]])
    mini_cluster.pass_time(300)
    assert leader.raft.role == "leader", "it does not know yet"
    assert sink.ends == 0
    mini_cluster.pass_time(5000)
    assert [type(error).__name__ for error in sink.errors] == ["NoQuorum"]
    assert not entries_of(leader, EXPIRE_LEASES), "not even proposed"


@pytest.mark.slow
def test_no_lease_ends_without_a_leader(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader, ttl_ms=2000)
    mini_cluster.pass_time(500)
    mini_cluster.cut = set(mini_cluster.ids)
    mini_cluster.pass_time(30_000)
    assert all(lives(member) for member in mini_cluster.members.values())
    mini_cluster.cut = set()
    again = mini_cluster.elect()
    assert lives(again)
    assert keep_alive(mini_cluster, again, 7) == [2000]


@pytest.mark.slow
def test_after_a_failover_a_lease_has_no_less_time_than_was_answered(mini_cluster: MiniCluster, leader: Member) -> None:
    grant(mini_cluster, leader)
    mini_cluster.pass_time(TTL_MS // 3)
    assert keep_alive(mini_cluster, leader, 7) == [TTL_MS]
    answered_at_ms = mini_cluster.now_ms
    successor = fail_over(mini_cluster, leader)
    assert mini_cluster.now_ms + time_left_ms(mini_cluster, successor) >= answered_at_ms + TTL_MS
    mini_cluster.pass_time(answered_at_ms + TTL_MS - mini_cluster.now_ms - TICK_MS)
    assert lives(successor)


@pytest.mark.slow
def test_a_lease_that_is_not_renewed_ends_in_spite_of_failovers(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader)
    granted_at_ms = mini_cluster.now_ms
    current = leader
    for _ in range(10):
        mini_cluster.pass_time(TTL_MS * 6 // 10)
        current = fail_over(mini_cluster, current)
        if not lives(current):
            break
    assert not lives(current)
    assert mini_cluster.now_ms - granted_at_ms < 4 * TTL_MS


@pytest.mark.slow
def test_a_checkpoint_leaves_a_new_leader_at_least_what_was_left(mini_cluster: MiniCluster, leader: Member) -> None:
    grant(mini_cluster, leader)
    mini_cluster.pass_time(TTL_MS * 6 // 10)
    assert len(entries_of(leader, CHECKPOINT_LEASES)) == 1
    left_ms = time_left_ms(mini_cluster, leader)
    told_at_ms = mini_cluster.now_ms
    successor = fail_over(mini_cluster, leader)
    now_left_ms = time_left_ms(mini_cluster, successor)
    assert now_left_ms + mini_cluster.now_ms >= left_ms + told_at_ms
    assert now_left_ms <= TTL_MS // 2


@pytest.mark.slow
def test_hours_are_measured_to_a_few_minutes_in_spite_of_a_failover(
    mini_cluster: MiniCluster, leader: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    interval_ms = 10_000  # so that the test is quick
    monkeypatch.setattr(lessor, "CHECKPOINT_INTERVAL_MS", interval_ms)
    grant(mini_cluster, leader, ttl_ms=3_600_000)
    mini_cluster.pass_time(interval_ms + LATE_MS)
    assert time_left_ms(mini_cluster, fail_over(mini_cluster, leader)) <= 3_600_000 - interval_ms


@pytest.mark.slow
def test_a_keep_alive_after_a_checkpoint_is_logged_before_it_is_answered(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader)
    mini_cluster.pass_time(TTL_MS * 6 // 10)
    assert keep_alive(mini_cluster, leader, 7) == [TTL_MS]
    answered_at_ms = mini_cluster.now_ms
    rows = [command[3] for command in entries_of(leader, CHECKPOINT_LEASES)]
    assert rows[1] == [[7, TTL_MS]]
    successor = fail_over(mini_cluster, leader)
    assert mini_cluster.now_ms + time_left_ms(mini_cluster, successor) >= answered_at_ms + TTL_MS
    assert keep_alive(mini_cluster, successor, 7) == [TTL_MS]
    assert len(entries_of(successor, CHECKPOINT_LEASES)) == 2, "and none is needed after it"


@pytest.mark.slow
def test_a_keep_alive_waits_for_the_checkpoint_that_overtook_it(mini_cluster: MiniCluster, leader: Member) -> None:
    grant(mini_cluster, leader)
    mini_cluster.pass_time(TTL_MS // 2 - 100)
    for member in mini_cluster.members.values():
        member.journal.automatic = False
    mini_cluster.pass_time(300)  # the checkpoint is proposed and goes nowhere
    sink = ask(leader, [KEEP_ALIVE, [7]])
    mini_cluster.settle()
    assert sink.ends == 0
    for member in mini_cluster.members.values():
        member.journal.automatic = True
    mini_cluster.settle()
    assert [answers[0][2] for answers in sink.answers] == [[TTL_MS]]
    lease = leader.storage.store.leases.get(7)
    assert lease is not None
    assert lease.remaining_ms == TTL_MS


def test_a_keep_alive_in_time_saves_an_expired_lease(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader, ttl_ms=2000)
    mini_cluster.pass_time(1950)
    # The event loop stalled: the deadline passed after the request had arrived.
    mini_cluster.now_ms += 100
    sink = ask(leader, [KEEP_ALIVE, [7]])
    for member in mini_cluster.members.values():
        member.service.tick(mini_cluster.now_ms)
    mini_cluster.settle()
    assert [answers[0][2] for answers in sink.answers] == [[2000]]
    mini_cluster.pass_time(1000)
    assert lives(leader)


def test_a_keep_alive_during_the_confirmation_of_expiry_saves_the_lease(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader, ttl_ms=2000)
    mini_cluster.pass_time(1950)
    mini_cluster.now_ms += 100
    leader.service.tick(mini_cluster.now_ms)
    leader.turn()  # the round that confirms the end is on its way
    sink = ask(leader, [KEEP_ALIVE, [7]])
    mini_cluster.settle()
    assert [answers[0][2] for answers in sink.answers] == [[2000]]
    assert lives(leader)


def pause(cluster: MiniCluster, pause_ms: int) -> None:
    """No member runs for this long: the machine is suspended, or every process is stopped."""
    cluster.now_ms += pause_ms
    cluster.pass_time(TICK_MS)


@pytest.mark.slow
@pytest.mark.parametrize("first", ["tick", "step"])
def test_after_a_pause_of_the_leader_a_lease_has_its_full_ttl(
    mini_cluster: MiniCluster, leader: Member, first: str
) -> None:
    grant(mini_cluster, leader)
    mini_cluster.pass_time(TTL_MS * 4 // 10)
    mini_cluster.now_ms += 2 * TTL_MS
    getattr(leader.service, first)(mini_cluster.now_ms)  # a client's request may come before the next tick
    assert time_left_ms(mini_cluster, leader) == TTL_MS
    mini_cluster.pass_time(TTL_MS - TICK_MS)
    assert lives(leader)
    mini_cluster.pass_time(LATE_MS)
    assert not lives(leader)


@pytest.mark.slow
def test_after_a_pause_a_lease_that_was_not_renewed_has_what_the_log_says(
    mini_cluster: MiniCluster, leader: Member
) -> None:
    """As after an election: one that measures hours would be late by hours otherwise."""
    grant(mini_cluster, leader)
    mini_cluster.pass_time(TTL_MS * 8 // 10)
    lease = leader.storage.store.leases.get(7)
    pause(mini_cluster, 2 * TTL_MS)
    assert time_left_ms(mini_cluster, leader) == lease.remaining_ms < TTL_MS


@pytest.mark.slow
@pytest.mark.parametrize("pause_ms", [400, 600, 3 * TTL_MS])
@pytest.mark.parametrize("running_ms", [100, 1_000])
def test_a_lease_ends_although_its_leader_pauses_again_and_again(
    mini_cluster: MiniCluster, leader: Member, pause_ms: int, running_ms: int
) -> None:
    grant(mini_cluster, leader)
    ran_ms = 0
    while lives(leader):
        pause(mini_cluster, pause_ms)
        mini_cluster.pass_time(running_ms)
        ran_ms += TICK_MS + running_ms
        assert ran_ms <= 2 * TTL_MS + LATE_MS


@pytest.mark.slow
def test_a_lease_that_is_renewed_survives_every_pause(mini_cluster: MiniCluster, leader: Member) -> None:
    grant(mini_cluster, leader)
    for _ in range(5):
        pause(mini_cluster, 2 * TTL_MS)
        mini_cluster.pass_time(TTL_MS * 9 // 10)
        assert keep_alive(mini_cluster, leader, 7) == [TTL_MS]


@pytest.mark.slow
def test_a_lease_that_had_expired_before_a_pause_ends(mini_cluster: MiniCluster, leader: Member) -> None:
    grant(mini_cluster, leader, ttl_ms=2_000)
    leader.service.write_block = NoSpace()
    mini_cluster.pass_time(3_000)
    assert lives(leader)
    leader.service.write_block = None
    pause(mini_cluster, 2 * TTL_MS)
    mini_cluster.pass_time(LATE_MS)
    assert not lives(leader)


def test_replicated_time_stands_still_while_the_leader_is_paused(mini_cluster: MiniCluster, leader: Member) -> None:
    """So a session, which clients cannot use either, does not expire by a pause."""
    write(mini_cluster, leader, [PUT, 0, b"before", b"", 0, 0])
    before_ms = leader.storage.store.clock_ms
    pause(mini_cluster, 10 * TTL_MS)
    write(mini_cluster, leader, [PUT, 0, b"after", b"", 0, 0])
    assert 0 <= leader.storage.store.clock_ms - before_ms <= 2 * TICK_MS


def test_reads_and_keep_alives_share_a_round(mini_cluster: MiniCluster, leader: Member) -> None:
    grant(mini_cluster, leader)
    rounds, reader = leader.raft.reads.last_round, ResponseRecorder()
    sink = ask(leader, [KEEP_ALIVE, [7]])
    leader.service.submit_reads(get_group(reader, "k"))
    mini_cluster.settle()
    assert (len(sink.answers), len(reader.answers)) == (1, 1)
    assert leader.raft.reads.last_round == rounds + 1


def test_keep_alives_do_not_wait_for_writes_or_apply(mini_cluster: MiniCluster, leader: Member) -> None:
    grant(mini_cluster, leader)
    stuck = ResponseRecorder()
    for member in mini_cluster.members.values():
        member.storage.store._limits = Limits(overlay_records_max=1)  # soon no room: nothing applied, nothing proposed
    for number in range(10):
        leader.service.submit_writes(put_group(stuck, f"k{number}"))
        mini_cluster.settle()
    assert keep_alive(mini_cluster, leader, 7) == [TTL_MS]
    assert stuck.ends < 10


@pytest.mark.slow
def test_proposals_of_the_lessor_go_before_queued_writes(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader)
    mini_cluster.pass_time(TTL_MS * 6 // 10)  # checkpointed: the next keep-alive has to tell the log
    for member in mini_cluster.members.values():
        member.journal.automatic = False
    waiting = ResponseRecorder()
    for number in range(5):
        leader.service.submit_writes(put_group(waiting, f"k{number}"))
        mini_cluster.settle()
    sink = ask(leader, [KEEP_ALIVE, [7]])
    mini_cluster.settle()
    logged = len(entries_of(leader, PUT, CHECKPOINT_LEASES))
    for member in mini_cluster.members.values():
        member.journal.automatic = True
    mini_cluster.settle()
    queued = entries_of(leader, PUT, CHECKPOINT_LEASES)[logged:]
    assert [command[0] for command in queued] == [CHECKPOINT_LEASES, PUT, PUT, PUT]
    assert len(sink.answers) == 1


def test_leases_that_end_together_share_an_entry_and_leftovers_get_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lessor, "LEASES_PER_STEP_MAX", 6)
    cluster = MiniCluster(Limits(lease_expiry_keys_max=4))
    leader = cluster.elect()
    for lease in range(1, 13):
        grant(cluster, leader, lease, 2000)
    cluster.pass_time(2000 + 4 * LATE_MS)
    assert not any(lives(leader, lease) for lease in range(1, 13))
    assert 2 <= len(entries_of(leader, EXPIRE_LEASES)) <= 8


@pytest.mark.slow
@pytest.mark.parametrize("ttl_ms", [2_000, 6_000])
@pytest.mark.parametrize("crowd", ["keys", "locks"])
def test_locks_and_keys_with_a_ttl_do_not_wait_for_each_other_to_expire(crowd, ttl_ms, monkeypatch):
    monkeypatch.setattr(lessor, "LEASES_PER_STEP_MAX", 4)
    cluster = MiniCluster(size=1)
    leader = cluster.elect()
    keys, locks = [key_lease_id(b"k", number.to_bytes(3)) for number in range(600)], list(range(1, 601))
    many, one = (keys, locks[0]) if crowd == "keys" else (locks, keys[0])
    write(cluster, leader, *([LEASE_GRANT, 0, lease, ttl_ms] for lease in many))
    grant(cluster, leader, one, ttl_ms + 500)
    for _ in range((ttl_ms + 1_000) // TICK_MS):  # The member is so busy that it has only one turn per tick.
        cluster.now_ms += TICK_MS
        leader.tick()
        cluster.turn_once()
    assert not lives(leader, one)
    assert len(leader.storage.store.leases) > 300
    cluster.pass_time(5_000)
    assert not len(leader.storage.store.leases)


@pytest.mark.slow
def test_a_new_leader_takes_over_more_leases_than_it_checks_in_one_tick(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(lessor, "LEASES_PER_STEP_MAX", 3)
    cluster = MiniCluster()
    leader = cluster.elect()
    for lease in range(1, 11):
        grant(cluster, leader, lease, 4000)
    successor = fail_over(cluster, leader)
    cluster.pass_time(4000 - TICK_MS)
    assert all(lives(successor, lease) for lease in range(1, 11))
    cluster.pass_time(10 * LATE_MS)
    assert not any(lives(successor, lease) for lease in range(1, 11))


@pytest.mark.slow
def test_after_a_long_stall_and_with_all_leases_in_one_slot_nothing_is_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lessor, "LEASES_PER_STEP_MAX", 3)
    cluster = MiniCluster(size=1)
    leader = cluster.elect()
    for lease in range(1, 12):
        grant(cluster, leader, lease, 60_000)
    cluster.now_ms += 45_000  # more slots than leases
    leader.service.tick(cluster.now_ms)
    cluster.settle()
    assert keep_alive(cluster, leader, *range(1, 12)) == [60_000] * 11
    cluster.pass_time(50_000)
    assert all(lives(leader, lease) for lease in range(1, 12))
    cluster.pass_time(10_000 + 20 * LATE_MS)
    assert not any(lives(leader, lease) for lease in range(1, 12))
    assert not any(wheel._slot_of for wheel in leader.service._lessor._wheels)


@pytest.mark.slow
def test_a_full_disk_delays_the_end_and_refuses_a_keep_alive_that_needs_the_log(
    mini_cluster: MiniCluster, leader: Member
) -> None:
    grant(mini_cluster, leader)
    mini_cluster.pass_time(TTL_MS * 6 // 10)
    leader.service.write_block = NoSpace()
    sink = ask(leader, [KEEP_ALIVE, [7]])
    mini_cluster.settle()
    assert [error.code for error in sink.errors] == ["no_space"]
    mini_cluster.pass_time(2 * TTL_MS)
    assert lives(leader)
    leader.service.write_block = None
    mini_cluster.pass_time(lessor.RETRY_MS + LATE_MS)
    assert not lives(leader)


@pytest.fixture
def refused(mini_cluster: MiniCluster, leader: Member) -> None:
    """The disk was full for a moment. The lessor, whose last proposal was refused, pauses."""
    grant(mini_cluster, leader, ttl_ms=60_000)
    mini_cluster.pass_time(60_000 * 6 // 10)
    leader.service.write_block = NoSpace()
    ask(leader, [KEEP_ALIVE, [7]])
    mini_cluster.settle()
    leader.service.write_block = None


@pytest.mark.slow
@pytest.mark.usefixtures("refused")
def test_a_keep_alive_after_a_full_disk_waits_only_for_the_pause(mini_cluster: MiniCluster, leader: Member) -> None:
    mini_cluster.pass_time(lessor.RETRY_MS // 2)
    sink = ask(leader, [KEEP_ALIVE, [7]])
    mini_cluster.pass_time(lessor.RETRY_MS // 2 + TICK_MS)
    assert [answers[0][2] for answers in sink.answers] == [[60_000]]


@pytest.mark.slow
@pytest.mark.usefixtures("refused")
def test_a_keep_alive_whose_lease_ends_while_it_waits_is_answered(mini_cluster: MiniCluster, leader: Member) -> None:
    """Nothing is left to propose then, whose end would answer it."""
    sink = ask(leader, [KEEP_ALIVE, [7]])
    mini_cluster.settle()
    assert sink.ends == 0
    write(mini_cluster, leader, [LEASE_REVOKE, 0, 7])
    mini_cluster.pass_time(lessor.RETRY_MS + TICK_MS)
    assert [answers[0][2] for answers in sink.answers] == [[0]]


@pytest.mark.slow
def test_leases_end_while_others_are_checkpointed_all_the_time(
    mini_cluster: MiniCluster, leader: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And the other way round: neither kind of proposal waits until there are none of the other."""
    monkeypatch.setattr(lessor, "LEASES_PER_STEP_MAX", 1)
    for lease in range(1, 9):
        grant(mini_cluster, leader, lease, 4_000 if lease % 2 else 2_000)
    mini_cluster.pass_time(2_000 + 10 * LATE_MS)
    proposed = [command[0] for command in entries_of(leader, EXPIRE_LEASES) + entries_of(leader, CHECKPOINT_LEASES)]
    assert {EXPIRE_LEASES, CHECKPOINT_LEASES} == set(proposed)
    assert [lives(leader, lease) for lease in range(1, 9)] == [True, False] * 4


@pytest.mark.slow
def test_the_answer_to_a_proposal_of_an_earlier_term_is_ignored(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader)
    mini_cluster.pass_time(TTL_MS // 2 - 100)
    assert not entries_of(leader, CHECKPOINT_LEASES)
    mini_cluster.cut = {leader.node_id}
    mini_cluster.pass_time(300)
    assert len(entries_of(leader, CHECKPOINT_LEASES)) == 1
    assert leader.raft.commit_index < leader.raft.log.last_index, "the checkpoint is proposed, and has no answer yet"
    mini_cluster.pass_time(5000)
    mini_cluster.cut = set()
    successor = mini_cluster.elect()
    mini_cluster.pass_time(500)
    assert not leader.service._lessor.is_leading
    lease = successor.storage.store.leases.get(7)
    assert lease is not None
    assert keep_alive(mini_cluster, successor, 7) == [TTL_MS]


def test_a_member_that_shuts_down_refuses_keep_alives_and_ends_no_lease(mini_cluster: MiniCluster, leader: Member):
    grant(mini_cluster, leader, ttl_ms=2000)
    mini_cluster.pass_time(1950)
    for follower in mini_cluster.followers():
        mini_cluster.cut.add(follower.node_id)
    sink = ask(leader, [KEEP_ALIVE, [7]])
    mini_cluster.pass_time(300)
    leader.service.begin_shutdown()
    assert [error.code for error in sink.errors] == ["shutting_down"]
    assert leader.service.is_idle, "what is due does not hold up the end"
    mini_cluster.cut = set()
    mini_cluster.pass_time(600)
    assert lives(leader)


def test_a_lease_request_ends_at_its_deadline(mini_cluster: MiniCluster, leader: Member):
    mini_cluster.cut = {leader.node_id}
    sink = ask(leader, [KEEP_ALIVE, [7]], deadline_ms=mini_cluster.now_ms + 100)
    mini_cluster.pass_time(600)
    assert [error.code for error in sink.errors] == ["deadline_exceeded"]
    assert leader.service.is_idle


@pytest.mark.slow
def test_no_checkpoint_is_proposed_behind_a_large_entry(mini_cluster: MiniCluster, leader: Member) -> None:
    grant(mini_cluster, leader)
    leader.storage.store.is_applying = True
    mini_cluster.pass_time(TTL_MS * 6 // 10)
    assert not entries_of(leader, CHECKPOINT_LEASES)
    leader.storage.store.is_applying = False
    mini_cluster.pass_time(LATE_MS)
    assert len(entries_of(leader, CHECKPOINT_LEASES)) == 1
