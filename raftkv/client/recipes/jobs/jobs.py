"""Jobs: tasks with a state, claimed by workers, so that neither a failed nor a late worker can corrupt the state.

This file has the interface. keys.py has the keys, table.py the transaction behind each change, model.py the rules,
claiming.py how a worker gets its next job, reporting.py what it reports, batching.py how `work` does both for many jobs
at once, and upkeep.py what happens to the jobs of failed workers.
submitting.py writes new jobs, bulk.py changes many at once, and watching.py follows their changes.

`blocking/jobs.py` forwards to this file.
"""

import builtins
import os
from contextlib import aclosing, suppress
from datetime import date
from functools import partial
from inspect import iscoroutinefunction
from typing import (
    TYPE_CHECKING,
    Any,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)

from raftkv.client.process.clock import time
from raftkv.client.recipes.base.adapter import ClientOperations, let_tasks_run, new_event
from raftkv.client.recipes.base.block import begins_block, free_eventually
from raftkv.client.recipes.base.claims import AsyncHold, AsyncWorkQueue
from raftkv.client.recipes.base.entry_choice import checked_priority
from raftkv.client.recipes.base.holding import TTL_S
from raftkv.client.recipes.base.idle_workers import IdleWorker, wake_workers
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.client.recipes.base.reports import as_text, failure, is_interrupt, is_success, warn
from raftkv.client.recipes.base.waiting import check_duration
from raftkv.client.recipes.jobs import drain as drains
from raftkv.client.recipes.jobs import model as job_model
from raftkv.client.recipes.jobs.batching import Batcher, Slots, StartedJob
from raftkv.client.recipes.jobs.bulk import IS_POSSIBLE, Action, BulkChange
from raftkv.client.recipes.jobs.choice import JobChoice
from raftkv.client.recipes.jobs.claiming import Held, JobClaimer
from raftkv.client.recipes.jobs.dependencies import (
    check_needed_labels,
    read_dependencies,
    recheck_dependencies,
    retried,
)
from raftkv.client.recipes.jobs.drain import DrainedMachine
from raftkv.client.recipes.jobs.model import SUCCEEDED, Job, State
from raftkv.client.recipes.jobs.options import NewJob, Payload
from raftkv.client.recipes.jobs.progress import JobSummary, summarize, wait_for_all
from raftkv.client.recipes.jobs.reason import reason
from raftkv.client.recipes.jobs.reporting import Report, Reporter
from raftkv.client.recipes.jobs.submitting import Submitter
from raftkv.client.recipes.jobs.table import Attempt, JobTable
from raftkv.client.recipes.jobs.upkeep import Upkeep
from raftkv.client.recipes.jobs.usage import Usage, read_usage
from raftkv.client.recipes.jobs.watching import changes_of, changes_of_all, wait_for_end
from raftkv.client.recipes.jobs.work_call import StopEvent, WorkCall, handling_for
from raftkv.client.recipes.jobs.work_loop import HandlerResult, work_async
from raftkv.client.recipes.jobs.workers import Worker, WorkerTable
from raftkv.client.sansio.requests import Bytes
from raftkv.client.sansio.txn import Delete, Put
from raftkv.common.units import Revision
from raftkv.errors import (
    Compacted,
    FencingTokenStale,
    InvalidRequest,
    JobNotFound,
    JobState,
    NotAcquired,
    RaftKVError,
)

if TYPE_CHECKING:
    import asyncio


class AsyncJobClaim(AsyncHold):
    """A claimed job.

    Its `with` block completes the job at the end or after `sys.exit(0)`, and reports a failure after another exception.
    It gives the job back when the program is interrupted: by Ctrl-C, a signal that ends it, or a cancelled task.

    All reports are repeated through an outage, for as long as the claim is valid. After a lost claim, the next attempt
    of the job starts only when this block or this worker's lease has ended.
    """

    def __init__(self, jobs: "AsyncJobs", started: StartedJob, batcher: Batcher | None = None) -> None:
        attempt = started.attempt
        super().__init__(started.lease, {kv.key: kv.create_revision for kv in (attempt.claim, *attempt.timers)})
        self._jobs = jobs
        self._reporter = jobs._reporter
        self._is_reported = False
        self._unfinished_report: Report | None = None
        self._attempt = attempt
        self._stopping = new_event(jobs.kv)
        self._is_taken_back = self._is_cut_short = False
        self._is_told_lost = False
        """Whether `valid_for` or `heartbeat` has told the handler that the claim is taken back."""
        self.job: Job = attempt.job
        """The job as it was when it started."""
        self.rank: int = started.rank
        """The number of this worker among the job's workers, from 0."""
        self._held = jobs._claimer.held[self.id, self.token] = Held(started.lease, batcher=batcher)
        jobs._shared_lease.tokens.add((self.id, self.token))

    @property
    def id(self) -> str:
        """The id of the job."""
        return self.job.id

    @property
    def stopping(self) -> "asyncio.Event":
        """An event, set when `work` is stopped. The claim is still valid, so the handler can save its state.

        A handler that has seen this event set gives its job back when it ends, unless it has called `complete`.
        """
        return self._stopping

    @property
    def lost(self) -> "asyncio.Event":
        """An event, set when the work has to stop: the job was cancelled or exceeded a time limit, its lease has ended
        or may have expired, or `work` was stopped more than `grace` seconds ago.
        """
        return super().lost

    @property
    def valid_for(self) -> float:
        """Seconds from now for which it is certainly held, unless it is taken away: see `lost`."""
        seconds = super().valid_for
        self._is_told_lost |= self._is_taken_back and seconds <= 0
        return seconds

    async def heartbeat(self, progress: object = "", *, link: str = "") -> Job:
        """Report the progress as text, and a link to more of it, such as the job's log.

        Raises FencingTokenStale when the claim is lost: the job was cancelled, timed out, or queued again.
        """
        self._lease.check_owner()
        self._is_told_lost |= self._is_taken_back  # the error tells the handler to stop
        self._check_not_taken_back()
        return await self._jobs.heartbeat(self.id, self.token, progress, link=link)

    async def complete(self, result: object = "") -> Job:
        """Report success. Raises FencingTokenStale when the claim is lost: then the result is discarded.

        The result is kept as text: bytes are decoded, other values are stored as JSON. A job for several workers has
        succeeded when all have completed it. Raises InvalidRequest when the result is too large: then the job has
        failed.
        """
        self._check_not_taken_back()
        return await self._end(self._reporter.success(self.id, self.token, result, self._known))

    async def fail(self, error: object, *, retry: bool = True) -> Job:
        """Report a failure, by a text or an exception.

        The job is queued again unless this was its last attempt or `retry` is False. Raises FencingTokenStale.
        """
        return await self._end(self._reporter.failure(self.id, self.token, error, retry, self._known))

    async def nack(self, *, delay: float = 0.0) -> Job:
        """Queue the job again, for any worker, at once or after `delay` seconds. This does not count as an attempt.

        After the third time in a row, a job waits by itself: 2, 4, 8 ... 60 seconds. Raises FencingTokenStale.
        """
        check_duration(delay, "delay")
        return await self._end(self._reporter.give_back(self.id, self.token, delay, self._known))

    give_back = nack
    """The older name of `nack`."""

    @property
    def _known(self) -> Attempt | None:
        """With one worker, the attempt is as it began unless the job was changed since, which the cluster checks."""
        return self._attempt if self.job.workers == 1 else None

    async def _end(self, report: Report) -> Job:
        self._lease.check_owner()
        self._is_reported, self._unfinished_report = True, report
        try:
            job = await self._reporter.send(self.id, self.token, report)
        except RaftKVError as error:
            self._unfinished_report = None
            if isinstance(error, (FencingTokenStale, JobNotFound, InvalidRequest)):
                self._close()
            raise
        self._close()
        return job

    def _close(self) -> None:
        self._unfinished_report = None
        self._reporter.forget(self.id, self.token)
        super()._close()

    async def __aenter__(self) -> "AsyncJobClaim":
        self._held.is_in_block = True
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if not self._is_open or (error is not None and self._lease.is_inherited):  # a forked child that ends
            return
        was_held = self._lease.valid_for > 0
        try:
            if self._is_reported or is_interrupt(error):
                return
            if self._unfinished_report is not None:
                await self._end(self._unfinished_report)
            elif self._was_stopped:
                await self.nack()
            elif error is None or is_success(error):
                await self.complete()
            else:
                await self.fail(failure(error))
        except RaftKVError as refusal:
            # The work was done under the claim, and only an outage has kept its report from arriving in time.
            is_late = was_held and self._lease.valid_for <= 0
            if error is None and not is_late:
                raise
            if is_success(error) or not isinstance(refusal, (FencingTokenStale, JobNotFound)):
                warn("the end of job %s was not recorded: %s: %s", self.id, refusal.code, refusal.message)
        finally:
            if self._is_open and not self._lease.is_inherited:
                await self._withdraw()

    @property
    def _is_unreported(self) -> bool:
        """Whether the worker has not said yet how its work has ended."""
        return self._is_open and not self._is_reported

    async def _withdraw(self) -> None:
        """Finish a report that was interrupted, or else give the job back: nobody works on it any more."""
        report, claimer = self._unfinished_report, self._jobs._claimer
        job_id, key, ended_at = self.id, self._attempt.claim.key, self._held.ended_at or time()
        self._close()

        async def free() -> None:
            if report is not None:
                try:
                    await report()
                    return
                except RaftKVError as error:
                    if is_temporary(error):
                        raise
            await claimer.withdraw(job_id, key, ended_at=ended_at)

        await free_eventually(self._jobs.kv, self._lease, f"end the claim of job {job_id}", free)

    # For `work`.

    async def _until_lost(self) -> None:
        lost: Any = self._watch.lost
        await lost.wait_unseen()

    def _take_back(self) -> None:
        """Tell the handler that the claim is lost. The cluster keeps it until the block ends."""
        self._is_taken_back = True
        self._watch.lose()

    def _check_not_taken_back(self) -> None:
        if self._has_seen_take_back:
            raise FencingTokenStale(f"job {self.id!r} is given back, because its worker stops")

    @property
    def _has_seen_take_back(self) -> bool:
        return self._is_taken_back and (self._is_told_lost or _was_seen_set(self._watch.lost))

    @property
    def _was_stopped(self) -> bool:
        """Whether the work may have ended early because of a stop. Work that has not seen it has run in full."""
        return self._is_cut_short or self._has_seen_take_back or _was_seen_set(self._stopping)

    def _on_work_ended(self) -> None:
        """The attempt ends now, however late its report begins."""
        self._held.ended_at = time()

    def _on_returned(self, result: object) -> None:
        """The work is done. From now on, neither a stop nor a cancellation gives the job back."""
        if self._is_unreported and not self._was_stopped:
            self._held.has_returned = True
            self._unfinished_report = self._reporter.success(self.id, self.token, result, self._known)


def _was_seen_set(event: Any) -> bool:
    """Of an event that `new_event` has made."""
    return bool(event.was_seen_set)


class AsyncJobs(AsyncWorkQueue):
    """A queue of jobs and their states; made by `kv.jobs(name)`.

    All claims of one object share a lease. `close`, or the end of its `with` block, revokes it.
    """

    _choice: JobChoice

    def __init__(
        self,
        kv: ClientOperations,
        name: Bytes,
        *,
        ttl: float = TTL_S,
        lease: Any = None,
        worker: str = "",
        resources: Mapping[str, object] | None = None,
    ) -> None:
        super().__init__(kv, name, ttl, lease)
        worker_name = job_model.shortened(as_text(worker), job_model.NAME_BYTES_MAX)
        self._table = JobTable(kv, self._prefix)
        self._submitter = Submitter(self._table)
        self._upkeep = Upkeep(self._table)
        self._listing = self._upkeep.listing
        self._workers = WorkerTable(self._table, resources)
        self._claimer = JobClaimer(self._table, self._workers, self._upkeep, worker_name)
        self._reporter = Reporter(self._table, self._workers, self._claimer, self._shared_lease, ttl)
        self._choice = self._claimer.choice
        self._work_calls: set[WorkCall] = set()

    @property
    def _worker(self) -> str:
        return self._claimer.worker

    # Submitting and reading.

    async def submit(
        self,
        payload: Payload,
        *,
        job_id: str = "",
        priority: int = 0,
        attempts: int = 3,
        run_limit: float = 0.0,
        workers: int = 1,
        labels: Mapping[str, str] | None = None,
        hold: bool = False,
        delay: float | None = None,
        every: float = 0.0,
        cron: str = "",
        zone: str = "",
        missed: str = "",
        needs: Sequence[str] = (),
        follows: Sequence[str] = (),
        needs_labels: Mapping[str, str] | None = None,
        follows_labels: Mapping[str, str] | None = None,
        max_failures: int = 0,
        retry_delay: float | None = None,
        keep: float = 0.0,
        keep_failed: float = 0.0,
        retry_timed_out: bool = False,
        progress_limit: float = 0.0,
        resources: Mapping[str, object] | None = None,
        tenant: str = "",
        priority_class: str = "",
        directory: str | os.PathLike[str] = "",
        env: Mapping[str, object] | None = None,
        after: float = 0.0,
        pause: float = 0.0,
    ) -> Job:
        """Submit a job. It is queued at once, unless it has to wait for something.

        `payload` is text, or a JSON value such as a dict, which the worker reads by `claim.job.json()`.
        Submitting the same job with the same `job_id` again returns the existing one. raftkv.NewJob describes the
        options. Raises InvalidRequest, also when another job has that id or `needs` names a recurring job, or
        JobNotFound when there is no job with an id in `needs` or `follows`, or with the labels to wait for. Raises
        PermissionDenied when `tenant` is neither the user nor one of its roles.
        """
        job = NewJob(
            payload,
            job_id=job_id,
            priority=priority,
            attempts=attempts,
            run_limit=run_limit,
            workers=workers,
            labels=labels,
            hold=hold,
            delay=delay,
            every=every,
            cron=cron,
            zone=zone,
            missed=missed,
            needs=needs,
            follows=follows,
            needs_labels=needs_labels,
            follows_labels=follows_labels,
            max_failures=max_failures,
            retry_delay=retry_delay,
            keep=keep,
            keep_failed=keep_failed,
            retry_timed_out=retry_timed_out,
            progress_limit=progress_limit,
            resources=resources,
            tenant=tenant,
            priority_class=priority_class,
            directory=directory,
            env=env,
            after=after,
            pause=pause,
        )
        return (await self.submit_all([job]))[0]

    async def submit_all(self, jobs: Iterable[NewJob | Payload]) -> Sequence[Job]:
        """Submit several jobs, in this order, so that later ones can need earlier ones.

        A payload stands for a job without options.

        Returns them. Raises what `submit` raises. When an option, an id or a dependency is wrong, nothing is submitted.
        The jobs are written in batches. If a write fails, `details["submitted"]` of the error has the ids of the jobs
        that are known to exist, and `details["unconfirmed"]` those of all others, in their order. Some of these may
        exist if the error `may_have_happened`: submit them again with these ids, so that none is doubled.
        """
        return await self._submitter.submit(jobs, self._worker)

    async def unblock(self, job_id: str) -> Job:
        """Queue a job that is on hold, or that waits for a time or for other jobs.

        Raises JobNotFound, or JobState when it does not wait.
        """
        return await self._table.change(job_id, lambda job: job.released(self._worker))

    release = unblock
    """The older name of `unblock`."""

    async def retry(self, job_id: str) -> Job:
        """Queue a job again that has failed, has timed out or was cancelled. It has all its attempts again.

        It waits for the jobs that it needs, unless they have succeeded. A recurring one makes new jobs again. Raises
        JobNotFound, also when a job that it still needs was removed, or JobState in any other state.
        """
        while True:
            job = await self._table.get(job_id)
            await check_needed_labels(self._table, job)
            known = await read_dependencies(self._table, [job])
            written = await self._table.write(job, retried(job, known, self._worker))
            if written is not None:
                return (await recheck_dependencies(self._table, [written]))[0]

    async def cancel(self, job_id: str) -> Job:
        """Cancel a job.

        Its workers lose their claims: `lost` is set, and later reports are refused. Raises JobNotFound, or JobState
        when it has already ended.
        """
        return await self._table.change(job_id, lambda job: job.cancelled(self._worker))

    async def show(self, job_id: str) -> Job:
        """The job. Raises JobNotFound."""
        return await self._table.get(job_id)

    async def explain(self, job_id: str) -> str:
        """Why the job does not run, as a sentence; "" if it runs or has succeeded. Raises JobNotFound."""
        return await reason(self.kv, self._prefix, await self.show(job_id))

    async def list(
        self,
        *,
        state: State | None = None,
        labels: Mapping[str, str] | None = None,
        owner: str | None = None,
        limit: int = 0,
    ) -> builtins.list[Job]:
        """The jobs in the order of submission, optionally only those in `state`, with all of `labels`, and of `owner`.

        With `limit`, only so many, the first ones. Raises InvalidRequest.
        """
        if limit < 0:
            raise InvalidRequest(f"limit must be 0 (no limit) or more, not {limit}")
        _check_state(state)
        return await self._listing.first(state, labels, limit, owner)

    async def scan(
        self, *, state: State | None = None, labels: Mapping[str, str] | None = None, owner: str | None = None
    ) -> AsyncIterator[Job]:
        """Yield the jobs that `list` returns, page by page and in any order, for queues that do not fit into memory.

        Raises InvalidRequest.
        """
        _check_state(state)
        async for job in self._listing.scan(state, labels, owner):
            yield job

    async def remove(self, job_id: str) -> None:
        """Delete a job that has ended. Raises JobNotFound, or JobState when it has not ended.

        Jobs that still wait for its success have failed.
        """
        while True:
            job = await self.show(job_id)
            if not job.has_ended:
                raise JobState(f"job {job_id!r} is {job.state}: cancel it first", details={"state": job.state})
            removal = self._table.removal(job)
            if (await self.kv.txn().if_(self._table.unchanged(job)).then(*removal).commit()).succeeded:
                return await self._table.tell_waiting(job_id, SUCCEEDED if job.state == SUCCEEDED else None)

    async def change_all(
        self,
        action: Action,
        *,
        state: State | None = None,
        labels: Mapping[str, str] | None = None,
        owner: str | None = None,
    ) -> Sequence[str]:
        """Cancel, unblock, retry or remove all jobs in `state`, with all of `labels` and of `owner`, where possible.

        Waiting jobs are cancelled before running ones, so the workers that become free start none of them.
        A retry starts the count for `max_failures` again. It leaves cancelled recurring jobs alone.
        Returns their ids, in the order of submission. Raises InvalidRequest, also without any filter.
        """
        if action not in IS_POSSIBLE and action != "release":
            raise InvalidRequest(f"the action must be one of {', '.join(IS_POSSIBLE)}, not {action!r}")
        if state is None and not labels and not owner:
            raise InvalidRequest(f"{action} needs a state or labels or an owner, so that no mistake changes all jobs")
        chosen = partial(self.scan, state=state, labels=labels, owner=owner)
        return await BulkChange(self._table, action, self._worker).apply(chosen)

    async def prioritize(self, job_id: str, priority: int) -> Job:
        """Give a job another priority. For a running one it holds from its next attempt on.

        Raises JobNotFound, or JobState when it has ended.
        """
        priority = checked_priority(priority)
        return await self._table.change(job_id, lambda job: job.prioritized(priority))

    async def pause(self) -> None:
        """Start no more jobs of this queue until `resume`. Running ones go on, and new ones can be submitted."""
        await self.kv.txn().then(Put(self._table.paused_key, self._worker), wake_workers(self._prefix)).commit()

    async def resume(self) -> None:
        """End a `pause`."""
        await self.kv.txn().then(Delete(self._table.paused_key), wake_workers(self._prefix)).commit()

    async def workers(self) -> Sequence[Worker]:
        """The workers of this queue: what they have, what they do, and which are set aside because job
        after job fails.
        """
        return await self._workers.list()

    async def _expect_back(self, job_id: str, token: Revision) -> None:
        """For the command line: its worker is usually a loop of the shell, which has no process between two jobs."""
        await self._workers.expect_back(job_id, token)

    async def reinstate(self, worker: str) -> None:
        """Let the machine of a worker that was drained or set aside claim jobs again, as after its repair."""
        name = job_model.shortened(as_text(worker), job_model.NAME_BYTES_MAX)
        await drains.end_drain(self._table, job_model.machine_of(name))
        await self._workers.forget_failures(name)

    async def drain(self, machine: str, *, reason: str = "") -> bool:
        """Let a machine start no more jobs of this queue until `reinstate`, also after its restart.

        Its running jobs go on. `machine` is the name of a worker, with or without `:NUMBER`. `reason` is shown with it.
        Returns False, and logs a warning, if the queue has no worker there: the machine is down, or its name is
        misspelled. It is drained all the same. Raises InvalidRequest for an empty name.
        """
        name = drains.machine_named(as_text(machine))
        known = {worker.machine for worker in await self._workers.list()}
        await drains.drain(self._table, name, as_text(reason), self._worker)
        if name not in known:
            similar = drains.suggestion(name, known)
            queue = self._prefix[:-1].decode(errors="replace")
            warn("queue %r has no worker on %r%s; it is drained all the same, until `reinstate`", queue, name, similar)
        if older := await self._workers.ignoring_drains(name):
            warn("%s will go on starting jobs, because workers before version 0.3.2 ignore a drain", ", ".join(older))
        return name in known

    async def wait_drained(self, machine: str, timeout: float | None = None) -> None:
        """Wait through any outage until a drained machine has no job of this queue.

        Raises NotAcquired after `timeout` seconds (None: no limit), and JobState if the machine is not drained, or is
        reinstated meanwhile.
        """
        await drains.wait_drained(self._table, drains.machine_named(as_text(machine)), timeout)

    async def drained(self) -> Sequence[DrainedMachine]:
        """The drained machines by name, also those that have no worker now."""
        return [*(await drains.read_drained(self._table)).values()]

    async def usage(self, *, since: date | str | None = None, until: date | str | None = None) -> Sequence[Usage]:
        """What the ended attempts of this queue have used: rows of `day`, `tenant`, `resource` and `seconds`, sorted.

        `seconds` is amount times seconds times workers. `since` and `until` are the first and the last day in UTC, as
        dates or as texts such as "2026-01-31"; by default there is no limit. Raises InvalidRequest for other values.
        """
        return await read_usage(self.kv, self._prefix, since, until)

    async def is_paused(self) -> bool:
        """Whether the queue is paused."""
        return await self.kv.get_kv(self._table.paused_key) is not None

    async def watch(self, job_id: str = "") -> AsyncIterator[Job]:
        """Yield each job that changes from now on.

        With `job_id`, yield that job now and after each change until it ends. Raises JobNotFound. It goes on through
        any outage. If the history was compacted meanwhile, it yields only the last of the missed changes of a job.
        """
        changes: Any = changes_of(self._table, job_id) if job_id else changes_of_all(self._table)
        async with aclosing(changes):
            async for job in changes:
                yield job

    async def wait(self, job_id: str) -> Job:
        """Wait through any outage until a job has ended, with or without success, and return it.

        Raises JobNotFound, or JobState as soon as it cannot start: a job that it needs, also through others, has ended
        without success. `details["needed"]` is the id of that job.
        """
        return await wait_for_end(self._table, job_id, self.reap)

    async def summary(self, *, labels: Mapping[str, str] | None = None, owner: str | None = None) -> JobSummary:
        """How many jobs are in each state, optionally only of those with all of `labels` and of this `owner`."""
        return await summarize(self._table, job_model.as_labels(labels), owner)

    async def wait_all(
        self, *, labels: Mapping[str, str], on_progress: Callable[[JobSummary], object] | None = None
    ) -> JobSummary:
        """Wait through any outage until each job with all of `labels` has ended or cannot start, and count them.

        `has_succeeded` of the result says whether all have succeeded. Jobs that are submitted or removed meanwhile
        count, too. `on_progress`, a plain function, is called with the summary at the start and after each change.
        Raises JobNotFound when no job has these labels, or InvalidRequest without labels.
        """
        if not labels:
            raise InvalidRequest("wait_all needs at least one label")
        if iscoroutinefunction(on_progress):
            raise TypeError("on_progress must be a plain function, because it is not awaited")
        return await wait_for_all(self._table, job_model.as_labels(labels), on_progress)

    # Working.

    @begins_block
    async def claim(self, timeout: float | None = None) -> AsyncJobClaim:
        """Claim the next job and wait until it starts, for `timeout` seconds at most (None: no limit; 0: do not wait).

        A job for several workers starts when all of them have claimed it. This also does what `reap` does, now and
        then and when there is nothing else to do. Raises NotAcquired when no job started in time.
        """
        return await self._claim(timeout, self._next, AsyncJobClaim._withdraw)

    async def _next(self, idle: IdleWorker) -> AsyncJobClaim:
        started = None
        while started is None:
            with suppress(Compacted):  # between two reads at one revision: the next try reads a newer one
                started = await self._claimer.claim(idle)
        try:
            return AsyncJobClaim(self, started)
        except BaseException:  # out of a signal handler: the job must not stay claimed without an object for it
            await self._give_back(started)
            raise

    async def _give_back(self, started: StartedJob) -> None:
        job_id, key = started.attempt.job.id, started.attempt.claim.key
        withdraw = partial(self._claimer.withdraw, job_id, key)
        await free_eventually(self.kv, started.lease, f"give back job {job_id}", withdraw)

    def _claim_of(self, started: StartedJob, batcher: Batcher | None) -> AsyncJobClaim:
        return AsyncJobClaim(self, started, batcher)

    async def _fill(self, slots: Slots, timeout: float | None) -> None:
        """As `claim`, for `work`: start jobs in `slots`, of which the caller has reserved one."""

        async def run_next(idle: IdleWorker) -> None:
            while True:
                try:
                    started = await self._claimer.claim(idle)
                except Compacted:
                    continue
                # The handler starts before the worker has written that it is not idle any more.
                if started is not None and not slots.run(started):
                    return await self._give_back(started)
                await let_tasks_run(self.kv, turns=2)  # the task of the job, which starts that of the handler
                # A coordinator with a slot to spare stays one, which saves the writes to leave and to enter again.
                if not idle.is_coordinator or slots.free < 0 or idle.deadline.has_passed:
                    return None

        async def keep(_: None) -> None:
            """The handlers have the claims."""

        await self._claim(timeout, run_next, keep)

    async def claims(self, timeout: float | None = None) -> AsyncIterator[AsyncJobClaim]:
        """Claim one job after the other: `async for claim in jobs.claims(): async with claim: ...`.

        Ends when none has started for `timeout` seconds (None: never).
        """
        while True:
            try:
                claim = await self.claim(timeout)
            except NotAcquired:
                return
            yield claim

    async def work(
        self,
        handler: Callable[[AsyncJobClaim], Awaitable[HandlerResult]],
        *,
        concurrency: int = 1,
        timeout: float | None = None,
        grace: float = 5.0,
        stop: StopEvent | None = None,
        signals: bool = True,
    ) -> None:
        """Call `handler(claim)` for one job after the other, and for up to `concurrency` jobs at the same time.

        What it returns is the result of the job, and an exception fails the attempt. With asyncio, the handler is a
        coroutine function, and is cancelled when its claim is lost. This call returns when no job runs and there was
        none for `timeout` seconds. With None it waits for jobs through any outage, until it is stopped.

        It is stopped by the event `stop`, by `close` of this object or its client, and in the main thread by SIGTERM or
        Ctrl-C. The program's own handler gets the signal, too; `signals=False` leaves the signals alone. After a stop
        it claims no more jobs, and sets `claim.stopping`. After `grace` seconds it sets `claim.lost`. It returns when
        all handlers have ended. It gives back the jobs of those that have seen one of these events set, were cancelled,
        or have failed after the signal.

        Raises TypeError for the wrong kind of handler, and the errors of `claim`.
        """
        await work_async(self, AsyncJobClaim, handler, concurrency, timeout, grace, stop, signals)

    async def close(self) -> None:
        """Stop `work` and wait for its end, then revoke the lease of the claims. Unfinished jobs can be claimed again.

        In a handler it returns at once, and `work` revokes the lease at its end.
        """
        calls = [call for call in list(self._work_calls) if call.process_id == os.getpid()]
        for call in calls:
            call.closes = True
            call.stop()
        if handling_for.get() in calls:
            return  # `work` waits for the caller
        for call in calls:
            await call.wait()
        if all(call.ended.is_set() for call in calls):
            await super().close()

    async def reap(self) -> Sequence[str]:
        """Queue or fail the jobs whose workers have failed, and end those that exceeded their run limit.

        Also queues the jobs whose time has come. Returns the ids of the former. `claim` does this too.
        """
        return await self._upkeep.look_at_all()

    async def heartbeat(self, job_id: str, token: Revision, progress: object = "", *, link: str = "") -> Job:
        """Renew the lease of a claim, by job and token, and report the progress as text, and a link to more of it.

        Raises FencingTokenStale or JobNotFound.
        """
        return await self._reporter.send(job_id, token, self._reporter.progress(job_id, token, progress, link))

    async def complete(self, job_id: str, token: Revision, result: object = "") -> Job:
        """Report success for a claim, by job and token. Raises FencingTokenStale or JobNotFound.

        Raises InvalidRequest when the result is too large: then the job has failed.
        """
        return await self._reporter.send(job_id, token, self._reporter.success(job_id, token, result))

    async def fail(self, job_id: str, token: Revision, error: object, *, retry: bool = True) -> Job:
        """Report a failure for a claim, by job and token. Raises FencingTokenStale or JobNotFound."""
        return await self._reporter.send(job_id, token, self._reporter.failure(job_id, token, error, retry))

    async def nack(self, job_id: str, token: Revision, *, delay: float = 0.0) -> Job:
        """Queue a claimed job again, by job and token, as `nack` of the claim does.

        Raises FencingTokenStale or JobNotFound.
        """
        check_duration(delay, "delay")
        return await self._reporter.send(job_id, token, self._reporter.give_back(job_id, token, delay))


def _check_state(state: str | None) -> None:
    if state is not None and state not in job_model.STATES:
        raise InvalidRequest(f"the state must be one of {', '.join(job_model.STATES)}, not {state!r}")
