"""One worker of a queue: its parts, and the two ways in which it gets jobs, `claim` and `work`."""

import os
from contextlib import suppress
from functools import partial

from raftkv.client.recipes.base.adapter import runtime_of
from raftkv.client.recipes.base.block import free_eventually
from raftkv.client.recipes.base.claims import SharedLease
from raftkv.client.recipes.base.idle_workers import IdleWorker
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.common.units import Revision
from raftkv.errors import (
    Compacted,
)
from raftkv.jobs.storage.table import JobTable
from raftkv.jobs.upkeep.settling import Upkeep
from raftkv.jobs.worker.batching import Slots
from raftkv.jobs.worker.by_id import ClaimById
from raftkv.jobs.worker.choice import JobChoice
from raftkv.jobs.worker.claim import AsyncJobClaim
from raftkv.jobs.worker.joining import JobJoiner
from raftkv.jobs.worker.registry import WorkerTable
from raftkv.jobs.worker.reporting import Reporter
from raftkv.jobs.worker.starting import JobStarter, StartedJob
from raftkv.jobs.worker.waiting import JobWaiter
from raftkv.jobs.worker.work_call import WorkCall, handling_for


class JobWorker:
    """The worker behind an AsyncJobs. The tasks and threads that share that object share this one."""

    def __init__(
        self, table: JobTable, workers: WorkerTable, upkeep: Upkeep, shared_lease: SharedLease, name: str, ttl: float
    ) -> None:
        """`name` is empty if the program has not named the worker."""
        self.table = table
        self._workers = workers
        self._upkeep = upkeep
        self.starter = starter = JobStarter(table, name)
        choice = JobChoice(table, workers.resources, workers.failures_key(starter.worker), starter.drained_key)
        self.joiner = JobJoiner(table, workers, starter, choice)
        self._waiter = JobWaiter(table, workers, upkeep, choice, starter, self.joiner)
        self.reporter = Reporter(table, workers, starter, shared_lease, ttl)
        self._shared_lease = shared_lease
        shared_lease.tokens = starter.open_claims
        self.calls: set[WorkCall] = set()
        """The running calls of `work`."""

    async def claim(self, timeout: float | None) -> AsyncJobClaim:
        """Implements AsyncJobs.claim."""
        return await self._shared_lease.claim(self.table.prefix, timeout, self._next, AsyncJobClaim._withdraw_unstarted)

    async def claim_by_id(self, job_id: str, token: Revision | None, timeout: float | None) -> AsyncJobClaim:
        """Implements AsyncJobs.claim with a `job_id`."""
        call = ClaimById(self.table, self.starter, self._upkeep, job_id)

        async def find(idle: IdleWorker) -> AsyncJobClaim:
            idle.lease.keep_while_blocked()
            if token is None:
                deadline = idle.deadline if timeout else Deadline(0)
                return AsyncJobClaim(self.reporter, await call.start(idle.lease, self._workers.resources, deadline))
            return AsyncJobClaim(self.reporter, await call.take_over(idle.lease, token))

        try:
            return await self._shared_lease.claim(self.table.prefix, timeout, find, AsyncJobClaim._withdraw_unstarted)
        except BaseException as error:
            await call.withdraw_after(error)
            raise

    async def _next(self, idle: IdleWorker) -> AsyncJobClaim:
        started = None
        while started is None:
            started = await self._wait(idle)
        try:
            return AsyncJobClaim(self.reporter, started)
        # A signal handler can raise here. The job must not stay claimed without an object that releases the claim.
        except BaseException:
            await self._give_back(started)
            raise

    async def fill(self, slots: Slots, timeout: float | None) -> None:
        """The `claim` of `work`: claim jobs and start their handlers in `slots`. The caller has reserved one slot."""

        async def run_next(idle: IdleWorker) -> None:
            while True:
                started = await self._wait(idle)
                # Start the handler first, so that it need not wait for the write that clears this worker's idle state.
                if started is not None and not slots.run(started):
                    return await self._give_back(started)
                # One turn of the event loop starts the task of the job, and the second starts the task of its handler.
                # A busy worker does not wait for that, because the next batch would find the caller's slot reserved.
                if idle.is_counted:
                    await runtime_of(self.table.kv).let_tasks_run(iterations=2)
                # The coordinator of the idle workers keeps that role while it has a free slot. This saves the writes
                # for giving up the role and taking it again.
                if not idle.is_coordinator or slots.free < 0 or idle.deadline.has_passed:
                    return None

        async def keep(_: None) -> None:
            """There is nothing to withdraw, because the handlers own the claims."""

        await self._shared_lease.claim(self.table.prefix, timeout, run_next, keep, checks_block=False)

    async def _wait(self, idle: IdleWorker) -> StartedJob | None:
        # This comes before the claim, because the handler may take the GIL at once, and keep it beyond the TTL.
        idle.lease.keep_while_blocked()
        while True:
            # A compaction can come between two reads at one revision. The next try uses a newer revision.
            with suppress(Compacted):
                return await self._waiter.claim(idle)

    async def _give_back(self, started: StartedJob) -> None:
        job_id, key = started.attempt.job.id, started.attempt.claim.key
        withdraw = partial(self.starter.withdraw, job_id, key)
        await free_eventually(self.table.kv, started.lease, f"give back job {job_id}", withdraw)

    async def close(self) -> None:
        """Implements AsyncJobs.close."""
        calls = [call for call in list(self.calls) if call.process_id == os.getpid()]
        for call in calls:
            call.closes = True
            call.stop()
        if handling_for.get() in calls:
            return  # the caller is a handler, and `work` waits for it
        for call in calls:
            await call.wait()
        if all(call.ended.is_set() for call in calls):
            await self._shared_lease.end()
