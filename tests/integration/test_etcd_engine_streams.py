"""A stream of the etcd engine leaves nothing in the event loop when its member ends it."""

import asyncio

import pytest

import raftkv

pytestmark = pytest.mark.integration


async def test_a_watch_whose_member_fails_leaves_no_task(real_cluster):
    before = asyncio.all_tasks()
    async with raftkv.connect(f"etcd://{real_cluster.endpoints}", timeout=60) as kv, kv.watch("k") as watch:
        await asyncio.to_thread(real_cluster.nodes[0].kill)
        await kv.put("k", "v")
        assert (await watch.poll(60)).value == b"v"
    if left := asyncio.all_tasks() - before:
        _, pending = await asyncio.wait(left, timeout=20)
        assert not pending
