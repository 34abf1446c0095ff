"""What only the asyncio client does: one connection for all, one write per loop turn, cancellation, deadlines,
lifetimes.
"""

import asyncio
from contextlib import AsyncExitStack
from time import monotonic

import pytest

import raftkv
from raftkv.client.sansio.session import WINDOW
from raftkv.errors import ClientClosed, DeadlineExceeded
from raftkv.wire.commands import PUT
from raftkv.wire.protocol import ACK
from tests.support.fake_cluster import HOUR_S
from tests.support.waiting import eventually


@pytest.fixture
async def connected(fake_cluster):
    """Opens a client that has put the key k, and so has a connection and a session."""
    async with AsyncExitStack() as stack:

        async def connect(**options):
            kv = await stack.enter_async_context(raftkv.connect(fake_cluster.endpoints, **options))
            await kv.put("k", "v")
            return kv

        yield connect


async def test_requests_of_one_loop_turn_are_sent_in_one_write(fake_cluster):
    async with raftkv.connect(fake_cluster.endpoints) as kv:
        await kv.put("k", "v")
        await asyncio.gather(*(kv.put(f"k{number}", "v") for number in range(100)))
    reads = [[message[2] for message in read] for read in fake_cluster.members[0].reads]
    assert [command[0] for command in max(reads, key=len)].count(PUT) >= 99, "the first one does not wait for others"
    one, two = (command[1] for command in fake_cluster.store.applied[:2])
    acknowledgements = [command for read in reads for command in read if command[0] == ACK]
    assert acknowledgements == [[ACK, one, True], [ACK, two, False]]


async def test_all_calls_share_one_connection(fake_cluster):
    async with raftkv.connect(fake_cluster.endpoints, timeout=60.0, attempt_timeout=20.0) as kv:
        await asyncio.gather(*(kv.put(f"k{number}", "v") for number in range(500)))
        await asyncio.gather(*(kv.get(f"k{number}") for number in range(500)))
        assert fake_cluster.members[0].connections_seen == 1


async def test_answers_may_arrive_in_any_order(connected, fake_cluster, first):
    kv = await connected()
    first.mode = "slow"
    reads = [asyncio.create_task(kv.get("k")) for _ in range(10)]
    await eventually(lambda: len(first.held) == 10)
    fake_cluster.call(first.held.reverse)
    first.release()
    assert await asyncio.gather(*reads) == [b"v"] * 10


async def test_a_cancelled_call_does_not_affect_others_and_its_sequence_is_finished(connected, first):
    kv = await connected()
    first.mode = "slow"
    cancelled = asyncio.create_task(kv.put("k", "cancelled"))
    other = asyncio.create_task(kv.put("k", "other"))
    await eventually(lambda: len(first.held) == 2)
    cancelled.cancel()
    with pytest.raises(asyncio.CancelledError):
        await cancelled
    first.mode = "serve"
    first.release()
    assert (await other).revision == 4
    await kv.put("k", "later")
    assert first.connections_seen == 1
    assert first.notices[-1] == [ACK, first.requests[-1][1], False], "its sequence was acknowledged with the others"


async def test_a_call_cancelled_before_it_was_sent_leaves_no_gap(fake_cluster):
    async with raftkv.connect(fake_cluster.endpoints) as kv:
        early = asyncio.create_task(kv.put("k", "early"))
        await asyncio.sleep(0)
        early.cancel()
        with pytest.raises(asyncio.CancelledError):
            await early
        await kv.put("k", "1")
        await kv.put("k", "2")
        assert [command[3] for command in fake_cluster.store.applied] == [b"1", b"2"]
        assert fake_cluster.members[0].notices[-1][1] == fake_cluster.store.applied[-1][1]


async def test_a_cancelled_write_whose_connection_breaks_is_not_repeated(connected, fake_cluster, first):
    kv = await connected()
    first.script.append("hang")
    write = asyncio.create_task(kv.put("k", "x"))
    await eventually(lambda: len(first.requests) == 2)
    write.cancel()
    await asyncio.gather(write, return_exceptions=True)
    first.hang_up()
    await kv.put("k", "y")
    assert [command[3] for command in fake_cluster.store.applied] == [b"v", b"y"]


@pytest.mark.slow
async def test_more_writes_than_the_window_wait_for_room(connected, first):
    kv = await connected(timeout=20.0)
    first.mode = "slow"
    writes = [asyncio.create_task(kv.increment("n")) for _ in range(3 * WINDOW)]
    await eventually(lambda: len(first.held) == WINDOW)
    read = asyncio.create_task(kv.get("k"))
    await eventually(lambda: len(first.held) == WINDOW + 1)
    first.mode = "serve"
    first.release()
    assert await read == b"v", "reads pass the window"
    assert sorted(await asyncio.gather(*writes)) == list(range(1, 3 * WINDOW + 1))


@pytest.mark.slow
async def test_a_write_that_waits_for_the_window_until_its_deadline_is_not_done(connected, fake_cluster, first):
    kv = await connected(timeout=20.0, attempt_timeout=6.0)
    first.mode = "slow"
    writes = [asyncio.create_task(kv.increment("n")) for _ in range(WINDOW)]
    await eventually(lambda: len(first.held) == WINDOW)
    with pytest.raises(DeadlineExceeded) as raised:
        await kv.put("late", "v", timeout=0.1)
    assert raised.value.may_have_happened is False
    waiting = asyncio.create_task(kv.put("later", "v"))
    first.mode = "serve"
    first.release()
    await asyncio.gather(*writes)
    await waiting
    assert b"late" not in fake_cluster.store.items


@pytest.mark.slow
async def test_deadlines_of_single_calls(connected, fake_cluster):
    kv = await connected(timeout=HOUR_S, attempt_timeout=HOUR_S)
    started_at = monotonic()
    fake_cluster.set_mode("hang")
    with pytest.raises(DeadlineExceeded, match=r"within 0\.1 s"):
        await asyncio.wait_for(kv.get("k", timeout=0.1), 60)
    assert monotonic() - started_at > 0.09


@pytest.mark.slow
async def test_a_member_that_hangs_between_answers_is_left(connected, fake_cluster, first):
    kv = await connected(timeout=HOUR_S, attempt_timeout=0.4)
    first.script.extend(["serve"] * 50)
    first.mode = "hang"  # the first fifty answers come after all hundred requests were sent
    fake_cluster.leader = first
    writes = asyncio.gather(*(kv.increment("n") for _ in range(100)))
    await eventually(lambda: len(fake_cluster.store.applied) == 51)
    fake_cluster.leader = fake_cluster.members[1]
    # If the answers to others were a sign of life for ever, the writes would stay for half of their timeout.
    assert sorted(await asyncio.wait_for(writes, 60)) == list(range(1, 101))


@pytest.mark.slow
async def test_an_expired_connection_closes_after_its_last_answer(connected, first):
    kv = await connected(connection_lifetime=0.2, timeout=HOUR_S, attempt_timeout=HOUR_S)
    first.script.append("slow")
    held = asyncio.create_task(kv.get("k"))
    await eventually(lambda: len(first.held) == 1)
    seen = first.connections_seen
    await asyncio.sleep(0.25)
    assert await kv.get("k") == b"v"
    assert first.connections_seen == seen + 1, "a new connection for new calls"
    assert len(first.connections) == 2, "the old one waits for its answer"
    first.release()
    assert await held == b"v"
    await eventually(lambda: len(first.connections) == 1)


@pytest.mark.slow
async def test_a_half_open_connection_is_detected_before_it_is_used(connected, first):
    kv = await connected(session=False, idle_check_after=0.05, attempt_timeout=1.0)
    first.answers_pings = False  # what it is sent disappears, as behind a middlebox that forgot the connection
    await asyncio.sleep(0.06)
    assert (await kv.put("k", "w")).revision == 3, "without a session a lost write could not be repeated"
    assert first.pings == 1
    assert first.connections_seen == 2


async def test_an_idle_connection_that_answers_is_kept(connected, fake_cluster):
    kv = await connected(idle_check_after=0.05)
    await asyncio.sleep(0.06)
    assert await kv.get("k") == b"v"
    assert (fake_cluster.members[0].pings, fake_cluster.members[0].connections_seen) == (1, 1)


async def test_closing_ends_calls_in_flight(fake_cluster):
    kv = raftkv.connect(fake_cluster.endpoints)
    await kv.put("k", "v")
    fake_cluster.members[0].mode = "hang"
    write = asyncio.create_task(kv.put("k", "w"))
    read = asyncio.create_task(kv.get("k"))
    await eventually(lambda: len(fake_cluster.members[0].requests) == 3)
    await kv.close()
    with pytest.raises(ClientClosed) as raised:
        await write
    assert raised.value.may_have_happened is True
    with pytest.raises(ClientClosed) as raised:
        await read
    assert raised.value.may_have_happened is False
    with pytest.raises(ClientClosed):
        await kv.get("k")
    await kv.close()
    assert asyncio.all_tasks() == {asyncio.current_task()}


async def test_closing_while_connecting(fake_cluster):
    for member in fake_cluster.members:
        member.refuses_greetings = True
    kv = raftkv.connect(fake_cluster.endpoints)
    write = asyncio.create_task(kv.put("k", "v"))
    await eventually(lambda: fake_cluster.members[0].connections_seen == 1)
    await kv.close()
    with pytest.raises(ClientClosed) as raised:
        await write
    assert raised.value.may_have_happened is False
    assert asyncio.all_tasks() == {asyncio.current_task()}


async def test_a_client_that_was_never_used_closes(fake_cluster):
    async with raftkv.connect(fake_cluster.endpoints) as kv:
        assert kv.endpoints == tuple(member.address for member in fake_cluster.members)
    with pytest.raises(ClientClosed):
        await kv.get("k")


@pytest.mark.slow
async def test_a_member_that_does_not_read_delays_only_its_own_calls(connected, fake_cluster, first):
    kv = await connected(timeout=10.0)
    fake_cluster.call(lambda: [c.transport.pause_reading() for c in first.connections])
    value = b"x" * 60_000
    writes = [asyncio.create_task(kv.put(f"k{number}", value)) for number in range(300)]
    connection = kv._kv_engine._dispatcher._fast_connection
    assert connection is not None
    await eventually(lambda: not connection.usable)
    late = asyncio.create_task(kv.put("late", "v"))
    fake_cluster.call(lambda: [c.transport.resume_reading() for c in first.connections])
    await asyncio.gather(*writes, late)
    assert len(fake_cluster.store.items) == 302
    assert first.connections_seen == 1
