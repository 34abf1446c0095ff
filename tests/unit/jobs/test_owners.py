"""A job belongs to its user or its tenant, for its whole life."""

from dataclasses import replace

import pytest

from raftkv import NewJob
from raftkv.client.results import KeyValue
from raftkv.errors import InvalidRequest
from raftkv.jobs.model.job import DOCUMENT_BYTES_MAX, HISTORY_MAX, NO_WORKER, SHORT_HISTORY, Job, run_of, unpack_job
from tests.unit.jobs.user_queues import jobs_of


@pytest.fixture
def ann(memory_cluster):
    return jobs_of(memory_cluster, login=("ann", "pw"))


@pytest.fixture
def bob(memory_cluster):
    return jobs_of(memory_cluster, login=("bob", "pw"))


@pytest.mark.slow
async def test_the_owner_outlasts_a_long_history_and_a_full_document(ann, bob):
    job = await ann.submit("x")
    for _ in range(HISTORY_MAX // 2 + 1):
        await bob.cancel(job.id)
        job = await bob.retry(job.id)
    assert (job.owner, job.tenant, len(job.history)) == ("ann", "", HISTORY_MAX)
    full = replace(job, payload="x" * (DOCUMENT_BYTES_MAX - 2000))
    stored = unpack_job(KeyValue(b"k", 1, 1, 1, 0, full.pack()))
    assert (stored.owner, len(stored.history), stored.history[-1]) == ("ann", SHORT_HISTORY, job.history[-1])
    assert replace(job, history=job.history[1:]).owner == "", "an older client has cut it: it is not bob's job now"


@pytest.mark.parametrize(("tenant", "owner"), [("", "ann"), ("speech", "speech")])
async def test_the_runs_of_a_recurring_job_have_its_owner_and_class(memory_cluster, ann, bob, tenant, owner):
    # The cluster requires no login, so any tenant is allowed.
    await ann.submit("x", job_id="nightly", every=60, tenant=tenant, priority_class="batch")
    memory_cluster.advance(70)
    run = (await bob.claim(0)).job
    assert (run.id, run.owner, run.submitter, run.priority_class) == ("nightly.1", owner, "ann", "batch")


async def test_lists_and_changes_by_owner(jobs, ann):
    await jobs.submit("x", job_id="nobody")
    await jobs.submit_all([NewJob("x", job_id=name, tenant=name[:-1]) for name in ("speech1", "vision1", "speech2")])
    await ann.submit("x", job_id="ann")
    for state in (None, "queued"):
        assert [job.id for job in await jobs.list(state=state, owner="speech")] == ["speech1", "speech2"]
        assert [job.id for job in await jobs.list(state=state, owner="ann", limit=1)] == ["ann"]
    assert [job.id async for job in jobs.scan(owner="")] == ["nobody"]
    assert await jobs.change_all("cancel", owner="speech") == ["speech1", "speech2"]
    assert await jobs.list(state="cancelled", owner="vision") == []
    with pytest.raises(InvalidRequest):
        await jobs.change_all("cancel", owner="")


@pytest.mark.parametrize("option", ["tenant", "priority_class"])
async def test_the_names_are_checked_and_belong_to_the_arguments(jobs, option):
    for name in ("a\n", "x" * 101, "*", None, "\udc80"):
        with pytest.raises(InvalidRequest, match=option):
            await jobs.submit("x", **{option: name})
    job = await jobs.submit("x", job_id="a", **{option: "one"})
    assert await jobs.submit("x", job_id="a", **{option: "one"}) == job
    with pytest.raises(InvalidRequest, match="other arguments"):
        await jobs.submit("x", job_id="a", **{option: "two"})


def test_a_long_history_and_a_run_keep_the_local_account():
    job = Job("a", "x", every=60.0).submitted("host:1")
    job.history[0]["account"] = "ann"
    for _ in range(HISTORY_MAX):
        job = job.cancelled("host:2").retried("host:2")
    assert len(job.history) == HISTORY_MAX
    assert job.history[0]["account"] == run_of(job, NO_WORKER).history[0]["account"] == "ann"
