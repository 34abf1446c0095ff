"""Tells from the calls of `check()` whether the loop of a `stoppable` block has gone on since a save.

`raftkv.torch.Checkpoints` does not write a step twice. At a stop, that is right for a loop that has just saved and then
checks. It would lose the work of a loop whose steps are numbered by epoch, for example.
"""

from contextlib import contextmanager
from contextvars import ContextVar
from itertools import count
from typing import Iterator

_moments = count(1)
_stopping: ContextVar["LoopProgress | None"] = ContextVar("raftkv_stopping_loop", default=None)


def now() -> int:
    """A number that rises with each call in this process."""
    return next(_moments)


class LoopProgress:
    """The checks of one block. A pass of its loop lasts from one check to the next, and counts for `outer` too."""

    def __init__(self, outer: "LoopProgress | None" = None) -> None:
        self._outer = outer
        self._entered_at = now()
        self._first_check_at = 0
        self._last_check_at = 0
        self._pass_began_at = 0
        """When the latest whole pass began."""
        self._skipped = ""
        self._failure: BaseException | None = None
        self.was_save_needless = False
        """Whether the stop has had nothing to write, because the last checkpoint is current."""

    def note_check(self) -> None:
        began_at = self._last_check_at
        self._last_check_at = now()
        self._first_check_at = self._first_check_at or self._last_check_at
        loop: LoopProgress | None = self
        while loop is not None:
            loop._pass_began_at = max(loop._pass_began_at, began_at)
            loop = loop._outer

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Surround the `save` of a stop. Raises afterwards if its checkpoint has failed, or was wrongly skipped."""
        token = _stopping.set(self)
        try:
            yield
        finally:
            _stopping.reset(token)
            # The rest of `save` has run, and neither its `except` nor its `sys.exit(0)` can hide these.
            if self._failure is not None:
                raise self._failure
            if self._skipped:
                raise RuntimeError(self._skipped)

    def _has_gone_on(self, saved_at: int) -> bool:
        if saved_at < self._entered_at:  # A resumed framework may check twice before its first step, as Trainer does.
            saved_at = self._first_check_at
        return self._pass_began_at > saved_at


def note_skipped_save(saved_at: int, error: str) -> None:
    """Fail the caller's stop with this text if the loop has made a pass since `saved_at`. Elsewhere, do nothing."""
    if (loop := _stopping.get()) is not None:
        loop.was_save_needless = not loop._has_gone_on(saved_at)
        if not loop.was_save_needless:
            loop._skipped = error


@contextmanager
def noting_failure() -> Iterator[None]:
    """Surround the writing of a checkpoint. If the last one in a stop raises, the stop fails, whoever catches that."""
    loop = _stopping.get() or LoopProgress()
    loop._failure = None
    loop.was_save_needless = False
    try:
        yield
    except BaseException as error:  # torch's CheckpointException is no Exception.
        loop._failure = error
        raise
