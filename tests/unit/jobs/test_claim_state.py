"""What the end of a claim's block reports, after each sequence of things that can happen to the claim."""

import asyncio
from itertools import product

import pytest

from raftkv import NewJob
from raftkv.jobs.worker.claim_state import CUT_SHORT

STEPS = {
    "complete": (lambda claim: claim.complete("own"), ("succeeded", 1, "own")),
    "fail": (lambda claim: claim.fail("boom"), ("queued", 1, "")),
    "return": (lambda claim: claim._on_returned("returned"), ("succeeded", 1, "returned")),
    "cut short": (lambda claim: claim._own.become(CUT_SHORT), ("queued", 0, "")),
}
REPORTS = ("complete", "fail")


@pytest.mark.parametrize(
    "steps", [steps for steps in product(STEPS, repeat=2) if not set(steps) <= set(REPORTS)], ids=", ".join
)
async def test_the_programs_own_report_counts_and_else_what_happened_first(jobs, steps):
    await jobs.submit("x", job_id="a")
    async with await jobs.claim(0) as claim:
        for step in steps:
            if asyncio.iscoroutine(result := STEPS[step][0](claim)):
                await result
    job, deciding = await jobs.show("a"), next((step for step in steps if step in REPORTS), steps[0])
    assert (job.state, job.attempt, job.result) == STEPS[deciding][1]
    assert [await jobs.kv.count(f"jobs/{table}/") for table in "cur"] == [0, 0, 0]


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_a_handler_that_changes_its_job_does_not_change_the_stored_one(jobs, concurrency):
    async def handler(claim):
        claim.job.labels.clear()
        claim.job.env["added"] = "1"
        claim.job.history[0]["who"] = "another"

    await jobs.submit_all([NewJob("x", labels={"run": "7"})] * 3)
    await jobs.work(handler, concurrency=concurrency, timeout=0, signals=False)
    done = await jobs.list(state="succeeded")
    assert [(job.labels, job.env, job.history[0]["who"]) for job in done] == [({"run": "7"}, {}, "w")] * 3
