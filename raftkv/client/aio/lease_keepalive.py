"""Renews the leases of an asyncio client; lease_schedule.py decides when.

Kept leases tell their holders about it by `Event`s.

It does not wait for answers: a lease is reported at risk, and lost, on time, whether or not a member answers.
threads/lease_keepalive.py has the same names for threads; both are written by hand.
"""

import asyncio
from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Callable, Final, Literal

from raftkv.client.aio.dispatcher import AsyncDispatcher
from raftkv.client.aio.home_loop import PARENTS, check_loop, running_loop
from raftkv.client.process import at_exit, fork
from raftkv.client.process.clock import lease_clock_of, suspended_s
from raftkv.client.sansio import requests
from raftkv.client.sansio.lease_schedule import LOOK_S, NEVER, Renewal, RenewalSchedule
from raftkv.client.sansio.retry import LEADER_READ, WRITE_WITHOUT_SESSION
from raftkv.errors import ClientClosed, RaftKVError
from raftkv.wire.commands import Answer

if TYPE_CHECKING:
    from raftkv.client.threads.dispatcher import Dispatcher

ANY_FAILURE: Final = (Exception, asyncio.CancelledError)
"""What may end a call. KeyboardInterrupt is not among them: it ends the event loop."""
REVOKE_S: Final = 1.0  # for all leases of a client that is closed; they also expire by themselves


def clock() -> float:
    """The clock of leases, in seconds: the event loop's time, which its timers need, and the time spent suspended."""
    return lease_clock_of(asyncio.get_running_loop())


class Event(asyncio.Event):
    """Reports on something that belongs to one process. It counts as set in forked children, which do not own that."""

    def __init__(self) -> None:
        super().__init__()
        self.renewal: Renewal | None = None
        """Of the lease whose end it reports. While the machine was suspended, nobody could set it."""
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
        return self.is_inherited or super().is_set() or self._is_over()

    async def wait(self) -> Literal[True]:
        return self.is_set() or await super().wait()

    def _is_over(self) -> bool:
        # Other threads may ask, too, and a program whose event loop has ended.
        loop = self._home
        return self.renewal is not None and loop is not None and self.renewal.is_over(lease_clock_of(loop))


class AsyncLeaseRenewer:
    """Renews the leases of one client. One timer and the answers drive it, so it cannot hang."""

    def __init__(
        self, dispatcher: AsyncDispatcher, timeout_s: float, new_blocking_dispatcher: "Callable[[], Dispatcher]"
    ) -> None:
        self._dispatcher = dispatcher
        self._timeout_s = timeout_s
        self._new_blocking_dispatcher = new_blocking_dispatcher
        self._loop = asyncio.get_running_loop()
        self._schedule = RenewalSchedule()
        self._timer: asyncio.TimerHandle | None = None
        self._wakes_at = NEVER
        self._dropped: set[int] = set()
        self._closed = False

    def add(self, renewal: Renewal) -> None:
        """Keep a lease alive from now on. Raises ClientClosed."""
        if self._closed:
            raise ClientClosed()
        self._schedule.add(renewal)
        self._arm(renewal.next_at)
        at_exit.add(self)

    def remove(self, renewal: Renewal) -> None:
        """Stop renewing a lease."""
        self._schedule.remove(renewal)
        if not len(self._schedule):
            at_exit.discard(self)

    def drop(self, lease_id: int) -> None:
        """Revoke a lease that is not renewed any more, in the background.

        It expires if that fails. The garbage collector may call it in any thread.
        """
        if self._dispatcher.home is not PARENTS:
            self._dropped.add(lease_id)
            with suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(self._revoke, lease_id)

    def _revoke(self, lease_id: int) -> None:
        def on_done(done: "asyncio.Future[Answer]") -> None:
            self._dropped.discard(lease_id)
            if not done.cancelled():
                done.exception()  # marks it as retrieved

        if not self._closed:
            revoking = self._dispatcher.submit(requests.lease_revoke(lease_id), WRITE_WITHOUT_SESSION, REVOKE_S)
            asyncio.ensure_future(revoking).add_done_callback(on_done)

    async def close(self) -> None:
        """Stop renewing all leases.

        Those whose blocks are still active are reported lost, and revoked unless they are shared.
        """
        self._closed = True
        at_exit.discard(self)
        if self._timer is not None:
            self._timer.cancel()
        held = [] if self._dispatcher.home is PARENTS else [*self._schedule.unshared_ids(), *self._dropped]
        self._schedule.lose_all()
        submit = self._dispatcher.submit
        try:
            revoking = [submit(requests.lease_revoke(lease), WRITE_WITHOUT_SESSION, REVOKE_S) for lease in held]
            await asyncio.gather(*revoking, return_exceptions=True)
        finally:
            await self._dispatcher.close()

    def revoke_all(self, ends_at: float) -> None:
        """Revoke all leases until `ends_at`. The event loop is over, so a connection of the blocking client does it."""
        if self._dispatcher.home is PARENTS or not (held := self._schedule.unshared_ids()):
            return
        dispatcher = self._new_blocking_dispatcher()
        for lease in held:
            if (left_s := ends_at - monotonic()) <= 0:
                break
            try:
                dispatcher.call(requests.lease_revoke(lease), WRITE_WITHOUT_SESSION, left_s)
            except RaftKVError:
                pass
        dispatcher.close()

    def _run_due(self) -> None:
        """Send the renewals that are due, and set the timer for the next ones."""
        if self._closed or self._dispatcher.home is PARENTS:
            return
        now = lease_clock_of(self._loop)
        self._wakes_at = NEVER
        self._schedule.update(now)
        due = self._schedule.start_due(now)
        if due:
            self._renew(due, now)
            self._loop.call_soon(self._run_due)  # one request per turn: a client may have 100,000 leases
        else:
            self._arm(self._schedule.next_at())

    def _arm(self, at: float) -> None:
        """Run when something is due, and not for each new lease."""
        if at == NEVER:
            return
        at = min(at, lease_clock_of(self._loop) + LOOK_S)
        if at >= self._wakes_at or self._closed:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._wakes_at = at
        self._timer = self._loop.call_at(at - suspended_s(), self._run_due)

    def _renew(self, due: list[Renewal], now: float) -> None:
        command = requests.keep_alive([renewal.lease_id for renewal in due])
        timeout_s = self._schedule.request_timeout_s(due, now, self._timeout_s)
        future = asyncio.ensure_future(self._dispatcher.submit(command, LEADER_READ, timeout_s))
        future.add_done_callback(lambda done: self._on_done(done, due, now))

    def _on_done(self, done: "asyncio.Future[Answer]", due: list[Renewal], sent_at: float) -> None:
        now = lease_clock_of(self._loop)
        if done.cancelled() or isinstance(done.exception(), RaftKVError):
            # Any error: it is tried again while there is time. Then the lease is reported lost.
            self._schedule.on_failure(due, now)
        else:
            self._schedule.on_answer(due, sent_at, now, done.result()[2])
        self._arm(min(renewal.next_at for renewal in due))
