"""Submits sweeps, runs their jobs, and reads their state."""

import asyncio

import pytest

from raftkv import NewJob
from tests.contract.support import settle

RUN = {"run": "7"}


@pytest.fixture
def other(memory_cluster):
    return memory_cluster.connect().jobs("jobs", worker="other")


async def sweep(jobs, count, **options):
    options = {"labels": RUN, "attempts": 1, **options}
    return await jobs.submit_all(NewJob("x", job_id=f"s{number}", **options) for number in range(count))


async def do(jobs, ends):
    """Do the next jobs: + succeeds and - fails."""
    for end in ends:
        claim = await jobs.claim(0)
        await (claim.complete() if end == "+" else claim.fail("no"))


async def state(jobs, job_id="last"):
    return (await jobs.show(job_id)).state


async def own_keys(kv):
    keys = [each.key for prefix in ("jobs/raftkv.", "jobs/w/") for each in (await kv.range(prefix=prefix)).kvs]
    return [key for key in keys if not key.startswith(b"jobs/raftkv.failing/")]  # these belong to workers


async def waiting(jobs, **options):
    task = asyncio.create_task(jobs.wait_all(labels=RUN, **options))
    await settle()
    return task


FOLLOWING = [{"follows_labels": RUN}, {"follows": ["s0", "s1"]}]
