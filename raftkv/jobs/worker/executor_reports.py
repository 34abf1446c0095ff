"""What an executor such as Slurm or Kubernetes reports on a job without having its claim.

The job's revision takes the place of a token. Every start, takeover and end of an attempt changes it, so a late or
repeated report cannot reach another attempt.
"""

from raftkv.client.sansio.txn import Delete
from raftkv.common.units import Revision
from raftkv.errors import InvalidRequest, JobState, PreconditionFailed
from raftkv.jobs.model.job import QUEUED, RUNNING, Job, replaced, waiting_text, with_waiting_text
from raftkv.jobs.storage.table import JobTable
from raftkv.jobs.worker.handover import revoke_if_detached
from raftkv.jobs.worker.registry import WorkerTable


async def report_waiting(table: JobTable, job_id: str, revision: Revision, who: str, text: str, link: str) -> Job:
    """Implements `AsyncJobs.report_waiting`."""
    if not text.strip():
        raise InvalidRequest("the text must say why the job waits, and cannot be empty")
    return await table.change(job_id, lambda job: with_waiting_text(_as_seen(table, job, revision), who, text, link))


async def fail_attempt(table: JobTable, job_id: str, revision: Revision, who: str, error: str) -> Job:
    """Implements `AsyncJobs.fail_attempt`."""
    while True:
        job = _as_seen(table, await table.get(job_id), revision)
        # Workers that have joined a queued job have not begun any work, and leave it by themselves.
        joined = {claim.create_revision for claim in await table.claims(job_id)} if job.state == QUEUED else set()
        holders = [entry for entry in await table.at_work(job_id) if entry.create_revision not in joined]
        # A machine of `job work` keeps the job's devices and its grant until it has stopped the processes itself.
        if holders and await WorkerTable(table, None).has_machine_among(entry.lease for entry in holders):
            if job.state != RUNNING:
                _as_seen(table, await table.get(job_id), revision)  # the machine may have started the job just now
                raise JobState(
                    f"job {job_id!r} is {job.state}, and `raftkv job work` has yet to stop its last attempt: if that "
                    "machine is off, use `raftkv job declare-gone`",
                    details={"state": job.state},
                )
            holders = []
        # The keys are deleted and their lease is not revoked, because other claims may share it.
        freed = [Delete(prefix=table.at_work_prefix(job_id))] if holders else []
        if job.has_ended and holders:
            # Writing the document again would restart the time for which it is kept.
            done = await table.kv.txn().if_(table.unchanged(job)).then(*freed).commit()
            written = job if done.succeeded else None
        else:
            written = await table.write(job, _failed(job, who, error, bool(holders)), also=freed, ends_claim=True)
        if written is not None:
            for entry in holders:
                await revoke_if_detached(table, job_id, entry)
            return written


async def fail_finally(table: JobTable, job_id: str, revision: Revision, who: str, error: str) -> Job:
    """Fail a queued job, whatever attempts it has left. Raises PreconditionFailed unless it has this revision."""
    # Only a running job can fail, but the history gets no start.
    return await table.change(
        job_id, lambda job: replaced(_as_seen(table, job, revision), state=RUNNING).failed(who, error)
    )


def _failed(job: Job, who: str, error: str, has_holders: bool) -> Job:
    """The job after the report of a failure. Raises JobState if it has no attempt that could have failed."""
    if job.state == RUNNING:
        return job.given_up(who, error)
    if has_holders:
        # An earlier attempt has kept the next one from starting, so that one is not counted.
        return replaced(job, progress="", link="") if waiting_text(job) else job
    if job.state == QUEUED:
        # The attempt counts as if it had started, but the history gets no start.
        return replaced(job, state=RUNNING, attempt=job.attempt + 1).given_up(who, error)
    raise JobState(f"job {job.id!r} is {job.state}, so it has no attempt that could fail", details={"state": job.state})


def _as_seen(table: JobTable, job: Job, revision: Revision) -> Job:
    """Return the job, or raise PreconditionFailed unless it has this revision."""
    if job.revision != revision:
        raise PreconditionFailed(
            f"job {job.id!r} is {job.state} at revision {job.revision}, not {revision}, so nothing was changed: read "
            "it again, and check that the report still applies",
            details={"key": table.job_key(job.id), "mod_revision": job.revision, "state": job.state},
        )
    return job
