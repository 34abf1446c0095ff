"""What an asyncio client adds to the thread that renews its leases (threads/lease_keepalive.py).

The thread goes on while the event loop is blocked, and pauses while the loop is stopped. Kept leases tell their holders
about it by `Event`s, which that thread sets.
"""

import asyncio
from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Callable, Final, Literal

from raftkv.client.aio.dispatcher import AsyncDispatcher
from raftkv.client.aio.home_loop import check_loop, running_loop
from raftkv.client.options import Options
from raftkv.client.process import fork
from raftkv.client.process.clock import lease_clock
from raftkv.client.sansio import requests
from raftkv.client.sansio.lease_schedule import LOOK_S
from raftkv.client.sansio.retry import WRITE_WITHOUT_SESSION
from raftkv.client.threads.lease_keepalive import REVOKE_S, LeaseRenewer, Owner

if TYPE_CHECKING:
    from raftkv.client.sansio.endpoints import ClusterView
    from raftkv.client.threads.dispatcher import Dispatcher

ANY_FAILURE: Final = (Exception, asyncio.CancelledError)
"""What may end a call. KeyboardInterrupt is not among them: it ends the event loop."""
JOIN_POLL_S: Final = 0.001

clock: Final = lease_clock


class Event(asyncio.Event):
    """Reports on something that belongs to one process. It counts as set in forked children, which do not own that.

    Any thread may set, clear and read it. The state of the base class only wakes the tasks that wait.
    """

    def __init__(self) -> None:
        super().__init__()
        self.is_due: Callable[[float], bool] | None = None
        """Whether it counts as set at this time. While the process could not run, nobody could set it."""
        self.was_seen_set = False
        """Whether `is_set` or `wait` has returned True."""
        self._is_set = False
        self._waiting_loop: asyncio.AbstractEventLoop | None = None
        self.adopt()

    def adopt(self) -> None:
        """From now on it belongs to this process and event loop."""
        self._generation = fork.generation
        self._home = running_loop()

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child of the process that it belongs to."""
        return fork.generation != self._generation

    def check_owner(self, what: str) -> None:
        """Raise NotHeld in a forked child, and InvalidRequest in another event loop.

        `what` names what it reports on.
        """
        if self.is_inherited:
            raise fork.inherited_error(what)
        check_loop(self._home, what)

    def is_set(self) -> bool:
        if self._counts_as_set():
            self.was_seen_set = True
            return True
        return False

    def _counts_as_set(self) -> bool:
        return self.is_inherited or self._is_set or (self.is_due is not None and self.is_due(clock()))

    def set(self) -> None:
        self._is_set = True  # first: a task that begins to wait sets the loop, and then reads this
        loop = self._waiting_loop
        if loop is None or self.is_inherited:
            return
        if loop is running_loop():
            self._wake_tasks()
        else:
            with suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(self._wake_tasks)

    def clear(self) -> None:
        self._is_set = False

    async def wait(self) -> Literal[True]:
        await self.wait_unseen()
        self.was_seen_set = True
        return True

    async def wait_unseen(self) -> None:
        """As `wait`, for the client's own tasks: it leaves `was_seen_set` alone."""
        self._waiting_loop = running_loop()  # None in a forked child
        if not self._counts_as_set():
            await super().wait()

    def _wake_tasks(self) -> None:
        super().set()
        super().clear()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} [{'set' if self.is_set() else 'unset'}]>"


class LoopOwner(Owner):
    """An engine that belongs to the running event loop."""

    def __init__(self, engine: object) -> None:
        super().__init__(engine)
        self._loop = asyncio.get_running_loop()
        self._ran_at = monotonic()
        self._is_probing = False

    @property
    def is_gone(self) -> bool:
        return self._loop.is_closed() or super().is_gone

    def is_paused(self, on_resumed: Callable[[], None]) -> bool:
        """A loop that is blocked still counts as running. One that is stopped may have been abandoned."""

        def on_running() -> None:
            self._ran_at, self._is_probing = monotonic(), False
            on_resumed()

        if self._loop.is_running():
            return False
        # A program may run its loop for a moment at a time, by `run_until_complete`. Only a callback notices that.
        if not self._is_probing:
            self._is_probing = True
            with suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(on_running)
        return monotonic() > self._ran_at + LOOK_S


class AsyncLeaseRenewer:
    """A LeaseRenewer that closes without blocking the event loop. `dispatcher` is that of the client's calls."""

    def __init__(
        self,
        engine: object,
        dispatcher: AsyncDispatcher,
        options: Options,
        new_dispatcher: "Callable[[], Dispatcher]",
        client_view: "ClusterView | None" = None,
    ) -> None:
        self._dispatcher = dispatcher
        self._renewer = renewer = LeaseRenewer(LoopOwner(engine), options, new_dispatcher, client_view)
        self.add, self.remove, self.drop = renewer.add, renewer.remove, renewer.drop

    async def close(self) -> None:
        """Stop renewing all leases.

        Those whose blocks are still active are reported lost, and revoked unless they are shared.
        """
        submit, held = self._dispatcher.submit, self._renewer.stop()
        self._renewer.disconnect()
        revoking = [submit(requests.lease_revoke(lease), WRITE_WITHOUT_SESSION, REVOKE_S) for lease in held]
        await asyncio.gather(*revoking, return_exceptions=True)
        # A thread that is connecting ends only with its timeout, and holds nothing.
        ends_at = monotonic() + REVOKE_S
        while self._renewer.thread.is_alive() and monotonic() < ends_at:
            await asyncio.sleep(JOIN_POLL_S)
