"""Where calls go when members refuse, hang, fail or belong to another cluster: both clients, on real sockets."""

import asyncio
import time
from time import monotonic

import pytest

import raftkv
from raftkv.client.options import DefaultTimeout
from raftkv.errors import (
    ClusterMismatch,
    DeadlineExceeded,
    KeyTooLarge,
    LeadershipLost,
    LeaseNotFound,
    NoQuorum,
    NotLeader,
    Overloaded,
    RequestTooLarge,
    SessionExpired,
    ShuttingDown,
    Unreachable,
    ValueTooLarge,
)
from raftkv.wire.commands import GET, PUT
from raftkv.wire.protocol import FORWARD
from tests.support.fake_cluster import HOUR_S
from tests.support.fakeserver import FakeCluster
from tests.support.waiting import eventually


def operations(cluster: FakeCluster, number: int) -> list[int]:
    return [command[0] for command in cluster.members[number - 1].requests]


async def test_a_write_goes_straight_to_the_leader_that_the_greeting_named(kv, fake_cluster):
    fake_cluster.leader = fake_cluster.members[2]
    await kv.put("k", "v")
    assert operations(fake_cluster, 1) == [], "the first endpoint only greeted"
    assert operations(fake_cluster, 3) == [PUT]


async def test_a_read_is_answered_by_the_first_endpoint(kv, fake_cluster):
    fake_cluster.leader = fake_cluster.members[2]
    await kv.get("k")
    assert operations(fake_cluster, 1) == [GET]


async def test_a_leader_hint_is_followed_in_the_next_round_trip(kv, fake_cluster):
    await kv.put("k", "1")
    fake_cluster.leader = fake_cluster.members[1]
    await kv.put("k", "2")
    assert operations(fake_cluster, 1) == [PUT, PUT]
    assert operations(fake_cluster, 2) == [PUT]
    await kv.put("k", "3")
    assert operations(fake_cluster, 1) == [PUT, PUT], "remembered"


@pytest.mark.slow
async def test_calls_wait_during_an_election(kv, fake_cluster):
    await kv.put("k", "1")
    fake_cluster.leader = None
    write = asyncio.create_task(kv.put("k", "2"))
    await eventually(lambda: len(operations(fake_cluster, 2)) + len(operations(fake_cluster, 3)) >= 2)
    fake_cluster.leader = fake_cluster.members[1]
    assert (await write).revision == 3
    assert await kv.get("k") == b"2"


async def test_after_no_quorum_another_member_is_asked_at_once(fake_cluster, first, open_client):
    kv = open_client(fake_cluster.endpoints, timeout=HOUR_S, attempt_timeout=HOUR_S)
    await kv.put("k", "1")
    first.mode = first.no_quorum()
    fake_cluster.leader = fake_cluster.members[2]
    await asyncio.wait_for(kv.put("k", "2"), 60)
    assert operations(fake_cluster, 1) == [PUT, PUT]
    await kv.get("k")
    await kv.put("k", "3")
    assert operations(fake_cluster, 1) == [PUT, PUT], "and it stays away"


@pytest.fixture
def long_pauses(monkeypatch):
    """The last attempt starts half a second before a call of 1.2 s ends, so a stall shorter than that does
    not end it.
    """
    for module in ("aio", "threads"):
        monkeypatch.setattr(f"raftkv.client.{module}.dispatcher.draw", lambda: 1.0)


@pytest.mark.slow
@pytest.mark.usefixtures("long_pauses")
async def test_no_quorum_anywhere_names_every_member(fake_cluster, open_client):
    for member in fake_cluster.members:
        member.mode = member.no_quorum()
    kv = open_client(fake_cluster.endpoints, timeout=1.2)
    for error in await asyncio.gather(kv.put("k", "v"), kv.get("k"), return_exceptions=True):
        assert isinstance(error, NoQuorum)
        assert error.may_have_happened is False
        for member in fake_cluster.members:
            assert f"{member.address} (no quorum)" in error.message
    assert fake_cluster.store.applied == []


@pytest.mark.slow
@pytest.mark.usefixtures("long_pauses")
async def test_one_no_quorum_among_unreachable_members_is_still_no_quorum(fake_cluster, open_client):
    fake_cluster.members[1].stop()
    fake_cluster.members[2].stop()
    fake_cluster.members[0].mode = fake_cluster.members[0].no_quorum()
    kv = open_client(fake_cluster.endpoints, timeout=1.2)
    with pytest.raises(NoQuorum, match="connection refused"):
        await kv.put("k", "v")


@pytest.mark.slow
async def test_a_write_that_was_pending_when_the_quorum_was_lost_is_uncertain(fake_cluster, open_client):
    for member in fake_cluster.members:
        member.mode = member.no_quorum(may_have_happened=True)
    kv = open_client(fake_cluster.endpoints, timeout=1.2)
    with pytest.raises(DeadlineExceeded) as raised:
        await kv.put("k", "v")
    assert raised.value.may_have_happened is True


@pytest.mark.slow
async def test_a_hanging_member_is_left_after_one_attempt(fake_cluster, open_client):
    kv = open_client(fake_cluster.endpoints, timeout=HOUR_S, attempt_timeout=0.4)
    await kv.put("k", "1")
    fake_cluster.members[0].mode = "hang"
    fake_cluster.leader = fake_cluster.members[1]
    started_at = monotonic()
    await asyncio.wait_for(kv.put("k", "2"), 60)
    assert monotonic() - started_at > 0.3, "the member had the time of an attempt"
    asked = len(operations(fake_cluster, 1))
    await kv.put("k", "3")
    assert len(operations(fake_cluster, 1)) == asked, "the next call does not try it again"


@pytest.mark.slow
async def test_a_member_that_answers_pings_may_answer_slowly(fake_cluster, first, open_client):
    kv = open_client(fake_cluster.endpoints, timeout=20.0, attempt_timeout=1.2)
    await kv.put("k", "1")
    first.mode = "slow"
    read = asyncio.create_task(kv.get("k"))
    await eventually(lambda: first.pings > 0)
    await asyncio.sleep(1.2)  # it began half an attempt before the sign of life
    first.release()
    assert await read == b"1"
    assert operations(fake_cluster, 2) == operations(fake_cluster, 3) == [], "nobody else was asked"


@pytest.mark.slow
async def test_a_stalled_event_loop_does_not_mark_its_member_unreachable(fake_cluster, first):
    async with raftkv.connect(fake_cluster.endpoints, timeout=20.0, attempt_timeout=0.4) as kv:
        await kv.put("k", "1")
        first.mode = "slow"
        read = asyncio.create_task(kv.get("k"))
        await eventually(lambda: bool(first.held))
        time.sleep(1.0)  # noqa: ASYNC251 - the whole loop stands still for two attempts: it asked for no sign of life meanwhile
        await eventually(lambda: first.pings > 0)
        first.release()
        assert await read == b"1"
        assert operations(fake_cluster, 2) == operations(fake_cluster, 3) == [], "nobody else was asked"


async def test_a_failed_leader_is_left_for_the_next_one(kv, fake_cluster):
    await kv.put("k", "1")
    fake_cluster.members[0].stop()
    fake_cluster.leader = fake_cluster.members[1]
    await kv.put("k", "2")
    assert await kv.get("k") == b"2"


async def test_a_restarted_member_is_used_again(fake_cluster, first, open_client):
    kv = open_client(first.address, timeout=5.0)
    await kv.put("k", "1")
    fake_cluster.stop()
    read = asyncio.create_task(kv.get("k"))
    first.start()
    assert await read == b"1"


@pytest.mark.slow
async def test_a_call_without_a_timeout_outwaits_the_start_of_a_member(first, open_client):
    """Its port is open already, but nothing answers for longer than the default timeout."""
    first.refuses_greetings = True
    kv = open_client(first.address, timeout=DefaultTimeout(1.0))
    write = asyncio.create_task(kv.put("k", "v"))
    await asyncio.wait([write], timeout=1.2)
    assert not write.done()
    first.refuses_greetings = False
    await write


@pytest.mark.slow
@pytest.mark.usefixtures("long_pauses")
async def test_without_members_the_error_is_unreachable_with_the_reasons(fake_cluster, open_client):
    fake_cluster.stop()
    kv = open_client(fake_cluster.endpoints, timeout=1.2)
    with pytest.raises(Unreachable) as raised:
        await kv.put("k", "v")
    assert raised.value.may_have_happened is False
    for member in fake_cluster.members:
        assert f"{member.address} (connection refused)" in raised.value.message
        assert raised.value.details["endpoints"][member.address] == "connection refused"


@pytest.mark.slow
async def test_a_member_that_accepts_but_never_greets(fake_cluster, open_client):
    fake_cluster.members[0].refuses_greetings = True
    fake_cluster.leader = fake_cluster.members[1]
    kv = open_client(fake_cluster.endpoints, timeout=HOUR_S)
    await asyncio.wait_for(kv.put("k", "v"), 60)


@pytest.mark.slow
async def test_a_name_that_does_not_resolve(open_client):
    name = "x" * 64  # longer than a label may be, so no server of names is asked
    kv = open_client(f"{name}.invalid:2379", timeout=1.2)
    with pytest.raises(Unreachable, match=name):
        await kv.get("k")


@pytest.mark.parametrize("error", [ShuttingDown, Overloaded, NotLeader])
async def test_transient_refusals_are_repeated_without_a_session_too(fake_cluster, open_client, error):
    fake_cluster.members[0].script.append(error)
    kv = open_client(fake_cluster.endpoints, timeout=3.0, session=False)
    assert (await kv.put("k", "v")).revision == 2
    assert len(fake_cluster.store.applied) == 1


async def test_a_write_is_repeated_after_a_lost_leadership(kv, fake_cluster):
    fake_cluster.members[0].script.append(LeadershipLost)
    assert await kv.increment("n") == 1
    assert len(fake_cluster.store.applied) == 1


async def test_a_final_refusal_is_raised_at_once(kv, fake_cluster):
    fake_cluster.members[0].script.append(LeaseNotFound("lease 5 does not exist"))
    with pytest.raises(LeaseNotFound, match="lease 5") as raised:
        await kv.put("k", "v", lease=5)
    assert raised.value.may_have_happened is False
    assert operations(fake_cluster, 1) == [PUT]


async def test_malformed_data_ends_the_connection_and_not_the_call(kv, fake_cluster):
    await kv.put("k", "1")
    fake_cluster.members[0].script.append("garbage")
    assert await kv.get("k") == b"1"


async def test_answers_in_single_bytes(kv, fake_cluster):
    fake_cluster.members[0].splits = True
    await kv.put("k", "1")
    assert await kv.get("k") == b"1"


# The wrong cluster.


async def test_a_mismatch_of_the_pinned_cluster_name_names_both(fake_cluster, open_client):
    for member in fake_cluster.members:
        member.cluster_name = "dev"
    kv = open_client(fake_cluster.endpoints, cluster_name="prod", timeout=HOUR_S)
    with pytest.raises(ClusterMismatch) as raised:
        await asyncio.wait_for(kv.get("k"), 60)  # all mismatch: there is nothing to wait for
    assert "'prod'" in raised.value.message
    assert "'dev'" in raised.value.message
    assert raised.value.may_have_happened is False
    assert all(member.requests == [] for member in fake_cluster.members)


async def test_an_endpoint_of_another_cluster_is_skipped(fake_cluster, open_client):
    fake_cluster.members[0].cluster_name = "dev"
    fake_cluster.leader = fake_cluster.members[1]
    kv = open_client(fake_cluster.endpoints, cluster_name="prod")
    await kv.put("k", "v")
    assert operations(fake_cluster, 1) == []


@pytest.mark.slow
@pytest.mark.usefixtures("long_pauses")
async def test_endpoints_of_two_clusters_are_not_mixed(fake_cluster, open_client):
    fake_cluster.members[1].cluster_id, fake_cluster.members[1].cluster_name = 78, "dev"
    kv = open_client(f"{fake_cluster.members[0].address},{fake_cluster.members[1].address}", timeout=1.2)
    await kv.put("k", "1")
    fake_cluster.members[0].stop()
    fake_cluster.members[2].stop()
    with pytest.raises((Unreachable, DeadlineExceeded, ClusterMismatch), match="belongs to cluster 'dev'"):
        await kv.get("k")
    assert operations(fake_cluster, 2) == []


# A leader that this client cannot reach.


async def test_a_write_is_forwarded_to_an_unreachable_leader(fake_cluster, open_client):
    leader = fake_cluster.members[2]
    leader.stop()
    fake_cluster.leader = leader  # only the client cannot reach it
    kv = open_client(fake_cluster.endpoints, timeout=3.0)
    assert (await kv.put("k", "1")).revision == 2
    assert await kv.increment("n") == 1
    forwarded = [command for member in fake_cluster.members for command in member.requests if command[0] == FORWARD]
    assert forwarded[0][4][0] == PUT
    assert forwarded[0][1] is not None, "with the session: exactly-once holds over the detour too"
    assert await kv.get("k") == b"1", "reads are answered by any member"


@pytest.mark.slow
async def test_a_lost_forwarded_write_is_repeated_although_later_ones_are_served(fake_cluster, first, open_client):
    fake_cluster.leader = fake_cluster.members[2]
    fake_cluster.leader.stop()
    kv = open_client(fake_cluster.endpoints, timeout=8.0)
    await kv.put("k", "1")
    first.script.append("hang")
    lost = asyncio.ensure_future(kv.increment("n"))
    await eventually(lambda: not first.script)
    while not lost.done():
        await kv.put("k", "later")
        await asyncio.wait([lost], timeout=0.05)
    assert await lost == 1


async def test_an_unreachable_advertised_address_is_harmless(fake_cluster, open_client, new_closed_address):
    for member in fake_cluster.members:
        member.advertised = new_closed_address()  # as inside of containers
    fake_cluster.leader = fake_cluster.members[1]
    kv = open_client(fake_cluster.endpoints, timeout=3.0)
    await kv.put("k", "1")
    assert operations(fake_cluster, 2) == [PUT], "found among the client's own endpoints"
    assert operations(fake_cluster, 3) == []


async def test_members_without_an_endpoint_are_reached_at_their_advertised_address(fake_cluster, open_client):
    fake_cluster.leader = fake_cluster.members[1]
    kv = open_client(fake_cluster.members[0].address, timeout=3.0)
    await kv.put("k", "1")
    assert operations(fake_cluster, 2) == [PUT]


# Sizes.


async def test_a_request_that_is_too_large_is_not_sent(kv, fake_cluster):
    with pytest.raises(ValueTooLarge, match="100000 bytes, the limit is 65536"):
        await kv.put("k", b"x" * 100_000)
    with pytest.raises(KeyTooLarge, match="the limit is 16384"):
        await kv.put(b"k" * 100_000, b"")
    with pytest.raises(RequestTooLarge):
        await kv.append("k", b"x" * 100_000)
    assert await kv.put("k", "v") is not None
    assert len(fake_cluster.store.applied) == 1
    assert operations(fake_cluster, 1) == [PUT]


# Sessions that are gone.


async def test_a_write_that_was_sent_once_to_an_unknown_session_moves_to_a_new_one(kv, fake_cluster):
    """That is the first write after a memory snapshot, in which the clock has stood still."""
    await kv.put("k", "1")
    fake_cluster.call(fake_cluster.store.sessions.clear)
    assert (await kv.put("k", "2")).revision == 3
    assert (await kv.put("k", "3")).revision == 4
    assert [command[3] for command in fake_cluster.store.applied] == [b"1", b"2", b"3"]
    assert len(fake_cluster.store.sessions) == 1


async def test_an_unknown_session_on_a_retry_makes_the_outcome_unknown(fake_cluster, open_client):
    kv = open_client(fake_cluster.endpoints, timeout=3.0)
    await kv.put("k", "1")

    fake_cluster.members[0].script.append("lose")
    fake_cluster.members[0].script.append(SessionExpired())
    fake_cluster.members[1].script.append(SessionExpired())
    fake_cluster.members[2].script.append(SessionExpired())
    with pytest.raises(SessionExpired) as raised:
        await kv.put("k", "2")
    assert raised.value.may_have_happened is True
    fake_cluster.call(lambda: [member.script.clear() for member in fake_cluster.members])
    await kv.put("k", "3")
    assert [command[3] for command in fake_cluster.store.applied] == [b"1", b"2", b"3"]
