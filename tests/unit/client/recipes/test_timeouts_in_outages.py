"""A timeout that passes in an outage says so: it is neither a conflict nor the loss of something that was held."""

import asyncio
from datetime import timedelta

import pytest

from raftkv.errors import DeadlineExceeded, NotAcquired, Unreachable
from tests.support.waiting import until

WAIT = {
    "lock": lambda kv, timeout: kv.lock("x").acquire(timeout),
    "semaphore": lambda kv, timeout: kv.semaphore("x", 1).acquire(timeout),
    "election": lambda kv, timeout: kv.election("x").campaign(timeout=timeout),
    "pool": lambda kv, timeout: kv.pool("x").acquire({"gpu": 1}, timeout=timeout),
    "queue": lambda kv, timeout: kv.queue("x").claim(timeout),
    "jobs": lambda kv, timeout: kv.jobs("x").claim(timeout),
}


@pytest.fixture(params=WAIT)
async def wait(request, kv):
    """Another client holds what it waits for."""
    await kv.pool("x").create({"gpu": 1})
    is_work = request.param in ("queue", "jobs")
    held = None if is_work else await WAIT[request.param](kv, 5)
    yield WAIT[request.param]
    del held  # a grant that is dropped earlier would end


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [3, 8, 11, 14, 22])  # the lease lasts for 10 s, and a request for 5 s
async def test_an_outage_until_the_timeout_is_unreachable(memory_cluster, wait, timeout):
    waiter, away_at = memory_cluster.connect(), memory_cluster.now_s + 0.1
    waiting = asyncio.ensure_future(wait(waiter, timeout))
    await until(lambda: memory_cluster.now_s > away_at)
    assert not waiting.done()
    memory_cluster.disconnect(waiter)
    with pytest.raises(Unreachable):
        await waiting


async def test_a_member_that_has_failed_during_the_wait_is_no_outage(memory_cluster, wait, monkeypatch):
    waiter = memory_cluster.connect()
    real = type(waiter)._wait_for

    async def wait_for(self, *args, **options):
        try:
            return await real(self, *args, **options)
        except DeadlineExceeded:
            raise DeadlineExceeded(details={"endpoints": {"n1": "connection lost"}}) from None

    monkeypatch.setattr(type(waiter), "_wait_for", wait_for)
    with pytest.raises(NotAcquired):
        await wait(waiter, 3)


@pytest.mark.slow
async def test_a_timeout_that_a_member_has_answered_needs_no_further_answer(memory_cluster, kv, monkeypatch):
    await (holder := kv.lock("x")).acquire()
    waiter = memory_cluster.connect()

    async def wait_for(self, *args, timeout, **options):
        memory_cluster.advance(timeout)
        memory_cluster.disconnect(waiter)
        raise DeadlineExceeded(details={"endpoints": {"n1": "x"}, "causes": {"n1": "condition_not_met"}})

    monkeypatch.setattr(type(waiter), "_wait_for", wait_for)
    with pytest.raises(NotAcquired):
        await waiter.lock("x").acquire(1)
    assert holder.held


@pytest.mark.slow
@pytest.mark.parametrize("is_own", [True, False])
async def test_a_release_waits_for_the_ttl_and_not_for_a_longer_timeout(memory_cluster, is_own):
    holder = memory_cluster.connect(timeout=40)
    async with holder.lease(10) as lease:
        lock = holder.lock("x", ttl=10, lease=None if is_own else lease)
        await lock.acquire()
        memory_cluster.disconnect(holder)
        away_at = memory_cluster.now_s
        await lock.release()
        assert 9 < memory_cluster.now_s - away_at < 14  # virtual time


async def test_a_timedelta_limits_a_wait(memory_cluster, wait):
    started_at = memory_cluster.now_s
    with pytest.raises(NotAcquired):
        await wait(memory_cluster.connect(), timedelta(seconds=2))
    assert 1.9 < memory_cluster.now_s - started_at < 3  # virtual time
