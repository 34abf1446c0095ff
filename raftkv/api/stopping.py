"""`raftkv.stoppable`: a block whose outcome depends on what has happened, and not on what its code has read.

| the block's code | nothing has happened | asked to stop | a hold is lost |
|---|---|---|---|
| returns, or is left by `check()` | goes on | saves, and raises Stopped | raises LockLost |
| raises an error | raises it | after a signal, raises Stopped; else the error | raises it |

A process that was signalled has to exit, so an error of the last column or of `save` then becomes a SystemExit.
"""

import inspect
import logging
import os
import threading
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Callable, Iterator

from raftkv.client.process import background_saves, stop_signals
from raftkv.client.process.fork import inherited_error
from raftkv.client.process.loop_progress import LoopProgress
from raftkv.client.process.protected_children import protecting
from raftkv.client.recipes.base import open_block
from raftkv.client.recipes.base.hold import Hold, hold_of
from raftkv.client.recipes.base.open_block import EXIT_CODE, Stopped, is_stop
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.client.recipes.base.owners import current_task
from raftkv.client.recipes.base.reports import as_text, is_success
from raftkv.common.exit_codes import SAVE_DONE, SAVE_SKIPPED
from raftkv.errors import LockLost, RaftKVError
from raftkv.jobs.worker.work_call import handled_claim, handling_for

if TYPE_CHECKING:
    from raftkv.jobs.worker.claim import AsyncJobClaim

_log = logging.getLogger("raftkv.client")
_in_tasks: "list[_Block]" = []
"""The open blocks of asyncio tasks, apart from those of handlers of `work`."""


def check_save(save: Any) -> None:
    """Raise TypeError now, and not at the first stop, unless `save` is a function without arguments."""
    try:
        inspect.signature(save, follow_wrapped=False).bind()
    except ValueError:  # Some built-in functions have no signature.
        pass
    except TypeError:
        raise TypeError(f"`save` must be a function without arguments, not {save!r}") from None


class stoppable:
    """A block of work that can be stopped safely, for `with` and `async with`. It gives a function `check`.

    Call `check()` between the steps of the work. After SIGTERM, SIGUSR1, the stop of `Jobs.work` or the preemption of a
    grant, it leaves the block, which calls `save()` and exits the program with code 75. The blocks of jobs and items
    then give them back without using an attempt. In a handler of `work`, only the handler is left.

    If a hold is lost or a job is cancelled, `check()` leaves the block, which raises LockLost and does not save.

    The end of the block checks too, and so do `Lock.publish` and a wait for a job or an item. So neither `break` nor
    `except Exception` turns a stop into a success. Work that has just finished can therefore run again, unless it has
    called `complete` or `ack` inside the block.

    On Linux, the children that `multiprocessing` starts inside the block, such as the workers of a Pool, survive a
    signal to all processes. Those of the start method "spawn" do so only in a block with `save`. A child that sets a
    handler for the signal, or opens a block of its own, gets the signal.

    Args:
        *holds: The claims, locks, semaphores, elections, grants and leases that the work needs. Acquire them first.
        save: A function without arguments that saves the state of the work. The holds last while it runs, and this
            process ignores the two signals. With `async with`, it may be an `async def`, and a plain function runs in
            a thread. It is not called after an error, Ctrl-C or the cancellation of a task, which interrupt a step.
            If it returns a Future, it has saved only when that is done. It has failed if it gives
            `raftkv.torch.Checkpoints` the step of the last save, although the loop has gone on since.

    Raises:
        LockLost: A hold was lost, or its job was cancelled.
        SystemExit: The work was stopped. After a signal, a lost hold or a failed `save` makes the code 1.
        NotHeld: One of `holds` is not held.
        RuntimeError: The block could not stop safely in this thread or task. The message says what to write.

    Examples:
        >>> job = kv.jobs("train").submit("model-7")
        >>> def save():
        ...     claim.guard().put("checkpoints/model-7", str(step))
        >>> with kv.jobs("train").claim() as claim, raftkv.stoppable(claim, save=save) as check:
        ...     for step in range(3):
        ...         check()
    """

    def __init__(self, *holds: object, save: Callable[[], object] | None = None) -> None:
        if save is not None:
            check_save(save)
        self._holds = holds
        self._save = save
        self._block: _Block | None = None

    def __enter__(self) -> Callable[[], None]:
        if inspect.iscoroutinefunction(self._save):
            raise TypeError("`save` is an `async def`: write `async with`")
        return self._enter()

    async def __aenter__(self) -> Callable[[], None]:
        return self._enter()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        assert self._block is not None
        with self._block.ending(error) as saves:
            if saves and self._save is not None and inspect.isawaitable(background_saves.call_and_wait(self._save)):
                raise TypeError("`save` has returned an awaitable: write `async with`")

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        import asyncio

        assert self._block is not None
        with self._block.ending(error) as saves:
            if saves and self._save is not None:
                result: object
                if inspect.iscoroutinefunction(self._save):
                    result = self._save()
                else:
                    result = await asyncio.to_thread(background_saves.call_and_wait, self._save)
                while inspect.isawaitable(result):
                    result = await result
                if waiter := background_saves.waiter_of(result):
                    await asyncio.to_thread(waiter)

    def _enter(self) -> Callable[[], None]:
        if self._block is not None and self._block.is_open:
            raise RuntimeError("this block is open already: call `raftkv.stoppable` for each `with`")
        self._block = _Block([*map(hold_of, self._holds)], has_save=self._save is not None)
        self._block.open()
        return self._block.check_between_steps


class _Block:
    """One use of `stoppable`. It also stops whenever a block around it does."""

    def __init__(self, holds: list[Hold], *, has_save: bool) -> None:
        call = handling_for.get()
        self._call = call if call is not None and call.process_id == os.getpid() else None
        self._handled: AsyncJobClaim | None = handled_claim.get() if self._call is not None else None
        # The job of a handler belongs to its block, whether or not the program has named it. Twice does no harm.
        self._holds = [*holds, hold_of(self._handled)] if self._handled is not None and self._handled.held else holds
        self._works = [hold.work for hold in self._holds if hold.work is not None]
        self._has_save = has_save
        outer = open_block.enclosing_block()
        self._outer: list[_Block] = []
        if isinstance(outer, _Block):
            self._outer = [block for block in (outer, *outer._outer) if block.is_open]
        self._progress: LoopProgress = LoopProgress(
            next((block._progress for block in self._outer if block._call is self._call), None)
        )
        self._task = current_task()
        self._thread = threading.current_thread()
        self._process_id = os.getpid()
        self._was_signalled = False
        self._was_stopped = False
        self._undo = ExitStack()
        self.is_open: bool = False

    def open(self) -> None:
        if self._call is None:
            self._catch_signals()
            self._undo.enter_context(protecting(stop_signals.SIGNALS, has_save=self._has_save))
        else:
            # Ctrl-C stops `work` too.
            self._undo.enter_context(protecting(stop_signals.ALL_SIGNALS, has_save=self._has_save))
            self._call.wants_stop_signals = True  # A handler's thread cannot catch them.
            if self._has_save:
                self._add(self._handled, self._call.saving_claims)
        self._undo.callback(open_block.innermost.set, open_block.innermost.get())
        self._undo.callback(background_saves.forget_all)
        open_block.innermost.set(self)
        self.is_open = True

    def _catch_signals(self) -> None:
        is_main = self._thread is threading.main_thread()
        if not (is_main or stop_signals.is_catching()):
            raise RuntimeError(
                "only the main thread gets signals: start and join this thread inside `with raftkv.stoppable():`, or "
                "use `jobs.work(handler)`. To notice only a loss, call `check()` of the lock or claim"
            )
        if self._task is not None:
            if any(other._thread is self._thread and other not in self._outer for other in _in_tasks):
                raise RuntimeError(
                    "another task is in a `stoppable` block, and its exit would cancel this one: use "
                    "`jobs.work(handler, concurrency=2)`, or one block around both tasks, which share its `check`"
                )
            self._add(self, _in_tasks)
        if is_main:
            self._undo.enter_context(stop_signals.caught(self._on_signal, reports_later=True))
            if not self._holds:
                self._add(self, open_block.around_threads)

    def _add(self, item: object, items: list[Any]) -> None:
        """Keep the item in the list until the block closes."""
        items.append(item)
        self._undo.callback(items.remove, item)

    def _on_signal(self) -> None:
        self._was_signalled = True

    @property
    def _must_exit(self) -> bool:
        """Whether a signal has arrived. Under `work`, the call deals with that."""
        return self._call is None and (self._was_signalled or stop_signals.is_received())

    def _is_asked(self) -> bool:
        if any(hold.is_preempted() for hold in self._holds):
            return True
        if self._call is None:
            return self._must_exit or any(block._is_asked() for block in self._outer[:1])
        if any(block._call is self._call and block._is_asked() for block in self._outer[:1]):
            return True
        assert self._handled is not None, "each handler has a claim"
        # `work` first tells the other workers of a job, or their failure would use an attempt.
        return bool(self._handled.stopping.is_set() if self._handled.job.workers > 1 else self._call.is_stopped)

    def _loss(self) -> LockLost | None:
        for block in (self, *self._outer):
            for hold in block._holds:
                if hold.is_lost():
                    return LockLost(f"the work was stopped, because {hold.what} was lost or cancelled")
        return None

    def is_due(self) -> bool:
        stop_signals.keep_catching()
        # Tasks and threads that outlive a stopped block still have to stop.
        return self._was_stopped or (self.is_open and (self._is_asked() or self._loss() is not None))

    def check(self) -> None:
        if os.getpid() != self._process_id:
            raise inherited_error("this `stoppable` block")
        if not open_block.is_saving.get() and self.is_due():
            self._was_stopped = True
            is_plain_thread = threading.current_thread() is not self._thread and not (self._task or current_task())
            raise SystemExit(EXIT_CODE) if is_plain_thread else Stopped

    def check_between_steps(self) -> None:
        """The program's own `check`. Recipes check too, but not once in each step."""
        if not open_block.is_saving.get():
            self._progress.note_check()
        self.check()

    def saves_after(self, claim: object) -> bool:
        # A block that saves the state of a job may work through the items of a queue.
        is_for_claim = not self._works or any(work.claim is claim for work in self._works)
        return self.is_open and self._has_save and is_for_claim

    @contextmanager
    def ending(self, error: BaseException | None) -> Iterator[bool]:
        """Close the block as the table above says. Yields whether the caller is to save."""
        if os.getpid() != self._process_id:  # A forked child leaves the outcome to its parent.
            yield False
            return
        is_between_steps = is_success(error) or is_stop(error)
        with self._undo:
            if is_between_steps:  # A signal that arrives during this wait still gets its save.
                background_saves.wait_quietly()
            self._was_stopped = self.is_due() and not open_block.is_saving.get()
            self.is_open = False
            for work in self._works:  # The program may catch what is raised here inside the claim's block.
                work.set_unfinished(self._was_stopped)
            if self._was_stopped and is_between_steps:
                with self._saving():
                    if loss := self._loss():
                        raise loss from None
                    yield not self._works or any(work.claim.held for work in self._works)
                    background_saves.conclude_all()
                raise self._stop() from None
            if isinstance(error, Exception) and self._must_exit:
                # The signal may have killed a child process, which is not the fault of the work.
                _log.warning("nothing was saved, because the work has failed after a signal", exc_info=error)
                if self._has_save:
                    open_block.note_save(SAVE_SKIPPED)
                raise self._stop() from error
            yield False
            if is_between_steps:
                background_saves.conclude_all()
        if error is None and self._was_signalled:  # The signal has arrived after the last check.
            raise self._stop()

    @contextmanager
    def _saving(self) -> Iterator[None]:
        saving = open_block.is_saving.set(True)
        try:
            with self._progress.saving():
                yield
        except SystemExit as failure:
            if not (is_success(failure) or failure.code == EXIT_CODE):  # `save` may be a former signal handler.
                raise
        except Exception as failure:
            if not isinstance(failure, LockLost) and (self._must_exit or self._call is not None):
                _log.error("the work was stopped, and its save has failed", exc_info=failure)
            if isinstance(failure, RaftKVError) and is_temporary(failure) and self._must_exit:
                return  # An outage is not the fault of the work, so it uses no attempt.
            if self._must_exit:  # A worker's loop with `except Exception` must not outlive the signal.
                raise SystemExit(f"the work was stopped without a complete save: {as_text(failure)}") from failure
            raise
        finally:
            open_block.is_saving.reset(saving)

    def _stop(self) -> BaseException:
        """The exception after a stop. The outer blocks of this thread have to save before the program exits."""
        outer = [block for block in self._outer if block._call is self._call and block._thread is self._thread]
        for block in outer:
            block._was_stopped = True
        if not outer and self._call is None:
            open_block.note_save(SAVE_DONE)
        is_awaited = any(block._task for block in self._outer)
        return Stopped() if outer or is_awaited or self._call is not None else SystemExit(EXIT_CODE)


def _forget_in_child() -> None:
    """A forked child is in none of its parent's blocks."""
    _in_tasks.clear()
    open_block.around_threads.clear()
    open_block.innermost.set(None)


if hasattr(os, "register_at_fork"):  # Windows has no forks.
    os.register_at_fork(after_in_child=_forget_in_child)
