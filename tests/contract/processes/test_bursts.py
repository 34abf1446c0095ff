"""Many writes that also read a range share their log entries, and so their waits for the disk."""

import asyncio

import pytest

import raftkv
from raftkv import Put, Range

pytestmark = pytest.mark.integration


async def test_writes_that_read_the_first_keys_of_a_prefix_share_log_entries(make_cluster):
    cluster = make_cluster(size=1).start()
    async with raftkv.connect(cluster.endpoints, timeout=60) as kv:
        keys = [b"tasks/%03d" % number for number in range(600)]
        await asyncio.gather(*(kv.put(key, "queued") for key in keys))
        (before,) = await kv.status()
        writes = [kv.txn().then(Put("seen", ""), Range(prefix="tasks/", limit=10)).commit() for _ in range(200)]
        for result in await asyncio.gather(*writes):
            assert [found.key for found in result.responses[1].kvs] == keys[:10]
        (after,) = await kv.status()
        assert after["commit_index"] - before["commit_index"] < 20
