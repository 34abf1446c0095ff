"""Why a job does not run: each reason that there is."""

import asyncio

import pytest

from raftkv import AsyncJobs
from raftkv.errors import JobNotFound, NotAcquired
from tests.contract.recipes.jobs.workers import fail_and_succeed


@pytest.fixture
def worker(cluster):
    return lambda: AsyncJobs(cluster.connect(), "jobs")


async def until_reason(jobs, job_id, wanted):
    for _ in range(2_000):
        if (why := await jobs.explain(job_id)) == wanted:
            return
    assert why == wanted


async def test_waiting_for_a_worker(worker):
    jobs = worker()
    for name in ("a", "b", "c"):
        await jobs.submit("x", job_id=name)
    assert await jobs.explain("a") == "It is the next one, but this queue has no worker."
    await jobs.claim(0)
    assert await jobs.explain("a") == ""
    assert await jobs.explain("b") == "It is the next one, and the only worker is busy."
    other = worker()
    await other.claim(0)
    assert await jobs.explain("c") == "It is the next one, and all 2 workers are busy."
    await jobs.submit("x", job_id="pair", workers=3)
    assert await jobs.explain("pair") == "1 job comes before it, but it needs 3 workers at once, and there are 2."
    with pytest.raises(JobNotFound):
        await jobs.explain("nobody")


async def test_waiting_for_partners(worker, cluster):
    busy, first = worker(), worker()
    await busy.submit("x", job_id="other")
    claim = await busy.claim(0)
    await busy.submit("x", job_id="pair", workers=2)
    joining = asyncio.create_task(first.claim(60))
    await until_reason(busy, "pair", "It is the next one: 1 of its 2 workers has come, and it waits for the others.")
    cluster.disconnect(first.kv)  # otherwise it soon leaves its job for the urgent one
    await busy.submit("x", job_id="urgent", priority=1)
    await until_reason(
        busy, "urgent", "It is the next one, and all workers are busy or wait for others in a job for several."
    )
    cluster.reconnect()
    await claim.complete()
    joining.cancel()
    await asyncio.gather(joining, return_exceptions=True)


async def test_waiting_for_something_else(worker, cluster):
    jobs = worker()
    await jobs.submit("x", job_id="held", hold=True)
    await jobs.submit("x", job_id="merge", needs=["held"])
    await jobs.submit("x", job_id="later", after=60)
    await jobs.submit("x", job_id="hourly", every=3600)
    cluster.advance(20)
    assert [await jobs.explain(name) for name in ("held", "merge", "later", "hourly")] == [
        "It is on hold until somebody unblocks it.",
        "It waits until held has succeeded.",
        "It starts in 40 s.",
        "It does not run itself: a new job is made of it each time its interval has passed.",
    ]
    await jobs.cancel("held")
    assert await jobs.explain("merge") == "It waits until held has succeeded. But held is cancelled."
    await jobs.remove("held")
    assert await jobs.explain("merge") == "Job held, which it needs, was removed and had not succeeded."
    await jobs.submit("x", job_id="held", hold=True)
    await jobs.submit("x", job_id="last", needs=["held"], follows=["later", "merge"])
    assert await jobs.explain("last") == "It waits until held has succeeded and later has ended."
    await jobs.submit("x", job_id="paused", pause=30)
    await (await jobs.claim(0)).fail("boom")
    assert await jobs.explain("paused") == "Its last attempt failed, and the next one starts in 30 s."


async def test_after_its_end(worker, cluster):
    jobs = worker()
    for name, options in {"a": {"attempts": 1}, "b": {"attempts": 2}, "c": {}, "d": {"run_limit": 5}, "e": {}}.items():
        await jobs.submit("x", job_id=name, **options)
    await (await jobs.claim(0)).fail("boom")
    await (await jobs.claim(0)).fail("boom")
    await (await jobs.claim(0)).fail("boom")
    await (await jobs.claim(0)).fail("boom", retry=False)
    await jobs.claim(0)
    cluster.advance(5)
    await jobs.reap()
    await (await jobs.claim(0)).complete()
    await jobs.submit("x", job_id="f")
    await jobs.cancel("f")
    with pytest.raises(NotAcquired):
        await jobs.claim(0)
    assert [await jobs.explain(name) for name in "abcdef"] == [
        "Its only attempt has failed.",
        "All 2 attempts have failed.",
        "It has failed, and is not tried again.",
        "Its last attempt took longer than 5 s.",
        "",
        "It was cancelled.",
    ]


async def test_waiting_for_other_workers(cluster):
    broken, good = (AsyncJobs(cluster.connect(), "jobs", worker=name) for name in ("broken", "good"))
    for name in ("a", "b", "c"):
        await good.submit("x", job_id=name, attempts=1)
    claims = [await good.claim(0), *[await broken.claim(0) for _ in range(2)]]
    await fail_and_succeed(broken, good, 3)
    await good.submit("x", job_id="next")
    await good.submit("x", job_id="large", resources={"gpu": "a100", "mem_gb": 80})
    assert await good.explain("large") == "No worker has what it needs: gpu=a100, mem_gb=80."
    why = (
        "It is the next one, and all 3 workers are busy. "
        "Set aside, because jobs have failed there and then succeeded elsewhere: broken."
    )
    assert await good.explain("next") == why
    await good.pause()
    assert await good.explain("next") == "The queue is paused."
    assert len(claims) == 3


async def test_waiting_for_another_machine(cluster):
    first, second = (AsyncJobs(cluster.connect(), "jobs", worker=name) for name in ("host-1:7", "host-2:7"))
    with pytest.raises(NotAcquired):
        await second.claim(0)
    await first.submit("x", job_id="a")
    await (await first.claim(0)).fail("no GPU")
    why = await first.explain("a")
    assert why.endswith(
        " it does not go back to host-1, where it has failed. So far, 1 of 3 attempts failed on host-1."
    )
    await second.close()
    assert "go back" not in await first.explain("a")


async def test_waiting_for_many_jobs(worker):
    jobs = worker()
    parts = [f"part{number:02}" for number in range(60)]
    for part in parts:
        await jobs.submit("x", job_id=part)
    await jobs.submit("x", job_id="merge", needs=parts)
    await jobs.cancel("part33")
    first = ", ".join(parts[:10])
    why = f"It waits until {first} and 50 other jobs have succeeded. But part33 is cancelled."
    assert await jobs.explain("merge") == why
