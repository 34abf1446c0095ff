"""Workers that do job after job: `kv.jobs("merges").work(handler)`, in threads or in tasks of asyncio.

The caller only supervises, so that it can always react to a stop. A stop has four steps:
1. No more jobs are claimed, and `stopping` of each claim is set.
2. Handlers that still run after `grace` seconds are told by `lost`, and those of asyncio are cancelled.
3. The job of a handler that has stopped early is given back, but only when that handler has ended.
4. `work` returns.
"""

import inspect
import os
import threading
from contextlib import contextmanager, nullcontext, suppress
from contextvars import copy_context
from queue import Empty, Queue
from time import monotonic
from typing import (
    TYPE_CHECKING,
    Any,
    Awaitable,
    Callable,
    Collection,
    Final,
    Generic,
    Iterator,
    Mapping,
    Protocol,
    Sequence,
    TypeAlias,
    TypeVar,
    cast,
)

from raftkv.client.recipes.base.adapter import ClientOperations, run
from raftkv.client.recipes.base.block import Holding
from raftkv.client.recipes.base.claim_watch import WATCHED_AFTER_S
from raftkv.client.recipes.base.handler_threads import handler_mark, running_threads, wait_for_threads, wait_to_end
from raftkv.client.recipes.base.idle_workers import wake_workers
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.client.recipes.base.reports import as_text, is_interrupt, is_success, warn
from raftkv.client.recipes.base.waiting import check_duration
from raftkv.client.recipes.jobs.handler_forks import ending_children
from raftkv.client.recipes.jobs.work_call import StopEvent, WorkCall, claiming_for, handling_for
from raftkv.client.sansio.requests import as_integer
from raftkv.errors import InvalidRequest, NotAcquired, RaftKVError

if TYPE_CHECKING:
    import asyncio

POLL_S: Final = 0.1
"""How often the caller checks for a stop. It cannot wait for the program's event and for its own ones at once."""
RETRY_S: Final = 1.0
"""How soon a worker with a `timeout` looks for a job again while others of its jobs still run."""

HandlerResult: TypeAlias = str | bytes | float | Mapping[Any, object] | Sequence[object] | None
"""What a handler returns. It is not `object`, so that type checkers refuse coroutines and generators."""


class _AsyncClaim(Holding, Protocol):
    """What a worker needs of AsyncJobClaim. That class cannot be imported here, because jobs.py imports this module."""

    _stopping: "asyncio.Event"
    _is_cut_short: bool

    @property
    def id(self) -> str: ...

    @property
    def _is_unreported(self) -> bool: ...

    @property
    def _was_stopped(self) -> bool: ...

    async def _until_lost(self) -> None: ...

    def _take_back(self) -> None: ...

    def _on_returned(self, result: object) -> None: ...


class _Claim(Protocol):
    """What a worker needs of JobClaim."""

    @property
    def _async(self) -> _AsyncClaim: ...

    def __enter__(self) -> object: ...

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None: ...


C = TypeVar("C", bound=_Claim)
A = TypeVar("A", bound=_AsyncClaim)
Claimed_co = TypeVar("Claimed_co", covariant=True)


class _AsyncQueue(Protocol[Claimed_co]):
    """What a worker needs of AsyncJobs."""

    kv: ClientOperations
    _prefix: bytes
    _work_calls: set[WorkCall]

    def claim(self, timeout: float | None) -> Awaitable[Claimed_co]: ...

    async def close(self) -> None: ...


class _Queue(Protocol[Claimed_co]):
    """What a worker needs of Jobs."""

    @property
    def _async(self) -> _AsyncQueue[Any]: ...

    def claim(self, timeout: float | None) -> Claimed_co: ...


class _WrongHandler(TypeError):
    """No job could succeed with this handler, so it ends the worker instead of failing job after job."""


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


def _on_returned(claim: _AsyncClaim, result: object) -> None:
    """Make it the result of the job. Raises _WrongHandler if it stands for work that has not run."""
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        claim._is_cut_short = True
        raise _WrongHandler(
            f"the handler has returned a {type(result).__name__} instead of a result, so job {claim.id} was given back:"
            " await it in an `async def` handler of the asyncio client, or use a plain function"
        )
    claim._on_returned(result)


def _as_failure(error: BaseException) -> BaseException:
    """What a handler has raised, as its claim's block has to see it.

    A cancellation that the worker has not caused comes from a task of the handler's own, and fails the attempt.
    """
    if not is_interrupt(error) or isinstance(error, (KeyboardInterrupt, SystemExit)):
        return error
    failure = RuntimeError(f"the handler has raised {type(error).__name__}")
    failure.__cause__ = error
    return failure


def _on_raised(claim: _AsyncClaim, error: BaseException, call: WorkCall) -> None:
    """A signal for the whole process group also ends the handler's children. That is no fault of the job."""
    if call.is_signalled and claim._is_unreported and not (is_success(error) or claim._was_stopped):
        claim._is_cut_short = True
        warn("job %s is given back, because its handler has failed after a signal: %s", claim.id, as_text(error))


def _log(claim: _AsyncClaim, error: BaseException) -> None:
    if not (is_success(error) or is_interrupt(error) or claim._was_stopped):
        import logging

        logging.getLogger("raftkv.worker").error("job %s has not succeeded", claim.id, exc_info=error)


def _take_back(claims: Collection[_AsyncClaim], grace: float) -> None:
    for claim in claims:
        claim._take_back()
    if claims:
        import logging

        logging.getLogger("raftkv.worker").warning(
            "waiting for the end of jobs that still run %g s after the stop: %s",
            grace,
            ", ".join(sorted(claim.id for claim in claims)),
        )


def _may_try_again(error: RaftKVError, is_busy: bool) -> bool:
    """Whether this error of `claim` only says that its timeout is over. An outage must not stop jobs that run."""
    return isinstance(error, NotAcquired) or (is_busy and is_temporary(error))


@contextmanager
def _running(jobs: _AsyncQueue[Any], call: WorkCall, signals: bool) -> Iterator[None]:
    from raftkv.client.recipes.jobs.signals import listening  # only now, because it adds hooks to each fork

    jobs._work_calls.add(call)
    try:
        call.begin()
        with listening(call.on_signal) if signals else nullcontext():
            yield
    finally:
        jobs._work_calls.discard(call)
        call.end()


async def _close_if_last(jobs: _AsyncQueue[Any], call: WorkCall) -> None:
    """The calls of one object share its lease."""
    jobs._work_calls.discard(call)
    if call.closes and not any(other.process_id == os.getpid() for other in list(jobs._work_calls)):
        await jobs.close()


def work(
    jobs: _Queue[C],
    handler: Callable[[C], object],
    concurrency: int,
    timeout: float | None,
    grace: float,
    stop: StopEvent | None,
    signals: bool,
) -> None:
    """As Jobs.work."""
    _check(handler, concurrency, grace, stop)
    if inspect.iscoroutinefunction(handler):
        raise TypeError(
            "the handler is an `async def`, which the blocking client cannot await: use a plain function, "
            "or `await kv.jobs(...).work(handler)` of raftkv.connect()"
        )
    call = WorkCall(jobs._async.kv, stop)
    try:
        with _running(jobs._async, call, signals):
            _Threads(jobs, handler, concurrency, timeout, call).supervise(grace)
    finally:
        if call.closes_client:
            call.client.close()


class _Threads(Generic[C]):
    """One thread claims the jobs, and starts a thread for each."""

    def __init__(
        self, jobs: _Queue[C], handler: Callable[[C], object], concurrency: int, timeout: float | None, call: WorkCall
    ) -> None:
        self._jobs = jobs
        self._handler = handler
        self._concurrency = concurrency
        self._timeout = timeout
        self._call = call
        self._context = copy_context()
        self._changed = threading.Condition()
        self._running: set[_AsyncClaim] = set()
        self._ended = 0
        """How many jobs have ended."""
        self._is_claiming = True
        self._wake_ups: Queue[None] = Queue()
        """Ends a wait of the caller."""
        self._unchecked: set[_AsyncClaim] = set()
        """The claims whose handlers have failed, until the caller has checked for signals."""
        self._error: BaseException | None = None

    def supervise(self, grace: float) -> None:
        try:
            self._start("raftkv-claims", self._claim_all)
            while not self._call.is_stopped and self._is_claiming:
                self._wait(POLL_S)
                self._confirm_checks()
        finally:  # also when the program's own signal handler raises
            self._stop(grace)
        if self._error is not None:
            raise self._error

    def _wait(self, seconds: float) -> None:
        # Not by an event: raftkv.testing takes its timeout for a sleep, and would not let time pass fast.
        with suppress(Empty):
            self._wake_ups.get(timeout=seconds)

    def _check_signals(self, claim: _AsyncClaim) -> None:
        """Python handles a signal only when the main thread runs, which can be after a child has ended by it."""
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
        # Daemons, so that a second Ctrl-C ends the program.
        threading.Thread(target=self._context.copy().run, args=(target, *arguments), name=name, daemon=True).start()

    def _stop(self, grace: float) -> None:
        jobs = self._jobs._async
        self._call.stop()
        gives_up_at = monotonic() + jobs.kv._timeout_s
        if self._is_claiming:
            self._start("raftkv-stop", lambda: run(self._wake_claimer()))
        with self._changed:
            self._changed.notify_all()
            for claim in self._running:
                claim._stopping.set()
            if not self._changed.wait_for(lambda: not self._running, grace):
                _take_back(self._running, grace)
                self._changed.wait_for(lambda: not self._running)
        # A job that is being claimed just now has to be given back before the lease ends, or it would lose an attempt.
        while self._is_claiming and (left_s := gives_up_at - monotonic()) > 0:
            self._wait(left_s)
        run(_close_if_last(jobs, self._call))

    async def _wake_claimer(self) -> None:
        """End the request in which it waits: a coordinator waits for the wake-up key, any other for its own key."""
        jobs = self._jobs._async
        if self._call.idle is not None:
            with suppress(RaftKVError):  # it also polls
                await jobs.kv.txn().then(wake_workers(jobs._prefix)).commit()
            await self._call.idle.leave()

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
        """False when no more jobs are to be claimed."""
        call, changed = self._call, self._changed
        with changed:
            changed.wait_for(lambda: len(self._running) < self._concurrency or call.is_stopped)
            ended = self._ended
        if call.is_stopped:
            return False
        try:
            claim = self._jobs.claim(self._timeout)
        except RaftKVError as error:
            with changed:
                # The end of a job can queue others: its next attempt, or those that need it.
                is_busy = bool(self._running) or self._ended != ended
                if not _may_try_again(error, is_busy):
                    raise
                if is_busy:
                    changed.wait_for(lambda: self._ended != ended or call.is_stopped, RETRY_S)
                return is_busy
        try:
            with changed:
                if not call.is_stopped:
                    self._start(f"raftkv-job-{claim._async.id}", self._do, claim)
                    self._running.add(claim._async)
                    return True
        except RuntimeError as error:  # there are too many threads
            self._error = error
        with claim:
            claim._async._is_cut_short = True
        return False

    def _do(self, claim: C) -> None:
        handling_for.set(self._call)
        try:
            with claim:
                try:
                    with ending_children():
                        result = self._handler(claim)
                except BaseException as error:
                    self._check_signals(claim._async)
                    _on_raised(claim._async, error, self._call)
                    raise _as_failure(error)  # noqa: B904 (it is the same error, or has it as its cause)
                _on_returned(claim._async, result)
        except _WrongHandler as error:
            self._error = TypeError(*error.args)
            self._call.stop()
        except BaseException as error:
            _log(claim._async, error)
        finally:
            with self._changed:
                self._running.discard(claim._async)
                self._ended += 1
                self._changed.notify_all()


async def work_async(
    jobs: _AsyncQueue[A],
    handler: Callable[[A], Awaitable[object]],
    concurrency: int,
    timeout: float | None,
    grace: float,
    stop: StopEvent | None,
    signals: bool,
) -> None:
    """As AsyncJobs.work."""
    _check(handler, concurrency, grace, stop)
    call = WorkCall(jobs.kv, stop)
    try:
        with _running(jobs, call, signals):
            try:
                await _Tasks(jobs, handler, concurrency, timeout, call).supervise(grace)
            finally:
                await _close_if_last(jobs, call)
    finally:
        if call.closes_client:
            await call.client.close()


class _Tasks(Generic[A]):
    """Each of `concurrency` tasks claims one job after the other, and runs the handler in a task of its own."""

    def __init__(
        self,
        jobs: _AsyncQueue[A],
        handler: Callable[[A], Awaitable[object]],
        concurrency: int,
        timeout: float | None,
        call: WorkCall,
    ) -> None:
        import asyncio

        self._jobs = jobs
        self._handler = handler
        self._timeout = timeout
        self._call = call
        self._running: dict[A, asyncio.Task[BaseException | None] | None] = {}
        """The claims in their blocks, with the task of the handler once it exists."""
        self._idle: set[asyncio.Task[Any] | None] = set()
        self._without_job = 0
        """How many tasks have found no job since the last one ended."""
        self._next_end: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._error: TypeError | None = None
        self._tasks = [asyncio.create_task(self._claim_all()) for _ in range(concurrency)]

    async def supervise(self, grace: float) -> None:
        import asyncio

        tasks = self._tasks
        try:
            while not self._call.is_stopped and not any(task.done() for task in tasks):
                await asyncio.wait(tasks, timeout=POLL_S, return_when=asyncio.FIRST_COMPLETED)
            self._call.stop()
            for task in self._idle.intersection(tasks):
                assert task is not None, "it is one of the tasks"
                task.cancel()
            for claim in self._running:
                claim._stopping.set()
            await asyncio.wait(tasks, timeout=grace)
            _take_back(self._running, grace)
            for claim in self._running:
                self._cancel_handler(claim)
            await asyncio.wait(tasks)
        except asyncio.CancelledError:
            self._call.stop()
            for claim in self._running:
                claim._stopping.set()
            for task in tasks:
                task.cancel()
            await wait_to_end(tasks)
            raise
        finally:
            errors = [task.exception() for task in tasks if task.done() and not task.cancelled()]
        for error in filter(None, [self._error, *errors]):
            raise error

    async def _claim_all(self) -> None:
        import asyncio

        task = asyncio.current_task()
        claiming_for.set(self._call)
        while not self._call.is_stopped:
            self._idle.add(task)
            claim = await self._claim_next()
            self._idle.discard(task)
            if claim is None:
                continue
            self._running[claim] = None
            try:
                async with claim:
                    await self._do(claim)
            except _WrongHandler as error:
                self._refuse(*error.args)
            except (KeyboardInterrupt, SystemExit, asyncio.CancelledError, GeneratorExit):
                raise
            except BaseException as error:
                _log(claim, error)
            finally:
                del self._running[claim]
            self._next_end.set_result(None)
            self._next_end, self._without_job = asyncio.get_running_loop().create_future(), 0

    async def _claim_next(self) -> A | None:
        """None after a wait if there is no job. Stops the call when none of its tasks has one."""
        import asyncio

        next_end = self._next_end
        try:
            return await self._jobs.claim(self._timeout)
        except RaftKVError as error:
            if not _may_try_again(error, bool(self._running) or next_end.done()):
                raise
        # The end of a job can queue others: its next attempt, or those that need it.
        if self._running or next_end.done():
            await asyncio.wait([next_end], timeout=RETRY_S)
            return None
        self._without_job += 1
        if self._without_job < len(self._tasks):  # another one may be about to get a job
            await asyncio.wait([next_end])
        else:
            self._call.stop()
        return None

    async def _do(self, claim: A) -> None:
        """Run the handler to its end, whatever happens. Raises what it has raised."""
        import asyncio

        if self._call.is_stopped:  # while the job was being claimed
            claim._is_cut_short = True
            return
        mark = object()
        task = self._running[claim] = asyncio.create_task(self._handle(claim, mark))
        lost = None
        try:
            await asyncio.wait([task], timeout=WATCHED_AFTER_S)  # a short job needs no watch
            if not task.done():
                lost = asyncio.create_task(claim._until_lost())
                await asyncio.wait([task, lost], return_when=asyncio.FIRST_COMPLETED)
                if not claim._is_unreported:  # the handler's own report has ended the claim
                    await asyncio.wait([task])
        finally:
            if lost is not None:
                lost.cancel()
            self._cancel_handler(claim)
            try:
                await wait_to_end([task])
            finally:
                # No next attempt may start while a call of `asyncio.to_thread` by this one still runs.
                if claim._is_cut_short or task.cancelled() or not task.done() or is_interrupt(task.result()):
                    if threads := running_threads(mark):
                        claim._take_back()  # a thread learns of the cancellation only by `lost`
                    await wait_for_threads(threads)
                elif task.result() is not None:
                    await wait_for_threads(running_threads(mark))
        error = asyncio.CancelledError() if task.cancelled() else task.result()
        if error is not None:
            _on_raised(claim, error, self._call)
            raise _as_failure(error)

    async def _handle(self, claim: A, mark: object) -> BaseException | None:
        """Returns what the handler has raised: SystemExit out of a task would end the loop before the report."""
        handler_mark.set(mark)
        claiming_for.set(None)
        handling_for.set(self._call)
        try:
            with ending_children():
                called = cast(object, self._handler(claim))  # a program without a type checker can pass any function
                result = await called if inspect.isawaitable(called) else called
            _on_returned(claim, result)
            # Only its result tells a plain function from a lambda around a coroutine. Its work is done by now.
            if not inspect.isawaitable(called):
                self._refuse(
                    "the handler is a plain function, which blocks the event loop: use an `async def`, "
                    "or call `work` of the blocking raftkv.Client in a thread"
                )
        except BaseException as error:
            return error
        return None

    def _cancel_handler(self, claim: A) -> None:
        """Only once, so that it can clean up."""
        task = self._running[claim]
        if task is not None and not task.done() and not claim._is_cut_short:
            claim._is_cut_short = True
            task.cancel()

    def _refuse(self, message: str) -> None:
        self._error = TypeError(message)
        self._call.stop()
