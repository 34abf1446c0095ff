"""How a worker waits for its next job: it reads the queue, and then claims a job, wakes other workers, or sleeps.

choice.py chooses the job, and starting.py or joining.py claims it. A call of `work` with several slots leaves plain
jobs to batching.py instead. base/idle_workers.py decides which worker wakes up.
"""

from contextlib import suppress
from typing import Final, Sequence

from raftkv.client.recipes.base.adapter import LeaseHandle
from raftkv.client.recipes.base.idle_workers import IdleWorker, wake_workers
from raftkv.client.recipes.base.waiting import Deadline, wait_keys
from raftkv.client.results import KeyValue
from raftkv.common.units import Revision
from raftkv.errors import NoSpace, NotAcquired
from raftkv.jobs.model import job as job_model
from raftkv.jobs.storage.table import JobTable
from raftkv.jobs.upkeep.settling import Upkeep
from raftkv.jobs.worker.choice import JobChoice, QueueView, SkippedJobs
from raftkv.jobs.worker.failing_machines import FAILURES_MAX
from raftkv.jobs.worker.joining import JobJoiner
from raftkv.jobs.worker.read_ahead import starts_in_batch
from raftkv.jobs.worker.registry import WorkerTable
from raftkv.jobs.worker.starting import JobStarter, StartedJob
from raftkv.jobs.worker.work_call import WorkCall, claiming_for, is_claiming_stopped

RACES_MAX: Final = 20
"""A claim with a timeout of 0 gives up after this many lost races."""
RACES_BEFORE_CHECK: Final = 5
"""After this many lost races, the worker checks whether the first entry of the queue still belongs to a queued job."""
ASIDE_POLL_S: Final = 5.0
"""How often a worker whose machine is set aside checks whether the machine may claim jobs again."""
DRAINED_POLL_S: Final = 2.0
"""How often a worker whose machine is drained checks whether it was stopped."""


def _check_not_stopped() -> None:
    if is_claiming_stopped():
        raise NotAcquired("the worker was stopped")


class JobWaiter:
    """Finds the next job for one worker."""

    def __init__(
        self,
        table: JobTable,
        workers: WorkerTable,
        upkeep: Upkeep,
        choice: JobChoice,
        starter: JobStarter,
        joiner: JobJoiner,
    ) -> None:
        self._kv = table.kv
        self._table = table
        self._workers = workers
        self._upkeep = upkeep
        self._choice = choice
        self._starter = starter
        self._joiner = joiner

    async def claim(self, idle: IdleWorker) -> StartedJob | None:
        """Claim the next job and wait until it starts.

        Returns None only within `work`, if a batch has started jobs in the slots of that call. Raises NotAcquired at
        the deadline of `idle`, and LockLost or LeaseNotFound when the worker's lease has expired or was revoked.
        """
        lease, deadline = idle.lease, idle.deadline
        skipped, races, woken_at = SkippedJobs(), 0, 0
        if (call := claiming_for.get()) is not None:
            call.idle = idle
        while True:
            _check_not_stopped()
            lease.check()
            await self._workers.register(lease, self._starter.worker)

            # A coordinator reads the queue first, because it has to wake the other workers.
            if call is not None and call.batcher is not None and not idle.is_coordinator and await call.batcher.claim():
                return None

            view = await self._choice.read_queue(skipped, from_start=idle.is_coordinator, woken_at=woken_at)
            woken_at = 0
            _check_not_stopped()  # a later stop writes the wake-up key after this read, which interrupts the wait below
            queued = [] if view.is_paused else view.queued
            self._starter.has_failures = view.failures > 0

            if view.is_drained:
                await self._wait_while_drained(idle, view)
                skipped.clear()
                continue

            # A machine on which many jobs have failed is set aside: for a while it claims only jobs that no other
            # machine can run.
            if view.failures >= FAILURES_MAX and await self._leave_if_set_aside(idle, view, skipped):
                continue

            if view.job is not None and await self._must_skip(view.job, idle):
                skipped.add_one(self._choice.entry_of(view.job))
                continue

            # The upkeep can queue jobs, which makes the view stale. A caller with a timeout of 0 cannot wait for the
            # next regular upkeep, so the upkeep runs now, before the caller learns that there is no job.
            is_due = self._upkeep.is_due(view.last_upkeep, self._choice.upkeep_s, bool(queued))
            if (is_due or (deadline.timeout_s == 0 and not queued)) and await self._upkeep.run(view.last_upkeep):
                continue

            # The coordinator hands jobs to idle workers, and claims one itself only if they are too few.
            is_delegated = idle.is_coordinator and await self._delegate(idle, view, queued)
            if call is not None and queued and await self._claim_in_batch(call, view, lease, is_delegated):
                return None
            if is_delegated or not queued:
                woken_at = await self._wait_for_work(idle, view, has_left_jobs=bool(queued or skipped))
                skipped.clear()  # enough workers for a skipped job may have arrived meanwhile
                continue

            if (started := await self._try_claim(view, idle, skipped)) is not None:
                return started
            races += 1
            await self._on_lost_race(races, view, skipped, deadline)

    async def _must_skip(self, job: job_model.Job, idle: IdleWorker) -> bool:
        """Whether this worker has to choose another job."""
        # A job that avoids this machine is left to another one.
        if await self._workers.leave_to_others(job, self._starter.worker, idle):
            return True
        # A job does not start until the worker of its previous attempt has stopped working on it.
        return job.has_run and await self._starter.is_still_worked_on(job)

    async def _wait_for_work(self, idle: IdleWorker, view: QueueView, *, has_left_jobs: bool) -> Revision:
        """Sleep while there is no job for this worker. `has_left_jobs` means that it has delegated or skipped some.

        Returns `woken_at` for the next read of the queue. Raises NotAcquired after the deadline.
        """
        if idle.deadline.has_passed:
            raise NotAcquired("the queue is paused" if view.is_paused else "no job could be claimed in time")
        # Nothing writes the wake-up key if delegated or skipped jobs stay queued, so the coordinator then polls.
        needs_upkeep = has_left_jobs or self._upkeep.is_needed
        return await idle.wait(view.revision, needs_upkeep=needs_upkeep, has_work_for_others=bool(view.others))

    async def _on_lost_race(self, races: int, view: QueueView, skipped: SkippedJobs, deadline: Deadline) -> None:
        """Prepare the next try after `races` claims have failed. Raises NotAcquired if there is to be none."""
        # Usually another worker was faster. But the claim of a damaged job would fail forever, so check for that.
        if races % RACES_BEFORE_CHECK == 0:
            await self._choice.skip_if_stale(view.queued[0], skipped)
            # A new job can reuse the id of a removed job whose worker is still working on it.
            if view.job is not None and await self._starter.is_still_worked_on(view.job):
                skipped.add_one(self._choice.entry_of(view.job))
        # A timeout of 0 has always passed, but one lost race does not prove that no job is available.
        if deadline.has_passed and (deadline.timeout_s or races > RACES_MAX):
            raise NotAcquired("no job could start in time")

    async def _claim_in_batch(self, call: WorkCall, view: QueueView, lease: LeaseHandle, is_delegated: bool) -> bool:
        """Claim jobs for all free slots of a call of `work`, if the queued jobs allow it.

        Returns False if no job has started.
        """
        if call.batcher is None or call.slots is None:
            return False
        # The condition of a batch makes the members check every queued job of a higher priority. A single claim has no
        # such condition, so it is used if there may be many such jobs (`is_outranked`).
        is_plain = view.job is not None and starts_in_batch(view.job) and not view.is_outranked
        is_shared = any(job_model.workers_of(entry) > 1 for entry in view.queued)
        if view.job is not None or is_shared:
            call.slots.on_next_job(starts_in_batch=is_plain, is_shared=is_shared)
        # A machine with failures may be set aside at any time, which only a read of the queue shows.
        if is_delegated or not is_plain or view.shared is not None or len(view.queued) == 1 or view.failures:
            return False
        call.batcher.read_ahead(lease, view.queued, view.revision)
        if not await call.batcher.claim():
            _check_not_stopped()
            return False
        return True

    async def _wait_while_drained(self, idle: IdleWorker, view: QueueView) -> None:
        """Wait for a while, or until this machine is reinstated. Raises NotAcquired after the deadline."""
        was_idle = idle.is_counted
        await idle.leave()  # otherwise it would be woken for jobs that it does not claim
        if was_idle and view.queued:
            with suppress(NoSpace):  # without the wake-up, the coordinator still finds queued jobs by polling
                await (
                    self._kv.txn().then(wake_workers(self._table.prefix)).commit()
                )  # pass on a wake-up that it may have had
        if idle.deadline.has_passed:
            raise NotAcquired(
                f"{job_model.machine_of(self._starter.worker)} is drained: `raftkv job reinstate` lets it claim jobs "
                "again"
            )
        until = idle.deadline.at_most(DRAINED_POLL_S)
        await wait_keys(self._kv, [self._starter.drained_key], until="deleted", deadline=until, lease=idle.lease)

    async def _leave_if_set_aside(self, idle: IdleWorker, view: QueueView, skipped: SkippedJobs) -> bool:
        """If this machine is set aside, skip the jobs that other workers can run, and wait for a while if none is left.

        Returns whether the queue has to be read again. Raises NotAcquired after the deadline.
        """
        others = await self._workers.replacements(self._starter.worker)
        if bool(others) != bool(skipped.left_to):
            skipped.left_to = others
            return True
        if not others or (view.queued and not view.is_paused):
            return False
        if idle.deadline.has_passed:
            raise NotAcquired(
                f"{job_model.machine_of(self._starter.worker)} is set aside, because {FAILURES_MAX} jobs or more "
                "have failed there and then succeeded elsewhere: `raftkv job reinstate` lets it claim jobs again"
            )
        skipped.clear()
        await idle.leave()  # otherwise it would be woken for jobs that it does not claim
        keys, until = [self._workers.failures_key(self._starter.worker)], idle.deadline.at_most(ASIDE_POLL_S)
        await wait_keys(self._kv, keys, until="deleted", deadline=until, lease=idle.lease)
        return True

    async def _delegate(self, idle: IdleWorker, view: QueueView, queued: Sequence[KeyValue]) -> bool:
        """As the coordinator, wake idle workers for the queued jobs. Returns whether they suffice for `queued`."""
        if view.others:
            # These jobs need resources that this worker lacks, so it wakes the workers that have them.
            await self._workers.wake_able(idle, view.others)
        # An arbitrary idle worker may be unable to run the chosen job. In that case this worker claims it itself.
        if not queued or not view.is_for_any:
            return False
        wanted = sum(map(job_model.workers_of, queued))
        # If this worker runs no job, it starts a single job sooner than a woken worker would. It has another free slot,
        # so it can remain the coordinator.
        call = claiming_for.get()
        if wanted == 1 and call is not None and call.slots is not None and call.slots.is_idle and call.slots.free > 0:
            return False
        return await idle.wake_others(wanted) >= wanted

    async def _try_claim(self, view: QueueView, idle: IdleWorker, skipped: SkippedJobs) -> StartedJob | None:
        """Claim the chosen job and wait until it starts. None means that the queue has to be read again."""
        if view.shared is not None:
            started = await self._joiner.join(view.shared, view.revision, idle, skipped)
        elif view.job is None or (started := await self._starter.start(view.job, [], idle.lease)) is None:
            self._choice.on_lost()
            return None
        if started is not None:
            self._choice.on_claimed()
        return started
