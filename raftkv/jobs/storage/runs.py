"""The runs of a recurring job, `ID.1`, `ID.2` and so on, of which at most one has not finished.

A run begins when it is created or retried. Both first check that all other runs have finished. Only the last run and
the one in `raftkv.retried/ID` have to be read for that. A job that was submitted again knows no last run, and reads
all.
"""

from typing import NamedTuple, Sequence

from raftkv.client.recipes.base.paging import pages, read
from raftkv.client.sansio.txn import Compare, Delete, Get, ModRevision, Operation, Put
from raftkv.errors import JobState
from raftkv.jobs.model.job import Job, as_id, recurring_id
from raftkv.jobs.storage.keys import AT_WORK_TABLE
from raftkv.jobs.storage.table import Change, JobTable


class Runs(NamedTuple):
    """What was read of the runs of one recurring job."""

    last: int
    """The highest number of a run. An earlier job with the same id may have made it."""
    unfinished: Sequence[Job]
    stopping: Sequence[str]
    """The ids of the runs that have finished, as by a cancel, but on which a worker is still at work."""
    none_retried: Compare
    """The condition that no run was retried since."""
    at_next_run: Sequence[Operation]
    """The operations to write with the next run."""

    @property
    def busy(self) -> list[str]:
        """The ids of the runs that keep another one from beginning."""
        return [*(run.id for run in self.unfinished), *self.stopping]


async def read_runs(table: JobTable, job_id: str, last: int) -> Runs:
    """Read the runs of the recurring job with this id. `last` is its field `runs`."""
    key = table.retried_key(job_id)
    retried, following = await read(table.kv, Get(key), Get(table.job_key(f"{job_id}.{last + 1}")))
    if last and not following.kvs:
        ids = [f"{job_id}.{last}", *(as_id(entry.value) for entry in retried.kvs)]
        unfinished = [run for run in await table.find_all(ids) if run is not None and not run.has_ended]
    else:
        prefix, unfinished = table.job_key(job_id + "."), []
        async for found in pages(table.kv, prefix):
            runs = [entry for entry in found if entry.key[len(prefix) :].isdigit()]
            last = max([last, *(int(entry.key[len(prefix) :]) for entry in runs)])
            unfinished += [run for run in map(table.job_of, runs) if run is not None and not run.has_ended]

    prefix = table.prefix + AT_WORK_TABLE + job_id.encode() + b"."
    at_work = {
        run_id
        async for found in pages(table.kv, prefix, keys_only=True)
        for entry in found
        if (number := entry.key[len(prefix) :].partition(b"/")[0]).isdigit()
        and entry.key.startswith(table.at_work_prefix(run_id := f"{job_id}.{number.decode()}"))
    }
    stopping = sorted(at_work.difference(run.id for run in unfinished))
    none_retried = ModRevision(key) == (retried.kvs[0].mod_revision if retried.kvs else 0)
    return Runs(last, unfinished, stopping, none_retried, [Delete(key)] if retried.kvs else [])


async def retry_change(table: JobTable, job: Job, retried: Job) -> Change:
    """The change that retries a job. Raises JobState if it is a run, and another run has not finished."""
    if not (job_id := recurring_id(job)):
        return Change(job, retried)
    key = table.job_key(job_id)
    document = await table.kv.get_kv(key)
    recurring = None if document is None else table.job_of(document)
    runs = await read_runs(table, job_id, 0 if recurring is None else recurring.runs)
    if others := [other for other in runs.busy if other != job.id]:
        raise JobState(
            f"job {job.id!r} cannot be retried while {others[0]!r} has not ended, because the runs of a recurring job "
            "do not overlap: retry it after that run",
            details={"state": job.state},
        )
    none_created = ModRevision(key) == (0 if document is None else document.mod_revision)
    return Change(job, retried, [runs.none_retried, none_created], [Put(table.retried_key(job_id), job.id)])
