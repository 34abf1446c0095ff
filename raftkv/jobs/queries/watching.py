"""Watching one job: its changes, and waiting for it to finish. queue_watch.py follows all jobs.

Each function reads the jobs, and then watches from the revision of that read. It cannot start at the job's last change,
because that revision may be compacted. If the history is compacted during an outage, it reads again.
"""

from typing import AsyncIterator, Awaitable, Callable, Mapping

from raftkv.client.recipes.base.outages import pause_or_raise
from raftkv.client.recipes.base.paging import ranges_of
from raftkv.client.recipes.base.waiting import Deadline, revisions_until
from raftkv.client.sansio.txn import Get
from raftkv.common.units import Revision
from raftkv.errors import Compacted, JobNotFound, JobState, NotAcquired, RaftKVError
from raftkv.jobs.model.job import SUCCEEDED, Job
from raftkv.jobs.model.label_entries import is_label_entry
from raftkv.jobs.queries.summary import Progress
from raftkv.jobs.storage.search import hints_for_id
from raftkv.jobs.storage.table import JobTable


async def changes_of(table: JobTable, job_id: str, on_removed: Callable[[str], object] | None) -> AsyncIterator[Job]:
    """Yield the job now and after each change, until it finishes or is removed. Raises JobNotFound if it is unknown."""
    deadline = Deadline(None)
    seen: Revision = 0
    while True:
        try:
            job, revision = await _read(table, job_id)
            if job.revision > seen:
                seen = job.revision
                yield job
            if job.has_ended:
                return
            async with table.kv.watch(table.job_key(job_id), start_revision=revision + 1) as watch:
                async for event in watch:
                    if (changed := table.job_of(event.kv)) is None:
                        raise JobNotFound(f"job {job_id!r} was removed")
                    seen = changed.revision
                    yield changed
                    if changed.has_ended:
                        return
            return  # the client was closed
        except JobNotFound:
            if not seen:
                raise
            if on_removed is not None:
                on_removed(job_id)
            return
        except Compacted:
            continue
        except RaftKVError as error:
            await pause_or_raise(table.kv, deadline, f"job {job_id}", error)


async def wait_for_end(table: JobTable, job_id: str, reap: Callable[[], Awaitable[object]], deadline: Deadline) -> Job:
    """Implements `wait` of the queue. `reap` runs the upkeep of the queue."""
    while True:
        try:
            job, revision = await _read(table, job_id)
            if job.has_ended:
                return job
            known = await _with_dependencies(table, job, revision)
            _check_can_start(job, known)
            if any(is_label_entry(other) for each in known.values() for other in each.waits_for):
                return await _wait_behind_labels(table, job_id, deadline)
            if any(other not in known for each in known.values() for other in each.waits_for):
                await reap()  # a dependency was removed, and its waiter was not notified
                if (reaped := await table.find(job_id)) is not None and reaped.has_ended:
                    return reaped
            # A watch is also silent during an outage, so only a read can show that the job has not finished.
            if deadline.has_passed:
                raise _not_finished(job, deadline)
            if (ended := await _follow(table, job_id, known, revision, deadline)) is not None:
                return ended
        except Compacted:
            continue
        except RaftKVError as error:
            await pause_or_raise(table.kv, deadline, f"job {job_id}", error)


def _not_finished(job: Job, deadline: Deadline) -> NotAcquired:
    return NotAcquired(
        f"job {job.id} is still {job.state} after {deadline.timeout_s:g} s", details={"state": job.state}
    )


async def _wait_behind_labels(table: JobTable, job_id: str, deadline: Deadline) -> Job:
    """Like `wait_for_end`, for a job that waits by label, possibly for too many jobs to read them one by one."""
    seen: dict[str, Job] = {}

    def is_chosen(job: Job) -> bool:
        if job.id == job_id:
            seen[job_id] = job
        return job.id == job_id

    progress = Progress(table, is_chosen, hints_for_id(job_id))
    if not await progress.wait(lambda: None, deadline):
        raise _not_finished(seen[job_id], deadline)
    if job_id in seen and seen[job_id].has_ended:
        return seen[job_id]
    if job_id not in progress.causes:
        raise JobNotFound(f"job {job_id!r} was removed")
    needed, state = progress.causes[job_id]
    raise JobState(
        f"job {job_id} waits for {needed}, which is {state}", details={"state": seen[job_id].state, "needed": needed}
    )


async def _read(table: JobTable, job_id: str) -> tuple[Job, Revision]:
    """Return the job and the revision of the read.

    Raises JobNotFound, or InvalidRequest if the job's key holds something else.
    """
    while True:
        done = await table.kv.txn().then(Get(table.job_key(job_id))).commit()
        if (job := table.job_in(ranges_of(done)[0])) is not None:
            return job, done.revision
        await table.get(job_id)  # raises the error, unless the job was submitted just now


async def _with_dependencies(table: JobTable, job: Job, revision: Revision) -> dict[str, Job]:
    """Return the job and all its direct and indirect unfinished dependencies, by id. Each job is read once."""
    known, level = {job.id: job}, [job]
    while ids := sorted({other for each in level for other in each.waits_for if other not in known}):
        level = [found for found in await table.find_all(ids, revision) if found is not None]
        known.update((found.id, found) for found in level)
    return known


async def _follow(
    table: JobTable, job_id: str, known: dict[str, Job], revision: Revision, deadline: Deadline
) -> Job | None:
    """Keep `known` up to date until the job has finished, and return the job.

    Returns None if the jobs have to be read again, or the deadline has passed.
    """
    ids = {table.job_key(each): each for each in known}
    # One watch serves any number of dependencies. The changes of the other jobs in its range are not decoded.
    async with table.kv.watch(min(ids), max(ids) + b"\0", start_revision=revision + 1) as watch:
        async for events in revisions_until(watch, deadline):
            has_failure = False
            for event in events:
                if event.key not in ids:
                    continue
                before, job = known[ids[event.key]], table.job_of(event.kv)
                if job is None and before.has_ended:
                    continue  # the job has expired or was removed, but its final state is known
                if job is None or not {*job.waits_for} <= {*before.waits_for}:
                    return None  # the job was deleted, or has more dependencies after a retry
                known[job.id] = job
                has_failure |= job.has_ended and job.state != SUCCEEDED
            job = known[job_id]
            if job.has_ended:
                return job
            if has_failure:
                _check_can_start(job, known)
            if len(ids) > 1 and not job.waits_for:
                return None  # from now on, a watch of the job's own key is enough
    return None


def _check_can_start(job: Job, known: Mapping[str, Job]) -> None:
    """Raise JobState if the job, or one of its dependencies, needs a job that has finished without success."""
    waiting, visited = [job], {job.id}
    for each in waiting:
        needs = set(each.needs)
        for other in (known[other] for other in each.waits_for if other in known):
            if other.id in needs and other.has_ended and other.state != SUCCEEDED:
                raise JobState(
                    f"job {each.id} waits for {other.id}, which is {other.state}",
                    details={"state": job.state, "needed": other.id},
                )
            if other.id not in visited:
                visited.add(other.id)
                waiting.append(other)
