"""The state of one call of `work`, shared with everything that can stop it.

Signals, the program's stop event and `close` stop a call, and the wait for a job checks whether it was stopped.
"""

import os
import threading
from contextlib import ExitStack
from contextvars import ContextVar
from typing import Any, Protocol, cast

from raftkv.client.recipes.base.adapter import is_blocking, run, runtime_of
from raftkv.client.recipes.base.idle_workers import IdleWorker
from raftkv.client.recipes.base.open_block import enclosing_block
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.jobs.worker.batching import Batcher, Slots


class StopEvent(Protocol):
    """An event of threading, asyncio or multiprocessing."""

    def is_set(self) -> bool: ...


class WorkCall:
    """The state of one call."""

    def __init__(self, kv: ClientOperations, stop: StopEvent | None) -> None:
        self._kv = kv
        self._stop = stop
        self._block = enclosing_block()
        self.signal_handlers: ExitStack | None = None
        """Restores the program's handlers. None if the call leaves signals alone, or catches all of them already."""
        self.wants_stop_signals = False
        """Whether a handler has used `stoppable`, so that the call is to catch the signals of that block too."""
        self.saving_claims: list[object] = []
        """A claim for each open `stoppable` block with a `save`. The grace period does not limit their handlers."""
        self._is_stopped = False
        self._thread = threading.current_thread()
        self._loop = runtime_of(kv).loop()
        self.client: Any = cast(Any, kv).kv if is_blocking(kv) else kv
        self.is_signalled = False
        """Whether the call has received SIGTERM or Ctrl-C."""
        self.process_id = os.getpid()
        self.ended = runtime_of(kv).event()
        self.closes = is_blocking(kv)
        """Whether the call revokes the worker's lease when it returns."""
        self.closes_client = False
        """Whether the call closes the client when it returns, on behalf of a `close` that could not wait for it."""
        self.idle: IdleWorker | None = None
        """The call's latest wait for a job."""
        self.slots: Slots | None = None
        self.batcher: Batcher | None = None
        """None if the call has only one slot. Then there is nothing to batch, and its jobs start strictly in order."""

    @property
    def is_stopped(self) -> bool:
        """Whether the call claims no more jobs. It stays stopped even if the program clears its event."""
        if (self._stop is not None and self._stop.is_set()) or (self._block is not None and self._block.is_due()):
            self._is_stopped = True
        return self._is_stopped

    def stop(self) -> None:
        """Stop claiming jobs. This takes no lock, so a signal handler can call it."""
        self._is_stopped = True

    def on_signal(self) -> None:
        self.is_signalled = True
        self.stop()

    def catch_stop_signals(self) -> None:
        """Catch SIGUSR1 and repeated signals from now on, if a handler wants that. The supervisor calls this.

        A handler's thread cannot set signal handlers. And a call without `stoppable` must leave SIGUSR1 to the program,
        which may have given it to a handler in C, as `faulthandler.register` does.
        """
        if self.wants_stop_signals and self.signal_handlers is not None and self._thread is threading.main_thread():
            from raftkv.client.process.stop_signals import caught

            self.signal_handlers.enter_context(caught(self.on_signal, reports_later=False))
            self.signal_handlers = None

    def begin(self) -> None:
        """Register the call, so that closing the client stops the call first."""
        self.client._end_work = _end_calls_blocking if is_blocking(self._kv) else _end_calls
        _calls.add(self)

    def end(self) -> None:
        _calls.discard(self)
        self.ended.set()

    @property
    def is_reachable(self) -> bool:
        """Whether the call runs in this process and, with asyncio, in this event loop."""
        return self.process_id == os.getpid() and self._loop is runtime_of(self._kv).loop()

    @property
    def waits_for_caller(self) -> bool:
        """Whether the call cannot return before the caller returns.

        That is so if the caller is one of its job handlers, or a signal handler that has interrupted the call's own
        thread.
        """
        return handling_for.get() is self or (is_blocking(self._kv) and threading.current_thread() is self._thread)

    async def wait(self) -> None:
        """Wait until the call returns, unless the caller is a signal handler in the call's own thread."""
        if not is_blocking(self._kv):
            await self.ended.wait()
        elif threading.current_thread() is not self._thread:
            _ = self.ended.wait()


_calls: set[WorkCall] = set()
"""The running calls of all clients."""
claiming_for: ContextVar[WorkCall | None] = ContextVar("claiming_for", default=None)
"""The call for which this thread or task claims a job."""
handling_for: ContextVar[WorkCall | None] = ContextVar("handling_for", default=None)
"""The call whose handler runs in this thread or task."""
handled_claim: ContextVar[Any] = ContextVar("handled_claim", default=None)
"""The AsyncJobClaim of that handler."""
entered_claims: ContextVar[tuple[Any, ...]] = ContextVar("entered_claims", default=())
"""The other claims in whose `with` blocks this thread or task runs, outermost first."""


def current_claim() -> Any:
    """The AsyncJobClaim of the job that this thread or task works on, or None."""
    return entered[-1] if (entered := entered_claims.get()) else handled_claim.get()


async def _end_calls(client: object) -> bool:
    """Stop the calls of a client that is being closed, and wait until they return.

    Returns False if one of them cannot return before the caller returns. That call then closes the client when it
    returns.
    """
    calls = [call for call in list(_calls) if call.client is client and call.is_reachable]
    for call in calls:
        call.stop()
    for call in calls:
        if call.waits_for_caller:
            call.closes_client = True
            return False
    for call in calls:
        await call.wait()
    return True


def _end_calls_blocking(client: object) -> bool:
    return run(_end_calls(client))


def is_claiming_stopped() -> bool:
    """Whether this thread or task claims for a call that was stopped."""
    call = claiming_for.get()
    return call is not None and call.is_stopped
