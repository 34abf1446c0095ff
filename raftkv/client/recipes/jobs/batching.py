"""The requests of one call of `work` with several slots: one transaction reports the jobs that have succeeded, claims
jobs for all free slots, and reads the next ones (read_ahead.py).

One such request is under way at a time. Nothing waits for a batch to fill: what has come up during one request is the
next one. Each job has its own conditions in it. Whatever a batch has not done, because a job has changed or the cluster
has refused the request, is done for each job alone by claiming.py and reporting.py, which handle every special case.
"""

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Callable, Final, NamedTuple, Protocol, Sequence

from raftkv.client.process.clock import time
from raftkv.client.recipes.base.adapter import LeaseHandle, is_blocking, start
from raftkv.client.recipes.base.block import free_eventually
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.client.recipes.jobs.model import Job
from raftkv.client.recipes.jobs.read_ahead import Partition, ReadAhead
from raftkv.client.recipes.jobs.table import Attempt, Change, JobTable, Written
from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.sansio.txn import Compare
from raftkv.common.units import Revision
from raftkv.errors import InvalidRequest, NoSpace, OutcomeUnknown, RaftKVError

if TYPE_CHECKING:
    import asyncio

BATCH_SLOTS_MAX: Final = 32
"""So many reports, claims and reads of documents fit into the 128 operations of one transaction together."""


class StartedJob(NamedTuple):
    """A job that has started with a claim of this worker."""

    attempt: Attempt
    rank: int
    """The number of this worker among the job's workers, from 0."""
    lease: LeaseHandle


class Slots(Protocol):
    """The slots of a call of `work` (work_loop.py). A slot is free, reserved for a claim, or has a job."""

    concurrency: int

    @property
    def free(self) -> int:
        """Negative while a job that has ended and its successor both count."""

    @property
    def is_idle(self) -> bool:
        """Whether no job runs."""

    def reserve(self, wanted: int, lent: int) -> int:
        """Reserve up to `wanted` slots: free ones, and `lent` ones that are about to be. Returns how many."""

    def release(self, count: int) -> None:
        """End the reservation of so many slots."""

    def run(self, started: StartedJob) -> bool:
        """Start the handler in a reserved slot. False if the call has stopped: then the caller gives the job back."""

    def on_next_job(self, *, starts_in_batch: bool, is_shared: bool) -> None:
        """The kind of job that the queue has now. `is_shared`: it is for several workers."""


class Claims(Protocol):
    """What a batch needs of JobClaimer."""

    is_not_drained: Compare

    def claim_of(self, job: Job, lease: LeaseHandle) -> tuple[Change, bytes]: ...

    def started_alone(self, job: Job, key: bytes, lease: LeaseHandle) -> StartedJob: ...

    async def withdraw(self, job_id: str, key: bytes, pending_at: Revision = 0, ended_at: float = 0.0) -> None: ...


@dataclass(eq=False, slots=True)
class _Part:
    """What one task or thread wants of the next batch, and what has come of it."""

    end: Change | None
    """The report. None: it only asks for jobs."""
    lends_slot: bool
    is_done: bool = False
    written: Job | None = None
    has_claimed: bool = False
    """Whether its batch has started a job."""
    error: RaftKVError | None = None


class Batcher:
    """The batches of one call of `work`."""

    def __init__(self, table: JobTable, claims: Claims, slots: Slots, is_stopped: Callable[[], bool]) -> None:
        self._table = table
        self._claims = claims
        self._slots = slots
        self._is_stopped = is_stopped
        self._size = min(slots.concurrency, BATCH_SLOTS_MAX)
        self._partition = Partition()
        self._ahead: ReadAhead | None = None
        self._waiting: list[_Part] = []
        self._turn = threading.Condition()
        self._is_sending = False
        self.task: asyncio.Task[None] | None = None
        """With asyncio, the task of the latest request. The cancellation of one waiter does not end it."""
        self._sent: asyncio.Event | None = None

    def read_ahead(self, lease: LeaseHandle, queued: Sequence[KeyValue], revision: Revision) -> None:
        """Claim in batches from now on, beginning with these entries of the queue."""
        if self._ahead is None:
            self._ahead = ReadAhead(self._table, lease, self._partition, queued, revision)

    def forget(self) -> None:
        """Claim nothing more until the queue was read again."""
        self._ahead = None

    async def claim(self) -> bool:
        """Start jobs in the caller's reserved slot and in all free ones. False if the queue has to be read."""
        while self._ahead is not None:
            # Without a free slot the batch has claimed nothing, and the caller has to wait for the end of a job.
            if (await self._join(_Part(None, lends_slot=True))).has_claimed or self._slots.free < 0:
                return True
        return False

    async def report(self, end: Change, *, frees_slot: bool) -> Job | None:
        """The job after this change; None if it was not made. With `frees_slot`, the next job is claimed with it."""
        return (await self._join(_Part(end, frees_slot))).written

    async def _join(self, part: _Part) -> _Part:
        """Wait until a batch has included it. Raises the error of a batch that may succeed when it is repeated."""
        with self._turn:
            self._waiting.append(part)
        try:
            while not part.is_done:
                await (self._send_in_thread(part) if is_blocking(self._table.kv) else self._send_in_task())
        except BaseException:
            with self._turn:
                if part in self._waiting:
                    self._waiting.remove(part)
            raise
        if part.error is not None:
            raise part.error
        return part

    async def _send_in_task(self) -> None:
        # The task begins in the next turn of the loop, so it includes all handlers that end in this one.
        if self.task is None or self.task.done():
            self.task = started = start(self._table.kv, self._send(), "raftkv-batch")
            self._sent = _event_at_end(started)
        task = self.task
        assert task is not None and self._sent is not None, "it was just started"
        await self._sent.wait()
        if not task.cancelled():
            task.result()

    async def _send_in_thread(self, part: _Part) -> None:
        """One of the waiting threads sends the batch for all."""
        with self._turn:
            self._turn.wait_for(lambda: part.is_done or not self._is_sending)
            if part.is_done:
                return
            self._is_sending = True
        try:
            await self._send()
        finally:
            with self._turn:
                self._is_sending = False
                self._turn.notify_all()

    async def _send(self) -> None:
        with self._turn:
            parts, self._waiting = self._waiting[: self._size], self._waiting[self._size :]
        try:
            while parts and not await self._exchange(parts):
                pass
        except RaftKVError as error:
            self.forget()
            # A refusal may concern only one job, and a full cluster still accepts reports. So each tries alone.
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
        """One transaction. False if it has done nothing, because of a pause, a drain or a more urgent job."""
        reporting = [part for part in parts if part.end is not None]
        ends = [part.end for part in parts if part.end is not None]
        if self._ahead is not None and (self._ahead.has_ended or self._is_stopped()):
            self.forget()
        ahead = self._ahead
        if ahead is None:
            if ends:
                _hand_out(reporting, await self._table.write_batch(ends))
            return True

        reserved = self._slots.reserve(min(ahead.ready, self._size), lent=sum(part.lends_slot for part in parts))
        unused: dict[bytes, tuple[str, Revision]] = {}
        """The claims that may exist and have no handler, with the revision for which a write may still arrive."""
        try:
            # The worker may have claimed and done one of them alone since it was read.
            ending = {end.new.id for end in ends}
            jobs = [job for job in ahead.take(reserved) if job.id not in ending]
            claims = [self._claims.claim_of(job, ahead.lease) for job in jobs]
            unused = {key: (job.id, job.revision) for job, (_, key) in zip(jobs, claims, strict=True)}
            try:
                written = await self._table.write_batch(
                    [*ends, *(change for change, _ in claims)],
                    *((*ahead.conditions, self._claims.is_not_drained) if claims else ()),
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
            _hand_out(reporting, written)
            if ahead.lease.valid_for > 0:  # it may have expired before the answer arrived
                for key, job in begun.items():
                    if self._slots.run(self._claims.started_alone(job, key, ahead.lease)):
                        del unused[key]
            for part in parts:
                part.has_claimed = len(unused) < len(begun)
            if claims:
                ahead.on_batch(jobs, begun.values())
            ahead.on_answers([answer for answer in written.answers if isinstance(answer, RangeResult)])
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
            await self._claims.withdraw(job_id, key, pending_at, ended_at)
            del unused[key]  # a repetition goes on with the next one


def _event_at_end(task: "asyncio.Task[None]") -> "asyncio.Event":
    """For many waiters, one event costs less than `asyncio.wait` in each."""
    import asyncio

    event = asyncio.Event()
    task.add_done_callback(lambda _: event.set())
    return event


def _hand_out(reporting: Sequence[_Part], written: Written) -> None:
    for part, job in zip(reporting, written.jobs, strict=False):  # the claims follow
        part.written = job
