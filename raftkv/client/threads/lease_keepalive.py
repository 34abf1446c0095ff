"""Renews the leases of a blocking client; lease_schedule.py decides when.

Kept leases tell their holders about it by `Event`s.

The thread has a connection of its own, so that renewals do not wait behind other calls. Each request ends before the
next moment at which a lease has to be reported at risk or lost.
"""

import os
import threading
from time import monotonic
from typing import Final

from raftkv.client.process import at_exit, fork
from raftkv.client.process.clock import lease_clock
from raftkv.client.process.signal_safe_lock import SignalSafeLock
from raftkv.client.sansio import requests
from raftkv.client.sansio.lease_schedule import LOOK_S, NEVER, Renewal, RenewalSchedule
from raftkv.client.sansio.retry import LEADER_READ, WRITE_WITHOUT_SESSION
from raftkv.client.threads.dispatcher import Dispatcher
from raftkv.errors import ClientClosed, RaftKVError

ANY_FAILURE: Final = (BaseException,)
"""What may end a call."""
REVOKE_S: Final = 1.0  # for all leases of a client that is closed; they also expire by themselves

clock: Final = lease_clock


class Event(threading.Event):
    """Reports on something that belongs to one process. It counts as set in forked children, which do not own that."""

    def __init__(self) -> None:
        super().__init__()
        # An interrupted `wait` must not keep the thread that renews all leases from setting it.
        self._cond = threading.Condition(SignalSafeLock())
        self.renewal: Renewal | None = None
        """Of the lease whose end it reports. While the machine was suspended, nobody could set it."""
        self.adopt()

    def adopt(self) -> None:
        """From now on it belongs to this process."""
        self._generation = fork.generation

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child of the process that it belongs to."""
        return fork.generation != self._generation

    def check_owner(self, what: str) -> None:
        """Raise NotHeld in a forked child. `what` names what it reports on."""
        if self.is_inherited:
            raise fork.inherited_error(what)

    def is_set(self) -> bool:
        return self.is_inherited or super().is_set() or self._is_over()

    def wait(self, timeout: float | None = None) -> bool:
        return self.is_set() or super().wait(timeout)

    def _is_over(self) -> bool:
        return self.renewal is not None and self.renewal.is_over(clock())


class LeaseRenewer:
    """The thread that renews the leases of one client. It starts with the first lease and ends with the client."""

    def __init__(self, dispatcher: Dispatcher, timeout_s: float) -> None:
        self._dispatcher = dispatcher
        self._timeout_s = timeout_s
        self._schedule = RenewalSchedule()
        # `with` on the lock itself, as one on a Condition can be interrupted between taking and releasing it, which
        # would end all renewals.
        self._lock = SignalSafeLock()
        self._changed = threading.Condition(self._lock)
        self._dropped: list[int] = []
        self._closed = False
        self._wakes_at = NEVER
        self._process_id = os.getpid()
        self._thread = threading.Thread(target=self._run, name="raftkv-leases", daemon=True)
        self._thread.start()
        at_exit.add(self)

    @property
    def is_of_another_process(self) -> bool:
        """Whether this is a child of os.fork: the thread and the leases belong to the parent."""
        return os.getpid() != self._process_id

    def add(self, renewal: Renewal) -> None:
        """Keep a lease alive from now on. Raises ClientClosed."""
        with self._lock:
            if self._closed:
                raise ClientClosed()
            self._schedule.add(renewal)
            if renewal.next_at < self._wakes_at:
                self._changed.notify()

    def remove(self, renewal: Renewal) -> None:
        """Stop renewing a lease."""
        if not self.is_of_another_process:
            with self._lock:
                self._schedule.remove(renewal)

    def drop(self, lease_id: int) -> None:
        """Revoke a lease that is not renewed any more, in the background. It expires if that fails.

        The garbage collector may call it in any thread, also in one that holds locks. So it waits for none.
        """
        self._dropped.append(lease_id)
        if self._lock.acquire(blocking=False):  # otherwise the thread sees it when it renews the next lease
            self._changed.notify()
            self._lock.release()

    def close(self) -> None:
        """Stop renewing all leases.

        Those whose blocks are still active are reported lost, and revoked unless they are shared.
        """
        if self.is_of_another_process:
            return
        self.revoke_all(monotonic() + REVOKE_S)
        self._dispatcher.close()
        if threading.current_thread() is not self._thread:
            self._thread.join(self._timeout_s)

    def revoke_all(self, ends_at: float) -> None:
        """As `close`, but the connections stay, and the thread is not waited for. Revokes none after `ends_at`."""
        at_exit.discard(self)
        if self.is_of_another_process:
            return
        with self._lock:
            self._closed = True
            held = [*self._schedule.unshared_ids(), *self._dropped]
            self._schedule.lose_all()
            self._changed.notify()
        for lease in held:
            if (left_s := ends_at - monotonic()) <= 0:
                break
            self._revoke(lease, left_s)

    def _revoke(self, lease_id: int, timeout_s: float) -> None:
        try:
            self._dispatcher.call(requests.lease_revoke(lease_id), WRITE_WITHOUT_SESSION, timeout_s)
        except RaftKVError:
            pass  # it expires

    def _run(self) -> None:
        while True:
            with self._lock:
                if self._closed:
                    return
                now = clock()
                self._schedule.update(now)
                due = self._schedule.start_due(now)
                if not due:
                    self._wakes_at = self._schedule.next_at()
                    wait_s = max(0.0, self._wakes_at - now)
                    if not self._dropped:
                        self._changed.wait(None if self._wakes_at == NEVER else min(wait_s, LOOK_S))
                        continue
                    dropped = self._dropped[0]
                else:
                    timeout_s = self._schedule.request_timeout_s(due, now, self._timeout_s)
            if due:
                self._renew(due, timeout_s)
            else:
                self._revoke(dropped, min(REVOKE_S, wait_s))
                self._dropped.remove(dropped)  # only now: `close` revokes those that are left

    def _renew(self, due: list[Renewal], timeout_s: float) -> None:
        sent_at = clock()
        ttls_ms: list[int] | None = None
        try:
            answer = self._dispatcher.call(
                requests.keep_alive([renewal.lease_id for renewal in due]), LEADER_READ, timeout_s
            )
            ttls_ms = answer[2]
        except RaftKVError:
            pass  # any error: it is tried again while there is time; then the lease is reported lost
        with self._lock:
            if ttls_ms is None:
                self._schedule.on_failure(due, clock())
            else:
                self._schedule.on_answer(due, sent_at, clock(), ttls_ms)
