"""What the recipes need to know about the `stoppable` block (raftkv/api/stopping.py) in which they are called."""

import os
import threading
from contextlib import suppress
from contextvars import ContextVar
from typing import Final, Protocol

from raftkv.client.recipes.base.reports import StopCode
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.common.exit_codes import SAVE_FILE_VARIABLE, SAVED

POLL_S: Final = 1.0
"""How soon a wait for work notices a stop. A signal does not interrupt a request."""


class Stopped(BaseException):
    """Leaves a `stoppable` block. It is no SystemExit, which in a task would stop the event loop before the save."""


EXIT_CODE: Final = StopCode(SAVED)
"""The code of the SystemExit with which a stopped block leaves the program."""


def is_stop(error: BaseException | None) -> bool:
    """Whether the error comes from a stop, or is a task group's collection of nothing else."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_stop, error.exceptions))
    return isinstance(error, Stopped) or (isinstance(error, SystemExit) and isinstance(error.code, StopCode))


def note_save(mark: bytes) -> None:
    """Tell the runner of a job's command what has become of the save. The file is only on the first node of a job."""
    with suppress(KeyError, OSError), open(os.environ[SAVE_FILE_VARIABLE], "ab") as file:
        file.write(mark)


class OpenBlock(Protocol):
    def is_due(self) -> bool:
        """Whether the work was asked to stop, or has lost a hold."""

    def check(self) -> None:
        """Raise Stopped if the block is due."""

    def saves_after(self, claim: object) -> bool:
        """Whether the block would save too late if the claim's own block began now."""


innermost: ContextVar[OpenBlock | None] = ContextVar("raftkv_stoppable", default=None)
around_threads: list[OpenBlock] = []
"""The main thread's blocks without holds. They enclose all threads, which do not inherit `innermost`."""
is_saving: ContextVar[bool] = ContextVar("raftkv_saving", default=False)
"""Whether the caller runs in `save`, which no check interrupts."""


def enclosing_block() -> OpenBlock | None:
    """The block that can stop the caller, if any."""
    block = innermost.get()
    if block is None and around_threads and threading.current_thread() is not threading.main_thread():
        block = next(iter(around_threads), None)
    return None if is_saving.get() else block


def check_enclosing_block() -> None:
    """Leave the caller's `stoppable` block if it is due. Outside such a block, do nothing."""
    if (block := enclosing_block()) is not None:
        block.check()


class DeadlineOrStop(Deadline):
    """A deadline that also passes when a block is due. It divides a wait into steps of POLL_S to notice that."""

    __slots__ = ("_block",)

    def __init__(self, timeout: float | None, block: OpenBlock) -> None:
        super().__init__(timeout)
        self._block = block

    @property
    def remaining_s(self) -> float:
        return min(super().remaining_s, POLL_S)

    @property
    def has_passed(self) -> bool:
        return super().has_passed or self._block.is_due()

    def at_most(self, seconds: float) -> Deadline:
        earlier = DeadlineOrStop(min(super().remaining_s, seconds), self._block)
        earlier.log = self.log
        return earlier
