"""Which jobs a job has to wait for when it is submitted or retried. table.py notifies the job when they finish."""

from typing import Container, Iterable, Mapping, Sequence

from raftkv.errors import InvalidRequest, JobNotFound
from raftkv.jobs.model.job import ENDED, SUCCEEDED, Job
from raftkv.jobs.model.label_entries import is_label_entry
from raftkv.jobs.storage import label_waits
from raftkv.jobs.storage.table import JobTable


async def read_dependencies(table: JobTable, jobs: Iterable[Job], *, but: Container[str] = ()) -> dict[str, Job]:
    """Read the existing dependencies of `jobs`, except those in `but`. Returns them by id, and reads each once."""
    ids = sorted({other for job in jobs for other in (*job.needs, *job.follows) if other not in but})
    return {job.id: job for job in await table.find_all(ids) if job is not None}


def unfinished(job: Job, known: Mapping[str, Job], done: Container[str] = ()) -> list[str]:
    """The ids of the dependencies that `job` still has to wait for.

    Raises JobNotFound if a dependency is neither in `known` nor in `done`.
    """
    needs, waits_for = set(job.needs), []
    for other in sorted({*needs, *job.follows}):
        if is_label_entry(other):  # a `follows` by label is always checked again: its jobs may have been retried
            waits_for += [other] * (other not in done or other not in needs)
        elif other not in known:
            if other not in done:
                raise JobNotFound(f"there is no job {other!r}, for which this job waits")
        elif known[other].state != SUCCEEDED if other in needs else not known[other].has_ended:
            waits_for.append(other)
    return waits_for


def check_chain(job: Job, known: Mapping[str, Job]) -> None:
    """Raise JobNotFound or InvalidRequest unless every dependency of a job with `cron` exists and has `cron` too."""
    for name in job.needs:
        if name not in known:
            raise JobNotFound(f"there is no job {name!r}, which this job needs")
        if not known[name].cron:
            raise InvalidRequest(f"a job with cron can need only jobs with cron, and {name!r} has none")


async def renew_needed_labels(table: JobTable, job: Job) -> None:
    """Before a retry, let a finished job wait again for the jobs that it still needs by label.

    Raises JobNotFound if one of them has been removed, and was not submitted again.
    """
    for entry in job.unmet:
        if is_label_entry(entry) and entry in job.needs:
            wait = label_waits.wait_of(job, entry)
            ids = await label_waits.awaited_ids(table, wait)
            needed = await table.find_all(ids)
            if None in needed:
                raise JobNotFound(
                    f"there is no job {ids[needed.index(None)]!r}, for which this job waits: submit that one again, "
                    "or remove this job and submit it again"
                )
            await label_waits.register_again(table, wait, [one.id for one in needed if one and one.order > job.order])


def retried(job: Job, known: Mapping[str, Job], who: str, *, is_held_back: bool = False) -> Job:
    """Return the job as it is after `retry`. A queued job can be retried only if it `is_held_back` from a machine.

    Raises JobState, or JobNotFound if a dependency that the job was still waiting for has been removed.
    """
    if is_held_back:
        return job.cancelled(who, "for a retry").retried(who)
    if job.cron:  # only its runs wait for dependencies, not the job itself
        return job.retried(who)
    job.retried(who)  # called only to raise JobState first, before any JobNotFound
    return job.retried(who, unfinished(job, known, done={*job.needs, *job.follows} - {*job.unmet}))


async def recheck_dependencies(table: JobTable, jobs: Sequence[Job]) -> list[Job]:
    """A dependency may have finished before a job was registered as its waiter. Returns the jobs as they are now."""
    states = await table.states(sorted({other for job in jobs for other in job.waits_for}))
    checked = []
    for job in jobs:
        # A label entry is never the id of a job, so its state is None and `ended` includes it.
        ended = [other for other in job.waits_for if states[other] is None or states[other] in ENDED]
        for other in ended:
            if is_label_entry(other):
                await label_waits.check(table, label_waits.wait_of(job, other))
            else:
                await table.tell(job.id, other, states[other])
        checked.append((await table.find(job.id) or job) if ended else job)
    return checked
