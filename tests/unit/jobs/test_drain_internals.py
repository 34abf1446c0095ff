"""More on the subject of test_drain.py of tests/contract: the tests that need internals."""

import pytest

from raftkv.wire.commands import TXN
from tests.contract.recipes.jobs import drain_workers
from tests.support.cases import first_quick
from tests.support.outages import intercept

worker = drain_workers.worker


@pytest.mark.parametrize("concurrency", first_quick([1, 4]))
@pytest.mark.parametrize("request_number", range(1, 9))
async def test_no_job_starts_after_the_drain_whenever_that_comes(jobs, worker, concurrency, request_number):
    own, sent, started_before = worker("gpu-1:7"), [], []
    await jobs.submit_all(["x"] * 40)

    async def started():
        return [job.id for job in await jobs.list() if job.has_run]

    async def answer(command, send):
        sent.append(command[0])
        if command[0] == TXN and sent.count(TXN) == request_number:
            await jobs.drain("gpu-1")
            started_before.append(await started())
        return await send()

    async def handler(claim):
        pass

    intercept(own.kv, answer)
    await own.work(handler, concurrency=concurrency, timeout=0, signals=False)
    assert [await started()] == started_before
    assert {job.state for job in await jobs.list()} <= {"queued", "succeeded"}
