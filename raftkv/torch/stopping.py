"""`raftkv.torch.stoppable`: all ranks save the same step, even if only one of them has got a signal.

Unlike `raftkv.stoppable`, it saves inside `check()`. A framework that owns the loop may dismantle its model and its
optimizer when an exception leaves that loop.
"""

import atexit
import inspect
import logging
import multiprocessing
import os
import signal
import threading
import time
from contextlib import ExitStack
from functools import cache
from typing import Any, Callable, NamedTuple

import torch.distributed as dist

from raftkv.api.stopping import check_save
from raftkv.client.process import background_saves, stop_signals
from raftkv.client.process.fork import inherited_error
from raftkv.client.process.loop_progress import LoopProgress
from raftkv.client.process.protected_children import protecting
from raftkv.client.recipes.base.open_block import EXIT_CODE, note_save
from raftkv.client.recipes.base.reports import StopCode, as_text, is_success
from raftkv.common.exit_codes import SAVE_DONE
from raftkv.torch.saved_marks import mark_own_rank
from raftkv.torch.side_group import SideGroup
from raftkv.torch.url import ROUND_VARIABLE

_log = logging.getLogger(__name__)


class _Ranks(NamedTuple):
    """How many ranks are in each state."""

    signalled: int
    working: int


class stoppable:
    """A `with` block for the training loop of each rank. It gives a function `check`, which is a collective.

    Call `check()` on all ranks after each step of the optimizer. Once any rank has got SIGTERM or SIGUSR1, it calls
    `save()` on all ranks, waits until all have saved, and exits. A rank that has got a signal exits with 75, and so
    does its torchrun. Under the backend `raftkv`, the others exit with 0, and their torchrun waits for a replacement.
    Any other backend or launcher would take that for the end of the job, so there they exit with 75 too.

    The end of the block checks too, so neither `break` nor `except` hides a stop. The workers of a DataLoader that are
    started inside the block survive a signal to all processes, as the children in `raftkv.stoppable` do. The program's
    own handlers still get the signals, apart from Lightning's.

    All ranks enter the block. It makes a process group of gloo, with the timeout of the default group: at its start, or
    in the first check after `init_process_group`. Without a default group, the process decides alone.

    Args:
        save: A function without arguments that all ranks call. It may use collectives. It is not called after an error.
            If it returns a Future or the result of `async_save`, it has saved only when that is done. A stop and the
            end of the block also wait for a save that `Checkpoints` has left running, and fail if that fails.
            It has failed if it gives `Checkpoints` the step of the last save, although the loop has gone on since.

    Raises:
        SystemExit: The training was stopped. If `save` fails, the code is 1.
        RuntimeError: The block is not in the main thread, or another rank has failed.

    Examples:
        ```python
        with raftkv.torch.stoppable(save=save) as check:
            for batch in loader:
                train(batch)
                check()
        ```
    """

    def __init__(self, *, save: Callable[[], object]) -> None:
        check_save(save)
        if inspect.iscoroutinefunction(save):
            raise TypeError("`save` must be a plain function, not an `async def`")
        self._save = save
        self._undo = ExitStack()
        self._process_id = 0
        """That of the process in which the block is open, or 0."""
        self._group = SideGroup()
        self._progress = LoopProgress()
        self._was_signalled = False
        self._is_saving = False
        self._exit: SystemExit | None = None

    def __enter__(self) -> Callable[[], None]:
        if threading.current_thread() is not threading.main_thread():
            raise RuntimeError("only the main thread gets signals: begin `raftkv.torch.stoppable` there")
        if self._process_id:
            raise RuntimeError("this block is open already: call `raftkv.torch.stoppable` for each `with`")
        _warn_of_earlier_children()
        self._sum(0)  # This makes the group. Unlike a collective, that would not notice a rank that fails meanwhile.
        self._process_id = os.getpid()
        self._progress = LoopProgress()
        self._undo.enter_context(stop_signals.caught(self._on_signal, reports_later=True))
        self._undo.enter_context(protecting(stop_signals.SIGNALS, has_save=True))
        self._undo.callback(self._close)
        return self._check

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if os.getpid() != self._process_id:  # A forked child leaves the outcome to its parent.
            return
        with self._undo:
            if self._exit is None and is_success(error):
                background_saves.conclude_all()
            # A rank with fewer batches takes part in the remaining checks of the others.
            while self._exit is None and is_success(error) and self._agree(is_working=False).working:
                pass
        if self._exit is not None and error is not self._exit:
            raise self._exit

    def _on_signal(self) -> None:
        self._was_signalled = True

    def _check(self) -> None:
        if self._process_id not in (0, os.getpid()):
            raise inherited_error("this `stoppable` block")
        if self._exit is None and self._process_id and not self._is_saving:
            self._agree(is_working=True)
        if self._exit is not None:
            raise self._exit

    def _agree(self, *, is_working: bool) -> _Ranks:
        """Count the ranks, and save if one has got a signal."""
        _bypass_lightning()
        stop_signals.keep_catching()
        ranks = _Ranks(*self._sum(self._was_signalled, is_working))
        if ranks.working:  # So all ranks count the same checks, and agree on whether a skipped save loses work.
            self._progress.note_check()
        if ranks.signalled:
            self._exit = self._save_together()
            atexit.register(_prepare_exit)
        return ranks

    def _save_together(self) -> SystemExit:
        rank = dist.get_rank() if dist.is_initialized() else 0
        has_other_launcher = dist.is_initialized() and not _is_under_own_agent()
        # These are warnings, because Python shows no lower level unless the program asks for it.
        _log.warning(
            "rank %d saves, because %s has got a signal", rank, "it" if self._was_signalled else "another rank"
        )
        began_at = time.monotonic()
        self._is_saving = True
        try:
            with self._progress.saving():
                self._call_save()
            self._sum(0)  # No rank exits with a code that means "saved" before all have saved.
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as failure:  # torch's CheckpointException is no Exception.
            _log.exception("the training was stopped, and its save has failed")
            return SystemExit(f"the training was stopped without a complete save: {as_text(failure)}")
        finally:
            self._is_saving = False
        stop_signals.keep_catching()
        note_save(SAVE_DONE)
        mark_own_rank()
        if self._progress.was_save_needless:
            _log.warning("rank %d has written no checkpoint, because its step is that of the last one", rank)
        else:
            _log.warning("rank %d has saved in %.1f s", rank, time.monotonic() - began_at)
        # With any other code than 0, the agent of an unaffected node would use up one of its restarts.
        return SystemExit(EXIT_CODE if self._was_signalled or has_other_launcher else StopCode(0))

    def _call_save(self) -> None:
        try:
            if inspect.isawaitable(background_saves.call_and_wait(self._save)):
                raise TypeError("`save` must be a plain function, but it has returned an awaitable")
        except SystemExit as end:
            if not (is_success(end) or end.code == EXIT_CODE):  # `save` may be a former signal handler.
                raise
            background_saves.conclude_all()

    def _sum(self, *numbers: int) -> list[int]:
        """Add up the numbers of all ranks. A group of gloo does that without waiting for a GPU."""
        return self._group.sum(*numbers)

    def _close(self) -> None:
        background_saves.forget_all()
        self._group.close()
        self._process_id = 0


def _is_under_own_agent() -> bool:
    """Whether the backend is `raftkv`, whose agent restarts ranks that have exited with 0 for another node's stop."""
    return dist.is_torchelastic_launched() and ROUND_VARIABLE in os.environ


@cache  # The children of an earlier block are protected.
def _warn_of_earlier_children() -> None:
    if names := ", ".join(child.name for child in multiprocessing.active_children()):
        _log.warning(
            "%s started before the `stoppable` block, so a signal to all processes would kill them, and the save could "
            "fail: iterate a DataLoader with persistent workers only inside the block",
            names,
        )


def _bypass_lightning() -> None:
    """Lightning's handler of SIGTERM starts a collective on its rank alone, and then calls the handler before it."""
    handler: Any = signal.getsignal(signal.SIGTERM)
    if type(handler).__name__ == "_HandlersCompose":
        signal.signal(signal.SIGTERM, handler.signal_handlers[-1])


def _prepare_exit() -> None:
    """Keep the exit code. The interpreter resets its handlers long before it exits, and gloo can abort at the exit."""
    stop_signals.ignore_until_exit()
    if dist.is_initialized():
        dist.destroy_process_group()
