"""What the adapters do while they wait and hold, on the cluster in memory."""

import asyncio
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftkv
from raftkv.integrations.waiting import PoolBlocks


def describe():
    return ["test"], print


@pytest.fixture
def memory_cluster(request):
    return request.getfixturevalue("raftkv_cluster")


@pytest.fixture
def pool(memory_cluster):
    with raftkv.Client() as kv:
        kv.pool("gpu").create({"gpu": 2})
        yield kv.pool("gpu")


def ids(pool):
    return [request.id for request in pool.queue()]


def outage(cluster, seconds):
    """Disconnects all clients, until those that wait have let so much time pass."""
    cluster.disconnect()

    def end():
        with raftkv.Client() as kv, pytest.raises(raftkv.Unreachable):
            kv.get("a", timeout=seconds)
        cluster.reconnect()

    ending = threading.Thread(target=end)
    ending.start()
    return ending


def test_threads_share_one_object(pool):
    shared = PoolBlocks("gpu", {"gpu": 1}, {}, describe)
    with ThreadPoolExecutor(1) as other:
        with shared:
            second = other.submit(shared.__enter__).result()
            assert len(ids(pool)) == 2
        assert ids(pool) == [second.id]
        other.submit(shared.__exit__, None, None, None).result()
    assert ids(pool) == []


async def test_tasks_share_one_object(pool):
    shared, first_has_ended = PoolBlocks("gpu", {"gpu": 1}, {}, describe), asyncio.Event()
    entered = asyncio.Barrier(2)

    async def second():
        async with shared as grant:
            await entered.wait()
            await first_has_ended.wait()
            assert ids(pool) == [grant.id]

    async with shared:
        task = asyncio.create_task(second())
        await entered.wait()
    first_has_ended.set()
    await task
    assert ids(pool) == []


def test_blocks_are_nested_and_a_copy_holds_nothing(pool):
    shared = PoolBlocks("gpu", {"gpu": 1}, {}, describe)
    with shared as outer:
        with shared:
            copy = pickle.loads(pickle.dumps(shared))
        copy.__exit__(None, None, None)
        assert ids(pool) == [outer.id]


def test_a_block_waits_through_an_outage_that_is_longer_than_its_ttl(memory_cluster, pool):
    pool.acquire({"gpu": 2}, ttl=5)
    ending = []
    memory_cluster.on_write = lambda: ending or len(ids(pool)) < 2 or ending.append(outage(memory_cluster, 20))
    with PoolBlocks("gpu", {"gpu": 1}, {"ttl": 5}, describe) as grant:
        assert ids(pool) == [grant.id] and memory_cluster.now_s > 20
    ending[0].join()


def test_a_file_lock_waits_through_an_outage_until_its_timeout(memory_cluster, tmp_path):
    lock = raftkv.FileLock(tmp_path / "a.lock")
    with lock:
        memory_cluster.advance(1)
    ending = outage(memory_cluster, 40)
    with pytest.raises(raftkv.Unreachable):
        lock.acquire(blocking=False)
    with lock:
        assert memory_cluster.now_s > 40
    ending.join()
