"""A success reaches the jobs that wait for it, wherever the report of its worker is interrupted."""

import asyncio

import pytest

from raftkv import NewJob
from tests.support.cases import first_quick
from tests.support.outages import intercept, outage, set_full, until_state

DEPENDENTS = ("by-id", "by-id-too", "by-label")
REQUESTS = 10
"""Those of a success and of the notification of DEPENDENTS."""
KEEP_REQUESTS = 4
"""They come first, and make the lease for `keep`."""


async def claim_prepare(kv, **options):
    jobs = kv.jobs("x", ttl=3600)
    await jobs.submit("x", job_id="prepare", labels={"step": "1"}, attempts=1, **options)
    await jobs.submit_all(NewJob("x", job_id=name, needs=["prepare"]) for name in DEPENDENTS[:2])
    await jobs.submit("x", job_id="by-label", needs_labels={"step": "1"})
    return await jobs.claim(0)


async def exit_after(kv, requests, report):
    """The worker's process exits after so many requests of its report."""
    sent, has_exited = [], asyncio.Event()

    async def answer(command, send):
        if len(sent) == requests:
            has_exited.set()
            await asyncio.Event().wait()
        sent.append(command)
        return await send()

    intercept(kv, answer)
    reporting = asyncio.create_task(report)
    reporting.add_done_callback(lambda _: has_exited.set())
    await has_exited.wait()
    assert reporting.cancel(), "the report has fewer requests"


async def states(jobs):
    return {(await jobs.show(name)).state for name in DEPENDENTS}


@pytest.mark.slow
@pytest.mark.parametrize("from_request", range(REQUESTS))
@pytest.mark.parametrize("is_applied", [True, False])
async def test_a_busy_worker_notifies_after_an_outage(memory_cluster, kv, from_request, is_applied):
    claim, observer = await claim_prepare(kv), memory_cluster.connect().jobs("x")
    outage(memory_cluster, kv, 140, from_request=from_request, is_applied=is_applied)
    began_s = memory_cluster.now_s
    await claim.complete()
    for name in DEPENDENTS:
        await until_state(observer, name, "queued")
    assert memory_cluster.now_s - began_s < 160


@pytest.mark.parametrize("requests", first_quick(range(1, REQUESTS)))
@pytest.mark.parametrize("removal", ["keep", "remove", "none"])
async def test_the_next_worker_notifies_for_one_that_has_exited(memory_cluster, kv, requests, removal):
    claim, other = await claim_prepare(kv, keep=1 if removal == "keep" else 0), memory_cluster.connect()
    jobs = other.jobs("x")
    # The upkeep checks only a few other dependencies at a time, and these come first.
    await jobs.submit_all(NewJob("x", job_id=f"load{n}", hold=True) for n in range(20))
    await jobs.submit_all(NewJob("x", needs=[f"load{n}"]) for n in range(20))
    await exit_after(kv, requests + KEEP_REQUESTS * (removal == "keep"), claim.complete())
    memory_cluster.advance(60)
    if removal == "remove":
        await jobs.remove("prepare")
    assert (await other.get("x/j/prepare") is None) == (removal != "none")
    await jobs._upkeep.run(None)
    assert await states(jobs) == {"queued"}
    assert not await other.count(prefix="x/raftkv.notify/")


async def test_a_success_in_a_full_cluster_is_passed_on_when_there_is_space(memory_cluster, kv):
    claim = await claim_prepare(kv)
    await set_full(kv, True)
    await claim.complete()
    await set_full(kv, False)
    for name in DEPENDENTS:
        await until_state(kv.jobs("x"), name, "queued")


async def test_an_interrupted_failure_reaches_the_jobs_that_follow(memory_cluster, kv):
    claim, jobs = await claim_prepare(kv), memory_cluster.connect().jobs("x")
    await jobs.submit("x", job_id="tidy", follows=["prepare"])
    await exit_after(kv, 1, claim.fail("boom"))
    await jobs._upkeep.finish_notifications()
    assert ((await jobs.show("tidy")).state, await states(jobs)) == ("queued", {"submitted"})


@pytest.mark.parametrize("removal", ["keep", "remove"])
async def test_the_removal_of_a_failed_job_fails_its_dependents(memory_cluster, kv, removal):
    claim, jobs = await claim_prepare(kv, keep_failed=1), memory_cluster.connect().jobs("x")
    await claim.fail("boom")
    if removal == "remove":
        await jobs.remove("prepare")
    memory_cluster.advance(60)
    await jobs.reap()
    assert await states(jobs) == {"failed"}


async def test_an_earlier_success_does_not_count_for_a_later_job_with_its_id(memory_cluster, kv):
    claim, other = await claim_prepare(kv), memory_cluster.connect()
    await exit_after(kv, 1, claim.complete())
    await other.delete("x/j/prepare")
    jobs = other.jobs("x")
    await jobs.submit("again", job_id="prepare", hold=True)
    await jobs.submit("x", job_id="later", needs=["prepare"])
    await other.delete("x/j/prepare")  # An older client has cancelled and removed it.
    await jobs.reap()
    assert (await states(jobs), (await jobs.show("later")).state) == ({"queued"}, "failed")


async def test_a_job_without_dependents_needs_one_request(kv):
    await kv.jobs("x").submit("x")
    claim, sent = await kv.jobs("x").claim(0), []

    async def count(command, send):
        sent.append(command)
        return await send()

    intercept(kv, count)
    await claim.complete()
    assert len(sent) == 1
