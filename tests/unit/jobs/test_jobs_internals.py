"""More on the subject of test_jobs.py of tests/contract: the tests that need internals."""

import json

import pytest

from raftkv.client.recipes.queue import CLAIMS_BEFORE_DEMOTION, ITEMS_READ, AsyncQueue
from raftkv.errors import (
    InvalidRequest,
)
from raftkv.jobs.model import job as job_model
from raftkv.jobs.model import options as job_options
from raftkv.jobs.model.job import DOCUMENT_BYTES_MAX
from raftkv.jobs.storage import table
from raftkv.wire.commands import READ_TXN, TXN
from tests.contract.recipes.jobs.queue_tools import count_requests, work_off


async def test_one_job_after_the_other_takes_a_read_and_two_writes_each(jobs, memory_cluster, monkeypatch):
    for number in range(12):
        await jobs.submit("x", job_id=str(number))
    assert await work_off(jobs, 2) == ["0", "1"]
    requests = count_requests(memory_cluster, monkeypatch)
    assert await work_off(jobs, 8) == [str(number) for number in range(2, 10)]
    assert [command[0] for command in requests] == [READ_TXN, TXN, TXN] * 8


async def test_a_result_that_is_too_large_fails_the_job(jobs):
    await jobs.submit("x", job_id="a")
    with pytest.raises(InvalidRequest, match="key of its own"):
        await (await jobs.claim(0)).complete("x" * DOCUMENT_BYTES_MAX)
    job = await jobs.show("a")
    assert (job.state, "too large" in job.error) == ("failed", True)


@pytest.mark.slow
async def test_room_is_reserved_for_what_workers_report(jobs, monkeypatch):
    limit = 50_000  # a large document would be parsed 300 times
    for module in (job_model, job_options, table):
        monkeypatch.setattr(module, "DOCUMENT_BYTES_MAX", limit)
    with pytest.raises(InvalidRequest, match="the limit"):
        await jobs.submit("x" * (limit - 1_000))
    await jobs.submit("x" * (limit - 20_000), job_id="a", attempts=200)
    for _ in range(150):
        await (await jobs.claim(0)).fail("e" * 10_000)
    assert (await (await jobs.claim(0)).complete("done")).state == "succeeded"


async def test_a_stored_job_that_cannot_start_does_not_block_others(jobs, memory_cluster):
    """A client of version 0.1 accepted jobs that leave no room."""
    kv = memory_cluster.connect()
    await jobs.submit("x", job_id="full", priority=1)
    await jobs.submit("x", job_id="next")
    document = json.loads(await kv.get("jobs/j/full"))
    room = DOCUMENT_BYTES_MAX - len(json.dumps(document))
    await kv.put("jobs/j/full", json.dumps({**document, "payload": "x" * room}))
    assert (await jobs.claim(0)).id == "next"
    job = await jobs.show("full")
    assert (job.state, job.error) == ("failed", "it is too large to start")


@pytest.mark.slow
async def test_items_that_come_again_and_again_hold_up_nobody(memory_cluster):
    """More than a worker reads at once. They alternate when there is nothing else."""
    queue = AsyncQueue(memory_cluster.connect(), "queue")
    for number in range(2 * ITEMS_READ):
        await queue.put(str(number))
    await queue.put("low", priority=-1)
    for _ in range(2 * ITEMS_READ * (CLAIMS_BEFORE_DEMOTION + 1)):
        await (await queue.claim(0)).nack()
    await queue.put("good")
    assert (await queue.claim(0)).value == b"good"
    again = []
    for _ in range(2 * ITEMS_READ):
        claim = await queue.claim(0)
        again.append(claim.value)
        await claim.nack()
    assert len(set(again)) == 2 * ITEMS_READ
