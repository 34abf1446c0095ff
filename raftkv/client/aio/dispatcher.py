"""Runs the calls of the native asyncio engine. retry.py decides what to try next, and links.py opens the connections.

The hot path is `submit`: while the leader's connection works (`_fast_connection`), a call is sent on it at once. A call
gets a Retry only when it leaves that path. One timer serves the deadlines of all calls (deadline_timer.py).

threads/dispatcher.py is the counterpart for threads. Both are written by hand, because they share little more than
retry.py.
"""

import asyncio
from collections import deque
from contextlib import suppress
from typing import Any, Awaitable, Coroutine, Final, Protocol

from raftkv.client.aio.connection import AsyncCall, Connection, MemberConnection
from raftkv.client.aio.deadline_timer import NEVER, DeadlineTimer, split_expired
from raftkv.client.aio.home_loop import PARENT_LOOP, check_loop, require_loop
from raftkv.client.aio.links import Link
from raftkv.client.options import (
    LanTimeout,
    Options,
)
from raftkv.client.process import fork
from raftkv.client.sansio import tracing
from raftkv.client.sansio.call_errors import window_full_error
from raftkv.client.sansio.denial import with_subject
from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.sansio.protocol import ClientProtocol, failure_of
from raftkv.client.sansio.requests import as_timeout, draw
from raftkv.client.sansio.retry import (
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
from raftkv.client.sansio.write_window import WriteWindow, is_late
from raftkv.errors import ClientClosed, ClusterMismatch, RaftKVError, SessionExpired
from raftkv.wire import causes
from raftkv.wire.commands import Answer, Command

TICK_S: Final = 0.25
SWEEP_PAUSE_S_PER_WRITE: Final = 5e-6
"""A sweep visits every queued write. With this pause, which is at most a tick, that takes little of the loop's time."""
CLOSE_TIMEOUT_S: Final = 1.0


class AsyncDispatcher(Protocol):
    """Runs the calls of an asyncio engine. AsyncNativeDispatcher documents the attribute and the methods."""

    home: object

    def submit(self, command: Command, kind: int, timeout_s: float | None) -> Awaitable[Answer]: ...

    def ask(self, address: str, command: Command, timeout_s: float | None, kind: int) -> Awaitable[Answer]: ...

    async def close(self) -> None: ...


class AsyncNativeDispatcher:
    """Runs all calls of one asyncio client, in one event loop."""

    def __init__(self, cluster_view: ClusterView, options: Options, *, window: int = WINDOW) -> None:
        """`window` is the maximum number of writes in flight."""
        self.cluster_view = cluster_view
        self.loop = require_loop()
        self.home: object = self.loop
        """The only event loop in which calls are accepted (home_loop.py)."""
        self._options = options
        self._sessions = ClientSessions(draw_session_id, window=window, skips=True) if options.session else None
        self._time = self.loop.time
        self._create_future = self.loop.create_future
        self._links: dict[str, Link] = {}
        self._fast_connection: Connection | None = None
        """The leader's connection, while it works."""
        self._window = WriteWindow(window)
        self._window_queue: deque[AsyncCall] = deque()
        """Writes that wait until the session's window has room."""
        self._waiting: dict[AsyncCall, asyncio.TimerHandle] = {}  # calls that wait before their next attempt
        self._tasks: set[asyncio.Task[None]] = set()
        tick_s = min(TICK_S, options.attempt_timeout_s / 4)
        self._timer = DeadlineTimer(self.loop, tick_s, self._sweep_all, self._ping_silent_members)
        self._timeout_s = options.timeout_s  # for calls without a `timeout`
        self._attempt_timeout_s = min(options.attempt_timeout_s, options.timeout_s / 3)
        self._idle_s = options.idle_s
        self._closed = False
        fork.register(self)

    # New calls.

    def submit(self, command: Command, kind: int, timeout_s: float | None) -> asyncio.Future[Answer]:
        """Start a call.

        The future completes with the answer or with a RaftKVError; cancelling it does not affect other calls.

        Raises InvalidRequest in another event loop than the client's.
        """
        check_loop(self.home)
        now = self._time()
        if timeout_s is None:
            timeout_s, attempt_timeout_s = self._timeout_s, self._attempt_timeout_s
        else:
            timeout_s = as_timeout(timeout_s)
            if isinstance(timeout_s, LanTimeout):
                timeout_s += self.cluster_view.cold_call_s
            attempt_timeout_s = limit_attempt_s(self._options.attempt_timeout_s, kind, timeout_s)
        deadline = now + timeout_s
        future: asyncio.Future[Answer] = self._create_future()
        call = AsyncCall(
            command, kind, future, now, deadline, now + attempt_timeout_s if kind < WRITE_WITHOUT_SESSION else deadline
        )
        if tracing.tracer is not None:
            # Get the listener now, in the caller's context: retries run in callbacks of the event loop.
            call.on_retry = tracing.tracer.retry_listener()
        connection = self._fast_connection
        if (
            connection is None
            or not connection.usable
            or (self.cluster_view.slow_ids and connection.handshake.member_id in self.cluster_view.slow_ids)
            or (now > connection.received_at + self._idle_s and not connection.waiters)
        ):
            self._start(call, now)
        elif kind != WRITE:
            connection.send(call, now)
        else:
            session = connection.wire.session
            assert session is not None, "a WRITE goes to connections that greeted with the session"
            # A new write must not overtake the writes that wait for room in the window.
            sequence = 0 if self._window_queue else session.open(now)
            if sequence:
                command[1] = call.sequence = sequence
                call.session = session
                connection.send(call, now)
            else:
                self._start(call, now)
        if call.attempt_deadline < self._timer.at:
            self._timer.arm(now, call.attempt_deadline)
        return future

    def ask(self, address: str, command: Command, timeout_s: float | None, kind: int) -> asyncio.Future[Answer]:
        """Like `submit`, but send the call only to this address. `kind` is STALE_READ or LONG_READ."""
        check_loop(self.home)
        now = self._time()
        timeout_s = as_timeout(timeout_s)
        timeout_s = self._options.timeout_s if timeout_s is None else timeout_s
        attempt_timeout_s = min(self._options.attempt_timeout_s, timeout_s)
        call = AsyncCall(command, kind, self._create_future(), now, now + timeout_s, now + attempt_timeout_s)
        call.retry = PinnedRetry(self.cluster_view, address, now, call.deadline, attempt_timeout_s, kind)
        self._start(call, now)
        self._timer.arm(now, call.attempt_deadline)
        return call.future

    async def close(self) -> None:
        """Fail all calls with ClientClosed, close all connections, and leave nothing pending in the loop."""
        if self._closed:
            return
        self._closed = True
        self._fast_connection = None
        self._timer.stop()
        for timer in self._waiting.values():
            timer.cancel()
        unsent = [*self._waiting, *self._window_queue]
        self._waiting.clear()
        self._window_queue.clear()
        closing: list[asyncio.Future[RaftKVError]] = []
        for link in self._links.values():
            unsent += link.queue
            link.queue = []
            closing += link.close()
        for call in unsent:
            self._fail_closed(call)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if closing:
            await asyncio.wait(closing, timeout=CLOSE_TIMEOUT_S)

    def on_forked(self) -> None:
        """In a forked child: stop using the event loop, the sessions and the sockets, which belong to the parent."""
        self.home = PARENT_LOOP
        self._closed = True
        self._fast_connection = None
        for link in self._links.values():
            for connection in link.connections():
                connection.detach_from_parent()

    # The slow path.

    def _start(self, call: AsyncCall, now: float) -> None:
        if self._closed:
            call.fail(ClientClosed())
            return
        if call.kind == WRITE and self._assign_sequence(call, now) is None:
            self._window_queue.append(call)
            return
        if call.retry is None:
            call.retry = self._new_retry(call)
        self._execute(call, call.retry.start(now), now)

    def _assign_sequence(self, call: AsyncCall, now: float) -> ClientSession | None:
        """Give the write a sequence number, and return its session.

        Returns None if the write has to wait: the session's window is full, or earlier writes are queued.
        """
        sessions = self._sessions
        assert sessions is not None, "a WRITE is a write under a session"
        assert not call.sequence, "a write gets one sequence"
        if self._window_queue and self._window_queue[0] is not call:
            return None
        if sessions.renew_if_stale(now):
            self._retire_links()
        session = sessions.current
        sequence = session.open(now)
        if not sequence:
            return None
        call.command[1] = call.sequence = sequence
        call.session = session
        return session

    def _new_retry(self, call: AsyncCall) -> Retry:
        timeout_s = call.deadline - call.started_at
        attempt_timeout_s = limit_attempt_s(self._options.attempt_timeout_s, call.kind, timeout_s)
        return Retry(
            self.cluster_view,
            call.kind,
            call.started_at,
            call.deadline,
            attempt_timeout_s,
            draw,
            call.session,
            awaits_start=self._options.awaits_start(timeout_s),
            listener=call.on_retry,
        )

    def _retry_of(self, call: AsyncCall, link: Link) -> Retry:
        """Return the call's Retry, and create it if the first attempt was sent on the hot path."""
        if call.retry is None:
            call.retry = self._new_retry(call)
            call.retry.adopt_attempt(link.address, call.sent_at, call.attempt_deadline)
        return call.retry

    def _execute(self, call: AsyncCall, decision: Decision, now: float) -> None:
        """Carry out what the call's Retry has decided: send the call, wait, or fail it."""
        if call.retry is not None:
            call.deadline = call.retry.deadline
        if self._closed:
            self._fail_closed(call)
        elif call.future.done():
            call.finish()  # cancelled: no further attempt
        elif type(decision) is Send:
            if call.kind == WRITE and not self._is_in_session(call, now):
                return
            call.attempt_deadline = decision.attempt_deadline
            link = self._link(decision.address)
            link.submit(call, now, decision.connect_timeout_s)
            self._prefer(link)
            self._timer.arm(now, call.attempt_deadline)
            self.start_probes()
        elif type(decision) is Wait:
            self.start_probes()
            self._waiting[call] = self.loop.call_at(decision.until, self._on_wait_over, call)
        else:
            assert type(decision) is Stop, "ExtendAttempt is for an attempt under way"
            call.fail(decision.error)

    def _is_in_session(self, call: AsyncCall, now: float) -> bool:
        """Make sure that the write belongs to the current session, which connections name in their handshake.

        A write of an older session moves to the current one, unless it may have been applied already; then it fails.
        Returns False if the write has failed, or has to wait for room in the window.
        """
        sessions, retry = self._sessions, call.retry
        assert sessions is not None, "a WRITE is a write under a session"
        assert retry is not None, "the slow path has one"
        if call.session is sessions.current:
            return True
        if retry.uncertain:
            call.fail(SessionExpired())
            return False
        call.finish()
        session = self._assign_sequence(call, now)
        if session is None:
            call.session = None
            call.retry = None
            self._window_queue.append(call)
            return False
        retry.move_to_session(session)
        return True

    def _on_wait_over(self, call: AsyncCall) -> None:
        del self._waiting[call]
        assert call.retry is not None, "the slow path has one"
        now = self._time()
        self._execute(call, call.retry.on_wait_over(now), now)

    def _send_queued_writes(self) -> None:
        """Send the queued writes in their order while the window has room, and give up those that are in excess."""
        now, queue = self._time(), self._window_queue
        while queue:
            call = queue[0]
            if call.future.done():
                self._expire([queue.popleft()], now)
            elif self._window.must_shed(
                now - call.started_at, call.deadline - now, len(queue), queue[-1].deadline - now
            ):
                self._window.on_shed()
                self._expire([queue.popleft()], now)
            elif self._assign_sequence(call, now) is None:
                return
            else:
                self._send_queued(queue.popleft(), now)

    def _send_queued(self, call: AsyncCall, now: float) -> None:
        connection = self._fast_connection
        if connection is not None and connection.usable and connection.wire.session is call.session:
            attempt_s = limit_attempt_s(self._options.attempt_timeout_s, WRITE, call.deadline - call.started_at)
            call.attempt_deadline = min(call.deadline, now + attempt_s)
            connection.send(call, now)
            self._timer.arm(now, call.attempt_deadline)
        else:
            call.retry = self._new_retry(call)
            self._execute(call, call.retry.start(now), now)

    def _resize_window(self, connection: Connection, write: AsyncCall) -> None:
        """Tell the window of the answers that have just arrived. `write` has the last of them."""
        assert self._sessions is not None, "a WRITE is a write under a session"
        session, now, served = self._sessions.current, connection.received_at, connection.served_writes
        is_overloaded = connection.backlog_at == now and is_late(
            now - write.sent_at, write.deadline - write.started_at, connection.route.round_trip_s
        )
        self._window.on_answers(now, write.sent_at, served, session.outstanding + served, is_overloaded=is_overloaded)
        if not self._window_queue and not is_overloaded:
            self._window.on_queue_empty(session.outstanding)
        session.window = self._window.size

    def _shrink_window(self, write: AsyncCall, now: float) -> None:
        """This write has run out of time in the leader's backlog."""
        assert self._sessions is not None, "a WRITE is a write under a session"
        self._window.on_excess(now, write.sent_at)
        self._sessions.current.window = self._window.size

    # Connections.

    def new_wire(self) -> ClientProtocol:
        """Return the protocol state for a new connection, bound to the current session."""
        session = None if self._sessions is None else self._sessions.current
        return self._options.new_wire(session, self.cluster_view)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task. `close` cancels and awaits it; its errors go to the loop's exception handler."""
        task = self.loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self.loop.call_exception_handler(
                {"message": "raftkv client: a task failed", "exception": task.exception(), "task": task}
            )

    def start_probes(self) -> None:
        """Start a task for each probe that the cluster view asks for."""
        for address, timeout_s in self.cluster_view.take_probes(self._options.connect_timeout_s):
            self.spawn(self._probe(address, timeout_s))

    async def _probe(self, address: str, timeout_s: float) -> None:
        connection = MemberConnection(self._options._replace(login=None).new_wire(None), self._options)
        with suppress(RaftKVError):
            await connection.open(address, timeout_s)
            connection.close()
            self.cluster_view.on_probed(address, connection.handshake, connection.route.round_trip_s)

    def _link(self, address: str) -> Link:
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = Link(address, self, self._options)
        return link

    def _prefer(self, link: Link) -> None:
        """Use this link's connection for the hot path if it leads to the leader."""
        connection = link.connection
        if connection is not None and connection.usable and link.member_id == self.cluster_view.leader_id:
            self._fast_connection = connection

    def _avoid(self, connection: Connection | None) -> None:
        if connection is self._fast_connection:
            self._fast_connection = None

    def _retire_links(self) -> None:
        self._fast_connection = None
        for link in self._links.values():
            link.retire()

    def on_link_ready(self, link: Link, calls: list[AsyncCall]) -> None:
        """The link has a new connection. These calls waited for it."""
        connection = link.connection
        assert connection is not None, "a link that is ready has a connection"
        handshake = connection.handshake
        try:
            connection.route = self.cluster_view.on_handshake(link.address, handshake, connection.route.round_trip_s)
        except ClusterMismatch as error:
            link.retire()
            self.on_link_failed(calls, error)
            return
        if self._sessions is not None:
            self._sessions.learn_ttl(handshake.session_ttl_s)
            if connection.wire.session is not self._sessions.current:
                link.queue = calls  # the session changed while the connection was being opened
                link.retire()
                return
        self.on_link_writable(link, calls)

    def on_link_writable(self, link: Link, calls: list[AsyncCall]) -> None:
        """The link's connection accepts calls. Send the calls that waited for it."""
        now = self._time()
        self._prefer(link)
        for call in calls:
            assert call.retry is not None, "the slow path has one"
            self._execute(call, call.retry.on_connected(now), now)

    def on_link_outdated(self, link: Link, call: AsyncCall) -> None:
        """The call was not sent: it needs a new connection, which learns the current limits."""
        now = self._time()
        self._fast_connection = None
        self._execute(call, self._retry_of(call, link).on_outdated_limits(now), now)

    def on_link_late(self, link: Link, took_s: float) -> None:
        """A read was answered late, so check that its member still leads."""
        self.cluster_view.on_late_read(link.address, self._time(), took_s)
        self.start_probes()
        if link.member_id != self.cluster_view.leader_id:
            self._avoid(link.connection)

    def on_link_slow(self, connection: Connection, notice: Answer) -> None:
        """The member reports that it is slow or far behind. Its waits move on at their next attempt deadline."""
        self.cluster_view.on_slow(connection.handshake.member_id, notice)
        self._avoid(connection)
        self.start_probes()

    def on_link_failed(self, calls: list[AsyncCall], error: RaftKVError) -> None:
        """No connection could be opened. These calls were not sent."""
        now = self._time()
        for call in calls:
            assert call.retry is not None, "the slow path has one"
            self._execute(call, call.retry.on_unreachable(now, error), now)

    def on_link_lost(self, link: Link, calls: list[AsyncCall], error: RaftKVError) -> None:
        """A connection was lost. These calls had been sent on it."""
        now = self._time()
        if self._fast_connection is not None and self._fast_connection.closed.done():
            self._fast_connection = None
        for call in calls:
            retry = self._retry_of(call, link)
            if self._closed:
                retry.on_abandoned()
            self._execute(call, retry.on_lost(now, error), now)
        if self._window_queue:
            self._send_queued_writes()

    def on_link_answers(
        self, link: Link, connection: Connection, failed: list[tuple[AsyncCall, Answer]] | None
    ) -> None:
        """Answers have arrived. `failed` has the calls whose answer is an error; each is now failed or retried."""
        if connection is not self._fast_connection and connection is link.connection:
            self.cluster_view.on_answer(link.address)
        if failed is not None:
            self._on_failures(link, connection, failed)
        if connection.last_write is not None and (
            self._window_queue or not self._window.is_idle or connection.backlog_at == connection.received_at
        ):
            self._resize_window(connection, connection.last_write)
        if self._window_queue:
            self._send_queued_writes()

    def _on_failures(self, link: Link, connection: Connection, failed: list[tuple[AsyncCall, Answer]]) -> None:
        now = self._time()
        for call, answer in failed:
            error = with_subject(failure_of(answer), call.command, self._options.user)
            session = call.session
            if session is not None and causes.cause_of(error) == causes.SHED:
                # A follower that forwards writes does not know the leader's backlog, so this is the only sign of it.
                connection.backlog_at, connection.last_write = connection.received_at, call
                self._shrink_window(call, now)
            elif session is not None and not error.retryable:
                connection.served_writes += 1  # A failed guard, for example, was served like any other write.
                connection.last_write = call
            if error.code in ENDS_SESSION and self._sessions is not None and session is not None and not session.gone:
                self._sessions.expire(session)
                self._retire_links()
            retry = self._retry_of(call, link)
            stale = self._options.login is not None and error.code in STALE_LOGINS
            decision = retry.on_stale_login(now, error) if stale else retry.on_refused(now, error)
            # A connection logs in only when it is opened, so the retry after a stale login needs a new one, too.
            if stale or retry.leaves_connection:
                self._avoid(connection)
                link.retire(connection)
            self._execute(call, decision, now)
        if link.member_id != self.cluster_view.leader_id:
            self._avoid(connection)

    # Deadlines.

    def _sweep_all(self, now: float) -> float:
        """Fail the attempts that have timed out. Returns the earliest remaining deadline."""
        earliest = NEVER
        for link in list(self._links.values()):
            for connection in link.connections():
                earliest = min(earliest, self._sweep(link, connection, now))
            link.queue, late, queue_earliest = split_expired(link.queue, now)
            earliest = min(earliest, queue_earliest)
            self._expire(late, now)
        kept, late, queue_earliest = split_expired(list(self._window_queue), now)
        self._window_queue = deque(kept)
        self._expire(late, now)
        if self._window_queue:
            self._send_queued_writes()
        return max(min(earliest, queue_earliest), now + len(kept) * SWEEP_PAUSE_S_PER_WRITE)

    def _ping_silent_members(self) -> None:
        """After a stall of this process, ping the members, so that they can answer before their attempts time out."""
        for link in self._links.values():
            link.ping_busy_connections()

    def _sweep(self, link: Link, connection: Connection, now: float) -> float:
        """Fail or extend the timed-out attempts on one connection. Returns its earliest remaining deadline."""
        waiters = connection.waiters
        if not waiters:
            if connection.is_buffer_full:
                # The buffer holds only abandoned requests, and no attempt is left that would notice a silent member.
                self._avoid(connection)
                link.retire(connection)
            return NEVER
        # A tick is at most a quarter of the attempt timeout, and each tick pings a silent member. So a working member
        # has answered something within half of the attempt timeout, however slow the calls are.
        attempt_s = self._options.attempt_timeout_s
        connection.ping_if_silent(now - attempt_s / 8)
        due = [(request_id, call) for request_id, call in waiters.items() if call.attempt_deadline <= now]
        for request_id, call in due:
            retry = self._retry_of(call, link)
            recently = now - max(attempt_s, retry.attempt_s(link.address)) / 2
            # A short attempt can end before the first ping. A report of a backlog then explains the silence.
            is_alive = connection.received_at > max(call.sent_at, recently) or connection.backlog_at > recently
            decision: Decision
            if now >= call.deadline:
                if call.kind == WRITE and connection.backlog_at >= call.sent_at:
                    self._shrink_window(call, now)
                retry.on_abandoned(connection.progress_at)
                decision, leaves = retry.on_expired(now), not is_alive
            else:
                decision = retry.on_silence(now, is_alive=is_alive, progress_at=connection.progress_of(call))
                leaves = type(decision) is not ExtendAttempt and retry.leaves_connection
            # A cancelled call stays until its member has proved to be alive or silent.
            if type(decision) is ExtendAttempt and not (is_alive and call.future.done()):
                call.attempt_deadline = decision.attempt_deadline
                continue
            del waiters[request_id]
            if leaves:
                self._avoid(connection)
                link.retire(connection)
            self._execute(call, decision, now)
        if not waiters and (connection.is_buffer_full or connection.backlog_at >= due[0][1].sent_at):
            # The writes that timed out may be unread in the socket. The member would begin them with new timeouts.
            self._avoid(connection)
            link.retire(connection)
        elif connection.draining and not waiters:
            connection.close()
        return min((call.attempt_deadline for call in waiters.values()), default=NEVER)

    def _expire(self, calls: list[AsyncCall], now: float) -> None:
        for call in calls:
            if call.retry is not None:
                call.fail(call.retry.on_expired(now).error)
            else:
                assert self._sessions is not None, "only writes that wait for the window have no Retry"
                call.fail(window_full_error(call.deadline - call.started_at, self._sessions.current.window))

    def _fail_closed(self, call: AsyncCall) -> None:
        uncertain = call.retry is not None and call.retry.uncertain
        call.fail(ClientClosed(may_have_happened=uncertain))
