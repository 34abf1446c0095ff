"""One call of `work`, as those see it that end it: signals, the program's event, `close`, and the wait for a job."""

import os
import threading
from contextvars import ContextVar
from typing import Protocol

from raftkv.client.recipes.base.adapter import ClientOperations, is_blocking, new_event
from raftkv.client.recipes.base.idle_workers import IdleWorker


class StopEvent(Protocol):
    """An event of threading, asyncio or multiprocessing."""

    def is_set(self) -> bool: ...


class WorkCall:
    """The state of one call."""

    def __init__(self, kv: ClientOperations, stop: StopEvent | None) -> None:
        self._kv = kv
        self._stop = stop
        self._is_stopped = False
        self._thread = threading.current_thread()
        self.process_id = os.getpid()
        self.ended = new_event(kv)
        self.closes = is_blocking(kv)
        """Whether it revokes the worker's lease at its end."""
        self.idle: IdleWorker | None = None
        """Its latest wait for a job."""

    @property
    def is_stopped(self) -> bool:
        """Whether it claims no more jobs. That stays so when the program clears its event."""
        if self._stop is not None and self._stop.is_set():
            self._is_stopped = True
        return self._is_stopped

    def stop(self) -> None:
        """Takes no lock, so a signal handler can call it."""
        self._is_stopped = True

    async def wait(self) -> None:
        """Wait for its end, unless the caller is a signal handler inside of it."""
        if not is_blocking(self._kv):
            await self.ended.wait()
        elif threading.current_thread() is not self._thread:
            _ = self.ended.wait()


claiming_for: ContextVar[WorkCall | None] = ContextVar("claiming_for", default=None)
"""The call for which this thread or task claims a job."""
handling_for: ContextVar[WorkCall | None] = ContextVar("handling_for", default=None)
"""The call whose handler runs in this thread or task."""


def is_claiming_stopped() -> bool:
    """Whether this thread or task claims for a call that was stopped."""
    call = claiming_for.get()
    return call is not None and call.is_stopped
