"""The asyncio client: how the commands of its verbs (verbs.py) reach the cluster. `raftkv.connect` makes one.

`Dispatcher` carries out the calls: retry.py decides, links.py connects, this file does what was decided. The hot path is `submit`: while the leader's
connection works (`_fast_connection`), a call is sent on it at once. A Retry is created only when something fails. One timer serves the deadlines of
all calls: it wakes at the earliest deadline or a few times a second, and only while calls are in flight.

client_blocking.py is the same for threads, and written by hand: its calls, watches and lease renewals work differently.
"""

import asyncio
from _thread import get_ident
from collections import deque
from typing import TYPE_CHECKING, Any, Awaitable, Callable, Coroutine, Final, Mapping, Self, Sequence, cast

import raftkv.client.at_exit  # noqa: F401  # before a program adds handlers of its own
from raftkv.client.connection import Call, Connection
from raftkv.client.deadline_timer import NEVER, DeadlineTimer, split_expired
from raftkv.client.denial import with_subject
from raftkv.client.endpoints import ClusterView, parse_endpoints
from raftkv.client.fork import after_fork
from raftkv.client.home_loop import PARENTS, check_loop, is_over, require_loop
from raftkv.client.lanes import LANE_WINDOW, Lane, Lanes, lane_busy_error
from raftkv.client.links import Link
from raftkv.client.options import (
    DEFAULT_ENDPOINTS,
    DEFAULT_IDLE_S,
    DEFAULT_LIFETIME_S,
    DEFAULT_TIMEOUT_S,
    Options,
    Target,
    find_target,
    make_options,
)
from raftkv.client.protocol import ClientProtocol, failure_of
from raftkv.client.requests import check_number, draw
from raftkv.client.results import KeyValue
from raftkv.client.retry import (
    LONG_READ,
    STALE_LOGINS,
    STALE_READ,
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
    window_full_error,
)
from raftkv.client.session import WINDOW, Session, Sessions, draw_session_id
from raftkv.client.tls import Tls
from raftkv.client.verbs import AsyncVerbs
from raftkv.errors import ClientClosed, ClusterMismatch, RaftKVError, SessionExpired
from raftkv.wire.commands import Answer, Command
from raftkv.wire.protocol import STATUS

if TYPE_CHECKING:
    from raftkv.client.client_blocking import BlockingDispatcher
    from raftkv.client.lease_keepalive import AsyncLeaseRenewer
    from raftkv.client.watch import AsyncWatch, Watches


class AsyncClient(AsyncVerbs):
    """A client for one event loop. All its calls share one connection per member; use it from as many tasks as you like."""

    def __init__(
        self,
        endpoints: str | Sequence[str] = DEFAULT_ENDPOINTS,
        *,
        cluster_name: str | None = None,
        timeout: float = DEFAULT_TIMEOUT_S,
        attempt_timeout: float | None = None,
        session: bool = True,
        connection_lifetime: float = DEFAULT_LIFETIME_S,
        idle_check_after: float = DEFAULT_IDLE_S,
        client_name: str = "raftkv-python-async",
        user: str | None = None,
        password: str = "",
        tls: Tls | None = None,
    ) -> None:
        target = self._reach(find_target(endpoints, cluster_name, user, password, tls))
        self._options = make_options(
            target, timeout, attempt_timeout, session, connection_lifetime, idle_check_after, client_name
        )
        self._cluster_view = ClusterView(parse_endpoints(target.endpoints))
        self._write_kind = WRITE if session else WRITE_WITHOUT_SESSION
        self._idle_leases = {}
        self._dispatcher: Dispatcher | None = None
        self._submit = self._first_submit
        self._closed = False
        self._renewer: AsyncLeaseRenewer | None = None
        self._watches: Watches | None = None
        self._lanes: Lanes[Awaitable[Answer]] = Lanes()
        self._lane_dispatchers: list[Dispatcher] = []

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints that the client was given."""
        return self._cluster_view.endpoints

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Release what is still held, and close all connections. Calls in flight end with ClientClosed; nothing stays pending in the loop.

        Raises InvalidRequest in another event loop than the client's, unless that one is closed.
        """
        if self._dispatcher is not None and is_over(self._dispatcher.home):
            self._forget_loop()
        elif self._dispatcher is not None and not self._closed:
            check_loop(self._dispatcher.home)
        self._closed = True
        if self._renewer is not None:
            for lease_id in self._take_idle_leases():
                self._renewer.drop(lease_id)
            await self._renewer.close()
        if self._watches is not None:
            await self._watches.close()
        if self._dispatcher is not None:
            await self._dispatcher.close()
        for dispatcher in self._lane_dispatchers:
            await dispatcher.close()

    # How commands reach the cluster.

    def _reach(self, target: Target) -> Target:
        """A subclass with another transport, such as gRPC for etcd, takes its endpoints and TLS options out of the target here."""
        return target

    def _first_submit(self, command: Command, kind: int, timeout_s: float | None) -> asyncio.Future[Answer]:
        """The first call binds the client to the running event loop."""
        self._submit = self._bind().submit
        return self._submit(command, kind, timeout_s)

    def _bind(self) -> "Dispatcher":
        """Raises ClientClosed, and InvalidRequest in another event loop than the client's."""
        if self._closed:
            raise ClientClosed()
        if self._dispatcher is None:
            self._dispatcher = self._new_dispatcher()
        check_loop(self._dispatcher.home)
        return self._dispatcher

    def _check_loop(self) -> None:
        """Raise InvalidRequest in another event loop than the client's."""
        if self._dispatcher is not None:
            check_loop(self._dispatcher.home)

    def _forget_loop(self) -> None:
        """The event loop is closed, or belongs to the parent process. The sockets close with the objects that are dropped here."""
        self._submit = self._first_submit
        self._dispatcher = self._renewer = self._watches = None
        self._lanes, self._lane_dispatchers = Lanes(), []

    def _new_dispatcher(self) -> "Dispatcher":
        return Dispatcher(self._cluster_view, self._options)

    async def _in_lane(
        self, prefix: bytes, timeout_s: float, take: Callable[[Lane[Awaitable[Answer]]], Awaitable[list[KeyValue]]]
    ) -> list[KeyValue]:
        self._bind()
        lane = self._lanes.of(prefix, self._new_lane)
        try:
            async with asyncio.timeout(timeout_s):
                await lane.lock.acquire()
        except TimeoutError:
            raise lane_busy_error(timeout_s) from None
        try:
            return await take(lane)
        finally:
            lane.lock.release()

    def _new_lane(self) -> Lane[Awaitable[Answer]]:
        dispatcher = self._bind()
        # Without a session, on etcd and in memory, there are no answers that could be pushed out.
        if self._options.session and isinstance(dispatcher, Dispatcher):
            dispatcher = Dispatcher(self._cluster_view, self._options, window=LANE_WINDOW)
            self._lane_dispatchers.append(dispatcher)
        return Lane(dispatcher.submit, asyncio.Lock())

    async def _ask(self, address: str, command: Command, timeout: float | None) -> Answer:
        return await self._bind().ask(address, command, timeout, LONG_READ)

    async def _ask_status(
        self, addresses: Sequence[str], timeout: float | None
    ) -> list[Mapping[str, Any] | RaftKVError]:
        ask = self._bind().ask

        async def ask_one(address: str) -> Mapping[str, Any] | RaftKVError:
            try:
                return cast(Mapping[str, Any], (await ask(address, [STATUS], timeout, STALE_READ))[1])
            except RaftKVError as error:
                return error

        return await asyncio.gather(*map(ask_one, addresses))

    def _wait(self, command: Command, timeout: float | None) -> Awaitable[Answer]:
        return self._submit(command, LONG_READ, timeout)

    def _open_watch(
        self, command: Command, progress: bool, timeout: float | None, reconnect_timeout: float | None
    ) -> "AsyncWatch":
        from raftkv.client.watch import AsyncWatch
        from raftkv.client.watch_state import WatchState

        self._bind()
        if self._watches is None:
            self._watches = self._new_watches()
        check_number(timeout)
        check_number(reconnect_timeout, "reconnect_timeout")
        timeout = self._options.timeout_s if timeout is None else timeout
        return AsyncWatch(self._watches, WatchState(command, progress=progress), timeout, reconnect_timeout)

    def _new_watches(self) -> "Watches":
        from raftkv.client.watch import AsyncWatches

        return AsyncWatches(self._cluster_view, self._options)

    def _lease_renewer(self) -> "AsyncLeaseRenewer":
        if self._renewer is None:
            from raftkv.client.lease_keepalive import AsyncLeaseRenewer

            self._renewer = AsyncLeaseRenewer(self._new_second_dispatcher(), self._new_blocking_dispatcher)
        return self._renewer

    async def _hash(self, password: str) -> str:
        from raftkv.wire.passwords import hash_password

        return await asyncio.to_thread(hash_password, password)

    def _new_second_dispatcher(self) -> "Dispatcher":
        """For requests that must not wait behind large ones."""
        return Dispatcher(self._cluster_view, self._options._replace(session=False))

    def _new_blocking_dispatcher(self) -> "BlockingDispatcher":
        """For requests without an event loop, at the end of the program."""
        from raftkv.client.client_blocking import BlockingDispatcher

        return BlockingDispatcher(ClusterView(self.endpoints), self._options._replace(session=False), 1)


TICK_S: Final = 0.25
CLOSE_TIMEOUT_S: Final = 1.0


class Dispatcher:
    """All calls of one asyncio client, in one event loop."""

    def __init__(self, cluster_view: ClusterView, options: Options, *, window: int = WINDOW) -> None:
        """`window`: how many writes can be under way."""
        self.cluster_view = cluster_view
        self.loop = require_loop()
        self.home: object = self.loop
        """Calls are taken in this event loop only (home_loop.py)."""
        self._thread_id = get_ident()
        self._is_running = self.loop.is_running
        self._options = options
        self._sessions = Sessions(draw_session_id, window=window) if options.session else None
        self._time = self.loop.time
        self._create_future = self.loop.create_future
        self._links: dict[str, Link] = {}
        self._fast_connection: Connection | None = None
        """The leader's connection, while it works."""
        self._window_queue: deque[Call] = deque()
        """Writes that wait until the session's window has room."""
        self._waiting: dict[Call, asyncio.TimerHandle] = {}  # calls that wait before their next attempt
        self._tasks: set[asyncio.Task[None]] = set()
        tick_s = min(TICK_S, options.attempt_timeout_s / 4)
        self._timer = DeadlineTimer(self.loop, tick_s, self._sweep_all, self._ping_silent_members)
        self.timeout_s = options.timeout_s  # of calls without a `timeout`
        self._attempt_timeout_s = min(options.attempt_timeout_s, options.timeout_s / 3)
        self._idle_s = options.idle_s
        self._closed = False
        after_fork.add(self)

    # New calls.

    def submit(self, command: Command, kind: int, timeout_s: float | None) -> asyncio.Future[Answer]:
        """Start a call. The future ends with the answer or with a RaftKVError; cancelling it does not affect other calls.

        Raises InvalidRequest in another event loop than the client's.
        """
        if get_ident() != self._thread_id or not self._is_running():  # asking for the running loop takes a system call
            check_loop(self.home)
        now = self._time()
        if timeout_s is None:
            timeout_s, attempt_timeout_s = self.timeout_s, self._attempt_timeout_s
        else:
            check_number(timeout_s)
            attempt_timeout_s = limit_attempt_s(self._options.attempt_timeout_s, kind, timeout_s)
        deadline = now + timeout_s
        future: asyncio.Future[Answer] = self._create_future()
        call = Call(
            command, kind, future, now, deadline, now + attempt_timeout_s if kind < WRITE_WITHOUT_SESSION else deadline
        )
        connection = self._fast_connection
        if (
            connection is None
            or not connection.usable
            or (now > connection.received_at + self._idle_s and not connection.waiters)
        ):
            self._start(call, now)
        elif kind != WRITE:
            connection.send(call, now)
        else:
            session = connection.wire.session
            assert session is not None, "a WRITE goes to connections that greeted with the session"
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
        """Like submit, but only to this address. `kind` is STALE_READ or LONG_READ."""
        check_loop(self.home)
        now = self._time()
        check_number(timeout_s)
        timeout_s = self._options.timeout_s if timeout_s is None else timeout_s
        attempt_timeout_s = min(self._options.attempt_timeout_s, timeout_s)
        call = Call(command, kind, self._create_future(), now, now + timeout_s, now + attempt_timeout_s)
        call.retry = PinnedRetry(self.cluster_view, address, now, call.deadline, attempt_timeout_s, kind)
        self._start(call, now)
        self._timer.arm(now, call.attempt_deadline)
        return call.future

    async def close(self) -> None:
        """End all calls with ClientClosed, close all connections, and leave nothing pending in the loop."""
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
        """In a child of os.fork: the event loop, the sessions and the sockets belong to the parent."""
        self.home = PARENTS
        self._thread_id = 0
        self._closed = True
        self._fast_connection = None
        for link in self._links.values():
            for connection in link.connections():
                connection.let_go()

    # The slow path.

    def _start(self, call: Call, now: float) -> None:
        if self._closed:
            call.fail(ClientClosed())
            return
        if call.kind == WRITE and self._assign_sequence(call, now) is None:
            self._window_queue.append(call)
            return
        if call.retry is None:
            call.retry = self._new_retry(call)
        self._execute(call, call.retry.start(now), now)

    def _assign_sequence(self, call: Call, now: float) -> Session | None:
        """Give the write its sequence in the session that is returned. None: the session's window is full."""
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

    def _new_retry(self, call: Call) -> Retry:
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
        )

    def _retry_of(self, call: Call, link: Link) -> Retry:
        """The call's Retry. It is created here if the first attempt was sent on the hot path."""
        if call.retry is None:
            call.retry = self._new_retry(call)
            call.retry.adopt_attempt(link.address, call.attempt_deadline)
        return call.retry

    def _execute(self, call: Call, decision: Decision, now: float) -> None:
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
            link.submit(call, now)
            self._prefer(link)
            self._timer.arm(now, call.attempt_deadline)
        elif type(decision) is Wait:
            self._waiting[call] = self.loop.call_at(decision.until, self._on_wait_over, call)
        else:
            assert type(decision) is Stop, "ExtendAttempt is for an attempt under way"
            call.fail(decision.error)

    def _is_in_session(self, call: Call, now: float) -> bool:
        """Connections are greeted with the current session. A write of an older session is started again in the current one, or ends if it may have happened."""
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

    def _on_wait_over(self, call: Call) -> None:
        del self._waiting[call]
        assert call.retry is not None, "the slow path has one"
        now = self._time()
        self._execute(call, call.retry.on_wait_over(now), now)

    def _send_queued_writes(self) -> None:
        """Send the writes that wait for the window, in their order, as far as it has room."""
        now = self._time()
        while self._window_queue:
            call = self._window_queue[0]
            if not call.future.done() and self._assign_sequence(call, now) is None:
                return
            self._window_queue.popleft()
            if not call.future.done():
                call.retry = self._new_retry(call)
                self._execute(call, call.retry.start(now), now)

    # Connections.

    def new_wire(self) -> ClientProtocol:
        """The protocol state of a new connection, with the current session."""
        return self._options.new_wire(None if self._sessions is None else self._sessions.current)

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

    def on_link_ready(self, link: Link, calls: list[Call]) -> None:
        """The link has a new connection. These calls waited for it."""
        connection = link.connection
        assert connection is not None, "a link that is ready has a connection"
        handshake = connection.wire.handshake
        assert handshake is not None, "and the connection was greeted"
        try:
            self.cluster_view.on_handshake(link.address, handshake)
        except ClusterMismatch as error:
            link.retire()
            self.on_link_failed(calls, error)
            return
        if self._sessions is not None:
            self._sessions.learn_ttl(handshake.session_ttl_s)
            if connection.wire.session is not self._sessions.current:
                link.queue = calls  # the session changed while the connection was made
                link.retire()
                return
        self.on_link_writable(link, calls)

    def on_link_writable(self, link: Link, calls: list[Call]) -> None:
        """The connection takes calls. These waited for it."""
        now = self._time()
        self._prefer(link)
        for call in calls:
            assert call.retry is not None, "the slow path has one"
            self._execute(call, call.retry.on_connected(now), now)

    def on_link_failed(self, calls: list[Call], error: RaftKVError) -> None:
        """No connection could be opened. These calls were not sent."""
        now = self._time()
        for call in calls:
            assert call.retry is not None, "the slow path has one"
            self._execute(call, call.retry.on_unreachable(now, error), now)

    def on_link_lost(self, link: Link, calls: list[Call], error: RaftKVError) -> None:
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

    def on_link_answers(self, link: Link, connection: Connection, failed: list[tuple[Call, Answer]] | None) -> None:
        """Answers arrived. Calls whose answer is an error are in `failed`, and still have to be ended or repeated."""
        if failed is not None:
            self._on_failures(link, connection, failed)
        if self._window_queue:
            self._send_queued_writes()

    def _on_failures(self, link: Link, connection: Connection, failed: list[tuple[Call, Answer]]) -> None:
        now = self._time()
        for call, answer in failed:
            error = with_subject(failure_of(answer), call.command, self._options.user)
            if error.code == "session_expired" and self._sessions is not None and call.session is not None:
                self._sessions.expire(call.session)
                self._retire_links()
            retry = self._retry_of(call, link)
            stale = self._options.login is not None and error.code in STALE_LOGINS
            if stale:
                self._avoid(connection)
                link.retire(connection)
            self._execute(call, retry.on_stale_login(now, error) if stale else retry.on_refused(now, error), now)
        if link.member_id != self.cluster_view.leader_id:
            self._avoid(connection)

    # Deadlines.

    def _sweep_all(self, now: float) -> float:
        """End the attempts whose time is over. Returns the earliest deadline of the others."""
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
        return min(earliest, queue_earliest)

    def _ping_silent_members(self) -> None:
        """After a stall of this process: let members show that they are alive before their attempts are ended."""
        for link in self._links.values():
            link.ping_if_silent()

    def _sweep(self, link: Link, connection: Connection, now: float) -> float:
        """The same for one connection."""
        waiters = connection.waiters
        if not waiters:
            return NEVER
        # Each tick, a quarter of an attempt, sends a ping, so a working member has answered something within half an attempt, however slow the calls are.
        attempt_s = self._options.attempt_timeout_s
        connection.ping_if_silent(now - attempt_s / 8)
        due = [(request_id, call) for request_id, call in waiters.items() if call.attempt_deadline <= now]
        for request_id, call in due:
            retry = self._retry_of(call, link)
            is_alive = connection.received_at > max(call.sent_at, now - attempt_s / 2)
            decision: Decision
            if now >= call.deadline:
                retry.on_abandoned()
                decision = retry.on_expired(now)
            else:
                decision = retry.on_silence(now, is_alive=is_alive)
            if type(decision) is ExtendAttempt and not call.future.done():
                call.attempt_deadline = decision.attempt_deadline
                continue
            del waiters[request_id]
            if not is_alive:
                self._avoid(connection)
                link.retire(connection)
            self._execute(call, decision, now)
        if connection.draining and not waiters:
            connection.close()
        return min((call.attempt_deadline for call in waiters.values()), default=NEVER)

    def _expire(self, calls: list[Call], now: float) -> None:
        for call in calls:
            if call.retry is not None:
                call.fail(call.retry.on_expired(now).error)
            else:
                assert self._sessions is not None, "only writes that wait for the window have no Retry"
                call.fail(window_full_error(call.deadline - call.started_at, self._sessions.current.window))

    def _fail_closed(self, call: Call) -> None:
        uncertain = call.retry is not None and call.retry.uncertain
        call.fail(ClientClosed(may_have_happened=uncertain))
