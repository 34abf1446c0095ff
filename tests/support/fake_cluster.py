"""Members that are threads of this process and fail on request, and both clients behind the same interface.

A test that takes `open_client` runs once with the asyncio client, and once with the blocking one.
"""

import asyncio
import time
from typing import Any, AsyncIterator, Callable, Iterator

import pytest

import raftkv
from raftkv.client.sansio import lease_schedule
from tests.support.fakeserver import FakeCluster, FakeMember

HOUR_S = 3600.0
"""A timeout that no test outlasts: what happens before it has another cause."""


class ThreadedWatch:
    """The blocking client's watch, read in a thread."""

    def __init__(self, watch: Any) -> None:
        self.watch = watch

    async def __aenter__(self) -> "ThreadedWatch":
        await asyncio.to_thread(self.watch.__enter__)
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self.watch.close()

    async def started(self) -> None:
        await asyncio.to_thread(self.watch.started)

    def __aiter__(self) -> "ThreadedWatch":
        return self

    async def __anext__(self) -> Any:
        item = await asyncio.to_thread(next, self.watch, None)
        if item is None:
            raise StopAsyncIteration
        return item

    async def poll(self, timeout: float) -> Any:
        return await asyncio.to_thread(self.watch.poll, timeout)

    async def batches(self) -> AsyncIterator[Any]:
        batches = self.watch.batches()
        while (batch := await asyncio.to_thread(next, batches, None)) is not None:
            yield batch

    @property
    def next_revision(self) -> int:
        return int(self.watch.next_revision)

    async def close(self) -> None:
        self.watch.close()


class Threaded:
    """The blocking client, each call in a thread, so that one test body serves both."""

    def __init__(self, client: raftkv.Client) -> None:
        self.client = client

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self.client, name)

        async def call(*args: Any, **kwargs: Any) -> Any:
            return await asyncio.to_thread(method, *args, **kwargs)

        return call

    def watch(self, *args: Any, **kwargs: Any) -> Any:
        return ThreadedWatch(self.client.watch(*args, **kwargs))

    def txn(self) -> Any:
        txn = self.client.txn()
        submit = txn._submit
        txn._submit = lambda command, timeout: asyncio.to_thread(submit, command, timeout)
        return txn

    async def scan(self, *args: Any, **kwargs: Any) -> AsyncIterator[raftkv.KeyValue]:
        for kv in await asyncio.to_thread(lambda: list(self.client.scan(*args, **kwargs))):
            yield kv


@pytest.fixture
def fake_cluster() -> Iterator[FakeCluster]:
    with FakeCluster() as running:
        yield running


@pytest.fixture
def first(fake_cluster: FakeCluster) -> FakeMember:
    """The member that clients ask first. It leads until the test says otherwise."""
    return fake_cluster.members[0]


@pytest.fixture(params=["async", "blocking"])
async def open_client(request: pytest.FixtureRequest) -> AsyncIterator[Callable[..., Any]]:
    """A function that makes a client of either kind; all are closed at the end, and nothing may stay pending."""
    opened: list[Any] = []

    def open_(endpoints: str, **options: Any) -> Any:
        if request.param == "async":
            client: Any = raftkv.connect(endpoints, **options)
        else:
            client = Threaded(raftkv.Client(endpoints, **options))
        opened.append(client)
        return client

    yield open_
    for client in opened:
        await client.close()
    assert asyncio.all_tasks() == {asyncio.current_task()}, "closing leaves nothing pending"


@pytest.fixture
def often(monkeypatch):
    """Leases of half a minute are renewed after 0.3 s: a test that stands still for a moment does not lose them."""
    monkeypatch.setattr(lease_schedule, "RENEW_BEFORE_END_MIN", 0.99)
    monkeypatch.setattr(lease_schedule, "RENEW_BEFORE_END_MAX", 0.99)


@pytest.fixture
def suspend(monkeypatch):
    """Lets the clocks go on that count suspended time, as when the machine wakes up."""
    slept_s, read = [0.0], time.clock_gettime
    monkeypatch.setattr(time, "clock_gettime", lambda clock: read(clock) + slept_s[0])
    return lambda seconds: slept_s.__setitem__(0, slept_s[0] + seconds)
