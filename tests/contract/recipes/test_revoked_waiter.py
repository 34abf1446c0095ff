"""A wait that ends at its timeout says so only if the caller's own lease is still there."""

import asyncio

import pytest

from raftkv.errors import LockLost

RECIPES = {
    "lock": lambda kv, **options: kv.lock("a", **options),
    "semaphore": lambda kv, **options: kv.semaphore("a", 1, **options),
}


@pytest.mark.slow
@pytest.mark.parametrize("recipe", RECIPES.values(), ids=RECIPES)
async def test_a_lease_that_was_revoked_during_the_wait_is_named(memory_cluster, kv, recipe):
    await recipe(kv).acquire()
    async with memory_cluster.connect().lease(30) as lease:
        waiting = asyncio.ensure_future(recipe(kv, lease=lease).acquire(20))
        while not (await kv.lease_ttl(lease.id, keys=True)).keys:
            await asyncio.sleep(0)
        await kv.lease_revoke(lease.id)
        with pytest.raises(LockLost):
            await waiting
