"""Recipes that are made with a `timeout`: each method that waits keeps to it, and None still means no limit."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftkv
from raftkv.errors import NotAcquired
from tests.contract.support import queued

SHORT_S = 0.2
TAKE = {
    "lock": lambda kv: kv.lock("x", timeout=SHORT_S).acquire(),
    "shared lock": lambda kv: kv.lock("x", timeout=SHORT_S, shared=True).acquire(),
    "semaphore": lambda kv: kv.semaphore("places", 1, timeout=SHORT_S).acquire(),
    "double barrier": lambda kv: kv.double_barrier("meeting", 2, timeout=SHORT_S).enter(),
}


@pytest.mark.parametrize("take", TAKE.values(), ids=TAKE)
async def test_without_an_argument_it_waits_for_its_own_timeout(raftkv_cluster, take):
    with raftkv.Client() as kv, kv.lock("x"), kv.semaphore("places", 1):
        with pytest.raises(NotAcquired):
            take(kv)
        with pytest.raises(NotAcquired):
            await asyncio.wait_for(take(raftkv_cluster.connect()), 30)


def test_leaving_a_double_barrier_waits_for_its_own_timeout(raftkv_cluster):
    with raftkv.Client() as kv, ThreadPoolExecutor(1) as thread:
        stays, leaves = (kv.double_barrier("x", 2, timeout=SHORT_S) for _ in range(2))
        entering = thread.submit(stays.enter, None)
        leaves.enter(None)
        entering.result()
        with pytest.raises(NotAcquired):
            leaves.leave()
        stays.leave()


@pytest.mark.slow
async def test_none_means_no_limit(memory_cluster, kv):
    async with kv.lock("x") as holder:
        waiting = await queued(holder, kv.lock("x", timeout=SHORT_S).acquire(None))
        ends_s = memory_cluster.now_s + 5 * SHORT_S
        while memory_cluster.now_s < ends_s:
            assert len(await holder.queue()) == 2
    assert await waiting
