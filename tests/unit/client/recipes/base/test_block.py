"""`async with queue.claim() as item:` and `await queue.claim()` both work, and the call can be passed on as a
coroutine.
"""

import asyncio

import pytest

from raftkv.client.recipes.pool import AsyncPool
from raftkv.client.recipes.queue import AsyncQueue
from raftkv.errors import NotAcquired
from raftkv.jobs.jobs import AsyncJobs


async def test_an_item(kv):
    queue = AsyncQueue(kv, "q")
    for value in ("a", "b", "c", "d", "e"):
        await queue.put(value)
    async with queue.claim() as item:
        assert item.value == b"a"
    async with await queue.claim() as item:
        assert item.value == b"b"
    found = [
        await asyncio.create_task(queue.claim()),
        await asyncio.wait_for(queue.claim(), 5),
        *await asyncio.gather(queue.claim()),
    ]
    assert [item.value for item in found] == [b"c", b"d", b"e"]
    with pytest.raises(NotAcquired):
        async with queue.claim(0):
            pytest.fail("there is none")


async def test_a_cancelled_call_claims_nothing(kv):
    queue = AsyncQueue(kv, "q")
    waiting = asyncio.create_task(queue.claim())
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    await queue.put("a")
    assert (await queue.claim(0)).attempt == 1


async def test_a_job_fails_with_its_block(kv):
    jobs = AsyncJobs(kv, "j")
    await jobs.submit("x", job_id="a", attempts=1)

    async def work():
        async with jobs.claim() as claim:
            raise ValueError(claim.id)

    with pytest.raises(ValueError, match="a"):
        await work()
    assert (await jobs.show("a")).state == "failed"


async def test_a_grant(kv):
    pool = AsyncPool(kv, "p")
    await pool.create({"gpu": 1})
    async with pool.acquire({"gpu": 1}):
        assert (await pool.info()).used == {"gpu": 1}
    assert (await pool.info()).used == {"gpu": 0}
