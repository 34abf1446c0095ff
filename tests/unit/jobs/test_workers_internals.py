"""More on the subject of test_workers.py of tests/contract: the tests that need internals."""

import asyncio

import pytest

from raftkv.jobs.model.resources import DEMAND, has_all


def test_a_worker_matches_only_if_it_meets_every_requirement():
    worker = {"gpu": "a100", "mem_gb": 80, "cuda": 12.4}
    for wanted in ({}, {"gpu": "a100"}, {"mem_gb": 80}, {"mem_gb": 40.5, "cuda": 12}, {"licences": 0}):
        assert has_all(worker, wanted), wanted
    for wanted in ({"gpu": "h100"}, {"mem_gb": 81}, {"disk": 1}, {"gpu": 1}, {"mem_gb": "80"}, {"disk": "ssd"}):
        assert not has_all(worker, wanted), wanted


@pytest.mark.slow
async def test_a_job_wakes_a_worker_that_can_do_it(worker):
    """Among many that wait."""
    plain = [worker(f"p{number}") for number in range(12)]
    able = worker("able", gpu=1)
    waiting = [asyncio.create_task(jobs.claim(100)) for jobs in [*plain[:6], able, *plain[6:]]]
    for _ in range(300):
        await asyncio.sleep(0)
    cluster = able.kv._engine_factory.cluster
    before = cluster.now_s
    await plain[0].submit("x", job_id="a", resources={"gpu": 1})
    claim = await waiting[6]
    assert (claim.id, cluster.now_s - before < 2) == ("a", True)
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)


async def test_workers_of_earlier_versions_leave_such_jobs_alone(worker):
    """They read the number of workers, and never find so many."""
    jobs = worker()
    await jobs.submit("x", job_id="a", resources={"gpu": 1})
    await jobs.submit("x", job_id="b", progress_limit=10)
    await jobs.submit("x", job_id="c")
    entries = {kv.key.split(b"/")[-1]: int(kv.value or 1) for kv in await jobs.kv.get_prefix("jobs/q/")}
    assert entries[b"a"] > DEMAND
    assert entries[b"b"] > DEMAND
    assert entries[b"c"] == 1
    assert [job.workers for job in await jobs.list()] == [1, 1, 1]
