"""The search for a queue's recent failures: what it finds, what it admits to have left out, and what it costs."""

import pytest

from raftkv import NewJob
from raftkv.client.process.clock import time
from raftkv.client.sansio.txn import Put
from raftkv.jobs.queries import failures
from raftkv.jobs.storage.entries import STATE_ENTRY, entry_key
from raftkv.server.store.mvcc.mvcc import Mvcc
from tests.support.cases import first_in_ci
from tests.support.ended_jobs import End, finish

DAY_S = 86_400
MONTH_S = 30 * DAY_S


async def search(jobs):
    return await failures.recent_failures(jobs._table, time() - DAY_S)


def ids(found):
    return [failure.id for failure in found.failures]


def is_exhaustive(found):
    return not found.may_have_more and found.newest_jobs is None


async def add(jobs, count, **end):
    added = await jobs.submit_all([NewJob("x")] * count)
    await finish(jobs, *(End(job, **end) for job in added))


async def fail_as_an_older_client(kv, jobs, job, **end):
    """Such a client writes neither the mark nor the entry."""
    ended = End(job, **end).ended()
    await kv.put(jobs._table.job_key(job.id), ended.pack())
    return ended


@pytest.mark.slow
async def test_the_time_of_the_failure_counts_and_not_that_of_the_submission(jobs):
    early, slow = await jobs.submit("x", job_id="early"), await jobs.submit("x", job_id="slow", run_limit=5)
    await add(jobs, 120, ago_s=MONTH_S)
    assert is_exhaustive(found := await search(jobs)) and ids(found) == []
    await finish(jobs, End(slow, "timed_out", ago_s=3600), End(early, text="no GPU", ago_s=60))
    await add(jobs, 2, state="succeeded")
    found = await search(jobs)
    assert [(each.id, each.state) for each in found.failures] == [("early", "failed"), ("slow", "timed_out")]
    assert found.failures[0].error == "no GPU" and is_exhaustive(found)
    await jobs.retry("early")
    assert ids(await search(jobs)) == ["slow"]


@pytest.mark.slow
async def test_one_worker_with_a_wrong_clock_hides_no_failure(jobs):
    await add(jobs, 20)
    await add(jobs, 1, ago_s=MONTH_S)
    await add(jobs, 15)
    assert len(ids(await search(jobs))) == 35


async def test_more_failures_than_are_read(jobs, monkeypatch):
    monkeypatch.setattr(failures, "FAILURES_MAX", 5)
    await add(jobs, 5)
    assert is_exhaustive(await search(jobs))
    await add(jobs, 1, state="timed_out")
    found = await search(jobs)
    assert len(found.failures) == 5 and found.may_have_more


async def test_repaired_entries_of_old_failures_do_not_prove_that_there_is_no_recent_one(kv, jobs, monkeypatch):
    monkeypatch.setattr(failures, "FAILURES_MAX", 5)
    old = [
        await fail_as_an_older_client(kv, jobs, job, ago_s=MONTH_S) for job in await jobs.submit_all([NewJob("x")] * 5)
    ]
    await add(jobs, 1)
    await kv.txn().then(*(Put(entry_key(b"jobs/", job), STATE_ENTRY) for job in old)).commit()
    assert (await search(jobs)).may_have_more


async def test_of_very_many_failed_jobs_only_the_newest_are_searched(jobs, monkeypatch):
    monkeypatch.setattr(failures, "SORTED_ENTRIES_MAX", 10)
    await add(jobs, 35)
    found = await search(jobs)
    assert 10 <= found.newest_jobs <= len(found.failures) <= 21


async def test_stale_entries_of_older_clients_and_keys_of_other_programs_are_skipped(kv, jobs):
    failed, retried = await jobs.submit("x", job_id="failed"), await jobs.submit("x", job_id="retried")
    await finish(jobs, End(failed), End(retried))
    await kv.put("jobs/j/retried", retried.pack())
    for key in ("jobs/is/failed/notes", f"jobs/is/failed/{7:020}/gone", "jobs/j/other"):
        await kv.put(key, "{}")
    assert is_exhaustive(found := await search(jobs)) and ids(found) == ["failed"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "kept",
    first_in_ci([{"state": "succeeded"}, {"ago_s": MONTH_S}, {}]),
    ids=["succeeded", "failed long ago", "failed now"],
)
async def test_the_cost_does_not_grow_with_the_kept_jobs(jobs, answered, monkeypatch, kept):
    """It counts the requests, and the keys that the store visits for them once it has counted and sorted the queue."""
    visited = []
    for name, count in (("scan", lambda found: len(found[0])), ("scan_keys", lambda found: found[0]), ("get", bool)):
        original = getattr(Mvcc, name)

        def counting(*arguments, original=original, count=count):
            visited.append(count(found := original(*arguments)))
            return found

        monkeypatch.setattr(Mvcc, name, counting)
    costs = []
    for _ in range(2):
        await add(jobs, 4_500, **kept)
        await add(jobs, 3)
        await search(jobs)
        del answered[:], visited[:]
        assert len((await search(jobs)).failures) >= 3
        costs.append((len(answered), sum(visited)))
    (requests, keys), (later_requests, later_keys) = costs
    assert later_requests == requests <= 12 and 0 < later_keys <= keys + 20, costs
