"""Thousands of watches of one client all start with the default timeout, and all deliver events."""

import asyncio

import pytest

import raftkv
from raftkv_jepsen.machines.etcd_program import binary
from tests.contract.processes.share_settings import settings
from tests.support.etcd import OverEtcd

pytestmark = pytest.mark.integration


async def started_watches(kv, count):
    watches = [kv.watch("watched") for _ in range(count)]
    await asyncio.gather(*(watch.started() for watch in watches))
    return watches


async def assert_all_deliver(kv, watches):
    revision = (await kv.put("watched", "x", timeout=60)).revision
    async with asyncio.timeout(60):
        for watch in watches:
            assert (await anext(watch)).revision == revision


async def test_more_watches_than_a_member_starts_at_once_also_survive_its_failure(real_cluster):
    async with raftkv.connect(real_cluster.endpoints) as kv:
        watches = await started_watches(kv, 10_000)
        await assert_all_deliver(kv, watches)
        real_cluster.leader().kill()
        await assert_all_deliver(kv, watches)


async def test_more_watches_than_one_member_serves(make_cluster):
    cluster = make_cluster(settings(watchers_max=1000)).start()
    async with raftkv.connect(cluster.endpoints, timeout=30) as kv:
        await assert_all_deliver(kv, await started_watches(kv, 2500))


@pytest.mark.long
@pytest.mark.skipif(binary() is None, reason="etcd is not installed")
async def test_on_etcd():
    with OverEtcd(1) as cluster:
        async with raftkv.connect(cluster.start().endpoints) as kv:
            await assert_all_deliver(kv, await started_watches(kv, 5000))
