"""Counts jobs by state, and waits until all jobs with some labels have finished.

The wait reads the jobs once and then follows their changes, so it knows how a job has finished even after its removal.
Of the jobs that had expired before, it counts those without success (storage/expired.py).
Once one of them has dependencies, it also tracks which jobs of the whole queue wait for others and which have finished
without success. From that it can tell, without reading them again, when the remaining jobs are blocked.
"""

import re
from collections import Counter
from dataclasses import asdict, dataclass
from typing import Callable, Final, Mapping, NamedTuple

from raftkv.client.recipes.base.outages import pause_or_raise
from raftkv.client.recipes.base.paging import page
from raftkv.client.recipes.base.waiting import Deadline, revisions_until
from raftkv.client.results import KeyValue
from raftkv.common.units import Revision
from raftkv.errors import Compacted, JobNotFound, NotAcquired, RaftKVError
from raftkv.jobs.model.job import (
    ENDED,
    QUEUED,
    RETRYABLE,
    RUNNING,
    SUBMITTED,
    Job,
    as_id,
    is_excluded,
)
from raftkv.jobs.model.label_entries import is_label_entry
from raftkv.jobs.storage import expired, label_waits
from raftkv.jobs.storage.keys import DOCUMENT_TABLE
from raftkv.jobs.storage.label_waits import LabelWait
from raftkv.jobs.storage.search import hints_for, search
from raftkv.jobs.storage.table import JobTable
from raftkv.wire.hints import Hints, may_match

UNKNOWN: Final = "unknown"
# Matches the end of a document whose job neither waits for others nor has finished without success, and so blocks no
# job. The keys of a document are sorted, so only `workers` follows `state`.
_BLOCKS_NO_JOB: Final = re.compile(rb'"state": "(?:queued|running|succeeded)", "workers": \d+}\Z')


@dataclass(frozen=True)
class JobSummary:
    """How many jobs are in each state. Recurring jobs are not counted, but their runs are.

    Attributes:
        submitted: Jobs that are on hold, or wait for a time or for other jobs. Blocked jobs are not included.
        queued: Jobs that wait for a worker.
        running: Jobs that are running.
        succeeded: Jobs that have succeeded.
        failed: Jobs that have failed.
        timed_out: Jobs that have finished because they exceeded their run limit.
        cancelled: Jobs that were cancelled.
        blocked: Jobs that cannot start, because a job that they need has finished without success.
        unknown: Jobs that were removed before `wait_all` could see how they had finished, as during an outage.
        removed: How many of the failed, timed-out and cancelled jobs no longer exist, as after `keep_failed`. They
            cannot be retried, but submitting them again with the same ids runs them.
    """

    submitted: int = 0
    queued: int = 0
    running: int = 0
    succeeded: int = 0
    failed: int = 0
    timed_out: int = 0
    cancelled: int = 0
    blocked: int = 0
    unknown: int = 0
    removed: int = 0

    @property
    def total(self) -> int:
        """The number of all jobs."""
        return self.submitted + self.queued + self.running + self.blocked + self.ended

    @property
    def ended(self) -> int:
        """The number of jobs that have finished, with or without success."""
        return self.succeeded + self.failed + self.timed_out + self.cancelled + self.unknown

    @property
    def has_succeeded(self) -> bool:
        """Whether there are jobs, and all have succeeded."""
        return 0 < self.total == self.succeeded


class _Waiting(NamedTuple):
    """The dependencies of a waiting job. The job's document is not kept, because it can be large."""

    awaited: frozenset[str]
    needs: frozenset[str]
    by_label: list[LabelWait]


class Progress:
    """Tracks the states of the jobs that `is_chosen` selects in a queue."""

    def __init__(
        self, table: JobTable, is_chosen: Callable[[Job], bool], hints: Hints, *, counts_expired: bool = False
    ) -> None:
        """`hints` match the document of every chosen job, so that most other documents need not be read."""
        self._table = table
        self._documents = table.prefix + DOCUMENT_TABLE
        self._is_chosen = is_chosen
        self._hints = hints
        self._counts_expired = counts_expired
        self._oldest = expired.Oldest()
        self._removed: set[str] = set()
        """The chosen jobs that have finished without success, and no longer exist."""
        self._needs_others = False
        """Whether a chosen job has waited for dependencies. Until then, the other jobs cannot block one."""
        self._knows_others = not hints
        self._chosen: dict[str, str] = {}
        """The state of each chosen job, by id."""
        self._counts: Counter[str] = Counter()
        self._waiting: dict[str, _Waiting] = {}
        self._unsuccessful: dict[str, str] = {}
        """The state of each job that finished without success, by id. Like `_waiting`, it also has other jobs."""
        # A cache of the job ids that each wait for labels stands for.
        self._awaited: dict[LabelWait, frozenset[str]] = {}
        self.causes: dict[str, tuple[str, str]] = {}
        """For each blocked job, the id and the state of the dependency whose failure blocks it."""
        self._may_start: dict[str, None] = {}
        """An ordered set of the chosen jobs that are submitted and not known to be blocked."""
        self._has_changed = True
        """Whether a job may have become blocked since the last check."""

    def summary(self, blocked: int = 0) -> JobSummary:
        counts = {**self._counts, SUBMITTED: self._counts[SUBMITTED] - blocked}
        return JobSummary(**counts, blocked=blocked, removed=len(self._removed))

    async def read(self) -> Revision:
        """Read the jobs, and return the revision. Raises Compacted."""
        kv, gone = self._table.kv, {*self._chosen, *self._waiting, *self._unsuccessful}
        revision = (await kv.txn().then(page(self._documents, limit=1, keys_only=True)).commit()).revision
        async for documents in search(self._table, [] if self._knows_others else self._hints, revision):
            gone -= {self._note(document) for document in documents}
        for job_id in gone:
            self._note_removal(job_id)
        if self._counts_expired:
            await self._read_expired(revision)
        await self._read_others(revision)
        return revision

    async def _read_expired(self, revision: Revision) -> None:
        """Count the chosen jobs that have expired without success. Raises Compacted."""
        for job in await expired.counted(self._table, self._hints, self._is_chosen, self._oldest, revision):
            if self._chosen.get(job.id, UNKNOWN) == UNKNOWN:
                self._set_state(job.id, job.state)
                self._removed.add(job.id)

    async def _read_others(self, revision: Revision) -> None:
        """Read the rest of the queue, if it has begun to matter. Raises Compacted."""
        if self._needs_others and not self._knows_others:
            async for documents in search(self._table, [], revision):
                for document in documents:
                    self._note(document)
            self._knows_others = True

    async def count_blocked(self) -> int:
        """How many of the chosen jobs can never start."""
        free: set[str] = set()
        submitted = [job_id for job_id, state in self._chosen.items() if state == SUBMITTED]
        return sum([await self._is_blocked(job_id, free) for job_id in submitted])

    async def wait(self, on_change: Callable[[], None], deadline: Deadline) -> bool:
        """Wait through outages until every chosen job has finished or is blocked. Returns False at the deadline."""
        kv = self._table.kv
        seen: Revision = 0
        while True:
            try:
                # A watch is also silent during an outage, so only a read can show that jobs have not finished.
                if not seen or deadline.has_passed:
                    seen = await self.read()
                await self._read_others(seen)  # An outage may have interrupted that.
                if await self._is_over():
                    return True
                on_change()
                if deadline.has_passed:
                    return False
                async with kv.watch(prefix=self._documents, start_revision=seen + 1) as watch:
                    async for events in revisions_until(watch, deadline):
                        for event in events:
                            self._note(event.kv)
                            seen = event.revision  # a watch delivers a revision in full or not at all
                        await self._read_others(seen)
                        if await self._is_over():
                            return True
                        on_change()
            except Compacted:
                seen = 0
            except RaftKVError as error:
                await pause_or_raise(kv, deadline, "the end of jobs", error)

    def _note(self, document: KeyValue) -> str:
        """Update the state from a job's document, which is empty if the job was removed. Returns the job's id."""
        job_id = as_id(document.key[len(self._documents) :])
        if (
            not may_match(document.value, self._hints)
            and job_id not in self._chosen
            and _BLOCKS_NO_JOB.search(document.value[-80:])
        ):
            self._forget(job_id)
            return job_id
        job = self._table.job_of(document)
        if job is None:
            self._note_removal(job_id)
            return job_id
        self._forget(job_id)
        if job.state in RETRYABLE:
            self._unsuccessful[job_id], self._has_changed = job.state, True
        elif job.waits_for:
            by_label = [label_waits.wait_of(job, each) for each in job.waits_for if is_label_entry(each)]
            awaited = frozenset(job.waits_for)
            self._waiting[job_id] = _Waiting(awaited, awaited.intersection(job.needs), by_label)
            self._has_changed = True
        if self._is_chosen(job):
            self._set_state(job_id, job.state)
            self._removed.discard(job_id)
            self._oldest.add(job, document)
            self._needs_others |= job_id in self._waiting
        else:
            self._note_gone(job_id)  # a chosen job may have been removed, and its id reused by this one
        return job_id

    def _note_removal(self, job_id: str) -> None:
        self._forget(job_id)
        self._note_gone(job_id)

    def _note_gone(self, job_id: str) -> None:
        """Handle a job that is gone. If it was chosen and its outcome was not seen, count it as unknown."""
        if job_id in self._chosen and self._chosen[job_id] not in ENDED:
            self._set_state(job_id, UNKNOWN)
        elif self._chosen.get(job_id) in RETRYABLE:
            self._removed.add(job_id)

    def _set_state(self, job_id: str, state: str) -> None:
        if job_id in self._chosen:
            self._counts[self._chosen[job_id]] -= 1
        self._chosen[job_id] = state
        self._counts[state] += 1
        self._has_changed = True
        if state == SUBMITTED:
            self._may_start[job_id] = None
        else:
            self._may_start.pop(job_id, None)

    def _forget(self, job_id: str) -> None:
        """Drop what is known about a job's dependencies and its failure, because the job has changed."""
        self._waiting.pop(job_id, None)
        was_unsuccessful = self._unsuccessful.pop(job_id, None) is not None
        # Jobs may no longer be blocked, as after a retry.
        if self.causes and (was_unsuccessful or job_id in self.causes):
            self._forget_causes()

    def _forget_causes(self) -> None:
        self._may_start.update((job_id, None) for job_id in self.causes if self._chosen.get(job_id) == SUBMITTED)
        self.causes.clear()
        self._has_changed = True

    async def _is_over(self) -> bool:
        """Whether every chosen job has finished or is blocked."""
        if self._counts[QUEUED] or self._counts[RUNNING]:
            return False
        if not self._counts[SUBMITTED]:
            return True
        if not (self._has_changed and self._unsuccessful):
            return False
        is_over = await self._are_all_blocked()
        # The cached ids of the waits for labels may be outdated, so confirm the result with fresh ones.
        if is_over and self._awaited:
            self._awaited.clear()
            self._forget_causes()
            is_over = await self._are_all_blocked()
        self._has_changed = False
        return is_over

    async def _are_all_blocked(self) -> bool:
        """Stops at the first job that can still start. A job that is found blocked is not checked again."""
        while self._may_start:
            job_id = next(iter(self._may_start))
            if not await self._is_blocked(job_id, set()):
                return False
            del self._may_start[job_id]
        return True

    async def _is_blocked(self, job_id: str, free: set[str]) -> bool:
        """Whether the job needs a job that has finished without success, or waits for a job that is blocked.

        `free` collects the jobs that are known not to be blocked. The depth-first search uses a stack, because a chain
        of dependencies can be too long for recursion.
        """
        stack, opened = [job_id], set()
        while stack:
            each = stack[-1]
            if each in self.causes or each in free or each not in self._waiting:
                stack.pop()
                continue
            awaited, needs = await self._dependencies(self._waiting[each])
            if failed := self._unsuccessful.keys() & needs:
                self.causes[each] = min(failed), self._unsuccessful[min(failed)]
            elif each not in opened:
                # First visit: check the dependencies, then return to this job.
                opened.add(each)
                stack += (self._waiting.keys() & awaited) - opened
            elif blocked := self.causes.keys() & awaited:
                self.causes[each] = self.causes[min(blocked)]
            else:
                free.add(each)
        return job_id in self.causes

    async def _dependencies(self, waiting: _Waiting) -> tuple[frozenset[str], frozenset[str]]:
        """Return the ids of all jobs that a job waits for, and the ids of those among them that have to succeed."""
        awaited, needs = waiting.awaited, waiting.needs
        for wait in waiting.by_label:
            if wait not in self._awaited:
                self._awaited[wait] = frozenset(await label_waits.awaited_ids(self._table, wait))
            awaited |= self._awaited[wait]
            if wait.needs_success:
                needs |= self._awaited[wait]
        return awaited, needs


def _progress_of(table: JobTable, labels: Mapping[str, str], owner: str | None = None) -> Progress:
    def is_chosen(job: Job) -> bool:
        return not job.is_recurring and not is_excluded(job, None, labels, owner)

    return Progress(table, is_chosen, hints_for(labels, owner), counts_expired=bool(labels))


async def summarize(table: JobTable, labels: Mapping[str, str], owner: str | None) -> JobSummary:
    """Implements `AsyncJobs.summary`."""
    progress = _progress_of(table, labels, owner)
    while True:
        try:
            await progress.read()
        except Compacted:
            progress = _progress_of(table, labels, owner)
        else:
            return progress.summary(await progress.count_blocked())


async def wait_for_all(
    table: JobTable, labels: Mapping[str, str], on_progress: Callable[[JobSummary], object] | None, deadline: Deadline
) -> JobSummary:
    """Implements `AsyncJobs.wait_all`."""
    progress, last = _progress_of(table, labels), JobSummary()

    def report(blocked: int = 0) -> None:
        nonlocal last
        if on_progress is not None and (summary := progress.summary(blocked)) != last:
            last = summary
            on_progress(summary)

    if not await progress.wait(report, deadline):
        now = progress.summary(await progress.count_blocked())
        text = f"{now.total - now.ended} of {now.total} jobs have not finished after {deadline.timeout_s:g} s"
        raise NotAcquired(text, details=asdict(now))
    # When the wait is over, every job that is still submitted is blocked.
    blocked = progress.summary().submitted
    if not progress.summary().total:
        raise no_job_has(labels)
    report(blocked)
    return progress.summary(blocked)


def no_job_has(labels: Mapping[str, str]) -> JobNotFound:
    names = ",".join(f"{name}={text}" for name, text in labels.items())
    return JobNotFound(
        f"no job of this queue has the labels {names}: check the queue and the labels, and whether the jobs are kept"
    )
