"""Recipes that are made with a `timeout`: each method that waits keeps to it, and None still means no limit."""

import asyncio
import threading

import pytest

import raftkv
from raftkv.errors import NotAcquired

from .harness.waiting import wait_until

pytestmark = pytest.mark.integration

SHORT_S = 0.2
TAKE = {
    "lock": lambda kv, name: kv.lock(name, timeout=SHORT_S).acquire,
    "shared lock": lambda kv, name: kv.lock(name, timeout=SHORT_S, shared=True).acquire,
    "semaphore": lambda kv, name: kv.semaphore(name, 1, timeout=SHORT_S).acquire,
    "double barrier": lambda kv, name: kv.double_barrier(name, 2, timeout=SHORT_S).enter,
}


@pytest.fixture
def held(kv, request):
    """The name of a lock and of a semaphore that are held, and of a barrier that nobody else enters."""
    name = request.node.name
    with kv.lock(name), kv.semaphore(f"{name}/places", 1):
        yield name


def name_for(what, held):
    return f"{held}/places" if what == "semaphore" else held


@pytest.mark.parametrize("what", TAKE)
def test_without_an_argument_it_waits_for_its_own_timeout(kv, held, what):
    with pytest.raises(NotAcquired):
        TAKE[what](kv, name_for(what, held))()


@pytest.mark.parametrize("what", TAKE)
async def test_the_same_with_asyncio(healthy, held, what):
    async with raftkv.connect(healthy.endpoints) as kv:
        with pytest.raises(NotAcquired):
            async with asyncio.timeout(30):
                await TAKE[what](kv, name_for(what, held))()


def test_leaving_a_double_barrier_waits_for_its_own_timeout(kv):
    stays, leaves = (kv.double_barrier("left alone", 2, timeout=SHORT_S) for _ in range(2))
    thread = threading.Thread(target=stays.enter, args=(30,))
    thread.start()
    leaves.enter(30)
    thread.join()
    with pytest.raises(NotAcquired):
        leaves.leave()
    stays.leave()


def test_none_means_no_limit(kv):
    holder, waiter = kv.lock("patient"), kv.lock("patient", timeout=SHORT_S)
    holder.acquire()
    thread = threading.Thread(target=waiter.acquire, args=(None,))
    thread.start()
    wait_until(lambda: len(holder.queue()) == 2, "the waiter to queue up")
    thread.join(5 * SHORT_S)
    assert thread.is_alive()
    holder.release()
    thread.join(30)
    assert waiter.held
    waiter.release()
