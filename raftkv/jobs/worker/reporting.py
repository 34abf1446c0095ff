"""How a worker reports on a job that it has claimed: the job's progress, and how the work has finished.

Each report is retried for as long as the worker's lease is valid (base/outages.py). A write that got no answer may have
been applied, and then the retry finds no claim. The job's history distinguishes that case from a lost claim.

In a call of `work` with several slots, the first try to report the success of a plain job is part of a batch
(batching.py). Every other try is a separate request.
"""

from contextlib import suppress
from typing import Callable, Final, NamedTuple

from raftkv.client.process.clock import time
from raftkv.client.recipes.base.claims import SharedLease
from raftkv.client.recipes.base.outages import as_one_write, through_outages, while_valid
from raftkv.client.recipes.base.reports import as_text
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.txn import Delete, Operation, Put, exists
from raftkv.common.units import Revision
from raftkv.errors import (
    FencingTokenStale,
    InvalidRequest,
    JobNotFound,
    LeaseNotFound,
    NoSpace,
    RaftKVError,
    RequestTooLarge,
    ValueTooLarge,
)
from raftkv.jobs.model.job import (
    RUNNING,
    SUCCEEDED,
    TEXT_BYTES_MAX,
    Job,
    backdate,
    cut_history,
    entries_from,
    machine_of,
    pack_running_entry,
    replaced,
    shortened,
)
from raftkv.jobs.model.run_ends import marked
from raftkv.jobs.storage import usage
from raftkv.jobs.storage.keys import MEASURED_TABLES
from raftkv.jobs.storage.table import Attempt, Change, JobTable, is_claim
from raftkv.jobs.worker.batching import Batcher
from raftkv.jobs.worker.claim_state import ClaimState, Report
from raftkv.jobs.worker.handover import confirm_end, revoke_if_detached
from raftkv.jobs.worker.read_ahead import is_plain
from raftkv.jobs.worker.registry import WorkerTable
from raftkv.jobs.worker.result_text import TOO_LARGE, not_stored, result_text
from raftkv.jobs.worker.starting import JobStarter

BRIEF_BYTES_MAX: Final = 100


class Known(NamedTuple):
    """What the holder of a claim knows, and a process with only the job's id and the token does not."""

    attempt: Attempt | None = None
    """The attempt as it began, which saves the report one read. The report checks that the job is unchanged."""
    batcher: Batcher | None = None
    """The batcher of the call of `work` that has made the claim, if that call has one."""


_UNKNOWN: Final = Known()


class Reporter:
    """Builds and sends the reports of one worker."""

    def __init__(
        self, table: JobTable, workers: WorkerTable, starter: JobStarter, shared_lease: SharedLease, ttl: float
    ) -> None:
        self.table = table
        self._workers = workers
        self.starter = starter
        self._shared_lease = shared_lease  # a claim keeps its reporter, and so its lease, from being collected
        self._ttl = ttl
        self._has_failed = False
        """Whether this worker has reported a failed attempt since its last success."""

    async def send(self, job_id: str, token: Revision, report: Report) -> Job:
        """Send a report, and retry it through outages while its claim is valid. Raises the last error."""
        kv, own = self.table.kv, self.starter.open_claims.get((job_id, token))
        if own is not None:
            return await while_valid(kv, own.lease, f"report on job {job_id}", report)
        # Another object or process has the lease, so its remaining time is not known here.
        return await through_outages(kv, Deadline(self._ttl), f"the report on job {job_id}", as_one_write(report))

    def progress(
        self, job_id: str, token: Revision, progress: object, link: object, timeout: float | None = None
    ) -> Report:
        """`timeout` is that of each request."""
        return lambda: self._write_progress(job_id, token, as_text(progress), as_text(link), timeout)

    def success(
        self, job_id: str, token: Revision, result: object, known: Known = _UNKNOWN, *, frees_slot: bool = False
    ) -> Report:
        """`frees_slot` says that the job's handler has returned, so that the same request can claim the next job."""
        text, is_converted = result_text(job_id, result)

        def succeeded(attempt: Attempt, who: str) -> Job:
            return attempt.job.partly_completed(text) if attempt.unfinished > 1 else attempt.job.succeeded(who, text)

        end = self._end(job_id, token, succeeded, known, frees_slot)

        async def report() -> Job:
            try:
                job = await end()
            except InvalidRequest as error:  # also ValueTooLarge: the cluster can have a lower limit
                # Only the write shows whether a value fits beside the payload. A handler may return one that nobody
                # reads, whereas a text that is passed to `complete` is meant to be stored.
                if is_converted or frees_slot:
                    shown = not_stored(job_id, TOO_LARGE)
                    return await self.send(
                        job_id, token, self.success(job_id, token, shown, Known(None, known.batcher))
                    )
                await self.send(
                    job_id, token, self.failure(job_id, token, error.message, False, Known(None, known.batcher))
                )
                raise
            if job.attempt > 1:
                await self._workers.failures.on_success(job)
            if self.starter.has_failures or self._has_failed:
                with suppress(RaftKVError):  # the job has succeeded anyway, and the next success tries again
                    await self._workers.forget_failures(self.starter.worker)
                    self.starter.has_failures = self._has_failed = False
            return job

        return report

    def failure(
        self,
        job_id: str,
        token: Revision,
        error: object,
        retry: bool,
        known: Known = _UNKNOWN,
        mark: str = "",
    ) -> Report:
        text = as_text(error) or "failed"

        def failed(attempt: Attempt, who: str) -> Job:
            if not retry:
                return attempt.job.failed(who, text)
            # A worker that stops closes its connections, so the job's other workers often fail before it has exited.
            return (
                attempt.job.interrupted(who)
                if attempt.is_stopping
                else attempt.job.given_up(who, text, [machine_of(who)])
            )

        return self._end(job_id, token, failed, known, is_failure=retry, mark=mark)

    def give_back(
        self,
        job_id: str,
        token: Revision,
        delay: float,
        known: Known = _UNKNOWN,
        why: str = "",
        mark: str = "",
    ) -> Report:
        def given_back(attempt: Attempt, who: str) -> Job:
            return attempt.job.given_back(who, delay, why)

        return self._end(job_id, token, given_back, known, mark=mark)

    async def _write_progress(
        self, job_id: str, token: Revision, progress: str, link: str, timeout: float | None
    ) -> Job:
        """Renew the claim's lease. With a progress text or a link, also renew the progress limit and store them."""
        table = self.table
        while True:
            attempt = await table.read_attempt(job_id, token, timeout)
            job = attempt.job
            leases = [attempt.claim.lease]
            if progress or link:
                leases += [timer.lease for timer in attempt.timers if timer.key == table.progress_key(job_id)]
            try:
                for lease in leases:
                    await table.kv.lease_keep_alive_once(lease, timeout=timeout)
            except LeaseNotFound:
                continue  # the claim is lost, which the next read reports
            if not progress and not link:
                return job
            text_max = TEXT_BYTES_MAX
            changed = replaced(
                job,
                progress=shortened(progress, text_max) or job.progress,
                link=shortened(link, text_max) or job.link,
            )
            try:
                change = Change(job, changed, [is_claim(attempt.claim)])
                (written,) = (await table.write_batch([change], timeout=timeout)).jobs
            except NoSpace as error:
                # Do not wait for space. Leases are still renewed in a full cluster, so that wait could block the work
                # forever.
                warn("the progress of job %s was not stored: %s", job_id, error.message)
                return job
            if written is not None:
                return written

    def _end(
        self,
        job_id: str,
        token: Revision,
        change: Callable[[Attempt, str], Job],
        known: Known,
        frees_slot: bool = False,
        *,
        is_failure: bool = False,
        mark: str = "",
    ) -> Report:
        """Build the report that releases a claim.

        `change` computes the new job from the attempt and the worker's name. `is_failure` says that the report
        counts for the failures in a row of this worker's machine. `mark` is that of a `Verdict`.
        """
        unanswered: list[Job] = []
        # All tries use the same end time, so that neither the history nor the usage counts an outage as work.
        open_claims = self.starter.open_claims
        own = open_claims.get((job_id, token))
        ended_at = time() if own is None or own.ended_at is None else own.ended_at
        began, batcher = known
        measurement = None if own is None else own.measurement

        async def report() -> Job:
            nonlocal began
            written = None
            while written is None:
                attempt, began = began, None
                is_first = attempt is not None
                try:
                    attempt = attempt or await self.table.read_attempt(job_id, token)
                except (FencingTokenStale, JobNotFound):
                    written = await self._find_written(job_id, unanswered)
                    if written is not None:
                        await self.table.notify_after_lost_answer(job_id)
                        break
                    # The claim is lost, so the report is refused. But the work has finished, and the next attempt may
                    # start.
                    await confirm_end(self.table, job_id, token)
                    open_claims.pop((job_id, token), None)
                    raise
                changed = change(_with_unsent_text(attempt, own), attempt.claim.value.decode(errors="replace"))
                if mark:
                    changed = marked(changed, mark)
                if changed.state != RUNNING:
                    backdate(changed, ended_at)
                if batcher is not None and changed.state != SUCCEEDED:
                    batcher.forget()  # the job may be the next one again, or this machine may be set aside
                also: list[Operation] = []
                if is_failure and own is not None and not attempt.is_stopping:
                    key = self.table.failing_key(machine_of(self.starter.worker))
                    also, self._has_failed = [Put(key, b"", lease=attempt.claim.lease)], True
                if measurement is not None:
                    changed = measurement.noted_in(changed)
                    also += measurement.record(self.table.prefix, changed)
                unanswered.append(changed)
                try:
                    written = await self._write_end(attempt, changed, also, batcher if is_first else None, frees_slot)
                except RaftKVError as error:
                    if not error.may_have_happened:
                        unanswered.pop()
                    raise
                unanswered.pop()
                if own is None and written is not None:
                    await revoke_if_detached(self.table, job_id, attempt.claim)
            open_claims.pop((job_id, token), None)
            if own is not None:
                await self.on_measurement_stored(own)
            return written

        return report

    async def on_measurement_stored(self, own: ClaimState) -> None:
        """Forget a claim's measurement, so that no later write counts it again, and fold the sums if that is due."""
        measurement, own.measurement = own.measurement, None
        if measurement is not None and measurement.is_fold_due:
            await usage.fold(self.table.kv, self.table.prefix, MEASURED_TABLES)

    async def _write_end(
        self, attempt: Attempt, changed: Job, also: list[Operation], batcher: Batcher | None, frees_slot: bool
    ) -> Job | None:
        """Write the final report of a claim. Returns None if the write has to be tried again."""
        table = self.table
        job, claim, unfinished, timers, _ = attempt
        conditions = [is_claim(claim), *(exists(timer.key) for timer in timers)]
        also = [*also, Delete(table.at_work_key(job.id, claim.key))]
        if changed.state == RUNNING:
            left = Put(table.running_key(job.id), pack_running_entry(unfinished - 1, job.run_limit))
            also += [Delete(claim.key), left]
        if batcher is not None and changed.state == SUCCEEDED and is_plain(changed):
            end = Change(job, changed, conditions, also, [claim], ends_claim=True, unless_needed=True)
            return await batcher.report(end, frees_slot=frees_slot)
        claims = [claim] if job.workers == 1 else None
        try:
            return await table.write(job, changed, *conditions, also=also, claims=claims, ends_claim=True)
        except (ValueTooLarge, RequestTooLarge):  # the cluster can have a lower limit than this client knows
            if changed.result != job.result:
                raise
            error = shortened(changed.error, BRIEF_BYTES_MAX)
            brief = replaced(changed, history=cut_history(changed.history, 1), progress="", error=error, logs=[])
            return await table.write(job, brief, *conditions, also=also, claims=claims, ends_claim=True)

    async def _find_written(self, job_id: str, unanswered: list[Job]) -> Job | None:
        """Return the job if one of the `unanswered` writes was applied, which explains the missing claim.

        Otherwise None.
        """
        if not unanswered:
            return None
        job = await self.table.find(job_id)
        if job is None:
            return unanswered[-1]  # only a job that has finished is removed, so nothing is left to report
        for changed in unanswered:
            since = entries_from(job.history, changed.history[-1])  # it has the worker, time and attempt
            # A worker that completes only its own part adds no history entry. But if its claim had been deleted in any
            # other way, the attempt would have finished. The attempt's number does not show that, because a job that is
            # given back gets the same number again.
            is_same_attempt = all(line["state"] in (RUNNING, SUCCEEDED) for line in since)
            if since and (changed.state != RUNNING or is_same_attempt):
                return job
        return None


def _with_unsent_text(attempt: Attempt, own: ClaimState | None) -> Attempt:
    text = None if own is None else own.unsent_text
    return attempt._replace(job=replaced(attempt.job, progress=shortened(text, TEXT_BYTES_MAX))) if text else attempt
