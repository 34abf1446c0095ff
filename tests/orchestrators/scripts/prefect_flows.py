"""The programs of test_prefect.py: `python prefect_flows.py FUNCTION NAME`. NAME is the pool, and begins the keys."""

import asyncio
import pickle
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from prefect import flow, task
from prefect.cache_policies import INPUTS
from prefect.locking import protocol
from prefect.transactions import IsolationLevel

import raftkv
from raftkv.integrations.prefect import LockManager, PoolGrant

NAME = sys.argv[2]
kv = raftkv.Client(timeout=30)
once = INPUTS.configure(isolation_level=IsolationLevel.SERIALIZABLE, lock_manager=LockManager(ttl=5))


@contextmanager
def raises(kind):
    try:
        yield
    except kind:
        return
    raise AssertionError(f"no {kind.__name__}")


@flow
def blocking():
    with PoolGrant(NAME, {"gpu": 4}, weight=7, ttl=5) as grant:
        grant.guard().put(f"{NAME}/began", grant.id)
        kv.wait(f"{NAME}/end", timeout=600)


@flow
async def coroutine():
    async with PoolGrant(NAME, {"gpu": 4}, weight=7, ttl=5) as grant:
        await grant.guard().put(f"{NAME}/began", grant.id)
        await asyncio.to_thread(kv.wait, f"{NAME}/end", timeout=600)


@flow
def giving_up():
    @task(timeout_seconds=2)
    def blocks():
        with PoolGrant(NAME, {"gpu": 4}, ttl=600):
            raise AssertionError("granted")

    @task(timeout_seconds=2)
    async def awaits():
        async with PoolGrant(NAME, {"gpu": 4}, ttl=600):
            raise AssertionError("granted")

    with PoolGrant(NAME, {"gpu": 1}) as grant:
        with raises(raftkv.NotAcquired), PoolGrant(NAME, {"gpu": 4}, timeout=0.1):
            pass
        with raises(TimeoutError):
            blocks()
        with raises(TimeoutError):
            asyncio.run(awaits())
        assert [row.id for row in kv.pool(NAME).queue()] == [grant.id]
    with raises(KeyError), PoolGrant(NAME, {"gpu": 4}, ttl=600):
        raise KeyError
    assert kv.pool(NAME).queue() == []


@flow
def sharing():
    shared = PoolGrant(NAME, {"gpu": 1})

    @task
    def hold(name, after, until):
        kv.wait(f"{NAME}/{after}", timeout=600)
        with shared as grant:
            kv.put(f"{NAME}/{name} began", "")
            kv.wait(f"{NAME}/{until}", timeout=600)
            grant.guard().put(f"{NAME}/{name} held", "")
        kv.put(f"{NAME}/{name} ended", "")

    kv.put(f"{NAME}/start", "")
    for each in [hold.submit("a", "start", "b began"), hold.submit("b", "a began", "a ended")]:
        each.result()


@task(cache_policy=once)
async def compute(name):
    number = kv.counter(f"{name}/runs").add()
    await asyncio.to_thread(kv.wait, f"{name}/end", timeout=600)
    return number


@flow
async def cached():
    print("result", await compute(NAME))


def locks():
    manager = LockManager(f"{NAME}/")
    assert isinstance(manager, protocol.LockManager)
    assert not manager.is_locked("k") and manager.wait_for_lock("k", 0)
    manager.release_lock("k", "a")
    assert manager.acquire_lock("k", "a") and manager.acquire_lock("k", "a", 0)
    copy = pickle.loads(pickle.dumps(manager))
    assert copy.is_locked("k") and copy.is_lock_holder("k", "a") and not copy.is_lock_holder("k", "b")
    assert not copy.is_locked("k/below") and not copy.acquire_lock("k", "b", 0) and not copy.wait_for_lock("k", 0.1)
    with raises(ValueError):
        copy.release_lock("k", "b")

    async def in_coroutines():
        assert not await copy.aacquire_lock("k", "b", 0.1) and not await copy.await_for_lock("k", 0.1)
        with raises(TimeoutError):
            await asyncio.wait_for(copy.aacquire_lock("k", "cancelled"), 0.5)
        waiting = asyncio.gather(copy.aacquire_lock("k", "b", 60), copy.await_for_lock("k", 60))
        await asyncio.to_thread(copy.release_lock, "k", "a")
        assert await asyncio.wait_for(asyncio.to_thread(wait_for_holder, "b"), 60)
        copy.release_lock("k", "b")
        assert await waiting == [True, True]

    def wait_for_holder(holder):
        while not copy.is_lock_holder("k", holder):
            time.sleep(0.05)
        return True

    asyncio.run(in_coroutines())
    assert manager.acquire_lock("k", "brief", 0, hold_timeout=0.5)
    with ThreadPoolExecutor() as threads:
        assert threads.submit(manager.acquire_lock, "k", "next", 60).result()
    with raises(ValueError):
        manager.release_lock("k", "brief")
    (entry,) = kv.lock(f"{NAME}/k").queue()
    kv.lease_revoke(entry.lease)
    assert not manager.is_lock_holder("k", "next")
    manager.release_lock("k", "next")
    assert manager.acquire_lock("k", "next", 0)


started = globals()[sys.argv[1]]()
if asyncio.iscoroutine(started):
    asyncio.run(started)
