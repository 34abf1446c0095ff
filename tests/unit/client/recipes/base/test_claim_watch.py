"""`claim.lost` tells the truth when a worker looks at it for the first time, seconds after the claim was taken away."""

import asyncio

import pytest

from raftkv.client.recipes.base import claim_watch
from raftkv.client.recipes.queue import AsyncQueue
from raftkv.jobs.jobs import AsyncJobs


@pytest.fixture(autouse=True)
def _watched_at_once(memory_cluster, monkeypatch):
    monkeypatch.setattr(claim_watch, "WATCHED_AFTER_S", 0.0)


async def a_job(kv):
    jobs = AsyncJobs(kv, "x")
    await jobs.submit("work", job_id="a")
    return await jobs.claim(0), lambda: jobs.cancel("a")


async def an_item(kv):
    queue = AsyncQueue(kv, "x")
    item = await queue.put("work")
    return await queue.claim(0), lambda: queue.remove(item)


async def an_item_that_another_worker_has(kv):
    queue, other = AsyncQueue(kv, "x"), AsyncQueue(kv, "x")
    item = await queue.put("work")
    claim = await queue.claim(0)

    async def lose():
        await kv.delete(f"x/c/{item.decode()}")
        await other.claim(0)

    return claim, lose


@pytest.mark.parametrize("take", [a_job, an_item, an_item_that_another_worker_has])
async def test_the_first_look(memory_cluster, take):
    claim, lose = await take(memory_cluster.connect())
    for _ in range(50):
        await asyncio.sleep(0)
    await lose()
    for _ in range(50):
        await asyncio.sleep(0)
    assert claim.lost.is_set()
    assert claim.valid_for == 0


@pytest.mark.parametrize("take", [a_job, an_item, an_item_that_another_worker_has])
async def test_a_loss_before_anybody_watched(memory_cluster, take, monkeypatch):
    monkeypatch.setattr(claim_watch, "WATCHED_AFTER_S", 100.0)
    claim, lose = await take(memory_cluster.connect())
    await lose()
    lost = claim.lost
    for _ in range(50):
        await asyncio.sleep(0)
    assert lost.is_set()


@pytest.mark.parametrize("take", [a_job, an_item])
async def test_a_short_claim_costs_no_request(memory_cluster, take, monkeypatch):
    monkeypatch.setattr(claim_watch, "WATCHED_AFTER_S", 100.0)
    kv = memory_cluster.connect()
    claim, _ = await take(kv)
    assert asyncio.all_tasks() == {asyncio.current_task()}
    async with claim:
        pass
    assert asyncio.all_tasks() == {asyncio.current_task()}


async def test_a_job_that_was_taken_back_before_the_first_look(memory_cluster, monkeypatch):
    """As by the end of `jobs.work`."""
    monkeypatch.setattr(claim_watch, "WATCHED_AFTER_S", 100.0)
    claim, _ = await a_job(memory_cluster.connect())
    claim._take_back()
    assert claim.valid_for == 0
    assert claim.lost.is_set()
