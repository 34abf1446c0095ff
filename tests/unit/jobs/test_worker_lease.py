"""The lease that the claims of one object share is replaced when it has ended."""

import asyncio

import pytest

from raftkv.errors import LeaseNotFound, LockLost, Unreachable
from tests.support.memory_cluster import lose_lease


@pytest.fixture(params=["queue", "jobs"])
def make(request, kv):
    def make(**options):
        work = getattr(kv, request.param)("x", **options)
        return work, work.put if request.param == "queue" else work.submit

    return make


async def test_a_claim_that_does_not_wait_gets_work_although_its_lease_was_revoked(memory_cluster, kv, make):
    work, add = make()
    await add("first")
    async with work.claim(0):
        pass
    (lease_id,) = await kv.leases()
    memory_cluster.end_lease(lease_id)
    await add("second")
    assert (await work.claim(0)).valid_for > 0


@pytest.mark.slow
async def test_a_task_that_finds_its_lease_lost_leaves_the_new_one_to_others(memory_cluster, kv, make):
    work, add = make()
    waiting = asyncio.create_task(work.claim())
    while not await kv.count("x/lookout"):
        pass
    wait_for, go_on = kv._wait_for, asyncio.Event()

    async def late(*args, **options):
        kv._wait_for = wait_for
        lose_lease(kv)
        await go_on.wait()
        raise Unreachable("no member")

    kv._wait_for = late
    while kv._wait_for is late:
        await asyncio.sleep(0)
    await add("first")
    claim = await work.claim(0)
    go_on.set()
    await add("second")
    await waiting
    await claim.guard().put("k", "still mine")


async def test_a_lease_of_the_program_is_not_replaced(memory_cluster, kv, make):
    async with kv.lease(10) as lease:
        work, add = make(lease=lease)
        await add("first")
        memory_cluster.end_lease(lease.id)
        with pytest.raises((LeaseNotFound, LockLost)):
            await work.claim(0)
