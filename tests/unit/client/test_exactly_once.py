"""A write whose answer is lost is done once, wherever the connection breaks.

Without a session it ends as OutcomeUnknown.
"""

import asyncio
from time import monotonic
from typing import Any

import pytest

import raftkv
from raftkv.client.threads.connection import BlockingConnection
from raftkv.errors import DeadlineExceeded, OutcomeUnknown
from raftkv.wire.commands import GET
from tests.support.waiting import eventually


@pytest.mark.parametrize("loss", ["drop", "lose", "half"])
async def test_a_write_whose_answer_is_lost_is_repeated(kv, fake_cluster, loss):
    await kv.increment("n")
    fake_cluster.members[0].script.append(loss)
    assert await kv.increment("n") == 2
    assert await kv.get("n") == b"2"
    assert len(fake_cluster.store.applied) == 2


async def test_the_first_write_of_a_session_is_repeated_too(kv, fake_cluster):
    fake_cluster.members[0].script.append("lose")
    assert await kv.increment("n") == 1
    assert await kv.get("n") == b"1"


@pytest.mark.parametrize("loss", ["drop", "lose", "half"])
async def test_without_a_session_the_outcome_is_unknown(fake_cluster, open_client, loss):
    kv = open_client(fake_cluster.endpoints, session=False)
    fake_cluster.members[0].script.append(loss)
    with pytest.raises(OutcomeUnknown) as raised:
        await kv.increment("n")
    assert raised.value.may_have_happened is True
    assert fake_cluster.members[0].address in raised.value.message
    assert len(fake_cluster.store.applied) == (0 if loss == "drop" else 1)
    assert fake_cluster.members[0].notices == [], "no session, nothing to acknowledge"
    assert await kv.increment("m") == 1, "the client goes on"


async def test_a_read_is_repeated_in_both_modes(fake_cluster, open_client):
    for session in (True, False):
        kv = open_client(fake_cluster.endpoints, session=session)
        fake_cluster.members[0].script.append("drop")
        assert await kv.get("nothing") is None


@pytest.mark.slow
async def test_a_deadline_in_the_middle_of_a_write_is_uncertain(fake_cluster, open_client):
    for session in (True, False):
        writer, reader = (open_client(fake_cluster.endpoints, timeout=60.0, session=session) for _ in range(2))
        fake_cluster.set_mode("serve")
        for kv in (writer, reader):
            await kv.put("k", "v")  # so that the short timeouts need no time for connecting
        fake_cluster.set_mode("hang")
        with pytest.raises(DeadlineExceeded, match="may have happened") as raised:
            await writer.put("k", "v", timeout=0.4)
        assert raised.value.may_have_happened is True
        with pytest.raises(DeadlineExceeded) as raised:
            await reader.get("k", timeout=0.4)
        assert raised.value.may_have_happened is False


async def test_many_writes_over_a_connection_that_keeps_breaking(fake_cluster):
    behaviours = ["serve", "serve", "lose", "serve", "serve", "serve", "half", "serve", "drop"] * 30
    async with raftkv.connect(fake_cluster.endpoints, timeout=20.0) as kv:
        fake_cluster.members[0].script.extend(behaviours)
        results = await asyncio.gather(*(kv.increment("n") for _ in range(200)))
    assert sorted(results) == list(range(1, 201)), "each one was done once and has its own answer"
    assert fake_cluster.store.items[b"n"][5] == b"200"


async def test_threads_share_a_session_over_connections_that_break(fake_cluster):
    behaviours = ["serve", "serve", "lose", "serve", "serve", "half", "serve", "drop"] * 20
    with raftkv.Client(fake_cluster.endpoints, timeout=20.0) as kv:
        fake_cluster.members[0].script.extend(behaviours)
        each = [asyncio.to_thread(lambda: [kv.increment("n") for _ in range(10)]) for _ in range(12)]
        results = [number for numbers in await asyncio.gather(*each) for number in numbers]
    assert sorted(results) == list(range(1, 121))
    assert len(fake_cluster.store.sessions) == 1


async def test_a_leader_that_fails_with_writes_in_flight(fake_cluster):
    async with raftkv.connect(fake_cluster.endpoints, timeout=10.0) as kv:
        await kv.increment("n")
        fake_cluster.members[0].script.extend(["serve"] * 20 + ["lose"])
        writes = [asyncio.create_task(kv.increment("n")) for _ in range(100)]
        await eventually(lambda: len(fake_cluster.store.applied) >= 20)
        fake_cluster.members[0].stop()
        fake_cluster.leader = fake_cluster.members[1]
        assert sorted(await asyncio.gather(*writes)) == list(range(2, 102))


async def test_answers_are_acknowledged_and_forgotten(kv, fake_cluster):
    for number in range(20):
        await kv.put("k", str(number))
    (session,) = fake_cluster.store.sessions.values()
    last = fake_cluster.store.applied[19][1]
    assert session.ack_below == last
    assert list(session.answers) == [last]


async def test_the_session_registers_until_its_first_answer_and_never_again(kv, fake_cluster):
    await kv.put("k", "1")
    await kv.put("k", "2")
    await kv.put("k", "3")
    assert [register for _, _, register in fake_cluster.members[0].notices] == [True, False, False]


async def test_reads_do_not_register_a_session(kv, fake_cluster):
    await kv.get("k")
    assert [command[0] for command in fake_cluster.members[0].requests] == [GET]
    assert fake_cluster.store.sessions == {}


async def test_an_idle_session_is_replaced(fake_cluster, open_client):
    for member in fake_cluster.members:
        member.greeting_changes["limits"] = {"request_bytes_max": 96 * 1024, "session_ttl_ms": 100}
    kv = open_client(fake_cluster.endpoints)
    await kv.put("k", "1")
    await asyncio.sleep(0.06)
    fake_cluster.call(fake_cluster.store.sessions.clear)
    assert (await kv.put("k", "2")).revision == 3
    assert [command[3] for command in fake_cluster.store.applied] == [b"1", b"2"]


@pytest.mark.slow
def test_a_process_stalled_past_the_deadline_marks_no_member_unreachable(fake_cluster, monkeypatch):
    """The member works: the client's process was stalled."""
    leader, real = fake_cluster.members[0], BlockingConnection.receive
    with raftkv.Client(fake_cluster.endpoints) as kv:
        kv.put("k", "v")
        ends_at = monotonic() + 0.2

        def receive(self: BlockingConnection, request_id: int, deadline: float) -> Any:
            while monotonic() < ends_at:
                real(self, request_id, ends_at)

        monkeypatch.setattr(BlockingConnection, "receive", receive)
        leader.script.append("hang")
        with pytest.raises(DeadlineExceeded):
            kv.get("k", timeout=0.1)
        assert not kv._kv_engine.cluster_view.is_unreachable(leader.address, monotonic())
