"""A job that has finished without success counts for its sweep after `keep_failed` or `keep` has removed it."""

import pytest

from raftkv import JobSummary, NewJob
from raftkv.errors import JobNotFound, NotAcquired
from tests.contract.recipes.jobs.sweeps import RUN, do, sweep, waiting
from tests.contract.support import settle


@pytest.fixture
async def half_failed(jobs, memory_cluster):
    """s0 has succeeded, and s1 has failed and expired."""
    await sweep(jobs, 2, keep_failed=60)
    await do(jobs, "+-")
    memory_cluster.advance(100)
    assert [job.id for job in await jobs.list()] == ["s0"]


@pytest.mark.parametrize("state", ["failed", "timed_out", "cancelled"])
async def test_it_counts_as_long_as_the_sweep_has_jobs(jobs, memory_cluster, state):
    await jobs.submit("x", job_id="bad", labels=RUN | {"lr": "1"}, attempts=1, keep=60, keep_failed=60, run_limit=1)
    await jobs.submit("x", job_id="good", labels=RUN | {"lr": "2"})
    claim = await jobs.claim(0)
    await do(jobs, "+")
    if state == "timed_out":
        memory_cluster.advance(2)
        await jobs.reap()
    else:
        await (claim.fail("no") if state == "failed" else jobs.cancel("bad"))
    memory_cluster.advance(100)
    await jobs.reap()  # The upkeep must not free what still counts.
    expected = JobSummary(succeeded=1, removed=1, **{state: 1})
    assert await jobs.wait_all(labels=RUN) == await jobs.summary(labels=RUN) == expected
    assert (await jobs.summary(labels={"lr": "2"})).has_succeeded
    assert await jobs.summary() == JobSummary(succeeded=1)


async def test_it_counts_for_a_job_that_was_submitted_after_the_failure(jobs, memory_cluster):
    await sweep(jobs, 1, keep_failed=60)
    await do(jobs, "-")
    memory_cluster.advance(30)
    await jobs.submit("x", labels=RUN)
    task = await waiting(jobs)
    memory_cluster.advance(100)
    await settle()
    await do(jobs, "+")
    assert await task == await jobs.wait_all(labels=RUN) == JobSummary(succeeded=1, failed=1, removed=1)


async def test_a_retry_that_succeeds_ends_it(jobs, memory_cluster):
    await sweep(jobs, 2, keep_failed=60)
    await do(jobs, "+-")
    await jobs.retry("s1")
    await do(jobs, "+")
    memory_cluster.advance(100)
    assert await jobs.wait_all(labels=RUN) == JobSummary(succeeded=2)


@pytest.mark.parametrize("keep", [0, 60])
async def test_submitting_it_again_ends_it(jobs, memory_cluster, half_failed, keep):
    await jobs.submit("x", job_id="s1", labels=RUN, keep=keep)
    assert await jobs.summary(labels=RUN) == JobSummary(succeeded=1, queued=1)
    await do(jobs, "+")
    if not keep:
        await jobs.remove("s1")
    memory_cluster.advance(100)
    assert await jobs.wait_all(labels=RUN) == JobSummary(succeeded=1)


@pytest.mark.parametrize("seconds", [0, 100])
@pytest.mark.parametrize("is_by_id", [False, True])
async def test_removing_it_ends_it_before_and_after_its_expiry(jobs, memory_cluster, seconds, is_by_id):
    await sweep(jobs, 2, keep_failed=60)
    await do(jobs, "+-")
    memory_cluster.advance(seconds)
    assert await jobs.change_all("remove", labels=RUN, state="cancelled") == []
    if is_by_id:
        await jobs.remove("s1")
    else:
        assert await jobs.change_all("remove", labels=RUN, state="failed") == ["s1"]
    assert await jobs.wait_all(labels=RUN) == JobSummary(succeeded=1)
    with pytest.raises(JobNotFound):
        await jobs.remove("s1")


async def test_a_later_sweep_with_the_same_name_is_not_affected(jobs, half_failed):
    await jobs.remove("s0")
    with pytest.raises(JobNotFound):
        await jobs.wait_all(labels=RUN)
    await jobs.submit("y", labels=RUN)
    await jobs.submit("y", needs_labels=RUN)
    await do(jobs, "++")
    assert await jobs.wait_all(labels=RUN) == JobSummary(succeeded=1)


async def test_a_job_can_follow_the_sweep_but_not_need_it(jobs, half_failed):
    with pytest.raises(JobNotFound, match=r"'s1'.* submit it again"):
        await jobs.submit("x", needs_labels=RUN)
    assert (await jobs.submit("x", follows_labels=RUN)).state == "queued"
    _, last = await jobs.submit_all([NewJob("x", job_id="s1", labels=RUN), NewJob("x", needs_labels=RUN)])
    assert last.state == "submitted"


async def test_an_expired_run_of_a_recurring_job_does_not_count(jobs, memory_cluster):
    await jobs.submit("x", labels=RUN, every=100, attempts=1, keep_failed=10)
    for end in "+-+":
        memory_cluster.advance(101)
        await jobs.reap()
        await do(jobs, end)
    assert await jobs.wait_all(labels=RUN) == JobSummary(succeeded=2)


async def test_a_worker_frees_the_space_once_the_sweep_is_gone(jobs, kv, memory_cluster):
    await sweep(jobs, 2, keep=600, keep_failed=60)
    await do(jobs, "+-")
    memory_cluster.advance(700)
    await jobs.submit("y", labels=RUN, hold=True)
    with pytest.raises(NotAcquired):
        await jobs.claim(0)
    assert [key.key for key in await kv.get_prefix("jobs/") if b"s1" in key.key] == []


async def test_a_job_with_huge_labels_can_fail(jobs, memory_cluster):
    await sweep(jobs, 2, keep_failed=60, labels=RUN | {"note": "x" * 900_000})
    await do(jobs, "+-")
    memory_cluster.advance(100)
    assert (await jobs.summary(labels=RUN)).failed == 1
