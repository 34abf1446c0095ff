"""Renews the leases of a blocking or asyncio client from a thread. lease_schedule.py decides when.

`Event`s tell the holder of a lease that it is at risk or lost; aio/lease_keepalive.py has the events for asyncio.

The thread has its own connection, so that renewals do not wait behind other calls. Each request times out before the
next moment at which one of its leases has to be reported as at risk or lost. Only after a request without any answer
does the next one take longer, and a second thread reports meanwhile. A second process renews the leases of job
workers, or all with `lease_process=True`, if the thread has not done so in time (lease_process.py). Between renewals,
the thread stays connected, so that it learns of new members (member_contact.py).

A restored cluster may grant a lock again at once. So the leases are lost when only another cluster answers, and not
only when their time is over.
"""

import threading
from collections import deque
from contextlib import contextmanager, suppress
from time import monotonic
from typing import TYPE_CHECKING, Callable, Final, Iterator, Sequence
from weakref import ref

from raftkv.client.options import Options
from raftkv.client.process import at_exit, fork
from raftkv.client.process.clock import MACHINE, lease_clock
from raftkv.client.process.signal_safe_lock import SignalSafeLock
from raftkv.client.sansio import requests
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.endpoints import ClusterView, Replacement
from raftkv.client.sansio.lease_schedule import CLOCK_POLL_S, Renewal, RenewalSchedule
from raftkv.client.sansio.member_contact import FIRST_PING_S, MemberContact
from raftkv.client.sansio.retry import LEADER_READ, READ, STALE_READ, WRITE_WITHOUT_SESSION
from raftkv.client.sansio.stalls import Stalls
from raftkv.client.threads.dispatcher import Dispatcher, NativeDispatcher, patient_call_s, poll_connections
from raftkv.errors import ClientClosed, ClusterMismatch, ConfigError, RaftKVError
from raftkv.wire.protocol import PING

if TYPE_CHECKING:
    from raftkv.client.threads.lease_process import LeaseProcess

ANY_FAILURE: Final = (BaseException,)
"""The exceptions that a call can raise."""
# The time limit for revoking all leases of a closing client, and for one attempt to revoke in the background.
REVOKE_S: Final = 1.0
REVOKE_S_MIN: Final = 0.2  # the shortest attempt to revoke; it can delay a renewal by this much
REVOKE_PAUSE_S: Final = 0.25
REVOKE_OUTAGE_S_MAX: Final = 3600.0  # after an outage this long, dropped leases are left to expire
ABANDONED_MAX: Final = 64  # how many abandoned leases a closing client revokes; older ones are left to expire
PING_S: Final = 1.0
PAUSED_POLL_S: Final = 0.2
IDLE_POLL_S: Final = 5.0  # how often a thread without leases checks whether its client still exists

clock: Final = lease_clock
# The real clock: a thread left over from an earlier test must not see the virtual time of a later test.
_now: Final = MACHINE.lease_clock


class Event(threading.Event):
    """An event about something that one process owns, such as the loss of a lease.

    It counts as set in a forked child, which is not the owner.
    """

    def __init__(self) -> None:
        super().__init__()
        # An interrupted `wait` must not leave the lock held: the thread that renews all leases would block in `set`.
        self._cond = threading.Condition(SignalSafeLock())
        self.is_due: Callable[[float], bool] | None = None
        """Whether the event counts as set at a given time, since no thread can set it while the process is stalled."""
        self.was_seen_set = False
        """Whether `is_set` or `wait` has returned True."""
        self.adopt()

    def adopt(self) -> None:
        """Make this process the owner."""
        self._generation = fork.generation()

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child of the owner."""
        return fork.has_forked_since(self._generation)

    def check_owner(self, what: str) -> None:
        """Raise NotHeld in a forked child. `what` names the owned object in the error message."""
        if self.is_inherited:
            raise fork.inherited_error(what)

    def __bool__(self) -> bool:
        return self.is_set()

    def is_set_unseen(self) -> bool:
        """Like `is_set`, but do not change `was_seen_set`."""
        return self.is_inherited or super().is_set() or (self.is_due is not None and self.is_due(clock()))

    def is_set(self) -> bool:
        if self.is_set_unseen():
            self.was_seen_set = True
            return True
        return False

    def wait(self, timeout: float | None = None) -> bool:
        if self.is_set() or super().wait(timeout):
            self.was_seen_set = True
            return True
        return False


class Owner:
    """A weak reference to the engine whose leases are renewed, so that the renewer does not keep the engine alive."""

    def __init__(self, engine: object) -> None:
        self.on_collected: Callable[[], None] = lambda: None
        """Called by the garbage collector, in any thread."""
        self._engine = ref(engine, lambda _: self.on_collected())

    @property
    def is_collected(self) -> bool:
        """Whether the program has dropped the client, and so all of its leases, which refer to it."""
        return self._engine() is None

    @property
    def is_gone(self) -> bool:
        """Whether the client is gone, so that no more leases can be added."""
        return self.is_collected

    def is_paused(self, on_resumed: Callable[[], None]) -> bool:
        """Whether the program has stopped using the client, perhaps for ever. Its leases are not renewed meanwhile."""
        return False


class LeaseRenewer:
    """The thread that renews the leases of one client. It starts with the first lease and stops with the client."""

    def __init__(
        self,
        owner: Owner,
        options: Options,
        new_dispatcher: Callable[[], Dispatcher],
        client_view: ClusterView | None = None,
    ) -> None:
        """`new_dispatcher` must be picklable.

        `client_view` is what the client's other connections know of the members.
        """
        self._owner = owner
        self._timeout_s = options.timeout_s
        self.new_dispatcher = new_dispatcher
        self._dispatcher = new_dispatcher()
        self._client_view = client_view
        self._replacement = Replacement() if client_view is None else client_view.replacement
        self._schedule = RenewalSchedule()
        self._stalls = Stalls()
        self._contact = MemberContact(_now() + FIRST_PING_S)
        self._lock = SignalSafeLock()
        # Released to wake the thread. Unlike notifying a Condition, that never blocks, so it is safe during garbage
        # collection.
        self._wake_up = threading.Lock()
        owner.on_collected = self._wake
        self._granting: set[int] = set()
        self._dropped: deque[int] = deque()
        self._abandoned: deque[int] = deque(maxlen=ABANDONED_MAX)
        self._revokes_at = 0.0
        self._revokes_fail_since: float | None = None
        self._is_paused = False
        self._is_pause_logged = False
        self._closed = False
        self._generation = fork.generation()
        self._uses_process = options.lease_process
        """True for all leases, False for none, and None for those that are passed to `keep_while_blocked`."""
        self._process = self._new_process() if self._uses_process else None
        self.thread = fork.new_thread("raftkv-leases", self._run)
        self.thread.start()
        at_exit.add(self)

    @property
    def is_of_another_process(self) -> bool:
        """Whether this is a forked child: the thread and the leases belong to the parent."""
        return fork.has_forked_since(self._generation)

    @contextmanager
    def granting(self, lease_id: int) -> Iterator[None]:
        """Have `stop` return this lease, whose grant is in flight during the block. Raises ClientClosed."""
        try:
            # `stop` sets the flag before it reads the set, so one of the two sees the other.
            self._granting.add(lease_id)
            if self._closed:
                raise ClientClosed()
            yield
        finally:
            self._granting.discard(lease_id)

    def add(self, renewal: Renewal) -> None:
        """Keep a lease alive from now on. Raises ClientClosed."""
        with self._lock:
            if self._closed:
                raise ClientClosed()
            self._schedule.network_s = self._network_s()
            self._schedule.add(renewal)
            if self._uses_process and self._process is not None:
                self._process.add(renewal)
            if renewal.renew_at < self._stalls.expected_at:
                # After a slow grant the renewal is overdue at once. That must not count as a stall of the thread.
                self._stalls.expected_at = min(self._stalls.expected_at, max(renewal.renew_at, _now()))
                self._wake()
        if self._uses_process and self._process is not None:
            # Start the process here, because the thread may not get to run before the lease is due.
            self._process.keep_running()

    def keep_while_blocked(self, renewal: Renewal) -> None:
        """Have the lease process renew an added lease, too, unless it is turned off or cannot work here."""
        if self._uses_process is not None or self.is_of_another_process:
            return
        with self._lock:
            if renewal not in self._schedule or renewal.released:
                return  # the lease is lost or released, or the client is closed
            if self._process is None:
                try:
                    self._process = self._new_process()
                except ConfigError:
                    self._uses_process = False  # the program has not asked for the process, so this is no error
                    return
            if not renewal.has_lease_process:
                self._process.add(renewal)
        self._process.keep_running()

    def _new_process(self) -> "LeaseProcess":
        """Raises ConfigError if a lease process cannot work here."""
        from raftkv.client.threads.lease_process import LeaseProcess

        # Only a program that has asked for it has its leases revoked when it is killed. Its children may still run.
        return LeaseProcess(self.new_dispatcher, self._timeout_s, revokes=bool(self._uses_process))

    def remove(self, renewal: Renewal) -> None:
        """Stop renewing a lease."""
        if not self.is_of_another_process:
            with self._lock:
                self._schedule.remove(renewal)
            if not renewal.lost and _now() >= renewal.valid_until:
                self._log_cause_of_loss([renewal])  # after a stall, the holder may run before the renewing thread does

    def drop(self, lease_id: int) -> None:
        """Revoke a lease that is no longer renewed. The thread does so in the background, and retries until it is
        answered.

        The garbage collector may call this in any thread, even in one that holds locks, so it acquires no lock.
        """
        if not self.is_of_another_process:
            self._dropped.append(lease_id)
            self._wake()

    def revoke_at_close(self, lease_id: int) -> None:
        """Have `stop` return this lease, which is no longer renewed."""
        self._abandoned.appendleft(lease_id)  # the newest first, because the time for revoking is limited

    def close(self) -> None:
        """Stop renewing all leases.

        Leases that are still in use are reported as lost, and are revoked unless they are shared.
        """
        if self.is_of_another_process:
            return
        self.revoke_all(monotonic() + REVOKE_S)
        self.disconnect()
        if threading.current_thread() is not self.thread:
            self.thread.join(self._timeout_s)

    def revoke_all(self, ends_at: float) -> None:
        """Like `close`, but leave the connections open and do not join the thread.

        Stops revoking at `ends_at`, plus the time that the network needs.
        """
        ends_at += self._network_s()
        for lease in self.stop():
            if (left_s := ends_at - monotonic()) <= 0:
                break
            if self._revoke(lease, left_s):
                ends_at += self._network_s() / 2

    def stop(self) -> list[int]:
        """Report all leases as lost, and stop the thread and the lease process. Returns the leases to revoke."""
        at_exit.discard(self)
        if self.is_of_another_process:
            return []
        with self._lock:
            if self._closed:
                return []
            self._closed = True
            held = [*self._schedule.unshared_ids(), *self._dropped.copy(), *self._granting.copy()]
            held += self._abandoned.copy()
            lost = self._schedule.lose_all()
        self._wake()
        if self._process is not None:
            self._process.close()
        self._log_cause_of_loss(lost)
        return held

    def disconnect(self) -> None:
        """Close the connections, which interrupts any request that the thread has in flight."""
        self._dispatcher.close()

    def _network_s(self) -> float:
        """The time that the network needs for a request of the thread, which may have to connect first."""
        view = self._client_view
        if isinstance(self._dispatcher, NativeDispatcher) and self._dispatcher.cluster_view.was_reached:
            view = self._dispatcher.cluster_view
        return 0.0 if view is None else view.cold_call_s

    def _wake(self) -> None:
        with suppress(RuntimeError):  # the thread was already woken, and has not run yet
            self._wake_up.release()

    def _on_resumed(self) -> None:
        """Unpause the lease process from the owner's thread, because the owner may now block the renewing thread."""
        if self._process is not None:
            self._process.pause(False)

    # The thread.

    def _run(self) -> None:
        while not self._closed:
            self._step()
            is_unused = self._owner.is_collected or (self._owner.is_gone and not len(self._schedule))
            # Check `_closed` last: `stop` also empties the schedule, and its caller still needs the connection.
            if is_unused and not self._dropped and not self._closed:
                self.close()  # the program has dropped its client without closing it

    def _step(self) -> None:
        """Make one request, or wait until one may be due."""
        self._is_paused = bool(len(self._schedule)) and self._owner.is_paused(self._on_resumed)
        self._is_pause_logged &= self._is_paused
        if self._process is not None:
            self._process.pause(self._is_paused)
            if len(self._schedule):
                self._process.keep_running()
        is_connected = poll_connections(self._dispatcher)
        with self._lock:
            now = _now()
            self._stalls.on_running(now)
            self._schedule.network_s = self._network_s()
            lost = self._schedule.update(now)
            due = [] if self._is_paused else self._schedule.start_due(now)
            revokes = not due and bool(self._dropped) and now >= self._revokes_at
            checks = not due and bool(len(self._schedule)) and self._replacement.is_suspected
            pings = not due and self._is_ping_due(now, is_connected=is_connected)
            patient_s = patient_call_s(self._dispatcher)
            if due:
                step_s = self._schedule.request_timeout_s(due, now, self._timeout_s)
                if patient_s > step_s:
                    step_s = max(step_s, min(patient_s, self._schedule.first_end_at() - now))
            else:
                step_s = self._until_next_check_s(now)
                if revokes or checks:
                    step_s = min(REVOKE_S, max(REVOKE_S_MIN, step_s)) + self._schedule.network_s
                elif pings:
                    step_s = PING_S + self._schedule.network_s
                elif self._dropped:
                    step_s = min(step_s, self._revokes_at - now)
            self._stalls.expected_at = now + step_s
        self._log_cause_of_loss(lost)
        if due and patient_s:
            self._renew_patiently(due, step_s)
        elif due:
            self._renew(due, step_s)
        elif checks:
            self._lose_if_replaced(step_s)
        elif revokes:
            self._revoke_dropped(step_s)
        elif pings:
            self._ping(step_s)
        else:
            self._wake_up.acquire(timeout=max(0.0, step_s))

    def _until_next_check_s(self, now: float) -> float:
        """Return the seconds until the thread has to check the leases again."""
        if self._is_paused:
            return PAUSED_POLL_S
        return min(self._schedule.next_at() - now, CLOCK_POLL_S if len(self._schedule) else IDLE_POLL_S)

    def _is_ping_due(self, now: float, *, is_connected: bool) -> bool:
        """Whether to ping a member now. A ping must not delay a renewal, which serves the same purpose."""
        if self._is_paused or not len(self._schedule) or not isinstance(self._dispatcher, NativeDispatcher):
            return False
        if not self._contact.is_due(now, is_connected=is_connected):
            return False
        return self._schedule.next_at() > now + PING_S + self._schedule.network_s

    def _ping(self, timeout_s: float) -> None:
        self._learn_routes()
        try:
            # A READ goes to the leader, so the renewals use the same connection.
            self._dispatcher.call([PING], READ, timeout_s)
        except RaftKVError:
            self._contact.on_request(_now(), is_served=False)
        else:
            self._contact.on_request(_now(), is_served=True)

    def _renew(self, due: list[Renewal], timeout_s: float) -> None:
        sent_at = _now()
        ttls_ms: list[int] | None = None
        failure: RaftKVError | None = None
        self._learn_routes()
        # After any error the renewal is retried while there is time. After that the lease is reported as lost.
        try:
            command = requests.keep_alive([renewal.lease_id for renewal in due])
            ttls_ms = self._dispatcher.call(command, LEADER_READ, timeout_s)[2]
        except RaftKVError as error:
            failure = error.with_traceback(None)  # its frames would keep the other leases in memory
        self._contact.on_request(_now(), is_served=failure is None)
        with self._lock:
            now = _now()
            self._stalls.on_running(now)
            lost = self._schedule.update(now)
            if ttls_ms is None:
                self._schedule.on_failure(due, now, failure)
            else:
                self._schedule.on_answer(due, sent_at, now, ttls_ms)
        self._log_cause_of_loss(lost)

    def _renew_patiently(self, due: list[Renewal], timeout_s: float) -> None:
        """Like `_renew`, while a second thread reports the leases that become at risk or lost."""
        in_flight = threading.Lock()
        in_flight.acquire()

        def report() -> None:
            wait_s = 0.0
            while not in_flight.acquire(timeout=wait_s) and not self._closed:
                with self._lock:
                    now = _now()
                    lost = self._schedule.update(now)
                    wait_s = min(CLOCK_POLL_S, self._schedule.next_change_at() - now)
                self._log_cause_of_loss(lost)

        with suppress(RuntimeError):  # no thread can be started, for example because the program is exiting
            fork.new_thread("raftkv-lease-times", report).start()
        try:
            self._renew(due, timeout_s)
        finally:
            in_flight.release()

    def _lose_if_replaced(self, timeout_s: float) -> None:
        """Report all leases as lost if no member of their cluster answers, and one of another cluster does."""
        self._learn_routes()
        try:
            self._dispatcher.call([PING], STALE_READ, timeout_s)
        except ClusterMismatch as error:
            with self._lock:
                lost = self._schedule.lose_all()
            if lost:
                warn("all leases are lost, because another cluster answers, as after a restore: %s", error.message)
        except RaftKVError:
            pass  # the next call that meets the other cluster causes another check
        self._replacement.is_suspected = False  # only now, because this call may have met it, too

    def _revoke_dropped(self, timeout_s: float) -> None:
        if self._revoke(self._dropped[0], timeout_s):
            self._dropped.popleft()  # only now, so that `close` revokes a lease that is still pending
            self._revokes_fail_since = None
            return
        now = _now()
        self._revokes_at = now + REVOKE_PAUSE_S
        if self._revokes_fail_since is None:
            self._revokes_fail_since = now
        elif now > self._revokes_fail_since + REVOKE_OUTAGE_S_MAX:
            self._dropped.clear()
            self._revokes_fail_since = None

    def _revoke(self, lease_id: int, timeout_s: float) -> bool:
        """Try to revoke a lease. Returns whether the cluster has answered, so that a retry would change nothing."""
        self._learn_routes()
        try:
            self._dispatcher.call(requests.lease_revoke(lease_id), WRITE_WITHOUT_SESSION, timeout_s)
        except RaftKVError as error:
            return not (error.retryable or error.may_have_happened)
        return True

    def _learn_routes(self) -> None:
        """Copy at which addresses the client's other connections have met members."""
        if self._client_view is not None and isinstance(self._dispatcher, NativeDispatcher):
            with self._dispatcher.lock:
                self._dispatcher.cluster_view.learn_from(self._client_view)

    def _log_cause_of_loss(self, renewals: Sequence[Renewal]) -> None:
        """Log a warning if one of these leases expired because this program was stalled or its event loop was stopped.

        The holder of the lease cannot see that cause.
        """
        now = _now()
        for renewal in renewals:
            if not renewal.is_over(now) or renewal.is_loss_harmless:
                continue
            with self._lock:
                stalled_s = self._stalls.take_cause(now, renewal.valid_until, renewal.ttl_s)
            if self._is_paused:
                if not self._is_pause_logged:
                    self._is_pause_logged = True
                    warn(_PAUSED, renewal.lease_id, renewal.ttl_s)
                return
            if stalled_s:
                advice = _USE_A_LONGER_TTL if renewal.has_lease_process else _USE_A_PROCESS
                warn(_STALLED, renewal.lease_id, renewal.ttl_s, stalled_s, advice)
                return


_PAUSED: Final = (
    "lease %x (ttl %g s) is lost, because the event loop of its client is stopped or closed. Keep the loop running "
    "while something is held, or use raftkv.Client"
)
_STALLED: Final = "lease %x (ttl %g s) is lost, because the thread that renews it could not run for %.1f s. %s"
_USE_A_LONGER_TTL: Final = "If the process was stopped, suspended or short of CPU, use a longer ttl"
_USE_A_PROCESS: Final = (
    "If a call kept the GIL or blocked gevent, make the client with lease_process=True, or set "
    f"RAFTKV_LEASE_PROCESS=true. {_USE_A_LONGER_TTL}"
)
