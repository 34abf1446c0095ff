"""How a process claims the one job that an executor such as Slurm or Kubernetes has started it for.

The executor has chosen the job and the machine, so the order of the queue and the machines that a job avoids do not
count. The process does not register as a worker, because no other job may be left to it.
"""

from contextlib import suppress
from typing import Any, Final, Mapping

from raftkv.client.recipes.base.adapter import LeaseHandle
from raftkv.client.recipes.base.holding import revoke
from raftkv.client.recipes.base.paging import read
from raftkv.client.recipes.base.waiting import Deadline, wait_keys
from raftkv.client.sansio.txn import Get
from raftkv.common.units import Revision
from raftkv.errors import FencingTokenStale, InvalidRequest, NotAcquired
from raftkv.jobs.model.job import QUEUED, RUNNING, Job, machine_of
from raftkv.jobs.model.resources import FOR_SLURM, has_all, user_resources
from raftkv.jobs.placement.pool_of_queue import pool_of_queue
from raftkv.jobs.storage.dependencies import recheck_dependencies
from raftkv.jobs.storage.table import JobTable
from raftkv.jobs.upkeep.settling import Upkeep
from raftkv.jobs.worker.handover import confirm_end, how_to_release, move_claim
from raftkv.jobs.worker.starting import JobStarter, StartedJob

POLL_S: Final = 2.0
"""How often a waiting caller checks the obstacles that can disappear without a change of the job."""
DEPENDENCIES_LISTED: Final = 3


class ClaimById:
    """One call of `claim` with a `job_id`.

    All tries on one lease write the same key. So a try finds the claim of an unanswered write, and does not take it for
    that of another process.
    """

    def __init__(self, table: JobTable, starter: JobStarter, upkeep: Upkeep, job_id: str) -> None:
        self._table = table
        self._starter = starter
        self._upkeep = upkeep
        self._job_id = job_id
        self._key = b""
        self._sent: tuple[Job, LeaseHandle] | None = None
        """The job and the lease of the last write of `_key`."""

    async def start(self, lease: LeaseHandle, resources: Mapping[str, Any], deadline: Deadline) -> StartedJob:
        """Start an attempt. Raises NotAcquired if the job has finished, or cannot start before the deadline."""
        table = self._table
        while True:
            job = await self._read(lease)
            if self._sent and (own := await table.kv.get_kv(self._key)) is not None:
                with suppress(FencingTokenStale):
                    return await self._started(own.create_revision, lease)
                continue
            _check_resources(job, resources)
            if not (obstacle := await self._obstacle(job)):
                self._sent = job, lease
                if started := await self._starter.start(job, [], lease, key=self._key, withdraws=False):
                    return started
            elif job.has_ended or not await self._has_changed(job):
                if job.has_ended or deadline.has_passed:
                    raise NotAcquired(f"job {job.id!r} cannot be claimed: {obstacle}", details={"state": job.state})
                keys, until = [table.job_key(job.id)], deadline.at_most(POLL_S)
                await wait_keys(table.kv, keys, until="differs", after=job.revision, deadline=until, lease=lease)

    async def take_over(self, lease: LeaseHandle, token: Revision) -> StartedJob:
        """Continue the attempt of the claim with this token. Raises FencingTokenStale if that claim is lost."""
        self._sent = await self._read(lease), lease
        try:
            moved = await move_claim(self._table, self._job_id, token, self._key, lease.id, self._starter.worker)
        except FencingTokenStale:
            await confirm_end(self._table, self._job_id, token)  # the process that was to do the work will not start it
            raise
        return await self._started(moved, lease)

    async def withdraw_after(self, error: BaseException) -> None:
        """Give the job back if a write of this call may have claimed it."""
        if self._sent is not None:
            job, lease = self._sent
            await self._starter.withdraw_after(error, job, self._key, lease)

    async def _read(self, lease: LeaseHandle) -> Job:
        """Read the job, and choose the key of the claim. Raises InvalidRequest if no claim by id can get the job."""
        lease.check()
        if self._sent is not None and self._sent[1] is not lease:
            await revoke(self._sent[1])  # the cluster may still have the lost lease, with a claim on it
            self._sent = None
        job = await self._table.get(self._job_id)
        if job.is_recurring:
            raise InvalidRequest(f"job {job.id!r} is recurring and does not run itself: claim one of its runs")
        if job.workers > 1:
            raise InvalidRequest(
                f"job {job.id!r} needs {job.workers} workers, and only a job for one worker can be claimed by its id"
            )
        if pool := await pool_of_queue(self._table.kv, self._table.prefix):
            raise InvalidRequest(
                f"job {job.id!r} needs a grant of pool {pool!r}: use `raftkv job work --pool {pool}`, or another queue"
            )
        if self._sent is None:
            self._key = self._starter.new_claim_key(job, lease)
        return job

    async def _started(self, token: Revision, lease: LeaseHandle) -> StartedJob:
        attempt = await self._table.read_attempt(self._job_id, token)
        lease.check()
        return StartedJob(attempt, 0, lease)

    async def _obstacle(self, job: Job) -> str:
        """Why the job cannot start now, or "" if it can."""
        if job.has_ended:
            return f"it has finished as {job.state}"
        if job.state == RUNNING:
            return f"it is running, claimed by {', '.join(job.owners)}"
        if job.waits_for:
            more = " and others" if len(job.waits_for) > DEPENDENCIES_LISTED else ""
            return f"it waits for {', '.join(job.waits_for[:DEPENDENCIES_LISTED])}{more}"
        if job.state != QUEUED:
            return "its delay has not passed" if job.starts else "it is on hold"
        paused, drained = await read(self._table.kv, Get(self._table.paused_key), Get(self._starter.drained_key))
        if paused.kvs:
            return "the queue is paused"
        if drained.kvs:
            return f"{machine_of(self._starter.worker)} is drained"
        if await self._starter.is_still_worked_on(job):
            advice = await how_to_release(self._table, job.id)
            return "the worker of its last attempt has not stopped yet" + (advice and f"; its {advice}")
        return ""

    async def _has_changed(self, job: Job) -> bool:
        """Do the upkeep of this job, which on etcd nobody else may do. Returns whether the job has changed."""
        await self._upkeep.settle(job.id)
        await recheck_dependencies(self._table, [job])
        return (await self._table.get(job.id)).state != job.state


def _check_resources(job: Job, resources: Mapping[str, Any]) -> None:
    if not has_all(resources, wanted := user_resources(job.resources)):
        listed = ",".join(f"{name}={amount}" for name, amount in wanted.items())
        raise InvalidRequest(f"job {job.id!r} needs {listed}: declare what this worker has as its resources")
    if not has_all({**resources, **FOR_SLURM}, job.resources):
        raise InvalidRequest(f"job {job.id!r} has a command, directory or environment that needs `raftkv job work`")
