"""The loop of `kv.jobs("merges").work(handler)`, which runs job after job in threads or in asyncio tasks.

A call has `concurrency` slots. While a slot is free, a claimer waits for a job (waiting.py). Each job runs in its own
thread or task. While the queue has plain jobs, the report of one job also claims the next (batching.py).

The calling thread or task only supervises, so that it can always react to a stop. A stop has four steps:
1. No more jobs are claimed. The stop is announced for jobs with several workers, and `stopping` is set on each claim.
2. If a handler still runs after `grace` seconds, `lost` is set on its claim, and an asyncio handler is cancelled.
   A handler in a `stoppable` block that will save is exempt.
3. The job of a handler that has stopped early is given back, but only when that handler has finished.
4. `work` returns.
"""

import inspect
import os
import sys
import threading
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from contextvars import copy_context
from queue import Empty, Queue
from time import monotonic
from typing import (
    TYPE_CHECKING,
    Any,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Final,
    Generic,
    Iterator,
    Mapping,
    NoReturn,
    Sequence,
    TypeAlias,
    TypeVar,
    cast,
)

from raftkv.client.process import fork
from raftkv.client.recipes.base.adapter import run
from raftkv.client.recipes.base.claim_watch import WATCHED_AFTER_S
from raftkv.client.recipes.base.ending import Ending
from raftkv.client.recipes.base.handler_threads import handler_mark, running_threads, wait_for_threads, wait_to_end
from raftkv.client.recipes.base.idle_workers import wake_workers
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.client.recipes.base.reports import as_text, is_interrupt
from raftkv.client.recipes.base.waiting import check_duration
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.requests import as_integer, as_seconds
from raftkv.common.printable import printable
from raftkv.errors import InvalidRequest, NotAcquired, RaftKVError
from raftkv.jobs.worker.batching import Batcher, Slots
from raftkv.jobs.worker.claim import AsyncJobClaim
from raftkv.jobs.worker.claim_state import CUT_SHORT
from raftkv.jobs.worker.job_worker import JobWorker
from raftkv.jobs.worker.starting import StartedJob
from raftkv.jobs.worker.work_call import StopEvent, WorkCall, claiming_for, handled_claim, handling_for

if TYPE_CHECKING:
    import asyncio

POLL_S: Final = 0.1
"""How often the supervisor polls for a stop. It cannot wait for the program's event and its own events at once."""
RETRY_S: Final = 1.0
"""How soon a worker with a `timeout` tries to claim again while some of its jobs still run."""

HandlerResult: TypeAlias = str | bytes | float | Mapping[Any, object] | Sequence[object] | None
"""What a handler returns. It is not `object`, so that type checkers refuse coroutines and generators."""


C = TypeVar("C", bound=AbstractContextManager[object])
"""The claim of the blocking client. It wraps an AsyncJobClaim."""


class _WrongHandler(TypeError):
    """Raised for a handler with which no job could succeed. It stops the worker instead of failing every job."""


def _check(handler: object, concurrency: int, grace: float, stop: object) -> None:
    if as_integer(concurrency, "concurrency") < 1:
        raise InvalidRequest(f"concurrency must be at least 1, not {concurrency}")
    check_duration(grace, "grace")
    if stop is not None and not callable(getattr(stop, "is_set", None)):
        raise TypeError(f"stop must be an event, such as threading.Event(), not {stop!r}")
    if not callable(handler):
        raise TypeError(f"the handler must be a function that takes a claim, not {handler!r}")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError("the handler has a `yield`, so calling it would run none of its lines: use `return`")


def _on_returned(claim: AsyncJobClaim, result: object) -> None:
    """Make the handler's return value the result of the job.

    Raises _WrongHandler if it is an awaitable, a future or a generator, whose work has not finished.
    """
    if result is not None and (
        inspect.isawaitable(result)
        or inspect.isgenerator(result)
        or inspect.isasyncgen(result)
        or hasattr(type(result), "add_done_callback")
    ):
        if inspect.iscoroutine(result):
            result.close()
        claim._own.become(CUT_SHORT)  # The handler may have done a part of the work, so one attempt is not enough.
        raise _WrongHandler(
            f"the handler has returned a {type(result).__name__} instead of a result, so job {claim.id} is not done:"
            " await it in an `async def` handler of the asyncio client, or return its result from a plain function"
        )
    claim._on_returned(result)


def _as_failure(error: BaseException) -> BaseException:
    """Convert what a handler has raised into the error that the claim's `with` block should see.

    A cancellation that the worker has not caused comes from one of the handler's own tasks, and fails the attempt.
    """
    if not is_interrupt(error) or isinstance(error, (KeyboardInterrupt, SystemExit)):
        return error
    failure = RuntimeError(f"the handler has raised {type(error).__name__}")
    failure.__cause__ = error
    return failure


def _on_raised(claim: AsyncJobClaim, error: BaseException, call: WorkCall) -> None:
    """Give the job back, instead of failing it, if its handler has raised an error after a signal.

    A signal to the whole process group also kills the handler's child processes, which is not the job's fault.
    """
    if call.is_signalled and claim._own.is_unreported and claim._ending(_as_failure(error)) is Ending.FAILED:
        claim._own.become(CUT_SHORT)
        warn(
            "job %s counts as interrupted, because its handler has failed after a signal: %s", claim.id, as_text(error)
        )


def _log(claim: AsyncJobClaim, error: BaseException, was_stopped: bool) -> None:
    """`was_stopped` says that the work was stopped before its claim was closed, so that an error is to be expected."""
    if not was_stopped and claim._ending(error) in (Ending.FAILED, Ending.SAW_LOSS):
        import logging

        logging.getLogger("raftkv.worker").error("job %s has not succeeded", printable(claim.id), exc_info=error)


async def _announce_stop(claims: Sequence[AsyncJobClaim]) -> None:
    for claim in claims:
        await claim._announce_stop()


def _take_back(claims: Collection[AsyncJobClaim], call: WorkCall, grace: float) -> None:
    for claim in claims:
        if claim not in call.saving_claims:
            claim._take_back()
    if claims:
        import logging

        logging.getLogger("raftkv.worker").warning(
            "waiting for the end of jobs that still run %g s after the stop: %s",
            grace,
            ", ".join(sorted(claim.id for claim in claims)),
        )


def _may_try_again(error: RaftKVError, is_busy: bool) -> bool:
    """Whether an error of `claim` is treated as an expired timeout.

    While jobs run, an outage is too, because it must not stop them.
    """
    return isinstance(error, NotAcquired) or (is_busy and is_temporary(error))


@contextmanager
def _running(worker: JobWorker, call: WorkCall, signals: bool) -> Iterator[None]:
    from raftkv.client.process.stop_signals import listening  # imported late, because it adds hooks to each fork

    worker.calls.add(call)
    try:
        call.begin()
        with ExitStack() as handlers:
            if signals:
                handlers.enter_context(listening(call.on_signal))
                call.signal_handlers = handlers
            yield
    finally:
        worker.calls.discard(call)
        call.end()


async def _close_if_last(worker: JobWorker, call: WorkCall) -> None:
    """Close the worker if this call closes it and is its last call. All calls of one worker share its lease."""
    worker.calls.discard(call)
    if call.closes and not any(other.process_id == os.getpid() for other in list(worker.calls)):
        await worker.close()


def _overridden_claim(jobs: Any) -> Callable[[float | None], Any] | None:
    """The queue's `claim` if the program has overridden it. Then each job has to come from it, and not from a batch."""
    return jobs.claim if sum("claim" in vars(each) for each in (jobs, *type(jobs).__mro__)) > 1 else None


def _attach(slots: Slots, worker: JobWorker, call: WorkCall) -> None:
    call.slots = slots
    if slots.concurrency > 1:
        call.batcher = Batcher(worker.table, worker.starter, slots, lambda: call.is_stopped)


def work(
    worker: JobWorker,
    jobs: object,
    claim_class: Callable[[AsyncJobClaim, object], C],
    handler: Callable[[C], object],
    concurrency: int,
    timeout: float | None,
    grace: float,
    stop: StopEvent | None,
    signals: bool,
) -> None:
    """Implements Jobs.work."""
    grace = as_seconds(grace)
    _check(handler, concurrency, grace, stop)
    if inspect.iscoroutinefunction(handler):
        raise TypeError(
            "the handler is an `async def`, which the blocking client cannot await: use a plain function, "
            "or `await kv.jobs(...).work(handler)` of raftkv.connect()"
        )
    call = WorkCall(worker.table.kv, stop)
    try:
        with _running(worker, call, signals):
            _Threads(worker, jobs, claim_class, handler, concurrency, timeout, call).supervise(grace)
    finally:
        if call.closes_client:
            call.client.close()


class _Threads(Generic[C]):
    """The slots of the blocking client. One thread is the claimer, and each job has a thread."""

    def __init__(
        self,
        worker: JobWorker,
        jobs: object,
        claim_class: Callable[[AsyncJobClaim, object], C],
        handler: Callable[[C], object],
        concurrency: int,
        timeout: float | None,
        call: WorkCall,
    ) -> None:
        self._worker = worker
        self._claim_class = claim_class
        self._handler = handler
        self.concurrency = concurrency
        self._timeout = timeout
        self._call = call
        self._context = copy_context()
        self._changed = threading.Condition()
        self._running: set[AsyncJobClaim] = set()
        self._reserved = 0
        self._ended = 0
        """How many jobs have finished."""
        self._is_claiming = True
        self._wake_ups: Queue[None] = Queue()
        """An item in this queue wakes the supervisor."""
        self._unchecked: set[AsyncJobClaim] = set()
        """The claims whose handlers have failed, and which wait until the supervisor has handled pending signals."""
        self._error: BaseException | None = None
        self._claim = _overridden_claim(jobs)
        if self._claim is None:
            _attach(self, worker, call)

    # The methods of the protocol `Slots`.

    @property
    def free(self) -> int:
        with self._changed:
            return self.concurrency - len(self._running) - self._reserved

    @property
    def is_idle(self) -> bool:
        return not self._running

    def reserve(self, wanted: int, lent: int) -> int:
        with self._changed:
            count = max(min(wanted, self.free + lent), 0)
            self._reserved += count
            return count

    def release(self, count: int) -> None:
        with self._changed:
            self._reserved -= count
            self._changed.notify_all()

    def run(self, started: StartedJob) -> bool:
        with self._changed:
            if self._call.is_stopped:
                return False
            claim = AsyncJobClaim(self._worker.reporter, started, self._call)
            if not (has_started := self._start_handler(claim, self._claim_class(claim, self._call.client))):
                claim._close()
            return has_started

    def _start_handler(self, claim: AsyncJobClaim, blocking: C) -> bool:
        """Start the job's thread. Returns False if the call has stopped. The caller must then give the job back."""
        with self._changed:
            if self._call.is_stopped:
                return False
            try:
                self._start(f"raftkv-job-{claim.id}", self._do, claim, blocking)
            except RuntimeError as error:  # there are too many threads
                self._error = error
                self._call.stop()
                return False
            self._running.add(claim)
            return True

    def on_next_job(self, *, starts_in_batch: bool, is_shared: bool) -> None:
        """Do nothing: the blocking client has a single claimer, whatever the kind of job."""

    # The supervisor, which runs in the thread that has called `work`.

    def supervise(self, grace: float) -> None:
        try:
            self._start("raftkv-claims", self._claim_all)
            while not self._call.is_stopped and self._is_claiming:
                self._wait(POLL_S)
                self._call.catch_stop_signals()
                self._confirm_checks()
        finally:  # also when the program's own signal handler raises
            self._stop(grace)
        if self._error is not None:
            raise self._error

    def _wait(self, seconds: float) -> None:
        # This uses a queue, because raftkv.testing takes an event's timeout for a sleep, and would not let time pass
        # fast.
        with suppress(Empty):
            self._wake_ups.get(timeout=seconds)

    def _check_signals(self, claim: AsyncJobClaim) -> None:
        """Wait until the supervisor has run, so that a pending signal is handled before the handler's error is judged.

        Python handles a signal only when the main thread runs. That can be after the same signal has killed a child
        process of the handler.
        """
        with self._changed:
            self._unchecked.add(claim)
            self._wake_ups.put(None)
            self._changed.wait_for(lambda: claim not in self._unchecked or self._call.is_stopped)

    def _confirm_checks(self) -> None:
        if self._unchecked:
            with self._changed:
                self._unchecked.clear()
                self._changed.notify_all()

    def _start(self, name: str, target: Callable[..., None], *arguments: object) -> None:
        # The threads are daemons, so that a second Ctrl-C kills the program.
        fork.new_thread(name, self._context.copy().run, target, *arguments).start()

    def _stop(self, grace: float) -> None:
        self._call.stop()
        gives_up_at = monotonic() + self._worker.table.kv._timeout_s
        if self._is_claiming:
            self._start("raftkv-stop", lambda: run(self._wake_claimer()))
        with self._changed:
            claims = [*self._running]
        run(_announce_stop(claims))
        with self._changed:
            self._changed.notify_all()
            for claim in self._running:
                claim._stopping.set()
            if not self._changed.wait_for(lambda: not self._running, grace):
                _take_back(self._running, self._call, grace)
                self._changed.wait_for(lambda: not self._running)
        # A job that is being claimed just now must be given back before the lease is revoked, or it loses an attempt.
        while self._is_claiming and (left_s := gives_up_at - monotonic()) > 0:
            self._wait(left_s)
        run(_close_if_last(self._worker, self._call))

    async def _wake_claimer(self) -> None:
        """Interrupt the claimer's wait.

        A coordinator waits for the wake-up key, and any other worker waits for its own key.
        """
        table = self._worker.table
        if self._call.idle is not None:
            with suppress(RaftKVError):  # the claimer also polls
                await table.kv.txn().then(wake_workers(table.prefix)).commit()
            await self._call.idle.leave()

    # The claimer, and the thread of a job.

    def _claim_all(self) -> None:
        claiming_for.set(self._call)
        try:
            while self._claim_next():
                pass
        except BaseException as error:
            if not self._call.is_stopped:
                self._error = error
        finally:
            self._is_claiming = False
            self._wake_ups.put(None)

    def _claim_next(self) -> bool:
        """Wait for a free slot and fill it. Returns False when no more jobs are to be claimed."""
        call, changed = self._call, self._changed
        with changed:
            changed.wait_for(lambda: self.free > 0 or call.is_stopped)
            if call.is_stopped:
                return False
            self._reserved += 1
            ended = self._ended
        try:
            if self._claim is None:
                run(self._worker.fill(self, self._timeout))
            elif not self._start_handler((blocking := self._claim(self._timeout))._async, blocking):
                run(blocking._async._withdraw_unstarted())
            return True
        except RaftKVError as error:
            with changed:
                # Keep trying while jobs run: a job that finishes can queue its next attempt, or the jobs that need it.
                is_busy = bool(self._running) or self._ended != ended
                if not _may_try_again(error, is_busy):
                    raise
                if is_busy:
                    changed.wait_for(lambda: self._ended != ended or call.is_stopped, RETRY_S)
                return is_busy
        finally:
            self.release(1)

    def _do(self, claim: AsyncJobClaim, blocking: C) -> None:
        handling_for.set(self._call)
        handled_claim.set(claim)
        was_stopped = False
        try:
            with blocking:
                try:
                    with _EndingChildren():
                        result = self._handler(blocking)
                except BaseException as error:
                    self._check_signals(claim)
                    _on_raised(claim, error, self._call)
                    was_stopped = claim._saw_stop
                    raise _as_failure(error)  # noqa: B904 (it is the same error, or has it as its cause)
                _on_returned(claim, result)
        except _WrongHandler as error:
            self._error = TypeError(*error.args)
            self._call.stop()
        except BaseException as error:
            _log(claim, error, was_stopped)
        finally:
            with self._changed:
                self._running.discard(claim)
                self._ended += 1
                self._changed.notify_all()


async def work_async(
    worker: JobWorker,
    jobs: object,
    claim_class: type[AsyncJobClaim],
    handler: Callable[[AsyncJobClaim], Awaitable[object]],
    concurrency: int,
    timeout: float | None,
    grace: float,
    stop: StopEvent | None,
    signals: bool,
) -> None:
    """Implements AsyncJobs.work.

    `claim_class` is unused here. Only `work` needs it, but the blocking client's call of `work` is generated from the
    call of this function.
    """
    grace = as_seconds(grace)
    _check(handler, concurrency, grace, stop)
    call = WorkCall(worker.table.kv, stop)
    try:
        with _running(worker, call, signals):
            try:
                await _Tasks(worker, jobs, handler, concurrency, timeout, call).supervise(grace)
            finally:
                await _close_if_last(worker, call)
    finally:
        if call.closes_client:
            await call.client.close()


class _Tasks:
    """The slots of the asyncio client.

    Each claimer and each job is a task, and a job runs its handler in another task.
    """

    def __init__(
        self,
        worker: JobWorker,
        jobs: object,
        handler: Callable[[AsyncJobClaim], Awaitable[object]],
        concurrency: int,
        timeout: float | None,
        call: WorkCall,
    ) -> None:
        import asyncio

        self._worker = worker
        self._handler = handler
        self._timeout = timeout
        self._call = call
        self._running: dict[AsyncJobClaim, asyncio.Task[BaseException | None] | None] = {}
        """The claims of the running jobs, each with the task of its handler until that task is cancelled."""
        self.concurrency = concurrency
        self._reserved = 0
        self._context = copy_context()
        self._claimers: set[asyncio.Task[None]] = set()
        self._job_tasks: set[asyncio.Task[None]] = set()
        self._claim = _overridden_claim(jobs)
        self._is_batched = self._claim is None
        """Whether one claimer is enough, because it claims for all free slots."""
        self._has_shared_jobs = False
        """Whether the queue has had a job for several workers. Each slot counts as a worker for such jobs."""
        self._next_end: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._stopped: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._error: BaseException | None = None
        if self._claim is None:
            _attach(self, worker, call)

    # The methods of the protocol `Slots`.

    @property
    def free(self) -> int:
        return self.concurrency - len(self._running) - self._reserved

    @property
    def is_idle(self) -> bool:
        return not self._running

    def reserve(self, wanted: int, lent: int) -> int:
        count = max(min(wanted, self.free + lent), 0)
        self._reserved += count
        return count

    def release(self, count: int) -> None:
        self._reserved -= count
        self._add_claimers()

    def run(self, started: StartedJob) -> bool:
        if self._call.is_stopped:
            return False
        self._start_handler(AsyncJobClaim(self._worker.reporter, started, self._call))
        return True

    def _start_handler(self, claim: AsyncJobClaim) -> None:
        self._running[claim] = None
        self._spawn(self._run_job(claim), self._job_tasks)

    def on_next_job(self, *, starts_in_batch: bool, is_shared: bool) -> None:
        self._has_shared_jobs |= is_shared
        self._is_batched = starts_in_batch and not self._has_shared_jobs
        self._add_claimers()

    # The supervisor, which runs in the task that has called `work`.

    async def supervise(self, grace: float) -> None:
        import asyncio

        try:
            self._add_claimers()
            while not self._call.is_stopped:
                await asyncio.wait([self._stopped], timeout=POLL_S)
                self._call.catch_stop_signals()
            for task in self._claimers:
                task.cancel()
            await _announce_stop([*self._running])
            for claim in self._running:
                claim._stopping.set()
            if self._job_tasks:
                await asyncio.wait(self._job_tasks, timeout=grace)
            _take_back(self._running, self._call, grace)
            for claim in self._running:
                if claim._is_taken_back:
                    self._cancel_handler(claim)
            if tasks := self._claimers | self._job_tasks:
                await asyncio.wait(tasks)
        except asyncio.CancelledError:
            self._call.stop()
            with suppress(asyncio.CancelledError):  # after a second cancellation, the jobs are stopped at once
                await _announce_stop([*self._running])
            for claim in self._running:
                claim._stopping.set()
            # A task that is cancelled before its first step would not give its job back. `call_soon` cancels after that
            # step.
            for task in self._claimers | self._job_tasks:
                task.get_loop().call_soon(task.cancel)
            await wait_to_end([*self._claimers, *self._job_tasks])
            raise
        finally:
            # Jobs that are being claimed just now have to be given back before the lease is revoked.
            if self._call.batcher is not None and self._call.batcher.task is not None:
                await wait_to_end([self._call.batcher.task])
        if self._error is not None:
            raise self._error

    def _stop(self, error: BaseException | None = None) -> None:
        self._error = self._error or error
        self._call.stop()
        if not self._stopped.done():
            self._stopped.set_result(None)

    def _spawn(self, coroutine: Coroutine[Any, Any, None], tasks: "set[asyncio.Task[None]]") -> None:
        def on_done(task: "asyncio.Task[None]") -> None:
            tasks.discard(task)
            if task.cancelled() or task.exception() is not None:
                self._stop(None if task.cancelled() else task.exception())

        task = self._stopped.get_loop().create_task(coroutine, context=self._context.copy())
        tasks.add(task)
        task.add_done_callback(on_done)

    # The claimers, and the task of a job.

    def _add_claimers(self) -> None:
        while self.free > 0 and not (self._claimers and self._is_batched) and not self._call.is_stopped:
            self._reserved += 1
            self._spawn(self._claim_next(), self._claimers)

    async def _claim_next(self) -> None:
        """Fill the slot that was reserved for this claimer. Stops the call when no job runs and none was found."""
        import asyncio

        claiming_for.set(self._call)
        next_end, is_busy = self._next_end, True
        try:
            if self._claim is None:
                await self._worker.fill(self, self._timeout)
            else:
                claim = await self._claim(self._timeout)
                if self._call.is_stopped:
                    await claim._withdraw_unstarted()
                else:
                    self._start_handler(claim)
        except RaftKVError as error:
            # Keep trying while jobs run: a job that finishes can queue its next attempt, or the jobs that need it.
            is_busy = bool(self._running) or next_end.done()
            if not _may_try_again(error, is_busy):
                raise
            if is_busy:
                await asyncio.wait([next_end], timeout=RETRY_S)
        self._claimers.discard(cast("asyncio.Task[None]", asyncio.current_task()))
        self._reserved -= 1
        if is_busy:
            self._add_claimers()
        elif not self._claimers:  # otherwise another claimer may be about to get a job
            self._stop()

    async def _run_job(self, claim: AsyncJobClaim) -> None:
        import asyncio

        was_stopped = False
        try:
            async with claim:
                try:
                    await self._do(claim)
                finally:
                    was_stopped = self._running[claim] is None
        except _WrongHandler as error:
            self._refuse(*error.args)
        except (KeyboardInterrupt, SystemExit, asyncio.CancelledError, GeneratorExit):
            self._call.stop()
            raise
        except BaseException as error:
            _log(claim, error, was_stopped)
        finally:
            del self._running[claim]
        self._next_end.set_result(None)
        self._next_end = asyncio.get_running_loop().create_future()
        self._add_claimers()

    async def _do(self, claim: AsyncJobClaim) -> None:
        """Run the handler, and wait until it finishes even if the claim is lost or this task is cancelled.

        Raises what the handler has raised.
        """
        import asyncio

        if self._call.is_stopped:  # the call was stopped while the job was being claimed
            claim._skip()
            return
        mark = object()
        task = self._running[claim] = asyncio.create_task(self._handle(claim, mark))
        lost = None
        try:
            await asyncio.sleep(0)  # lets the handler take its first step: if it then is done, no timer is needed
            if not task.done():
                await asyncio.wait([task], timeout=WATCHED_AFTER_S)  # a short job needs no watch
            if not task.done():
                lost = asyncio.create_task(claim._until_lost())
                await asyncio.wait([task, lost], return_when=asyncio.FIRST_COMPLETED)
                if not claim._own.is_unreported:  # the handler's own report has released the claim
                    await asyncio.wait([task])
        finally:
            if lost is not None:
                lost.cancel()
            self._cancel_handler(claim)
            try:
                if not task.done():
                    await wait_to_end([task])
            finally:
                # The next attempt must not start while a thread from this handler's `asyncio.to_thread` still runs.
                if self._running[claim] is None or task.cancelled() or not task.done() or is_interrupt(task.result()):
                    if threads := running_threads(mark):
                        claim._take_back()  # a thread learns of the cancellation only by `lost`
                    await wait_for_threads(threads)
                elif task.result() is not None:
                    await wait_for_threads(running_threads(mark))
        error = asyncio.CancelledError() if task.cancelled() else task.result()
        if error is not None:
            _on_raised(claim, error, self._call)
            raise _as_failure(error)

    async def _handle(self, claim: AsyncJobClaim, mark: object) -> BaseException | None:
        """Call the handler, and return the exception that it has raised, if any.

        A SystemExit that escaped from the task would stop the event loop before the job is reported.
        """
        handler_mark.set(mark)
        claiming_for.set(None)
        handled_claim.set(claim)
        handling_for.set(self._call)
        try:
            with _EndingChildren():
                called = cast(object, self._handler(claim))  # a program without a type checker can pass any function
                result = await called if inspect.isawaitable(called) else called
            _on_returned(claim, result)
            # Only the return value distinguishes a plain function from a lambda that returns a coroutine. A plain
            # function has done its work by now, so its result counts, and then the worker stops.
            if not inspect.isawaitable(called):
                self._refuse(
                    "the handler is a plain function, which blocks the event loop: use an `async def`, "
                    "or call `work` of the blocking raftkv.Client in a thread"
                )
        except BaseException as error:
            return error
        return None

    def _cancel_handler(self, claim: AsyncJobClaim) -> None:
        """Cancel the handler of a claim, but only once, so that its cleanup is not interrupted."""
        task = self._running[claim]
        if task is not None and not task.done():
            self._running[claim] = None
            claim._own.become(CUT_SHORT)
            task.cancel()

    def _refuse(self, message: str) -> None:
        self._stop(TypeError(message))


class _EndingChildren:
    """A block that only the process which entered it can leave. A forked child exits at the end of the block.

    A child that a handler has created with `os.fork()` must not return into the worker's loop. The claim belongs to the
    parent, and the threads that the worker waits for do not exist in the child.
    """

    def __enter__(self) -> None:
        self._process_id = os.getpid()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if os.getpid() != self._process_id:
            _exit_child(error)


def _exit_child(error: BaseException | None) -> NoReturn:
    """Exit with the code and the output that Python gives a program which exits with `error`.

    The `atexit` functions do not run, because they belong to the parent.
    """
    code = 1
    try:
        if error is None:
            code = 0
        elif not isinstance(error, SystemExit):
            sys.excepthook(type(error), error, error.__traceback__)
        elif error.code is None or isinstance(error.code, int):
            code = (error.code or 0) & 0xFF
        else:
            sys.stderr.write(f"{error.code}\n")
        for stream in (sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):  # the stream is None, broken or closed
                stream.flush()
    finally:
        os._exit(code)
