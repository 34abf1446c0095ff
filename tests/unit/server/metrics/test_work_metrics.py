"""The gauges of queues and pools: their values, their bounds, and who may learn names."""

import asyncio

import pytest

import raftkv
from raftkv.jobs.queries import gauges
from raftkv.server.metrics import metrics, work_metrics
from tests.unit.server.metrics.scraping import scrape


def endpoint_of(server):
    return f"127.0.0.1:{server.client_port._servers[0].sockets[0].getsockname()[1]}"


def work_of(server):
    found = scrape(server)[0].items()
    return {
        (name.removeprefix("raftkv_"), *(value for _, value in labels)): value
        for (name, labels), value in found
        if name.startswith(("raftkv_queue_", "raftkv_pool_"))
    }


@pytest.mark.slow
async def test_the_leader_shows_queues_and_pools(server, monkeypatch):
    monkeypatch.setattr(work_metrics, "TENANTS_MAX", 1)
    monkeypatch.setattr(work_metrics, "QUEUES_MAX", 1)
    async with raftkv.AsyncClient(endpoint_of(server)) as kv:
        await kv.counter("a").add(1)
        await kv.jobs("calm").submit("x")
        jobs = kv.jobs("train")
        await jobs.submit_all(["x"] * 6)
        await (await jobs.claim()).complete()
        await (await jobs.claim()).fail("no", retry=False)
        await jobs.claim()
        pool = kv.pool("gpus")
        await pool.create({"gpu": 8})
        for tenant, amount in (("ann", 1), ("ann", 2), ("bob", 4)):
            await pool.acquire({"gpu": amount}, tenant=tenant)
        async with asyncio.timeout(20):
            while ("queue_workers", "train") not in (found := work_of(server)):
                await asyncio.sleep(0.01)
        assert found.pop(("queue_oldest_queued_seconds", "train")) > 0
        assert {key: value for key, value in found.items() if value} == {
            ("queue_jobs", "train", "queued"): 3,
            ("queue_jobs", "train", "running"): 1,
            ("queue_jobs", "train", "succeeded"): 1,
            ("queue_jobs", "train", "failed"): 1,
            ("queue_workers", "train"): 1,
            ("pool_capacity", "gpus", "gpu"): 8,
            ("pool_used", "gpus", "gpu"): 7,
            ("pool_requests", "gpus", "granted"): 3,
            ("pool_tenant_used", "gpus", "gpu", "ann"): 3,
            ("pool_tenant_used", "gpus", "gpu", "(others)"): 4,
        }
        monkeypatch.setattr(metrics, "_shows_names", lambda _: False)
        assert not {"train", "gpus", "gpu", "ann"} & {label for key in work_of(server) for label in key}
        monkeypatch.setattr(server._queue_gauges, "is_leading", lambda: False)
        assert work_of(server) == {}


async def test_the_oldest_queued_job_may_have_a_low_priority(raftkv_cluster):
    kv = raftkv_cluster.connect()
    jobs = kv.jobs("train")
    oldest = await jobs.submit("x", priority=-1)
    raftkv_cluster.advance(60)
    for priority in (5, 0, -1):
        for _ in range(gauges.FIRST_JOBS + 1):
            await jobs.submit("x", priority=priority)
    (figures,) = await gauges.busiest(kv, await gauges.find_queues(kv), 5)
    assert figures.queued_since_s == pytest.approx(oldest.history[-1]["when"], abs=0.001)
