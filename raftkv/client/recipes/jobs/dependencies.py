"""For which other jobs a job has to wait when it is submitted or retried. table.py tells it when they end."""

from typing import Container, Iterable, Mapping, Sequence

from raftkv.client.recipes.jobs import label_waits
from raftkv.client.recipes.jobs.label_waits import is_label_entry
from raftkv.client.recipes.jobs.model import ENDED, SUCCEEDED, Job
from raftkv.client.recipes.jobs.table import JobTable
from raftkv.errors import InvalidRequest, JobNotFound


async def read_dependencies(table: JobTable, jobs: Iterable[Job], *, but: Container[str] = ()) -> dict[str, Job]:
    """The existing jobs that these need or follow, by id. Each is read once."""
    ids = sorted({other for job in jobs for other in (*job.needs, *job.follows) if other not in but})
    return {job.id: job for job in await table.find_all(ids) if job is not None}


def unfinished(job: Job, known: Mapping[str, Job], done: Container[str] = ()) -> list[str]:
    """The jobs for which this one has to wait. Raises JobNotFound when one is neither in `known` nor in `done`."""
    needs, waits_for = set(job.needs), []
    for other in sorted({*needs, *job.follows}):
        if is_label_entry(other):  # jobs that have only ended may have been retried since
            waits_for += [other] * (other not in done or other not in needs)
        elif other not in known:
            if other not in done:
                raise JobNotFound(f"there is no job {other!r}, for which this job waits")
        elif known[other].state != SUCCEEDED if other in needs else not known[other].has_ended:
            waits_for.append(other)
    return waits_for


def check_chain(job: Job, known: Mapping[str, Job]) -> None:
    """Raises JobNotFound or InvalidRequest unless all that a job with `cron` needs are such jobs, too."""
    for name in job.needs:
        if name not in known:
            raise JobNotFound(f"there is no job {name!r}, which this job needs")
        if not known[name].cron:
            raise InvalidRequest(f"a job with cron can need only jobs with cron, and {name!r} has none")


async def check_needed_labels(table: JobTable, job: Job) -> None:
    """Raises JobNotFound when a job that this ended one still needed by its labels was removed."""
    for entry in job.unmet:
        if is_label_entry(entry) and entry in job.needs:
            states = await table.states(await label_waits.awaited_ids(table, label_waits.wait_of(job, entry)))
            if removed := [other for other, state in states.items() if state is None]:
                raise JobNotFound(
                    f"there is no job {removed[0]!r}, for which this job waits: submit that one again, "
                    "or remove this job and submit it again"
                )


def retried(job: Job, known: Mapping[str, Job], who: str) -> Job:
    """The job after `retry`. Raises JobState, or JobNotFound when a job that it still waited for was removed."""
    if job.cron:  # its runs wait, and it does not
        return job.retried(who)
    job.retried(who)  # raises JobState before JobNotFound
    return job.retried(who, unfinished(job, known, done={*job.needs, *job.follows} - {*job.unmet}))


async def recheck_dependencies(table: JobTable, jobs: Sequence[Job]) -> list[Job]:
    """A dependency may have ended before a job was registered as its waiter. Returns the jobs as they are now."""
    states = await table.states(sorted({other for job in jobs for other in job.waits_for}))
    checked = []
    for job in jobs:
        # No job has the id of an entry for labels, so these are among them.
        ended = [other for other in job.waits_for if states[other] is None or states[other] in ENDED]
        for other in ended:
            if is_label_entry(other):
                await label_waits.check(table, label_waits.wait_of(job, other))
            else:
                await table.tell(job.id, other, states[other])
        checked.append((await table.find(job.id) or job) if ended else job)
    return checked
