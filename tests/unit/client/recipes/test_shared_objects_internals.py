"""More on the subject of test_shared_objects.py of tests/contract: the tests that need internals."""

import threading

import pytest

from raftkv.client.recipes.base.owners import Thread
from raftkv.errors import LockLost
from raftkv.locks.election import AsyncElection
from raftkv.locks.lock import AsyncLock
from raftkv.locks.semaphore import AsyncSemaphore


def test_threads_are_told_apart_even_if_one_has_the_number_of_an_earlier_one():
    seen = set()
    for _ in range(5):
        thread = threading.Thread(target=lambda: seen.add(Thread.current()))
        thread.start()
        thread.join()
    assert len(seen) == 5
    assert Thread.current() is Thread.current()


async def delete_its_key(kv, held):
    await kv.delete(held.key)


async def revoke_its_lease(kv, held):
    kv._engine_factory.cluster.end_lease((await kv.get_kv(held.key)).lease)


@pytest.mark.parametrize("lose", [delete_its_key, revoke_its_lease])
@pytest.mark.parametrize("lease", ["its own", "the caller's"])
@pytest.mark.parametrize("kind", ["lock", "readers", "reentrant", "semaphore", "election"])
async def test_the_end_of_a_block_notices_a_loss_that_no_renewal_has_told(kv, kind, lease, lose):
    """Somebody has taken it away, and the client has not renewed the lease since."""
    options = {} if lease == "its own" else {"lease": await kv.lease(10).__aenter__()}
    make = {
        "lock": lambda: AsyncLock(kv, "x", **options),
        "readers": lambda: AsyncLock(kv, "x", shared=True, **options),
        "reentrant": lambda: AsyncLock(kv, "x", reentrant=True, **options),
        "semaphore": lambda: AsyncSemaphore(kv, "x", 3, **options),
        "election": lambda: AsyncElection(kv, "x", **options),
    }
    held = make[kind]()
    if kind == "election":
        await held.campaign("a")
        await lose(kv, held)
        with pytest.raises(LockLost):
            await held.resign()
        return
    with pytest.raises(LockLost):
        async with held:
            await lose(kv, held)
