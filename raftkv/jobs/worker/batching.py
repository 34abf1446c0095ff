"""Batches the requests of a call of `work` that has several slots.

One transaction reports the jobs that have succeeded, claims jobs for all free slots, and reads the next jobs
(read_ahead.py). Only one such request is in flight at a time. Nothing waits for a batch to fill: the work that
accumulates during one request forms the next batch. Each job has its own conditions within the transaction. If a job
has changed or the cluster refuses the request, waiting.py and reporting.py repeat the work job by job. They handle all
special cases.
"""

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Callable, Final, Protocol, Sequence

from raftkv.client.process.clock import time
from raftkv.client.recipes.base.adapter import LeaseHandle, is_blocking
from raftkv.client.recipes.base.block import free_eventually
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.client.recipes.base.runtime import ASYNCIO
from raftkv.client.results import KeyValue, RangeResult
from raftkv.common.units import Revision
from raftkv.errors import InvalidRequest, NoSpace, OutcomeUnknown, RaftKVError
from raftkv.jobs.model.job import Job
from raftkv.jobs.storage.table import Change, JobTable, Written
from raftkv.jobs.worker.read_ahead import Partition, ReadAhead
from raftkv.jobs.worker.starting import JobStarter, StartedJob

if TYPE_CHECKING:
    import asyncio

BATCH_SLOTS_MAX: Final = 32
"""The largest batch whose reports, claims and document reads fit into the 128 operations of one transaction."""


class Slots(Protocol):
    """The slots of a call of `work` (work_loop.py). A slot is free, reserved for a claim, or has a job."""

    concurrency: int

    @property
    def free(self) -> int:
        """The number of free slots. It is negative while a job that has finished and its successor are both counted."""

    @property
    def is_idle(self) -> bool:
        """Whether no job runs."""

    def reserve(self, wanted: int, lent: int) -> int:
        """Reserve up to `wanted` slots, and return how many were reserved.

        Besides the free slots, `lent` more may be used. The caller has reserved those already, or their jobs are about
        to finish.
        """

    def release(self, count: int) -> None:
        """Release the reservation of `count` slots."""

    def run(self, started: StartedJob) -> bool:
        """Start the handler in a reserved slot.

        Returns False if the call has stopped. The caller must then give the job back.
        """

    def on_next_job(self, *, starts_in_batch: bool, is_shared: bool) -> None:
        """Tell the slots what kind of job is next in the queue. `is_shared` means that it needs several workers."""


@dataclass(eq=False, slots=True)
class _Part:
    """What one task or thread contributes to the next batch, and the outcome for that task or thread."""

    end: Change | None
    """The change that reports the outcome of a job. None if the caller only asks for new jobs."""
    lends_slot: bool
    is_done: bool = False
    written: Job | None = None
    has_claimed: bool = False
    """Whether the batch that included this part has started a job."""
    error: RaftKVError | None = None


class Batcher:
    """Collects and sends the batches of one call of `work`."""

    def __init__(self, table: JobTable, starter: JobStarter, slots: Slots, is_stopped: Callable[[], bool]) -> None:
        self._table = table
        self._starter = starter
        self._slots = slots
        self._is_stopped = is_stopped
        self._size = min(slots.concurrency, BATCH_SLOTS_MAX)
        self._partition = Partition()
        self._ahead: ReadAhead | None = None
        self._waiting: list[_Part] = []
        self._condition = threading.Condition()
        self._is_sending = False
        self.task: asyncio.Task[None] | None = None
        """With asyncio, the task that sends the latest batch. Cancelling one of the waiters does not cancel it."""
        self._sent: asyncio.Event | None = None

    def read_ahead(self, lease: LeaseHandle, queued: Sequence[KeyValue], revision: Revision) -> None:
        """Claim in batches from now on, beginning with these entries of the queue."""
        if self._ahead is None:
            self._ahead = ReadAhead(self._table, lease, self._partition, queued, revision)

    def forget(self) -> None:
        """Discard the jobs that were read ahead. Batches claim nothing until the queue has been read again."""
        self._ahead = None

    async def claim(self) -> bool:
        """Start jobs in the caller's reserved slot and in all free slots.

        Returns False if the caller has to read the queue first.
        """
        while self._ahead is not None:
            # If no slot was free, the batch has claimed nothing, and the caller has to wait for a job to finish.
            if (await self._join(_Part(None, lends_slot=True))).has_claimed or self._slots.free < 0:
                return True
        return False

    async def report(self, end: Change, *, frees_slot: bool) -> Job | None:
        """Write the outcome of a job in the next batch.

        Returns the changed job, or None if the change was not made. With `frees_slot`, the same batch claims the next
        job for the slot.
        """
        return (await self._join(_Part(end, frees_slot))).written

    async def _join(self, part: _Part) -> _Part:
        """Wait until a batch has included `part`. Raises the batch's error if a repetition may succeed."""
        with self._condition:
            self._waiting.append(part)
        try:
            while not part.is_done:
                await (self._send_in_thread(part) if is_blocking(self._table.kv) else self._send_in_task())
        except BaseException:
            with self._condition:
                if part in self._waiting:
                    self._waiting.remove(part)
            raise
        if part.error is not None:
            raise part.error
        return part

    async def _send_in_task(self) -> None:
        # The task starts in the next iteration of the event loop, so it includes all handlers that finish in this
        # iteration.
        if self.task is None or self.task.done():
            self.task = started = ASYNCIO.spawn(self._send(), "raftkv-batch")
            self._sent = _event_at_end(started)
        task = self.task
        assert task is not None and self._sent is not None, "it was just started"
        await self._sent.wait()
        if not task.cancelled():
            task.result()

    async def _send_in_thread(self, part: _Part) -> None:
        """Wait for the batch in flight. If it did not include `part`, send the next batch for all waiting threads."""
        with self._condition:
            self._condition.wait_for(lambda: part.is_done or not self._is_sending)
            if part.is_done:
                return
            self._is_sending = True
        try:
            await self._send()
        finally:
            with self._condition:
                self._is_sending = False
                self._condition.notify_all()

    async def _send(self) -> None:
        """Send the waiting parts as one batch, and mark each part as done, with its result or its error."""
        with self._condition:
            parts, self._waiting = self._waiting[: self._size], self._waiting[self._size :]
        try:
            while parts and not await self._exchange(parts):
                pass
        except RaftKVError as error:
            self.forget()
            # A refusal may concern only one job, and a full cluster still accepts reports. After such errors the parts
            # get no error, so that each caller tries again with a request of its own.
            if error.may_have_happened or (is_temporary(error) and not isinstance(error, NoSpace)):
                for part in parts:
                    part.error = error
            elif isinstance(error, InvalidRequest):  # the cluster has lower limits than this client knows
                self._size = max(self._size // 2, 1)
        except BaseException:
            for part in parts:
                part.error = OutcomeUnknown("the request of the worker was interrupted")
            raise
        finally:
            for part in parts:
                part.is_done = True

    async def _exchange(self, parts: Sequence[_Part]) -> bool:
        """Send one transaction.

        Returns False if it changed nothing, because the queue is paused, the machine is drained, or a more urgent job
        was queued.
        """
        ends = [part.end for part in parts if part.end is not None]
        if (ahead := self._ahead) is not None and not ahead.has_ended:
            await ahead.read_entries(self._size)
        if self._ahead is not None and (self._ahead.has_ended or self._is_stopped()):
            self.forget()
        if self._ahead is not None:
            return await self._report_and_claim(parts, ends, self._ahead)
        if ends:
            _assign_results(parts, await self._table.write_batch(ends))
        return True

    async def _report_and_claim(self, parts: Sequence[_Part], ends: Sequence[Change], ahead: ReadAhead) -> bool:
        """Send a transaction that also claims jobs and reads ahead. The result is that of `_exchange`.

        Every claim that may have been made gets a handler or is given back, also after an error or a cancellation.
        """
        reserved = self._slots.reserve(min(ahead.ready, self._size), lent=sum(part.lends_slot for part in parts))
        unused: dict[bytes, tuple[str, Revision]] = {}
        """The claims that may exist but have no handler, by key.

        Each value has the job's id, and the revision of the job on which an unanswered write may still make the claim
        (0: none).
        """
        try:
            # Since these jobs were read, the worker may have claimed one outside a batch, and may report it in this
            # one.
            ending = {end.new.id for end in ends}
            jobs = [job for job in ahead.take(reserved) if job.id not in ending]
            claims = [self._starter.claim_of(job, ahead.lease) for job in jobs]
            unused = {key: (job.id, job.revision) for job, (_, key) in zip(jobs, claims, strict=True)}
            try:
                written = await self._table.write_batch(
                    [*ends, *(change for change, _ in claims)],
                    *((*ahead.conditions, self._starter.is_not_drained) if claims else ()),
                    also=ahead.reads(self._size),
                )
            except RaftKVError as error:
                if not error.may_have_happened:
                    unused = {}
                raise
            begun = {key: job for job, (_, key) in zip(written.jobs[len(ends) :], claims, strict=True) if job}
            unused = {key: (job.id, 0) for key, job in begun.items()}
            if not written.succeeded:
                self.forget()
                return False
            _assign_results(parts, written)

            if ahead.lease.valid_for > 0:  # the lease may have expired before the answer arrived
                for key, job in begun.items():
                    if self._slots.run(self._starter.started(job, key, ahead.lease)):
                        del unused[key]
            for part in parts:
                part.has_claimed = len(unused) < len(begun)

            if claims:
                ahead.on_batch(jobs, begun.values())
            ahead.on_answers([each for each in written.answers if isinstance(each, RangeResult)], written.revision)
            if ahead.has_ended:
                self.forget()
            return True
        finally:
            try:
                if unused:
                    now = time()
                    await free_eventually(
                        self._table.kv, ahead.lease, "give back jobs", lambda: self._withdraw(unused, now)
                    )
            finally:
                self._slots.release(reserved)

    async def _withdraw(self, unused: dict[bytes, tuple[str, Revision]], ended_at: float) -> None:
        for key, (job_id, pending_at) in list(unused.items()):
            await self._starter.withdraw(job_id, key, pending_at, ended_at)
            del unused[key]  # so that a retry continues with the next claim


def _event_at_end(task: "asyncio.Task[None]") -> "asyncio.Event":
    """Return an event that is set when the task finishes.

    With many waiters, one shared event is cheaper than an `asyncio.wait` in each waiter.
    """
    import asyncio

    event = asyncio.Event()
    task.add_done_callback(lambda _: event.set())
    return event


def _assign_results(parts: Sequence[_Part], written: Written) -> None:
    reporting = [part for part in parts if part.end is not None]
    for part, job in zip(reporting, written.jobs, strict=False):  # the remaining results belong to the claims
        part.written = job
