"""Runs the calls of the native engine for threads. retry.py decides what to try next, and a pool has the connections.

While the leader works, a call is sent to it at once, without a Retry. This module imports neither asyncio nor anything
else that would slow the start of the command line.

It is thread-safe. One lock protects the sessions and the cluster view, and is never held while waiting for a socket.
Threads use separate connections but share the session, so the writes of all threads are applied exactly once. A forked
child starts with new connections and a new session.

A signal handler can raise an exception at any point (an alarm, a time limit, Ctrl-C). So a call owns its connection and
its sequence number only while it runs (`Borrower`). Whatever it failed to give back is free for the next call.
"""

import threading
from contextlib import suppress
from time import monotonic, sleep
from typing import Any, ContextManager, Coroutine, Protocol, TypeVar
from weakref import ref

from raftkv.client.options import (
    LanTimeout,
    Options,
)
from raftkv.client.process import fork
from raftkv.client.process.signal_safe_lock import SignalSafeLock
from raftkv.client.sansio import tracing
from raftkv.client.sansio.call_errors import connection_lost_error, window_full_error
from raftkv.client.sansio.debug_log import debug
from raftkv.client.sansio.denial import with_subject
from raftkv.client.sansio.endpoints import LATE_READ_S, ROUND_TRIPS, ClusterView
from raftkv.client.sansio.protocol import failure_of
from raftkv.client.sansio.requests import as_timeout, draw
from raftkv.client.sansio.retry import (
    LONG_READ,
    READ,
    STALE_LOGINS,
    WRITE,
    WRITE_WITHOUT_SESSION,
    Decision,
    ExtendAttempt,
    PinnedRetry,
    Retry,
    Send,
    Stop,
    Wait,
    limit_attempt_s,
)
from raftkv.client.sansio.session import ENDS_SESSION, WINDOW, ClientSession, ClientSessions, draw_session_id
from raftkv.client.threads.connection import (
    RECHECK_S,
    BlockingConnection,
    Borrower,
    ConnectionLost,
    Pool,
)
from raftkv.errors import (
    ClientClosed,
    ClusterMismatch,
    DeadlineExceeded,
    KeyTooLarge,
    RaftKVError,
    RequestTooLarge,
    SessionExpired,
    TooManyOperations,
    ValueTooLarge,
)
from raftkv.wire.commands import OK, Answer, Command

T = TypeVar("T")


class Dispatcher(Protocol):
    """Runs the calls of an engine for threads. NativeDispatcher documents the methods."""

    @property
    def lock(self) -> ContextManager[object]: ...

    def call(self, command: Command, kind: int, timeout_s: float | None) -> Answer: ...

    def ask(self, address: str, command: Command, timeout_s: float | None, kind: int) -> Answer: ...

    def check_open(self) -> None: ...

    def close(self) -> None: ...


def patient_call_s(dispatcher: Dispatcher) -> float:
    """The timeout that a renewal needs after unanswered ones, and otherwise 0. With etcd, the times do not adapt."""
    return dispatcher.cluster_view.patient_call_s if isinstance(dispatcher, NativeDispatcher) else 0.0


def poll_connections(dispatcher: Dispatcher) -> bool:
    """Read the notices on idle connections, and return whether one is open. gRPC keeps those to etcd open by itself."""
    return dispatcher.poll_connections() if isinstance(dispatcher, NativeDispatcher) else True


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that is written for both clients, without an event loop.

    Its waits block instead of suspending.
    """
    try:
        coroutine.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    coroutine.close()
    raise AssertionError("a coroutine on the blocking client never suspends")


class BlockingCall(Borrower):
    """One call.

    A write also has a session and a sequence number. The Retry is created once the call fails or has to connect.
    """

    __slots__ = ("attempt_timeout_s", "deadline", "kind", "retry", "sequence", "session", "started_at")

    def __init__(self, kind: int, started_at: float, timeout_s: float, attempt_timeout_s: float) -> None:
        self.is_over = False
        self.waited_s = 0.0
        self.kind = kind
        self.started_at = started_at
        self.deadline = started_at + timeout_s
        self.attempt_timeout_s = attempt_timeout_s
        self.session: ClientSession | None = None
        self.sequence = 0
        self.retry: Retry | None = None

    @property
    def may_be_shed(self) -> bool:
        # A wait must last until its deadline, and an uncertain write needs every chance to learn its outcome.
        return self.kind in (WRITE, WRITE_WITHOUT_SESSION) and not (self.retry and self.retry.uncertain)


class NativeDispatcher:
    """Runs all calls of one blocking client, from any thread."""

    def __init__(
        self,
        cluster_view: ClusterView,
        options: Options,
        connections_max: int,
        *,
        window: int = WINDOW,
        lock: SignalSafeLock | None = None,
    ) -> None:
        """`window` is the maximum number of writes in flight.

        Dispatchers that share a cluster view must share `lock`.
        """
        self.cluster_view = cluster_view
        self._options = options
        self._connections_max = connections_max
        self._attempt_timeout_s = min(options.attempt_timeout_s, options.timeout_s / 3)
        """The attempt timeout of calls without a `timeout`."""
        self._sessions = ClientSessions(draw_session_id, window=window, skips=True) if options.session else None
        self._closed = False
        self._start_process(lock or SignalSafeLock())
        fork.register(self)

    def _start_process(self, lock: SignalSafeLock) -> None:
        """Create the state that belongs to one process: at the start, and again in a forked child."""
        # Use `with` on the lock itself: `with` on a Condition can be interrupted between acquiring and releasing.
        self._lock = lock
        self._write_ended = threading.Condition(self._lock)
        self._window_was_full = False
        """Whether a write has ever had to wait for the window. Only then do finished calls notify `_write_ended`."""
        self._writes: list[ref[BlockingCall]] = []  # the writes in flight, and perhaps some that are over
        options, view = self._options, self.cluster_view  # the pool must not keep this dispatcher alive
        self._pool = Pool(
            options, lambda session: options.new_wire(session, view), connections_max=self._connections_max
        )
        self._leader = ""
        """The leader's address while it works: a call is sent there at once, and needs no Retry."""

    def call(self, command: Command, kind: int, timeout_s: float | None) -> Answer:
        """Run one call to completion. Raises RaftKVError."""
        fork.notice()
        started_at = monotonic()
        if timeout_s is None and kind != LONG_READ:
            timeout_s, attempt_timeout_s = self._options.timeout_s, self._attempt_timeout_s
        else:
            timeout_s = as_timeout(timeout_s)
            if isinstance(timeout_s, LanTimeout):
                timeout_s += self.cluster_view.cold_call_s
            timeout_s = self._options.timeout_s if timeout_s is None else timeout_s
            attempt_timeout_s = limit_attempt_s(self._options.attempt_timeout_s, kind, timeout_s)
        call = BlockingCall(kind, started_at, timeout_s, attempt_timeout_s)
        try:
            if kind == WRITE:
                self._assign_sequence(call, command, timeout_s)
            session = call.session if kind == WRITE or self._sessions is None else self._sessions.current
            place = self._pool.take_ready(call, self._leader, session) if self._leader else None
            connection = None if place is None else place.connection
            # Behind a balancer, the connections to one address lead to different members.
            if place and connection and connection.handshake.member_id == self.cluster_view.leader_id:
                attempt_timeout_s = min(timeout_s, max(attempt_timeout_s, ROUND_TRIPS * connection.route.round_trip_s))
                # A write without a session cannot be sent to another member when this one does not answer.
                attempt_deadline = call.deadline if kind >= WRITE_WITHOUT_SESSION else started_at + attempt_timeout_s
                try:
                    decision = self._exchange(call, connection, command, attempt_deadline)
                finally:
                    self._pool.give_back(place)
                if isinstance(decision, list):
                    return decision
            else:
                if place is not None:
                    self._pool.give_back(place)
                call.retry = self._new_retry(call)
                with self._lock:
                    decision = call.retry.start(monotonic())
            return self._run(call, call.retry, command, decision)
        finally:
            call.is_over = True  # one assignment, which no signal handler can interrupt
            if self._window_was_full:
                with self._lock:
                    self._write_ended.notify()

    def ask(self, address: str, command: Command, timeout_s: float | None, kind: int) -> Answer:
        """Like `call`, but send it only to this address. `kind` is STALE_READ or LONG_READ."""
        fork.notice()
        now = monotonic()
        timeout_s = as_timeout(timeout_s)
        timeout_s = self._options.timeout_s if timeout_s is None else timeout_s
        attempt_timeout_s = min(self._options.attempt_timeout_s, timeout_s)
        call = BlockingCall(kind, now, timeout_s, attempt_timeout_s)
        call.retry = PinnedRetry(self.cluster_view, address, now, call.deadline, attempt_timeout_s, kind)
        try:
            with self._lock:
                decision = call.retry.start(now)
            return self._run(call, call.retry, command, decision)
        finally:
            call.is_over = True

    @property
    def lock(self) -> SignalSafeLock:
        """Held while the cluster view is read or changed, never while waiting for a socket."""
        fork.notice()
        return self._lock

    def check_open(self) -> None:
        """Raise ClientClosed if the client is closed. Call this before starting anything that `close` has to stop."""
        if self._closed:
            raise ClientClosed()

    def close(self) -> None:
        """Close all connections. Calls of other threads fail with ClientClosed."""
        with self.lock:
            self._closed = True
            self._write_ended.notify_all()
        self._pool.close()

    def poll_connections(self) -> bool:
        """Read the notices on the idle connections. Returns whether one of them is still open."""
        return self._pool.poll_idle()

    def start_probes(self) -> None:
        """Start a thread for each probe that the cluster view asks for. It exits after one attempt to connect."""
        with self._lock:
            probes = self.cluster_view.take_probes(self._options.connect_timeout_s)
        for address, timeout_s in probes:
            with suppress(RuntimeError):  # no thread can be started, for example because the program is exiting
                fork.new_thread("raftkv-probe", self._probe, address, timeout_s, is_brief=True).start()

    def on_slow(self, connection: BlockingConnection, notice: Answer) -> None:
        """Record a member's report that it is slow or far behind."""
        connection.slow_notice = None
        with self._lock:
            self.cluster_view.on_slow(connection.handshake.member_id, notice)
        self.start_probes()

    def _probe(self, address: str, timeout_s: float) -> None:
        wire = self._options._replace(login=None).new_wire(None)
        with suppress(RaftKVError):
            connection = BlockingConnection.open(address, wire, monotonic() + timeout_s, tls=self._options.tls)
            connection.close()
            with self._lock:
                self.cluster_view.on_probed(address, connection.handshake, connection.route.round_trip_s)

    # One call.

    def _assign_sequence(self, call: BlockingCall, command: Command, timeout_s: float) -> None:
        """Give the write a sequence number. Waits until the session's window has room."""
        sessions = self._sessions
        assert sessions is not None, "a WRITE is a write under a session"
        with self._lock:
            self._writes.append(ref(call))
            while True:
                if self._closed:
                    raise ClientClosed()
                now = monotonic()
                session = call.session = sessions.current
                # Acknowledge the writes that are over.
                writes, ack_below = [], session.next_sequence
                for each in self._writes:
                    write = each()
                    if write is not None and not write.is_over:
                        writes.append(each)
                        if 0 < write.sequence < ack_below and write.session is session:
                            ack_below = write.sequence
                self._writes = writes
                if ack_below > session.ack_below:  # it is lower if `open` has just skipped a reserved number
                    session.ack_below = ack_below
                # Reserve the number first: a write from a signal handler that runs during `open` must not acknowledge
                # it.
                call.sequence = session.next_sequence
                call.sequence = command[1] = session.open(now)
                if call.sequence:
                    return
                if sessions.renew_if_stale(now):
                    continue
                if now >= call.deadline:
                    raise window_full_error(timeout_s, session.window)
                if self._window_was_full:
                    self._write_ended.wait(min(call.deadline - now, RECHECK_S))
                # The first time, check again without waiting: a write may have finished before this flag was set.
                self._window_was_full = True

    def _new_retry(self, call: BlockingCall) -> Retry:
        return Retry(
            *(self.cluster_view, call.kind, call.started_at, call.deadline, call.attempt_timeout_s, draw),
            call.session,
            awaits_start=self._options.awaits_start(call.deadline - call.started_at),
            listener=None if tracing.tracer is None else tracing.tracer.retry_listener(),
        )

    def _retry_of(self, call: BlockingCall, address: str, attempt_deadline: float) -> Retry:
        """Return the call's Retry, and create it if the first attempt was sent straight to the leader."""
        if call.retry is None:
            self._leader = ""
            call.retry = self._new_retry(call)
            call.retry.adopt_attempt(address, call.started_at, attempt_deadline)
        return call.retry

    def _run(self, call: BlockingCall, retry: Retry | None, command: Command, decision: Decision) -> Answer:
        """Do what the Retry decides, until there is an answer."""
        assert retry is not None, "it has decided"
        while True:
            if self._closed:
                raise ClientClosed(may_have_happened=retry.uncertain)
            if type(decision) is Stop:
                raise with_subject(decision.error, command, self._options.user)
            if type(decision) is Wait:
                self.start_probes()
                sleep(max(0.0, decision.until - monotonic()))
                with self._lock:
                    decision = retry.on_wait_over(monotonic())
                continue
            assert type(decision) is Send, "ExtendAttempt is for an attempt under way"
            if call.session is not None and call.session.gone:
                if retry.uncertain:
                    raise SessionExpired(may_have_happened=True)
                call.sequence = 0
                self._assign_sequence(call, command, call.deadline - call.started_at)
                retry.move_to_session(call.session)
            outcome = self._attempt(call, retry, decision, command)
            if isinstance(outcome, list):
                return outcome
            decision = outcome

    def _attempt(self, call: BlockingCall, retry: Retry, send: Send, command: Command) -> Answer | Decision:
        """Make one attempt. Returns the answer, or the Retry's next decision."""
        session = call.session if call.kind == WRITE or self._sessions is None else self._sessions.current
        try:
            place = self._pool.borrow(
                call,
                send.address,
                session,
                connect_timeout_s=send.connect_timeout_s,
                deadline=retry.deadline,
                suspects_before=retry.suspects_before,
            )
        except (DeadlineExceeded, ClientClosed) as error:
            error.may_have_happened = retry.uncertain
            raise
        except RaftKVError as error:
            retry.on_waited(call.waited_s)
            with self._lock:
                return retry.on_unreachable(monotonic(), error)
        try:
            connection = place.connection
            assert connection is not None, "a borrowed place has a connection"
            if place.is_new:
                decision = self._on_connected(retry, connection)
                if type(decision) is not Send or decision.address != send.address:
                    return decision
                send = decision
            call.deadline = retry.deadline
            with self._lock:
                is_forwarded = retry.on_sending(monotonic(), connection.handshake)
            if is_forwarded or self.cluster_view.slow_ids:
                self.start_probes()
            if is_forwarded:
                command = connection.wire.forward(command, call.session)
            outcome = self._exchange(call, connection, command, send.attempt_deadline)
        finally:
            self._pool.give_back(place)
        if isinstance(outcome, list):
            with self._lock:
                self.cluster_view.on_answer(send.address)
                retry.on_served()
            self._leader = send.address if connection.handshake.member_id == self.cluster_view.leader_id else ""
        return outcome

    def _on_connected(self, retry: Retry, connection: BlockingConnection) -> Decision:
        handshake, round_trip_s = connection.handshake, connection.route.round_trip_s
        now = monotonic()
        with self._lock:
            try:
                connection.route = self.cluster_view.on_handshake(connection.address, handshake, round_trip_s)
            except ClusterMismatch as error:
                connection.close()
                return retry.on_unreachable(now, error)
            if self._sessions is not None:
                self._sessions.learn_ttl(handshake.session_ttl_s)
            return retry.on_connected(now)

    def _exchange(
        self, call: BlockingCall, connection: BlockingConnection, command: Command, attempt_deadline: float
    ) -> Answer | Decision:
        """Send the command on a connection. Returns the answer, or what the Retry decides."""
        sent_at = monotonic()
        try:
            middle = (sent_at + attempt_deadline) / 2
            request_id = connection.send(command, call.deadline - sent_at, middle)
            answer = connection.receive(request_id, middle)
            outcome = answer or self._await_late_answer(call, connection, request_id, sent_at, attempt_deadline)
        except (KeyTooLarge, ValueTooLarge, RequestTooLarge, TooManyOperations) as refusal:
            # A connection that is older than the call may have outdated limits, so the call gets a new connection.
            if connection.opened_at >= call.started_at or not connection.wire.may_fit_now(command):
                # An earlier attempt may have been sent before the limit was lowered.
                refusal.may_have_happened = call.retry is not None and call.retry.uncertain
                raise
            connection.close()
            with self._lock:
                return self._retry_of(call, connection.address, attempt_deadline).on_outdated_limits(monotonic())
        except (OSError, ConnectionLost) as error:
            self._leave(connection)
            reason = error.reason if isinstance(error, ConnectionLost) else connection_lost_error(error)
            now = monotonic()
            debug("%s: connection lost %.3f s after a request: %s", connection.address, now - sent_at, reason)
            with self._lock:
                return self._retry_of(call, connection.address, attempt_deadline).on_lost(now, reason)
        if connection.slow_notice is not None:
            self.on_slow(connection, connection.slow_notice)
        if not isinstance(outcome, list):
            return outcome
        if connection.received_at - sent_at < connection.route.round_trip_s:
            connection.route.round_trip_s = connection.received_at - sent_at
        if outcome[0] != OK:
            return self._on_refused(call, connection, outcome, attempt_deadline)
        if call.session is not None:
            call.session.registered = True
        elif call.kind == READ and (took_s := connection.received_at - call.started_at) > LATE_READ_S:
            with self._lock:
                self.cluster_view.on_late_read(connection.address, connection.received_at, took_s)
            self.start_probes()
        return outcome

    def _await_late_answer(
        self,
        call: BlockingCall,
        connection: BlockingConnection,
        request_id: int,
        begun_at: float,
        attempt_deadline: float,
    ) -> Answer | Decision:
        """Ping the member and keep waiting. Returns the answer, or the Retry's next decision if none arrives.

        Called when half of the attempt has passed without an answer. The ping tells a slow member from a failed one.
        """
        sent_at, middle = begun_at, (begun_at + attempt_deadline) / 2
        while True:
            if monotonic() < call.deadline:
                # If this process was stalled, the member still gets its time to answer the ping.
                attempt_deadline = min(call.deadline, max(attempt_deadline, monotonic() + (middle - begun_at) / 2))
                connection.ping(attempt_deadline)
                if answer := connection.receive(request_id, attempt_deadline):
                    return answer
            if connection.slow_notice is not None:
                self.on_slow(connection, connection.slow_notice)
            begun_at = monotonic()
            with self._lock:
                retry = self._retry_of(call, connection.address, attempt_deadline)
                if begun_at >= call.deadline:
                    retry.on_abandoned(connection.progress_at)
                    return retry.on_expired(begun_at)
                recently = max(sent_at, min(middle, begun_at - retry.attempt_s(connection.address) / 2))
                decision = retry.on_silence(
                    begun_at,
                    is_alive=connection.received_at > recently,
                    progress_at=max(sent_at, connection.progress_at),
                )
            if type(decision) is not ExtendAttempt:
                if retry.leaves_connection:
                    self._leave(connection)
                return decision
            attempt_deadline = decision.attempt_deadline
            middle = (begun_at + attempt_deadline) / 2
            if answer := connection.receive(request_id, middle):
                return answer

    def _on_refused(
        self, call: BlockingCall, connection: BlockingConnection, answer: Answer, attempt_deadline: float
    ) -> Decision:
        error = failure_of(answer)
        is_stale_login = self._options.login is not None and error.code in STALE_LOGINS
        if is_stale_login:
            connection.close()
            self._pool.drop_idle()  # the logins of the idle connections are stale, too
        with self._lock:
            retry = self._retry_of(call, connection.address, attempt_deadline)
            if is_stale_login:
                return retry.on_stale_login(monotonic(), error)
            if error.code in ENDS_SESSION and self._sessions is not None and call.session is not None:
                self._sessions.expire(call.session)
            decision = retry.on_refused(monotonic(), error)
        if retry.leaves_connection:
            self._leave(connection)
        return decision

    def _leave(self, connection: BlockingConnection) -> None:
        """Close a connection that has failed. The idle ones to its address would probably fail alike, one by one."""
        connection.close()
        self._pool.drop_idle(connection.address)

    def on_forked(self) -> None:
        """In a forked child: start with a new session and new connections. The old ones belong to the parent."""
        self._pool.abandon()
        if self._sessions is not None:
            self._sessions.renew()
        self._start_process(SignalSafeLock())
