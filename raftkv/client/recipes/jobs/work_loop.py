"""Workers that do job after job: `kv.jobs("merges").work(handler)`, in threads or in tasks of asyncio.

In threads, the caller claims the jobs for all others, because a signal interrupts only the main thread.
"""

import signal
import threading
from contextlib import contextmanager
from time import monotonic
from typing import Any, Awaitable, Callable, Iterator, Protocol, TypeVar

from raftkv.client.recipes.base.adapter import run
from raftkv.client.recipes.base.block import Holding
from raftkv.client.recipes.base.reports import is_interrupt, is_success
from raftkv.client.recipes.base.waiting import OUTAGE_PAUSE_S, check_duration, is_outage
from raftkv.client.sansio.requests import as_integer
from raftkv.errors import InvalidRequest, NotAcquired, RaftKVError


class _AsyncClaim(Holding, Protocol):
    """What a worker needs of AsyncJobClaim. That class cannot be imported here, because jobs.py imports this module."""

    @property
    def id(self) -> str: ...

    @property
    def _is_unreported(self) -> bool: ...

    async def complete(self, result: object) -> object: ...

    async def _take_back(self) -> None: ...


class _Claim(Protocol):
    """What a worker needs of JobClaim."""

    @property
    def id(self) -> str: ...

    @property
    def _async(self) -> _AsyncClaim: ...

    def complete(self, result: object) -> object: ...

    def __enter__(self) -> object: ...

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None: ...


C = TypeVar("C", bound=_Claim)
A = TypeVar("A", bound=_AsyncClaim)
Claimed_co = TypeVar("Claimed_co", covariant=True)


class _Queue(Protocol[Claimed_co]):
    """What a worker needs of Jobs and AsyncJobs. The latter's `claim` returns an awaitable."""

    def claim(self, timeout: float | None) -> Claimed_co: ...

    def close(self) -> object: ...


class _Ended(BaseException):
    """Ends a blocking wait at a signal."""


@contextmanager
def _ending_signals(end: Callable[[], object]) -> Iterator[None]:
    """Call `end` at the first SIGTERM or Ctrl-C. The next one does what it would do without this block."""
    former: dict[int, Any] = {}

    def restore() -> None:
        while former:
            number, handler = former.popitem()
            signal.signal(number, signal.SIG_DFL if handler is None else handler)

    def on_signal(*_: object) -> None:
        restore()
        end()

    if threading.current_thread() is threading.main_thread():
        for number in (signal.SIGINT, signal.SIGTERM):
            former[number] = signal.signal(number, on_signal)
    try:
        yield
    finally:
        restore()


def _check(concurrency: int, grace: float) -> None:
    if as_integer(concurrency, "concurrency") < 1:
        raise InvalidRequest(f"concurrency must be at least 1, not {concurrency}")
    check_duration(grace, "grace")


def _waits_through(error: RaftKVError, has_claimed: bool) -> bool:
    """Whether a worker goes on after this error of `claim`."""
    # `claim` replaces a lease of its own. So LockLost means that the program's `lease=` is lost, which is final.
    return has_claimed and is_outage(error, gets_new_lease=False)


def _log(job_id: str, error: BaseException) -> None:
    if not (is_success(error) or is_interrupt(error)):
        import logging

        logging.getLogger("raftkv.worker").error("job %s has not succeeded", job_id, exc_info=error)


def work(
    jobs: _Queue[C], handler: Callable[[C], object], concurrency: int, timeout: float | None, grace: float
) -> None:
    """As Jobs.work."""
    _check(concurrency, grace)
    running: dict[threading.Thread, C] = {}
    free = threading.Semaphore(concurrency)
    is_ending = can_be_ended = has_claimed = False

    def end() -> None:
        nonlocal is_ending, can_be_ended
        is_ending = True
        if can_be_ended:
            can_be_ended = False
            raise _Ended

    def do(claim: C) -> None:
        try:
            with claim:
                result = handler(claim)
                if claim._async._is_unreported:
                    claim.complete(result)
        except BaseException as error:
            _log(claim.id, error)
        finally:
            running.pop(threading.current_thread(), None)
            free.release()

    with _ending_signals(end):
        try:
            can_be_ended = True  # before each check of `is_ending`, so that no signal is missed
            while not is_ending:
                free.acquire()
                try:
                    claim = jobs.claim(timeout)
                except NotAcquired:
                    for thread in list(running):
                        thread.join()
                    break
                except RaftKVError as error:
                    if not _waits_through(error, has_claimed):
                        raise
                    free.release()
                    threading.Event().wait(OUTAGE_PAUSE_S)
                    continue
                can_be_ended, has_claimed = False, True
                thread = threading.Thread(target=do, args=(claim,), name=f"raftkv-job-{claim.id}", daemon=True)
                running[thread] = claim
                thread.start()
                can_be_ended = True
        except _Ended:
            pass
        finally:
            can_be_ended = False
            ends_at = monotonic() + grace
            for thread in list(running):
                thread.join(max(0.0, ends_at - monotonic()))
            for unfinished in list(running.values()):
                run(unfinished._async._take_back())
            jobs.close()  # also gives back a job whose claim a signal has interrupted


async def work_async(
    jobs: _Queue[Awaitable[A]],
    handler: Callable[[A], Awaitable[object]],
    concurrency: int,
    timeout: float | None,
    grace: float,
) -> None:
    """As AsyncJobs.work."""
    import asyncio

    _check(concurrency, grace)
    loop = asyncio.get_running_loop()
    is_ending = has_claimed = False
    idle: set[asyncio.Task[None]] = set()

    async def one_after_the_other() -> None:
        nonlocal has_claimed
        task = asyncio.current_task()
        assert task is not None, "this runs in one"
        while not is_ending:
            idle.add(task)
            try:
                claim = await jobs.claim(timeout)
            except NotAcquired:
                return
            except RaftKVError as error:
                if not _waits_through(error, has_claimed):
                    raise
                await asyncio.sleep(OUTAGE_PAUSE_S)
                continue
            finally:
                idle.discard(task)
            has_claimed = True
            try:
                async with claim:
                    result = await handler(claim)
                    if claim._is_unreported:
                        await claim.complete(result)
            except Exception as error:
                _log(claim.id, error)

    def end() -> None:
        nonlocal is_ending
        is_ending = True
        for task in list(idle):
            task.cancel()
        loop.call_later(grace, lambda: [task.cancel() for task in tasks])

    tasks = [loop.create_task(one_after_the_other()) for _ in range(concurrency)]
    try:
        with _ending_signals(lambda: loop.call_soon_threadsafe(end)):
            await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
    finally:
        for task in tasks:
            task.cancel()  # this gives back what it works on
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for result in results:
        if isinstance(result, Exception):
            raise result
