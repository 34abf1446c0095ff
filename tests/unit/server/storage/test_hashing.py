"""The hash of a member's data: computed in steps, one at a time, also if the store is replaced meanwhile."""

import asyncio
from typing import Any

import pytest

from raftkv.errors import Diverged, FutureRevision, Overloaded, RaftKVError
from raftkv.server.storage.hashing import REQUESTS_MAX, Hashing
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.store import Store
from tests.support.member_loop import Run
from tests.unit.server.store.stores import Driver, put


def filled() -> Store:
    driver = Driver(MemoryKeyspace())
    for number in range(2_000):
        driver.apply(put(b"k%04d" % number))
    return driver.store


class FakeStorage:
    """Where the store is."""

    def __init__(self) -> None:
        self.store = filled()
        self.refusal: RaftKVError | None = None


def hashing_of(storage: Any) -> Hashing:
    return Hashing(storage)


def test_the_event_loop_is_not_blocked(run: Run) -> None:
    async def scenario() -> None:
        hashing = hashing_of(FakeStorage())
        tasks = [asyncio.create_task(hashing.hash_content(0)) for _ in range(2)]
        turns = 0
        while not all(task.done() for task in tasks):
            await asyncio.sleep(0)
            turns += 1
        first, second = (task.result() for task in tasks)
        assert (first.checksum, first.revision) == (second.checksum, 2_001)
        assert turns > 4, "2,000 events are several steps, and one asks after the other"

    run(scenario())


def test_the_number_of_requests_is_limited(run: Run) -> None:
    async def scenario() -> None:
        hashing = hashing_of(FakeStorage())
        tasks = [asyncio.create_task(hashing.hash_content(0)) for _ in range(REQUESTS_MAX + 3)]
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(result) for result in results[REQUESTS_MAX:]] == [Overloaded] * 3
        assert len({result.checksum for result in results[:REQUESTS_MAX]}) == 1
        await hashing.hash_content(0)

    run(scenario())


def test_after_a_replacement_the_new_store_is_hashed_at_the_same_revision(run: Run) -> None:
    async def scenario() -> None:
        storage = FakeStorage()
        hashing = hashing_of(storage)
        expected = await hashing.hash_content(0)
        task = asyncio.create_task(hashing.hash_content(0))
        await asyncio.sleep(0)
        assert not task.done()
        replacement = Driver(MemoryKeyspace())
        for number in range(2_000):
            replacement.apply(put(b"k%04d" % number))
        replacement.apply(put(b"later"))
        storage.store = replacement.store
        again = await task
        assert (again.checksum, again.revision) == (expected.checksum, 2_001)

    run(scenario())


def test_a_store_that_refuses_reads_is_not_hashed(run: Run) -> None:
    async def scenario() -> None:
        storage = FakeStorage()
        hashing = hashing_of(storage)
        task = asyncio.create_task(hashing.hash_content(0))
        await asyncio.sleep(0)
        storage.refusal = Overloaded("this member is installing a snapshot")
        with pytest.raises(Overloaded):
            await task
        storage.refusal = Diverged("another store")
        with pytest.raises(Diverged):
            await hashing.hash_content(0)
        storage.refusal = None
        with pytest.raises(FutureRevision):
            await hashing.hash_content(9_999)

    run(scenario())
