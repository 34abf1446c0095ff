"""A participant that was cut off enters again, and is counted once."""

import asyncio

import pytest

from raftkv.client.recipes.barrier import AsyncDoubleBarrier
from raftkv.errors import NotAcquired, Unreachable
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


async def test_the_exception_of_a_block_does_not_wait_for_the_end_of_an_outage(memory_cluster, kv):
    async def fail():
        async with kv.double_barrier("b", 1):
            memory_cluster.disconnect()
            raise ValueError

    with pytest.raises(ValueError, match=r"^$"):
        await fail()
    assert memory_cluster.now_s < 20
