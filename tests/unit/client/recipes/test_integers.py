"""What has to be an integer is one before anything is stored: 4.0 counts as 4, and other numbers and texts are refused
by name.
"""

import pytest

from raftkv.client.recipes.barrier import AsyncDoubleBarrier
from raftkv.client.recipes.queue import AsyncQueue
from raftkv.errors import InvalidRequest
from raftkv.jobs.jobs import AsyncJobs
from raftkv.locks.semaphore import AsyncSemaphore


async def capacity(kv, number):
    await AsyncSemaphore(kv, "x", number).acquire(0)
    return (await AsyncSemaphore(kv, "x", 4).status()).capacity


async def weight(kv, number):
    await AsyncSemaphore(kv, "x", 4, weight=number).acquire(0)
    return (await AsyncSemaphore(kv, "x", 4).status()).used


async def resized(kv, number):
    await AsyncSemaphore(kv, "x", 1).resize(number)
    return (await AsyncSemaphore(kv, "x", 4).status()).capacity


async def semaphore_priority(kv, number):
    await AsyncSemaphore(kv, "x", 4, priority=number).acquire(0)
    return (await AsyncSemaphore(kv, "x", 4).status()).held[0].priority


async def participants(kv, number):
    return AsyncDoubleBarrier(kv, "x", number)._count


async def queue_priority(kv, number):
    queue = AsyncQueue(kv, "x")
    await queue.put("a", priority=number)
    return (await queue.items())[0].priority


async def queue_attempts(kv, number):
    return AsyncQueue(kv, "x", attempts=number)._attempts


def of_job(argument, field):
    async def submit(kv, number):
        return getattr(await AsyncJobs(kv, "x").submit("p", **{argument: number}), field)

    return submit


CALLS = [capacity, weight, resized, semaphore_priority, participants, queue_priority, queue_attempts]
CALLS += [of_job("priority", "priority"), of_job("attempts", "attempts_max"), of_job("workers", "workers")]


@pytest.mark.parametrize("call", CALLS)
async def test_numbers(memory_cluster, call):
    for wrong, error in ((4.5, InvalidRequest), (float("nan"), InvalidRequest), ("4", TypeError), (None, TypeError)):
        with pytest.raises(error, match=f"must be an integer, not {wrong!r}"):
            await call(memory_cluster.connect(), wrong)
    got = await call(memory_cluster.connect(), 4.0)
    assert (got, type(got)) == (4, int)


async def test_a_capacity_that_is_no_number_can_be_mended(kv):
    await kv.put("x/limit", "4.0")
    gpus = AsyncSemaphore(kv, "x", 4)
    with pytest.raises(
        InvalidRequest, match="has a capacity of 0, not 4: use that capacity, or change it with `resize`"
    ):
        await gpus.acquire(0)
    await gpus.resize(4)
    assert await gpus.acquire(0)
