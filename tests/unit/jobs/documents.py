"""Writes and reads the documents of jobs directly, as the tests of lists need them."""

from dataclasses import replace

from raftkv.client.sansio.txn import Put
from raftkv.jobs.model.job import Job, find_job, queue_name


async def write_as_old_client(kv, jobs):
    """Only documents and `q/`, and many at one revision."""
    for first in range(0, len(jobs), 60):
        part = jobs[first : first + 60]
        puts = [Put(f"jobs/j/{job.id}", job.pack()) for job in part]
        puts += [Put(b"jobs/q/" + queue_name(job), "") for job in part if job.state == "queued"]
        await kv.txn().then(*puts).commit()


def numbered(count, state, first=1):
    """Their ids sort in another order than their numbers."""
    return [Job(f"{order * 7919 % 10007}", "x", state, order=order) for order in range(first, first + count)]


async def stored(kv):
    return sorted(filter(None, map(find_job, await kv.get_prefix("jobs/j/"))), key=lambda job: job.order)


def submitted_at(job, when, **changes):
    return replace(job, history=[{"state": "submitted", "who": "w", "when": when, "attempt": 0}], **changes)
