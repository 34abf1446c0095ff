"""Replays the store calls of ProcessGroupNCCL while all members are down. No test needs a GPU."""

import _thread
import asyncio
import operator
import resource
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing
from functools import partial
from queue import SimpleQueue

import pytest

import raftkv
from raftkv.rendezvous.store import AsyncStore
from raftkv.torch.nccl import READ_PAUSE_S
from raftkv.torch.proxy import Proxy
from tests.support.waiting import wait_until
from tests.unit.torch.proxy_writes import check

RANKS = 1024
STORES = 64  # each has a blocking client, and all share the GIL of the test
PHASE_S = 4
SIGNALS = ["exception_dump", "default_pg/0//cuda//remote_error:0"]


def without_frames(calls):
    """Make the calls in a thread that has no Python frames, like a thread of C++."""
    answers = SimpleQueue()
    _thread.start_new_thread(deque, (map(answers.put, map(operator.call, calls)),))
    return [answers.get(timeout=20) for _ in calls]


def poll(store, key):
    return without_frames([partial(store.check, [key])])


@pytest.mark.parametrize("way", ["store", "init method"])
def test_a_python_store_outlasts_an_outage(make_cluster, way):
    import torch.distributed as dist

    from raftkv.torch import RaftKVStore

    cluster = make_cluster(size=1).start()
    if way == "store":
        store = RaftKVStore(cluster.endpoints, "job", 0, timeout=3)
    else:
        store, *_ = next(dist.rendezvous(f"raftkv://{cluster.endpoints}/job?client_timeout=3", 0, 1))
    with ThreadPoolExecutor(1) as pool, closing(store):
        group = dist.PrefixStore("cuda/", dist.PrefixStore("0/", store.clone()))
        assert poll(store, "exception_dump") == [False]
        group.set("0", "id")
        cluster.nodes[0].kill()
        writing = pool.submit(group.set, "0:1", "id")
        with pytest.raises(dist.DistError):
            store.check(["exception_dump"])  # the program's own call
        assert poll(store, "exception_dump") == poll(group, "remote_error:0") == [False]
        cluster.start()
        writing.result(60)
        group.set("remote_error:0", "7")
        wait_until(lambda: poll(group, "remote_error:0") == [True], what="the signal", deadline_s=60)


@pytest.fixture
def many_files():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 8 * RANKS), limits[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.fixture
def replay(many_files, real_cluster, monkeypatch):
    """Calls `poll_all`, which polls both signals in each rank, before, during and after an outage."""
    reads, read = [], AsyncStore._missing
    monkeypatch.setattr(AsyncStore, "_missing", lambda *arguments: reads.append(None) or read(*arguments))

    async def phase(poll_all, readers):
        reads.clear()
        began_at, polls = time.monotonic(), 0
        while (took_s := time.monotonic() - began_at) < PHASE_S:
            answers, _ = await asyncio.gather(poll_all(), asyncio.sleep(0.1))
            assert not any(answers)
            polls += len(answers)
        print(f"{readers} readers: {polls} polls and {len(reads)} reads in {took_s:.1f} s")
        assert len(reads) <= readers * (took_s / READ_PAUSE_S + 2)

    async def run(poll_all, readers, prefix):
        async with asyncio.timeout(300):
            await poll_all()
            await phase(poll_all, readers)
            for node in real_cluster.nodes:
                node.kill()
            await phase(poll_all, readers)
            for node in real_cluster.nodes:
                node.start()
            await asyncio.to_thread(real_cluster.wait_ready, 60)
            async with raftkv.connect(real_cluster.endpoints, timeout=60) as kv, kv.rendezvous("job", 0) as store:
                await store.multi_set([prefix + key for key in SIGNALS], ["7", "7"])
                while not all(await poll_all()):
                    await asyncio.sleep(1)

    return run


@pytest.mark.long
async def test_1024_ranks_behind_a_proxy(replay, real_cluster):
    async def poll_all():
        answers = []
        for key in SIGNALS:
            for _, writer in ranks:
                writer.write(check(b"/" + key.encode()))
            answers += [await reader.readexactly(1) == b"\0" for reader, _ in ranks]
        return answers

    async with AsyncExitStack() as stack:
        ranks = []
        kv = await stack.enter_async_context(raftkv.connect(real_cluster.endpoints, timeout=30))
        proxy = await stack.enter_async_context(Proxy(kv.rendezvous("job", 0)))
        for _ in range(RANKS):
            ranks.append(await asyncio.open_connection("127.0.0.1", proxy.port))
            stack.callback(ranks[-1][1].close)
        await replay(poll_all, 1, "/")


@pytest.mark.long
def test_many_ranks_with_python_stores(replay, real_cluster):
    from raftkv.torch import RaftKVStore

    def poll_all():
        return without_frames([partial(store.check, [key]) for store in stores for key in SIGNALS])

    with ExitStack() as stack:
        stores = [stack.enter_context(closing(RaftKVStore(real_cluster.endpoints, "job", 0))) for _ in range(STORES)]
        asyncio.run(replay(lambda: asyncio.to_thread(poll_all), STORES, ""))
