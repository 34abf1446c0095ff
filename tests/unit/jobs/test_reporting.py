"""The end of a job through outages and at the quota, and the wait for the worker of the last attempt."""

import asyncio
from contextlib import suppress

import pytest

from raftkv.errors import FencingTokenStale, NoSpace, NotAcquired, OutcomeUnknown, Unsupported
from raftkv.jobs.model.job import unpack_job
from raftkv.jobs.storage.table import JobTable
from raftkv.wire.commands import RESERVED, TXN
from tests.support.cases import first_quick
from tests.support.memory_cluster import lose_lease
from tests.support.outages import intercept, outage, set_full, until_state

pytestmark = pytest.mark.interpreter

REPORTS = {
    "complete": (lambda claim: claim.complete("done"), "succeeded", 1),
    "fail": (lambda claim: claim.fail("boom"), "queued", 1),
    "nack": (lambda claim: claim.nack(), "queued", 0),
    "nack later": (lambda claim: claim.nack(delay=600), "submitted", 0),
    "heartbeat": (lambda claim: claim.heartbeat("half"), "running", 1),
}
reports = pytest.mark.parametrize(("report", "state", "attempt"), REPORTS.values(), ids=REPORTS)


@pytest.mark.slow
@reports
@pytest.mark.parametrize("from_request", range(3))
@pytest.mark.parametrize("is_applied", [False, True])
async def test_a_report_outlasts_an_outage(memory_cluster, kv, report, state, attempt, from_request, is_applied):
    jobs, observer = kv.jobs("x", ttl=300), memory_cluster.connect().jobs("x")
    await jobs.submit("x", job_id="a", keep=3600)
    await jobs.submit("x", job_id="other")
    claim, other = await jobs.claim(0), await jobs.claim(0)
    outage(memory_cluster, kv, 9, from_request=from_request, is_applied=is_applied)
    assert (await report(claim)).state == state
    job = await observer.show("a")
    assert (job.state, job.attempt, len(job.history)) == (state, attempt, 3 if state == "running" else 4)
    assert (await other.complete()).state == "succeeded", "the claims share a lease"


async def test_an_unanswered_report_of_one_of_several_workers(memory_cluster, kv):
    await kv.jobs("x").submit("x", job_id="a", workers=2)
    first, second = await asyncio.gather(kv.jobs("x", ttl=300).claim(60), memory_cluster.connect().jobs("x").claim(60))
    outage(memory_cluster, kv, 1, from_request=1, is_applied=True)
    assert (await first.complete()).state == "running"
    assert (await second.complete()).state == "succeeded"


async def test_an_unanswered_report_does_not_take_the_success_of_a_later_attempt_for_its_own(memory_cluster, kv):
    """A job that is given back gets the same number for its next attempt."""
    await kv.jobs("x").submit("x", job_id="a", workers=2)
    others = [memory_cluster.connect().jobs("x") for _ in range(2)]
    late, returning = await asyncio.gather(kv.jobs("x", ttl=300).claim(60), others[0].claim(60))
    lost = []

    async def lose_the_answer(command, send):
        if lost or "done" not in repr(command):
            return await send()
        lost.append(await send())
        await returning.nack()
        for claim in await asyncio.gather(*(jobs.claim(60) for jobs in others)):
            assert claim.job.attempt == late.job.attempt
            await claim.complete("of the next attempt")
        raise OutcomeUnknown

    intercept(kv, lose_the_answer)
    with pytest.raises(FencingTokenStale):
        await late.complete("done")
    assert (await others[0].show("a")).result == "of the next attempt"


async def test_an_unanswered_report_is_not_mistaken_for_a_cancellation(memory_cluster, kv, jobs):
    await jobs.submit("x", job_id="a")
    claim = await jobs.claim(0)
    await memory_cluster.connect().jobs("jobs").cancel("a")
    outage(memory_cluster, kv, 1)
    with pytest.raises(FencingTokenStale, match="cancelled"):
        await claim.complete()


@pytest.mark.parametrize("error", [None, ValueError("its own")])
async def test_an_outage_beyond_the_ttl_adds_no_exception_to_the_block(memory_cluster, kv, caplog, error):
    jobs, raised = kv.jobs("x", ttl=2), None
    await jobs.submit("x", job_id="a")
    try:
        async with jobs.claim(0):
            memory_cluster.disconnect(kv)
            if error is not None:
                raise error
    except Exception as caught:
        raised = caught
    assert raised is error
    assert "the end of job a was not recorded" in caplog.text


async def test_a_claim_that_arrives_after_its_withdrawal_fails(memory_cluster, kv, jobs):
    """As when it has waited in the socket of a member that stood still."""
    await jobs.submit("x", job_id="a")
    late = []

    async def answer(command, send):
        if not late and command[0] == TXN and "jobs/c/a/" in repr(command):
            late.append(send)
            raise OutcomeUnknown
        return await send()

    intercept(kv, answer)
    with pytest.raises(OutcomeUnknown):
        await jobs.claim(0)
    await late[0]()
    assert (await jobs.show("a")).state == "queued"


@pytest.mark.parametrize(("is_finished", "state"), [(False, "queued"), (True, "succeeded")])
async def test_a_cancel_scope_does_not_keep_the_job(memory_cluster, kv, is_finished, state):
    """Such a scope cancels every wait, also those at the end of the block."""
    jobs, begun = kv.jobs("x", ttl=300), asyncio.Event()
    await jobs.submit("x", job_id="a", attempts=2)

    async def work():
        async with jobs.claim(0):
            outage(memory_cluster, kv, 6)
            begun.set()
            if not is_finished:
                await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await begun.wait()
    while task.cancel():
        await asyncio.sleep(0)
    await until_state(memory_cluster.connect().jobs("x"), "a", state)


# At the quota.


@reports
async def test_a_job_ends_above_the_quota(kv, jobs, report, state, attempt):
    await jobs.submit("x", job_id="a", keep=3600, run_limit=60)
    claim = await jobs.claim(0)
    await set_full(kv, True)
    await report(claim)
    job = await jobs.show("a")
    assert (job.state, job.attempt) == (state, attempt)


async def test_above_the_quota_jobs_are_cancelled_but_not_begun(kv, jobs):
    await jobs.submit("x", job_id="a", keep=60)
    await set_full(kv, True)
    for call in (jobs.claim(0), jobs.submit("x"), jobs.prioritize("a", 1)):
        with pytest.raises(NoSpace):
            await call
    assert (await jobs.cancel("a")).state == "cancelled"


async def test_the_reserve_is_used_only_after_a_refusal(kv, jobs):
    """Otherwise members could not go back to the version before."""
    sent = []
    intercept(kv, lambda command, send: sent.append(command[0]) or send())
    await jobs.submit("x", keep=60)
    await (await jobs.claim(0)).complete()
    assert TXN in sent
    assert RESERVED not in sent


async def test_without_a_reserve_the_report_waits_for_space(memory_cluster, kv, jobs):
    await jobs.submit("x", job_id="a")
    claim, operator, refused = await jobs.claim(0), memory_cluster.connect(), []
    await set_full(operator, True)

    async def answer(command, send):
        if command[0] != RESERVED:
            return await send()
        refused.append(command)
        await set_full(operator, len(refused) < 2)
        raise Unsupported

    intercept(kv, answer)
    assert (await claim.complete()).state == "succeeded"
    assert len(refused) == 2


# The worker of the last attempt.

TAKEN_AWAY = {
    "run limit": {"run_limit": 5, "retry_timed_out": True},
    "progress limit": {"progress_limit": 5},
    "cancel and retry": {},
}


@pytest.mark.parametrize("options", first_quick(TAKEN_AWAY.values()), ids=TAKEN_AWAY)
@pytest.mark.parametrize("end", ["block", "exception", "interrupt", "nack", "lease"])
async def test_the_next_attempt_waits_for_the_end_of_the_last_one(memory_cluster, kv, options, end):
    jobs, others = kv.jobs("x", worker="old", ttl=60), memory_cluster.connect().jobs("x", worker="old")
    await jobs.submit("x", job_id="a", **options)
    again = None
    with suppress(FencingTokenStale, ValueError, KeyboardInterrupt):
        async with jobs.claim(0) as claim:
            if options:
                memory_cluster.advance(6)
                await others.reap()
            else:
                await others.cancel("a")
                await others.retry("a")
            await claim.lost.wait()
            await others.submit("x", job_id="behind")
            assert (await others.claim(0)).id == "behind"
            for worker in (others, jobs):
                with pytest.raises(NotAcquired):
                    await worker.claim(0)
            assert await others.explain("a") == "Its last attempt was told to stop, but has not ended yet on old."
            if end in ("exception", "interrupt"):
                raise ValueError if end == "exception" else KeyboardInterrupt
            if end == "nack":
                with pytest.raises(FencingTokenStale):
                    await claim.nack()
            elif end == "lease":
                lose_lease(kv)
            if end != "block":
                again = await others.claim(0)  # within the block
    assert (again or await others.claim(0)).id == "a"


async def test_a_job_for_several_waits_for_all_workers_of_its_last_attempt(memory_cluster):
    slow, first, second = (memory_cluster.connect().jobs("x") for _ in range(3))
    await slow.submit("x", job_id="a", workers=2)
    held, failing = await asyncio.gather(slow.claim(60), first.claim(60))
    with pytest.raises(FencingTokenStale):  # noqa: PT012
        async with held:
            await failing.fail("boom")
            found = await asyncio.gather(first.claim(1), second.claim(1), return_exceptions=True)
            assert list(map(type, found)) == [NotAcquired] * 2
    assert {claim.job.attempt for claim in await asyncio.gather(first.claim(60), second.claim(60))} == {2}


@pytest.mark.parametrize("worker", ["of version 0.3.0", "without a block"])
async def test_a_worker_that_does_not_confirm_holds_up_no_job(memory_cluster, kv, jobs, worker):
    await jobs.submit("x", job_id="a")
    await jobs.claim(0)
    if worker == "of version 0.3.0":
        await kv.delete_prefix("jobs/u/")
        jobs = memory_cluster.connect().jobs("jobs")
    await jobs.cancel("a")
    await jobs.retry("a")
    assert (await jobs.claim(0)).id == "a"


@pytest.mark.parametrize(("limit", "state"), [("run_limit", "timed_out"), ("progress_limit", "failed")])
async def test_a_report_after_a_time_limit_stops_the_attempt_although_the_job_changes_meanwhile(
    memory_cluster, jobs, monkeypatch, limit, state
):
    await jobs.submit("x", job_id="j", attempts=1, **{limit: 3})
    claim = await jobs.claim(0)
    memory_cluster.advance(5)
    write = JobTable.write

    async def write_after_a_change(*arguments, **options):
        monkeypatch.setattr(JobTable, "write", write)
        await jobs.prioritize("j", 7)
        return await write(*arguments, **options)

    monkeypatch.setattr(JobTable, "write", write_after_a_change)
    with pytest.raises(FencingTokenStale):
        await claim.heartbeat()
    job = unpack_job((await jobs.kv.range(prefix="jobs/j/")).kvs[0])
    assert (job.state, job.priority) == (state, 7)
