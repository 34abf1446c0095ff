"""An executor reports without a token why a job waits, and that its attempt has failed."""

import asyncio
from contextlib import suppress

import pytest

from raftkv.errors import FencingTokenStale, InvalidRequest, JobState, NotAcquired, PreconditionFailed, RaftKVError
from tests.contract.support import outage, set_full

PENDING = "Slurm job 812 is pending: Resources"


@pytest.fixture
def process(memory_cluster):
    return lambda name, **options: memory_cluster.connect().jobs("train", worker=name, ttl=3600, **options)


@pytest.fixture
async def jobs(process):
    jobs = process("dispatcher")
    await jobs.submit("x", job_id="a")
    return jobs


async def fail(jobs, job_id="a"):
    return await jobs.fail_attempt(job_id, "out of memory", if_revision=(await jobs.show(job_id)).revision)


async def report(jobs, text=PENDING, job_id="a", **options):
    return await jobs.report_waiting(job_id, text, if_revision=(await jobs.show(job_id)).revision, **options)


async def test_the_last_text_is_the_reason_and_the_wait_keeps_its_start(memory_cluster, jobs):
    before = await jobs.show("a")
    memory_cluster.advance(5)
    await report(jobs, "submitted", link="https://slurm/812")
    job = await report(jobs)
    assert (job.progress, job.link, await jobs.explain("a")) == (PENDING, "https://slurm/812", PENDING)
    assert job.history[:-1] == before.history and job.history[-1]["when"] == before.history[-1]["when"]
    assert await report(jobs) == job
    await jobs.pause()
    assert "paused" in await jobs.explain("a")
    with pytest.raises(InvalidRequest):
        await report(jobs, " ")


@pytest.mark.parametrize("event", ["launch fails", "runs", "retry"])
async def test_the_next_wait_has_neither_the_text_nor_progress_as_its_reason(jobs, process, event):
    await report(jobs, link="https://slurm/812")
    if event == "launch fails":
        await fail(jobs)
    elif event == "runs":
        claim = await process("pod").claim(job_id="a")
        await claim.heartbeat("epoch 3")
        with pytest.raises(JobState):
            await report(jobs)
        await claim.nack()
    else:
        await jobs.cancel("a")
        await jobs.retry("a")
    job = await jobs.show("a")
    assert "no worker" in await jobs.explain("a") and "812" not in job.progress + job.link


async def test_a_held_job_has_a_text_but_no_attempt(jobs):
    await jobs.submit("x", job_id="b", hold=True)
    await report(jobs, job_id="b")
    assert PENDING in (why := await jobs.explain("b")) and "on hold" in why
    with pytest.raises(JobState):
        await fail(jobs, "b")
    assert (await jobs.unblock("b")).progress == ""


async def test_failed_launches_use_up_the_attempts_and_reach_dependents_and_the_sweep(memory_cluster, jobs):
    for job_id in "bc":
        await jobs.submit("x", job_id=job_id, attempts=2, retry_delay=5, labels={"sweep": "s"}, max_failures=1)
    await jobs.submit("x", job_id="needs", needs=["b"])
    await jobs.submit("x", job_id="follows", follows=["b"])
    assert (await fail(jobs, "b")).state == "submitted"
    memory_cluster.advance(10)
    await jobs.reap()
    job = await fail(jobs, "b")
    assert job.dead and job.attempt == 2 and "out of memory" in job.error and not job.has_run
    assert [job.state for job in await jobs.list()] == ["queued", "failed", "cancelled", "submitted", "queued"]


@pytest.mark.parametrize("is_detached", [False, True])
async def test_the_holder_is_fenced_and_its_other_claims_stay(jobs, process, is_detached):
    await jobs.submit("x", job_id="b")
    pod = process("pod")
    claim, other = await pod.claim(job_id="a"), await pod.claim(job_id="b")
    token = await claim.detach(ttl=3600) if is_detached else claim.token
    await fail(jobs)
    following = await process("next").claim(job_id="a")
    with pytest.raises(FencingTokenStale):
        await pod.complete("a", token)
    assert (await following.complete()).attempt == 2 and (await other.complete()).state == "succeeded"


async def test_all_workers_of_a_job_are_freed(jobs, process):
    await jobs.submit("x", job_id="b", workers=2, priority=1)
    await jobs.cancel("a")
    for attempt in (1, 2):
        claims = await asyncio.gather(*(process(f"{name}{attempt}").claim(30) for name in "xy"))
        assert claims[0].job.attempt == (await fail(jobs, "b")).attempt == attempt


async def test_a_report_is_late_after_any_change(jobs, process):
    seen = [await jobs.show("a")]
    claim = await process("pod").claim(job_id="a")
    seen += [claim.job, await claim.heartbeat("epoch 1"), await claim.nack()]
    claim = await process("pod").claim(job_id="a")
    for job in seen:
        for call in (jobs.fail_attempt, jobs.report_waiting):
            with pytest.raises(PreconditionFailed):
                await call("a", "late", if_revision=job.revision)
    await claim.heartbeat()
    assert (await jobs.fail_attempt("a", "killed", if_revision=claim.job.revision)).attempt == 1


@pytest.mark.parametrize("is_retried_first", [False, True])
async def test_the_claim_of_a_cancelled_attempt_is_freed_without_counting(jobs, process, is_retried_first):
    _killed = await process("pod").claim(job_id="a")
    await jobs.cancel("a")
    if is_retried_first:
        await jobs.retry("a")
        with pytest.raises(NotAcquired):
            await jobs.claim(job_id="a")
        assert "fail-attempt" in await jobs.explain("a")
    await set_full(jobs.kv, True)
    await fail(jobs)
    await set_full(jobs.kv, False)
    if not is_retried_first:
        with pytest.raises(JobState):
            await fail(jobs)
        await jobs.retry("a")
    assert (await jobs.claim(job_id="a")).job.attempt == 1


@pytest.mark.parametrize("request_number", range(5))
@pytest.mark.parametrize("state", ["queued", "running", "retried"])
async def test_a_report_that_is_repeated_counts_once(memory_cluster, jobs, process, state, request_number):
    _killed = state == "queued" or await process("pod").claim(job_id="a")
    if state == "retried":
        await jobs.cancel("a")
        await jobs.retry("a")
    seen, executor = await jobs.show("a"), process("executor")
    outage(memory_cluster, executor.kv, 3, from_request=request_number, is_applied=True)
    for _ in range(3):
        with suppress(RaftKVError):
            await executor.fail_attempt("a", "killed", if_revision=seen.revision)
    assert (await jobs.claim(job_id="a")).job.attempt == (1 if state == "retried" else 2)


async def test_a_full_cluster_accepts_failures(jobs, process):
    _killed = await process("pod").claim(job_id="a")
    await set_full(jobs.kv, True)
    assert [(await fail(jobs)).state for _ in range(3)] == ["queued", "queued", "failed"]


async def test_usage_counts_a_claim_by_id_and_no_failed_launch(memory_cluster, jobs, process):
    await jobs.submit("x", job_id="b", resources={"gpu": 2})
    memory_cluster.advance(50)
    await fail(jobs, "b")
    await report(jobs, job_id="b")
    _killed = await process("pod", resources={"gpu": 2}).claim(job_id="b")
    memory_cluster.advance(10)
    await fail(jobs, "b")
    assert sum(row.seconds for row in await jobs.usage()) == pytest.approx(20, abs=1)


async def test_a_claim_by_id_is_no_busy_worker(jobs, process):
    for job_id in "bc":
        await jobs.submit("x", job_id=job_id)
    claims = [await process("pod").claim(job_id="a")]
    assert "no worker" in await jobs.explain("c")
    claims.append(await process("worker").claim())
    assert "only worker is busy" in await jobs.explain("c")
    assert [worker.name for worker in await jobs.workers()] == ["pod", "worker"]
