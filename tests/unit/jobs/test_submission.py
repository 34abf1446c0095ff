"""`Submission` is the same for all attempts and runs of a job, and differs for a later job with the same id."""

import pytest

from raftkv.jobs.model.job import HISTORY_MAX, NO_WORKER, Job, replaced, run_of
from raftkv.jobs.model.submission import Submission


def test_it_outlasts_a_long_history():
    job = Job("a", "x", order=7).submitted("host:1")
    first = Submission.of(job)
    for _ in range(HISTORY_MAX):
        job = job.cancelled("host:2").retried("host:2")
    assert all(first) and Submission.of(job) == first == Submission.parse(str(first))


def test_a_history_that_was_stored_without_its_first_entry_leaves_the_order():
    job = Job("a", "x", order=7).submitted("host:1").cancelled("host:2")
    cut = Submission.of(replaced(job, history=job.history[1:]))
    assert cut.matches(Submission.of(job)) and not cut.matches(Submission.of(replaced(job, order=8)))


def test_a_run_that_was_stored_without_its_recurring_job_leaves_the_id():
    run = run_of(Job("a", "x", every=60.0, order=7).submitted("host:1"), NO_WORKER)
    whole = Submission.of(run)
    del run.history[0]["run_of"]
    assert Submission.of(run).matches(whole) and not Submission.of(run).matches(whole._replace(job_id="b"))


@pytest.mark.parametrize("schedule", [{"every": 60}, {"cron": "* * * * *"}])
async def test_the_runs_of_a_recurring_job_share_it_but_not_with_those_of_a_namesake(jobs, memory_cluster, schedule):
    seen = []
    for _ in range(2):
        await jobs.submit("x", job_id="train", **schedule)
        for _ in range(2):
            memory_cluster.advance(61)
            await jobs.reap()
            async with jobs.claim(0) as claim:
                seen.append((claim.id, Submission.of(claim.job)))
        for job in await jobs.list():
            if not job.has_ended:
                await jobs.cancel(job.id)
            await jobs.remove(job.id)
    ids, (first, second, third, fourth) = zip(*seen, strict=True)
    assert ids == ("train.1", "train.2") * 2
    assert first == second and third == fourth and not first.matches(third)
