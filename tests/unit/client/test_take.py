"""`take` returns every key that it takes, although its answer is lost: for both clients, on members that fail as the
test wishes.
"""

import asyncio

import pytest

import raftkv
from raftkv.client.lanes import LANES_MAX
from raftkv.client.sansio import requests
from raftkv.common.limits import MIB
from raftkv.errors import DeadlineExceeded, Unsupported
from raftkv.wire.commands import GUARDED, OK, RANGE, TAKE, TXN, failure
from raftkv.wire.protocol import FORWARD
from tests.support.waiting import eventually

MOVES = pytest.mark.parametrize("move_to", [None, b"out/"])


@pytest.fixture
def kv(fake_cluster, open_client):
    for member in fake_cluster.members:
        member.greeting_changes = {"limits": {"request_bytes_max": 2 * MIB}}
    return open_client(fake_cluster.endpoints, timeout=30.0)


def fill(cluster, sizes, prefix=b"in/"):
    """Returns the values by the ends of their keys."""
    values = {b"%04d" % number: bytes([number % 256]) * size for number, size in enumerate(sizes)}
    for name, value in values.items():
        cluster.call(lambda: cluster.store.answer(requests.put(prefix + name, value)))  # noqa: B023
    return values


def lose_first_answers(cluster, *, has_take=True):
    """Each write is applied, and its connection breaks.

    Only its repetition is answered. Returns the growing set of these writes.
    """
    seen = set()

    def losing(member, serve):
        def serve_and_lose(connection, command):
            write = command[4] if command[0] == FORWARD else command
            if write[0] == TAKE and not has_take:
                return failure(Unsupported())
            answer = serve(connection, command)
            if write[0] in (TAKE, TXN, GUARDED) and answer[0] == OK and (connection.session, write[1]) not in seen:
                seen.add((connection.session, write[1]))
                connection.transport.abort()
            return answer

        member.serve = serve_and_lose

    for member in cluster.members:
        losing(member, member.serve)
    return seen


async def drain(kv, limit, move_to, tasks=1):
    """The pairs of name and value that the tasks have got."""

    async def work():
        got = []
        while pairs := await kv.take("in/", limit, move_to=move_to):
            assert all(pair.key.startswith(move_to or b"in/") for pair in pairs)
            got += [(pair.key.partition(b"/")[2], pair.value) for pair in pairs]
        return got

    return sorted(pair for got in await asyncio.gather(*(work() for _ in range(tasks))) for pair in got)


@pytest.mark.slow
@MOVES
@pytest.mark.parametrize("has_take", [True, False], ids=["this version", "older members"])
async def test_values_of_any_size_are_returned_once(fake_cluster, kv, move_to, has_take):
    values = fill(fake_cluster, [MIB, *[50_000] * 30, MIB, MIB, 10, 300_000, MIB - 10, 10])
    lost = lose_first_answers(fake_cluster, has_take=has_take)
    assert await drain(kv, 50, move_to, tasks=6) == sorted(values.items())
    assert len(lost) > 10


async def hold_a_take(cluster, first, kv):
    """Starts a take. Returns its task when its read is answered, and its write has arrived."""
    first.script.extend(["serve", "slow"])
    taking = asyncio.ensure_future(kv.take("in/", 2))
    await eventually(lambda: first.held)
    return taking


def apply_unanswered(cluster, first):
    connection, _, command = first.held.pop()
    cluster.call(lambda: first.serve(connection, command))


async def test_other_large_answers_and_a_new_leader_do_not_lose_it(fake_cluster, first, kv):
    values = fill(fake_cluster, [100_000] * 3)
    fill(fake_cluster, [500_000] * 4, b"other/")
    fill(fake_cluster, [500_000] * 2 * LANES_MAX, b"more/")
    taking = await hold_a_take(fake_cluster, first, kv)
    apply_unanswered(fake_cluster, first)
    await asyncio.gather(*(kv.put(f"other/{number:04}", "", prev_kv=True) for number in range(4)))
    others = asyncio.gather(*(kv.take(f"more/{number:04}") for number in range(2 * LANES_MAX)))
    fake_cluster.leader = fake_cluster.members[1]
    first.stop()
    assert [pair.value for pair in await taking] == [values[b"0000"], values[b"0001"]]
    assert all(await others)


async def test_a_large_value_that_another_client_has_uncovered_is_returned(fake_cluster, first, kv):
    fill(fake_cluster, [10, MIB])
    taking = await hold_a_take(fake_cluster, first, kv)
    fake_cluster.call(lambda: fake_cluster.store.answer(requests.delete("in/0000")))
    apply_unanswered(fake_cluster, first)
    first.hang_up()
    assert [(pair.key, len(pair.value)) for pair in await taking] == [(b"in/0001", MIB)]


async def test_take_takes_no_more_keys_when_an_older_member_refuses_the_retry(fake_cluster, first, kv):
    fill(fake_cluster, [10] * 4)
    first.script.extend(["serve", "lose"])
    first.mode = fake_cluster.members[1].mode = fake_cluster.members[2].mode = Unsupported
    with pytest.raises(Unsupported) as raised:
        await kv.take("in/", 2)
    assert raised.value.may_have_happened
    assert [command[0] for member in fake_cluster.members for command in member.requests].count(RANGE) == 1
    assert len(fake_cluster.store.items) == 2


async def test_a_take_that_waits_for_its_lane_has_its_own_deadline(fake_cluster, first, kv):
    fill(fake_cluster, [10] * 4)
    taking = await hold_a_take(fake_cluster, first, kv)
    with pytest.raises(DeadlineExceeded, match="earlier takes") as raised:
        await kv.take("in/", timeout=0.05)
    assert not raised.value.may_have_happened
    first.release()
    assert len(await taking) == 2


async def test_closing_ends_the_connections_of_lanes(fake_cluster, first, kv):
    fill(fake_cluster, [10] * 3 * LANES_MAX)
    for number in range(3 * LANES_MAX):
        assert await kv.take(f"in/{number:04}")
    assert len(first.connections) == 1 + LANES_MAX
    await kv.close()
    await eventually(lambda: not first.connections)
    with pytest.raises(raftkv.ClientClosed):
        await kv.take("in/")


def test_calls_that_were_started_in_the_background(fake_cluster):
    values = fill(fake_cluster, [50_000] * 40)
    lose_first_answers(fake_cluster)
    with raftkv.Client(fake_cluster.endpoints, timeout=30.0) as kv:
        started = [kv.start(lambda kv: kv.take("in/", 5)) for _ in range(8)]
        assert sorted(pair.value for call in started for pair in call.result()) == sorted(values.values())
