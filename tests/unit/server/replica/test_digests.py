"""The comparison of running digests: what is reported, what a quorum agrees on, and which member has diverged."""

from unittest.mock import ANY

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.common.limits import Limits
from raftkv.errors import Diverged
from raftkv.server.raft.effects import PeerDigest
from raftkv.server.raft.messages import Configuration
from raftkv.server.replica.digests import REPORTS_KEPT_MAX, Digests, Mismatch, most_aligned_index
from tests.unit.server.replica.minicluster import Member, MiniCluster
from tests.unit.server.replica.response_sinks import ResponseRecorder, put_group

pytestmark = pytest.mark.compiled

THREE = Configuration(frozenset({1, 2, 3}))
FIVE = Configuration(frozenset({1, 2, 3, 4, 5}))


def right(index: int) -> int:
    """The digest that stores have which did not go astray."""
    return index * 7 + 1


def digests(last: int, *, kept_max: int = 64, first: int = 0, wrong: bool = False) -> Digests:
    made = Digests(kept_max, first, right(first) + wrong)
    for index in range(first + 1, last + 1):
        made.note(index, right(index) + wrong)
    return made


def leading(last: int, *, wrong: bool = False) -> Digests:
    """Of a leader, member 1 in term 1."""
    made = digests(last, wrong=wrong)
    assert made.agreed_digest(1, 1, THREE) is None
    return made


def report(source: int, index: int, *, wrong: bool = False) -> PeerDigest:
    return PeerDigest(source, index, right(index) + wrong, agreed=False)


def claim(index: int, *, wrong: bool = False) -> PeerDigest:
    return PeerDigest(2, index, right(index) + wrong, agreed=True)


# What is kept, and what is reported.


@pytest.mark.slow
@given(st.integers(0, 5_000), st.integers(1, 5_000))
def test_most_aligned_index_has_the_most_trailing_zeros(after: int, count: int):
    found = most_aligned_index(after, after + count)
    assert after < found <= after + count
    zeros = [(index & -index, index) for index in range(after + 1, after + count + 1)]
    assert found & -found == max(zeros)[0]


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(1, 30), st.integers(1, 30)), min_size=20, max_size=20))
def test_members_at_different_indexes_report_common_ones(paces: list[tuple[int, int]]):
    reported: list[set[int]] = [set(), set()]
    members = [digests(0, kept_max=1024), digests(0, kept_max=1024)]
    for steps in paces:
        for member, step, indexes in zip(members, steps, reported, strict=True):
            for index in range(member._last_index + 1, member._last_index + step + 1):
                member.note(index, right(index))
            index, digest = member.next_report()
            assert digest == right(index)
            indexes.add(index)
    passed = min(member._last_index for member in members)
    assert set(range(32, passed + 1, 32)) <= reported[0] & reported[1], "32 is more than any step"


def test_a_store_at_rest_reports_its_last_index():
    made = digests(11)
    assert made.next_report() == (8, right(8))
    assert made.next_report() == (11, right(11))
    assert made.next_report() == (11, right(11))


def test_a_limited_number_is_kept_and_none_from_before_a_restart():
    made = digests(100, kept_max=8)
    assert [index for index in range(110) if made.at(index) is not None] == list(range(93, 101))
    assert made.at(95) == right(95)
    assert made.next_report() == (100, right(100)), "the roundest, 64, is not known any more"
    made.restart(200, right(200))
    made.note(201, right(201))
    assert [index for index in range(210) if made.at(index) is not None] == [200, 201]
    assert made.next_report() == (201, right(201))


def test_entries_are_noted_without_gaps() -> None:
    with pytest.raises(AssertionError, match="entry by entry"):
        digests(5).note(7, 0)


# What a quorum agrees on.


def test_a_quorum_agrees_with_the_leader_in_it() -> None:
    leader = leading(10)
    assert leader.agreed_digest(1, 1, THREE) is None, "there are no reports yet"
    leader.on_peer_digest(report(2, 8))
    assert leader.agreed_digest(1, 1, THREE) == (8, right(8))
    leader.on_peer_digest(report(3, 4))
    assert leader.agreed_digest(1, 1, THREE) == (8, right(8)), "an agreement never goes back"
    leader.check()
    assert (leader.agreed_index, leader.mismatches) == (8, {})


def test_three_of_five_have_to_report_the_same_index():
    leader = leading(20)
    leader.on_peer_digest(report(2, 16))
    leader.on_peer_digest(report(3, 12))
    assert leader.agreed_digest(1, 1, FIVE) is None
    leader.on_peer_digest(report(3, 16))
    assert leader.agreed_digest(1, 1, FIVE) == (16, right(16))


def test_both_halves_of_a_joint_configuration_are_needed() -> None:
    joint = Configuration(frozenset({1, 2, 3}), frozenset({4, 5, 6}))
    leader = leading(10)
    for member in (2, 3, 4):
        leader.on_peer_digest(report(member, 8))
    assert leader.agreed_digest(1, 1, joint) is None
    leader.on_peer_digest(report(5, 8))
    assert leader.agreed_digest(1, 1, joint) == (8, right(8))


def test_learners_and_former_members_do_not_count() -> None:
    leader = leading(10)
    leader.on_peer_digest(report(7, 8))
    leader.on_peer_digest(report(8, 8, wrong=True))
    assert leader.agreed_digest(1, 1, Configuration(frozenset({1, 2, 3}), learners=frozenset({7}))) is None
    assert leader.mismatches == {}, "member 8 is gone, what it has is of no interest"


def test_a_new_term_starts_without_reports():
    leader = leading(10)
    leader.on_peer_digest(report(2, 8, wrong=True))
    leader.on_peer_digest(report(3, 8))
    assert leader.agreed_digest(2, 1, THREE) is None, "reported in another term"
    assert leader.mismatches == {}


def test_a_limited_number_of_reports_per_member_is_kept():
    leader = leading(60)
    for index in range(1, 40):
        leader.on_peer_digest(report(2, index))
    assert list(leader._reports[2]) == list(range(40 - REPORTS_KEPT_MAX, 40))


# The verdict.


def test_a_follower_with_another_digest_has_diverged() -> None:
    leader = leading(10)
    leader.on_peer_digest(report(2, 8))
    leader.on_peer_digest(report(3, 8, wrong=True))
    assert leader.agreed_digest(1, 1, THREE) == (8, right(8))
    leader.check()
    assert leader.mismatches == {3: Mismatch(8, right(8) + 1, right(8))}
    follower = digests(9, wrong=True)
    follower.on_peer_digest(claim(8))
    with pytest.raises(Diverged) as caught:
        follower.check()
    assert caught.value.details == {
        "index": 8,
        "digest": right(8) + 1,
        "agreed_digest": right(8),
        "found": ANY,
        "repair": ANY,
    }
    for words in (
        "index 8 is 0000003a",
        "quorum is 00000039",
        "ID` with its id from `raftkv member list`, delete its data directory and start it with --join",
    ):
        assert words in caught.value.message


def test_a_leader_that_differs_from_a_quorum_has_diverged():
    leader = leading(10, wrong=True)
    leader.on_peer_digest(report(2, 8))
    assert leader.agreed_digest(1, 1, THREE) is None
    leader.check()
    leader.on_peer_digest(report(3, 8))
    assert leader.agreed_digest(1, 1, THREE) == (8, right(8))
    with pytest.raises(Diverged, match="index 8"):
        leader.check()


def test_without_a_quorum_no_member_has_diverged():
    leader = leading(10)
    leader.on_peer_digest(report(2, 8, wrong=True))
    assert leader.agreed_digest(1, 1, THREE) is None
    leader.check()
    assert leader.mismatches[2].index == 8
    leader.on_peer_digest(report(2, 9))
    assert leader.mismatches == {}, "it took in a snapshot"


def test_a_report_that_arrives_before_the_first_tick_of_a_term_counts():
    leader = digests(10)
    leader.start_term(1)
    leader.on_peer_digest(report(2, 8, wrong=True))
    assert leader.agreed_digest(1, 1, THREE) is None
    assert leader.mismatches.keys() == {2}
    leader.start_term(2)
    assert leader.mismatches == {}


def test_three_different_stores_decide_nothing():
    leader = leading(10)
    leader.on_peer_digest(PeerDigest(2, 8, 1, agreed=False))
    leader.on_peer_digest(PeerDigest(3, 8, 2, agreed=False))
    assert leader.agreed_digest(1, 1, THREE) is None
    leader.check()
    assert len(leader.mismatches) == 2


def test_a_leader_compares_only_after_it_applied_the_index():
    leader = leading(6, wrong=True)
    for member in (2, 3):
        leader.on_peer_digest(report(member, 8))
    assert leader.agreed_digest(1, 1, THREE) == (8, right(8))
    leader.check()
    for index in (7, 8):
        leader.note(index, right(index) + 1)
    with pytest.raises(Diverged):
        leader.check()


def test_newer_claims_do_not_postpone_the_comparison_on_a_slow_member():
    follower = digests(6, wrong=True)
    for index in (8, 9, 10, 11):
        follower.on_peer_digest(claim(index))
        follower.check()
    for index in (7, 8):
        follower.note(index, right(index) + 1)
    with pytest.raises(Diverged, match="index 8"):
        follower.check()


def test_a_claim_about_an_index_that_is_not_kept_is_skipped():
    follower = digests(100, kept_max=8)
    follower.on_peer_digest(claim(50, wrong=True))
    follower.check()
    follower.on_peer_digest(claim(96))
    follower.check()
    assert follower.agreed_index == 96


# With the real core and store.


def write(cluster: MiniCluster, count: int, leader: Member | None = None) -> None:
    leader = leader or cluster.elect()
    for number in range(count):
        leader.service.submit_writes(put_group(ResponseRecorder(), f"k{number}"))
        cluster.settle()


def go_astray(member: Member) -> None:
    """Its store applies something else than the others' from here on."""
    member.storage.store.digest ^= 0x80


@pytest.mark.slow
def test_members_with_equal_stores_continue():
    cluster = MiniCluster()
    leader = cluster.elect()
    for _ in range(30):
        write(cluster, 3, leader)
        cluster.pass_time(50)
    cluster.pass_time(500)
    assert len(cluster.members) == 3
    agreed = {member.replica.digests.agreed_index for member in cluster.members.values()}
    assert agreed == {leader.storage.store.applied_index}


@pytest.mark.parametrize("size", [3, 5])
def test_only_the_diverged_follower_stops(size: int):
    cluster = MiniCluster(size=size)
    leader = cluster.elect()
    write(cluster, 5, leader)
    astray = cluster.followers()[0]
    go_astray(astray)
    for _ in range(20):
        write(cluster, 2, leader)
        cluster.pass_time(25)
    cluster.pass_time(500)
    assert astray.diverged is not None
    assert astray.node_id not in cluster.members
    assert len(cluster.members) == size - 1
    assert leader.raft.is_leader
    assert leader.replica.digests.mismatches.keys() == {astray.node_id}


def test_a_diverged_leader_stops_and_another_one_is_elected():
    cluster = MiniCluster()
    astray = cluster.elect()
    write(cluster, 5, astray)
    go_astray(astray)
    write(cluster, 3, astray)
    cluster.pass_time(500)
    assert astray.diverged is not None
    successor = cluster.elect()
    write(cluster, 3, successor)
    cluster.pass_time(500)
    assert len(cluster.members) == 2
    assert successor.replica.digests.agreed_index == successor.storage.store.applied_index


def test_two_members_that_differ_continue_until_the_third_reports():
    cluster = MiniCluster()
    astray = cluster.elect()
    other, away = cluster.followers()
    cluster.cut.add(away.node_id)
    write(cluster, 3, astray)
    go_astray(astray)
    write(cluster, 3, astray)
    cluster.pass_time(500)
    assert len(cluster.members) == 3
    assert astray.replica.digests.mismatches.keys() == {other.node_id}
    cluster.cut.clear()
    cluster.pass_time(3_000)
    assert astray.diverged is not None
    assert cluster.members.keys() == {other.node_id, away.node_id}


def test_after_a_snapshot_only_the_new_store_is_compared():
    cluster = MiniCluster(Limits(log_retained_entries_max=3))
    leader = cluster.elect()
    away = cluster.followers()[0]
    write(cluster, 5, leader)
    cluster.cut.add(away.node_id)
    go_astray(away)
    write(cluster, 30, leader)
    for member in cluster.members.values():
        member.storage.commit()
        member.replica.compact_log()
    cluster.cut.clear()
    cluster.pass_time(4_000)
    write(cluster, 3, cluster.elect())
    cluster.pass_time(500)
    assert away.diverged is None
    assert away.replica.digests.agreed_index == away.storage.store.applied_index > 30
