"""A double barrier counts each participant once, also one that was cut off, and leaves other data alone."""

import asyncio

import pytest

from raftkv.client.recipes import barrier
from raftkv.client.recipes.barrier import AsyncDoubleBarrier
from raftkv.errors import InvalidRequest, NotAcquired, Unreachable
from tests.support.memory_cluster import lose_lease


@pytest.fixture
def new(memory_cluster):
    """Makes a participant with a client of its own. Three meet."""
    return lambda: AsyncDoubleBarrier(memory_cluster.connect(), "b", 3)


async def present(cluster, number):
    """Wait until so many keys are there."""
    while await cluster.connect().count("b/m/") != number:
        await asyncio.sleep(0)


def cut_off(participant):
    """Its client finds its lease lost, which the cluster still has: so its key remains."""
    lose_lease(participant._kv, has_ended=False)


@pytest.mark.slow
async def test_a_participant_that_enters_again_is_counted_once(memory_cluster, new):
    first, second, third = new(), new(), new()
    entering = [asyncio.create_task(first.enter(50)), asyncio.create_task(second.enter(50))]
    await present(memory_cluster, 2)
    observer = memory_cluster.connect()
    for _ in range(3):
        leases = {*await observer.leases()}
        cut_off(first)
        while {*await observer.leases()} <= leases:  # until it has a new lease
            await asyncio.sleep(0)
        for _ in range(50):
            await asyncio.sleep(0)
        assert await memory_cluster.connect().count("b/m/") == 2
        assert not any(task.done() for task in entering)
    await asyncio.gather(third.enter(50), *entering)
    await asyncio.gather(first.leave(50), second.leave(50), third.leave(50))
    assert not await memory_cluster.connect().count("b/")


async def test_a_participant_belongs_to_the_round_that_has_counted_it(memory_cluster, new, monkeypatch):
    cut, others = new(), [new(), new()]

    async def fail(*_, **options):
        outage.setattr(cut._kv, "lease", lambda *_, **options: Failing())
        cut_off(cut)
        raise Unreachable("no member")

    with monkeypatch.context() as outage:
        outage.setattr(cut._kv, "_wait_for", fail)
        with pytest.raises(Unreachable):
            await cut.enter(2)  # the outage outlasts the timeout, but not the key
    await asyncio.gather(*(other.enter(50) for other in others))
    await cut.enter(50)
    assert await memory_cluster.connect().count("b/m/") == 3


async def test_a_cut_off_participant_fails_when_the_others_have_entered(memory_cluster, new):
    cut, others = new(), [new(), new(), new()]
    cut._former_keys = [b"b/m/7-gone"]
    await asyncio.gather(*(other.enter(50) for other in others))
    with pytest.raises(NotAcquired, match="the others entered barrier 'b' while this participant was cut off"):
        await cut.enter(50)


class Failing:
    async def __aenter__(self):
        raise Unreachable("no member")


@pytest.mark.slow
async def test_the_exception_of_a_block_does_not_wait_for_the_end_of_an_outage(memory_cluster, kv):
    async def fail():
        async with kv.double_barrier("b", 1):
            memory_cluster.disconnect()
            raise ValueError

    with pytest.raises(ValueError, match=r"^$"):
        await fail()
    assert memory_cluster.now_s < 20


@pytest.mark.parametrize(("values", "ttl"), [(["yes"], None), ([""], 600), (["", ""], None)])
async def test_other_data_in_ready_is_refused_and_kept(memory_cluster, new, values, ttl):
    kv = memory_cluster.connect()
    for value in values:
        await kv.put("b/ready", value, ttl=ttl)
    before = await kv.get_prefix("b/")
    with pytest.raises(InvalidRequest, match="b/ready"):
        await new().enter(1)
    assert await kv.get_prefix("b/") == before


async def test_other_data_in_ready_lets_no_waiter_pass(memory_cluster, new):
    entering = asyncio.create_task(new().enter(50))
    await present(memory_cluster, 1)
    await memory_cluster.connect().put("b/ready", "yes")
    with pytest.raises(InvalidRequest, match="b/ready"):
        await entering


async def test_ready_of_a_failed_round_is_replaced_but_data_written_in_a_round_is_kept(memory_cluster):
    kv = memory_cluster.connect()
    await kv.put("b/ready", "")
    async with kv.double_barrier("b", 1, timeout=1):
        await kv.put("b/ready", "yes")
    assert await kv.get("b/ready") == b"yes"


@pytest.mark.parametrize("does_newest_hang", [False, True])
async def test_of_many_that_arrive_together_one_reads_all_keys(memory_cluster, monkeypatch, does_newest_hang):
    count, reads, all_entries = barrier.FEW_KEYS + 1, [], barrier.all_entries
    arrived, wait_for_all = asyncio.Barrier(count), AsyncDoubleBarrier._wait_for_all

    async def together(*arguments):
        is_newest = await arrived.wait() == count - 1
        return (is_newest and does_newest_hang) or await wait_for_all(*arguments)

    monkeypatch.setattr(AsyncDoubleBarrier, "_wait_for_all", together)
    monkeypatch.setattr(barrier, "all_entries", lambda *arguments: reads.append(1) or all_entries(*arguments))
    await asyncio.gather(*(memory_cluster.connect().double_barrier("b", count).enter(5) for _ in range(count)))
    assert does_newest_hang or len(reads) == 1
