"""Watches of the asyncio client.

All watches of a client share one connection. When its member fails or is slow, they continue on another member. A
silent member is pinged, and counts as failed if it does not answer.

A member may serve some watches and refuse others, for example at its limit of watches. Then the running watches stay
where they are, and the refused ones move to another group, which has a connection of its own.

When a slow consumer's queue is full, its watch is cancelled at the member, and created again once the queue is empty.
This bounds the memory, and keeps a slow consumer from delaying the other watches.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import OrderedDict, deque
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, AsyncIterator, Callable, Final, Iterator

from raftkv.client.aio.connection import MemberConnection
from raftkv.client.aio.home_loop import PARENT_LOOP, check_loop, is_over, running_loop
from raftkv.client.options import Options
from raftkv.client.process import fork
from raftkv.client.process.pickling import refuse_pickle
from raftkv.client.sansio.call_errors import no_answer_error
from raftkv.client.sansio.debug_log import debug
from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.sansio.requests import as_timeout, draw
from raftkv.client.sansio.watch_state import (
    FOREVER_S,
    SILENCE_ATTEMPTS,
    Event,
    MemberSelector,
    WatchBatch,
    WatchState,
    first_unread,
    is_transient,
    rest_of_batch,
)
from raftkv.common.guesses import advises_on_names
from raftkv.common.shielded import shielded
from raftkv.common.units import Revision
from raftkv.errors import ClientClosed, DeadlineExceeded, Overloaded, RaftKVError
from raftkv.wire.commands import Answer, Command
from raftkv.wire.protocol import SLOW_ID, WATCH_CANCEL

QUEUE_EVENTS_MAX: Final = 10_000
QUEUE_BYTES_MAX: Final = 16 * 1024 * 1024
CLOSE_TIMEOUT_S: Final = 1.0
RESTART_S: Final = 0.1
STALL_S: Final = 1.0  # a timer that is later than this shows a stall of the event loop
STARTS_IN_FLIGHT_MAX: Final = 512
"""Further watches wait for their turn. A member refuses more than `connection_in_flight_requests_max` at once."""


@advises_on_names("watch")
class AsyncWatch:
    """A stream of the changes to a key or a range of keys, as returned by `kv.watch`.

    Iterating over the watch yields each `Event` once, in order. When a member fails, the watch continues on another one
    without a gap. Iteration raises the same errors as `poll`. A watch is for a single consumer.

    The watch starts when its `async with` block is entered, or else when it is first read. It stops when the block is
    left, when it is closed, or when the program drops it, for example by a `break` out of
    `async for event in kv.watch("k")`.

    Examples:
        >>> async with kv.watch("config") as watch:
        ...     _ = await kv.put("config", "v2")
        ...     async for event in watch:
        ...         print(event.type, event.text)
        ...         break
        put v2
    """

    __reduce__ = refuse_pickle

    def __init__(
        self, owner: "Watches", state: WatchState, timeout_s: float, reconnect_timeout_s: float | None
    ) -> None:
        self._owner = owner
        self._feed = Feed(state, FOREVER_S if reconnect_timeout_s is None else reconnect_timeout_s)
        self._timeout_s = timeout_s
        self._events: deque[Event] = deque()

    def __repr__(self) -> str:
        return self._feed.state.shown("AsyncWatch", is_closed=self._feed.closed or self._feed.error is not None)

    @property
    def next_revision(self) -> Revision:
        """The first revision whose events the program has not all read yet.

        A new watch with this `start_revision` misses nothing. If the program has read only some events of that
        revision, it gets those again. Without a `start_revision`, the value is 0 until the watch has started.
        """
        return first_unread(self._feed.state, self._events, self._feed.batches)

    async def __aenter__(self) -> "AsyncWatch":
        try:
            await self.started()
        except BaseException:
            await self.close()  # a task that is cancelled here does not reach __aexit__
            raise
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    def __del__(self) -> None:
        feed = getattr(self, "_feed", None)  # __init__ may have failed
        if feed is None or feed.began is None or feed.closed or self._owner.home is PARENT_LOOP or fork.notice():
            return
        loop: Any = self._owner.home
        with suppress(RuntimeError):  # the event loop is closed
            loop.call_soon_threadsafe(self._owner.remove, feed)  # the garbage collector can run in any thread

    async def started(self) -> None:
        """Start the watch, and wait until a member serves it. All later changes will be received.

        Raises:
            ClientClosed: The watch or the client was closed.
            RaftKVError: No member served the watch within the `timeout` of `kv.watch`, or the cluster refused it.
        """
        check_loop(self._owner.home, "this watch")
        feed = self._feed
        if feed.closed:
            raise ClientClosed("the watch was closed")
        if feed.began is None:
            feed.began = asyncio.get_running_loop().create_future()
            self._owner.add(feed)
        if feed.state.began:
            return
        try:
            async with self._owner.start_limit(feed, self._timeout_s):
                await shielded(feed.began)
        except TimeoutError:
            error = self._owner.start_error(self._timeout_s)
            await self.close()
            raise error from None

    def __aiter__(self) -> "AsyncWatch":
        return self

    async def __anext__(self) -> Event:
        while not self._events:
            if (batch := await self._next_batch()) is None:
                raise StopAsyncIteration
            self._events.extend(batch.events)
        return self._events.popleft()

    async def poll(self, timeout: float) -> Event | None:
        """Wait a limited time for the next event. The watch stays open if none arrives.

        Args:
            timeout: The longest time to wait, in seconds.

        Returns:
            The next event, or None if none arrived in time or the watch was closed.

        Raises:
            WatchCompacted: The next events were compacted. Read the keys again, and watch from the next revision.
            ClientClosed: The client was closed.
            RaftKVError: The cluster refused the watch, or no member served it within the `timeout` (at the start)
                or the `reconnect_timeout` (later) of `kv.watch`.

        Examples:
            >>> async with kv.watch("config") as watch:
            ...     print(await watch.poll(0.1))
            None
        """
        timeout = as_timeout(timeout)
        with suppress(TimeoutError):
            async with self._owner.time_limit(timeout):
                return await anext(self, None)
        return None

    async def batches(self) -> AsyncIterator[WatchBatch]:
        """Iterate over whole revisions instead of single events, until the watch is closed.

        Yields:
            A batch with all events of one revision. With `progress=True`, a batch without events reports that
            everything up to its revision has been received.

        Raises:
            WatchCompacted: The next events were compacted. Read the keys again, and watch from the next revision.
            ClientClosed: The client was closed.
            RaftKVError: The cluster refused the watch, or no member served it within the `timeout` (at the start)
                or the `reconnect_timeout` (later) of `kv.watch`.
        """
        while (batch := rest_of_batch(self._events) or await self._next_batch()) is not None:
            yield batch

    async def close(self) -> None:
        """Close the watch. Its iteration stops after the events that were already received.

        A second call does nothing.

        Raises:
            InvalidRequest: The watch belongs to another event loop.
        """
        if not self._feed.closed and not is_over(self._owner.home):
            check_loop(self._owner.home, "this watch")
            self._feed.closed = True
            self._owner.remove(self._feed)
            self._feed.wake_up()

    async def _next_batch(self) -> WatchBatch | None:
        check_loop(self._owner.home, "this watch")
        feed = self._feed
        if feed.began is None and not feed.closed:
            await self.started()
        while not feed.batches:
            if feed.error is not None:
                raise feed.error
            if feed.closed:
                return None
            feed.wake = asyncio.get_running_loop().create_future()
            await feed.wake
        return self._take()

    def _received(self) -> Iterator[WatchBatch]:
        """Take the batches that have already arrived. In another thread than the event loop's, there are none."""
        while self._feed.batches and running_loop() is self._owner.home:
            yield self._take()

    def _take(self) -> WatchBatch:
        feed = self._feed
        batch = feed.take()
        if not feed.batches and feed.suspended:
            self._owner.resume(feed)
        return batch


class Feed:
    """The queue of batches that a watch has received and its consumer has not read yet.

    AsyncWatches fills it without a reference to the AsyncWatch, so that a dropped watch can be garbage collected.
    """

    def __init__(self, state: WatchState, reconnect_timeout_s: float) -> None:
        self.state = state
        self.reconnect_timeout_s = reconnect_timeout_s
        self.batches: deque[WatchBatch] = deque()
        self._queued_events = self._queued_bytes = 0
        self.error: RaftKVError | None = None
        self.closed = False
        self.wake: asyncio.Future[None] | None = None
        """The future on which the consumer waits for the next batch."""
        self.began: asyncio.Future[None] | None = None
        # Used by the subclasses of Watches.
        self.request_id = 0
        self.lost_at: float | None = None
        self.suspended = False
        self.was_refused = False
        """Whether a member has refused to start the watch."""

    def command(self) -> Command:
        """Return the request that starts or continues this watch on a member."""
        return self.state.command()

    def is_lost_too_long(self, now: float) -> bool:
        """Whether the reconnect timeout has passed. It does not apply to the start, which has its own timeout."""
        return self.state.began and self.lost_at is not None and now - self.lost_at > self.reconnect_timeout_s

    def receive(self, answer: Answer) -> None:
        """Queue the events of an answer. Raises an error that either closes the watch or moves it to another member."""
        batches = self.state.receive(answer)
        if self.state.began and self.began is not None and not self.began.done():
            self.began.set_result(None)
        for batch in batches:
            self.batches.append(batch)
            self._queued_events += len(batch.events)
            self._queued_bytes += _bytes_of(batch)
        if batches:
            self.wake_up()

    def take(self) -> WatchBatch:
        """Remove and return the next batch, for the consumer."""
        batch = self.batches.popleft()
        self._queued_events -= len(batch.events)
        self._queued_bytes -= _bytes_of(batch)
        return batch

    @property
    def is_full(self) -> bool:
        return self._queued_events > QUEUE_EVENTS_MAX or self._queued_bytes > QUEUE_BYTES_MAX

    def fail(self, error: RaftKVError) -> None:
        """Fail the watch with an error, after the events that were received."""
        self.error = error
        if self.began is not None and not self.began.done():
            self.began.set_exception(error)
            self.began.exception()  # marks it as retrieved: possibly nothing awaits it
        self.wake_up()

    def wake_up(self) -> None:
        if self.wake is not None and not self.wake.done():
            self.wake.set_result(None)


def _bytes_of(batch: WatchBatch) -> int:
    return sum(len(event.kv.key) + len(event.kv.value) + 100 for event in batch.events)


class _WatchConnection(MemberConnection):
    """The connection to one member that the watches of a group share."""

    def __init__(self, owner: "_WatchGroup", options: Options, cluster_view: ClusterView) -> None:
        super().__init__(options.new_wire(None, cluster_view), options)
        self.unsent: OrderedDict[Feed, None] = OrderedDict()
        """The watches that wait for their turn to start."""
        self.watches: dict[int, Feed] = {}
        """The watches that start or run at the member, by request id."""
        self.starting: set[int] = set()
        """The ids of those that the member has not confirmed yet."""
        self.refused: dict[Feed, RaftKVError] = {}
        """The watches that this member has refused to start, and another one may serve."""
        self.start_timeout_s = options.attempt_timeout_s
        self._owner = owner

    def send(self, command: Command) -> int:
        """Send a request and return its id. Raises RaftKVError when it is too large."""
        request_id, frame = self.wire.request(command, self.start_timeout_s)
        self._write(frame)
        return request_id

    def data_received(self, data: bytes) -> None:
        self.received_at = self._time()
        for request_id, answer in self._receive(data):
            watch = self.watches.get(request_id)
            if watch is not None:
                self._owner.on_answer(self, watch, answer)
            elif request_id == SLOW_ID:
                self._owner.on_slow(self, answer)
        if self.wire.broken is not None:
            self.close()


class Watches(ABC):
    """The base of the classes that serve all watches of one client. Each engine has a subclass."""

    home: object
    """The event loop that the watches belong to (home_loop.py)."""
    _last_error: RaftKVError | None = None
    _busy_at = float("-inf")
    _closed = False

    @abstractmethod
    def add(self, watch: Feed) -> None:
        """Start to serve a watch."""

    @abstractmethod
    def remove(self, watch: Feed) -> None:
        """Stop serving a watch."""

    def resume(self, watch: Feed) -> None:
        """The consumer of a suspended watch has emptied its queue: continue with the next events."""
        watch.suspended = False

    @abstractmethod
    async def close(self) -> None:
        """Close all watches."""

    def time_limit(self, seconds: float) -> asyncio.Timeout:
        """Return the timeout for a waiting consumer. The cluster in memory overrides this to use virtual time."""
        return asyncio.timeout(seconds)

    def on_started(self) -> None:
        """A member has confirmed the first start of a watch."""
        self._busy_at = asyncio.get_running_loop().time()

    def on_error(self, error: RaftKVError) -> None:
        """A member has failed, or has refused a watch. `start_error` reports the last such error."""
        self._last_error = error

    @asynccontextmanager
    async def start_limit(self, watch: Feed, seconds: float) -> AsyncIterator[None]:
        """The timeout for the start of a watch. The time that the client needs for its other watches does not count.

        So the timeout begins again whenever one of them starts, unless a member has refused this watch. It also begins
        again after a stall of the event loop, such as a `gather` of 100,000 watches causes.
        """
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def check(due_at: float) -> None:
            nonlocal timer
            now = loop.time()
            if now > due_at + STALL_S:
                self._busy_at = now
            if watch.closed or watch.was_refused or now >= self._busy_at + seconds:
                limit.reschedule(now)
            else:
                timer = loop.call_at(self._busy_at + seconds, check, self._busy_at + seconds)

        async with asyncio.timeout(None) as limit:
            timer = loop.call_later(seconds, check, loop.time() + seconds)
            try:
                yield
            finally:
                timer.cancel()

    def start_error(self, timeout_s: float) -> RaftKVError:
        """Return the error for a watch that no member served in time."""
        error = self._last_error or no_answer_error(False)
        return type(error)(
            f"no member served the watch within {timeout_s:.3g} s: {error.message}", details=error.details
        )


class AsyncWatches(Watches):
    """The watches on a raftkv cluster. All are in the first group, until a member refuses some of them."""

    def __init__(self, cluster_view: ClusterView, options: Options, start_probes: Callable[[], None]) -> None:
        self._cluster_view = cluster_view
        self._new_group = partial(_WatchGroup, self, cluster_view, options, start_probes)
        self._groups = [self._new_group()]
        self.home = asyncio.get_running_loop()
        fork.register(self)

    def on_forked(self) -> None:
        """In a forked child: stop using the event loop and the sockets, which belong to the parent."""
        self.home = PARENT_LOOP
        self._closed = True
        for group in self._groups:
            group.detach_from_parent()

    def add(self, watch: Feed) -> None:
        if self._closed:
            watch.fail(ClientClosed())
            return
        watch.lost_at = asyncio.get_running_loop().time()
        self._groups[0].add(watch)

    def remove(self, watch: Feed) -> None:
        for group in self._groups:
            group.remove(watch)

    def resume(self, watch: Feed) -> None:
        super().resume(watch)
        for group in self._groups:
            group.resume(watch)

    async def close(self) -> None:
        self._closed = True
        for group in self._groups:
            group.stop()
        for group in self._groups:
            await group.wait_stopped()

    def group_after(self, group: "_WatchGroup") -> "_WatchGroup":
        """The group that gets the refused watches of `group`. The groups form a ring, with at most one per address."""
        addresses = self._cluster_view.candidates(asyncio.get_running_loop().time())
        if group is self._groups[-1] and len(self._groups) < len(addresses):
            self._groups.append(self._new_group())
        return self._groups[(self._groups.index(group) + 1) % len(self._groups)]


class _WatchGroup:
    """Watches that share a connection. A task keeps the connection open for as long as there is a watch."""

    def __init__(
        self, owner: AsyncWatches, cluster_view: ClusterView, options: Options, start_probes: Callable[[], None]
    ) -> None:
        self._owner = owner
        self._start_probes = start_probes
        self._cluster_view = cluster_view
        self._options = options
        self._loop = asyncio.get_running_loop()
        self._watches: dict[Feed, None] = {}
        self._connection: _WatchConnection | None = None
        self._last_connection: _WatchConnection | None = None  # the one that was open at `stop`
        self._task: asyncio.Task[None] | None = None

    def detach_from_parent(self) -> None:
        self._watches.clear()
        if self._connection is not None:
            self._connection.detach_from_parent()

    def add(self, watch: Feed) -> None:
        self._watches[watch] = None
        if self._connection is not None:
            self._create(self._connection, watch)
        else:
            self._restart()

    def remove(self, watch: Feed) -> None:
        """Stop serving the watch, if it is in this group."""
        if watch in self._watches:
            del self._watches[watch]
            if self._connection is not None and not self._watches:
                self._connection.close(ClientClosed())
            self._cancel(watch)

    def resume(self, watch: Feed) -> None:
        """Continue a suspended watch, if it is in this group."""
        if watch in self._watches:
            watch.lost_at = self._loop.time()
            if self._connection is not None:
                self._create(self._connection, watch)

    def stop(self) -> None:
        for watch in self._watches:
            watch.fail(ClientClosed())
        self._watches.clear()
        self._last_connection = self._connection
        if self._task is not None:
            self._task.cancel()

    async def wait_stopped(self) -> None:
        if self._task is not None:
            await asyncio.wait([self._task])
        if self._last_connection is not None:
            await asyncio.wait([self._last_connection.closed], timeout=CLOSE_TIMEOUT_S)

    # The connection.

    async def _run(self) -> None:
        """Connect to one member after another and serve the watches there, until no watch is left."""
        selector = MemberSelector(self._cluster_view, draw, self._options.attempt_timeout_s)
        while self._watches:
            address, pause_s = selector.choose(self._loop.time())
            if pause_s:
                self._start_probes()
                await asyncio.sleep(pause_s)
            connection = _WatchConnection(self, self._options, self._cluster_view)
            try:
                await connection.open(address, selector.connect_timeout_s(address))
                self._cluster_view.on_handshake(address, connection.handshake, connection.route.round_trip_s)
            except RaftKVError as error:
                connection.close()
                self._on_failed(selector, address, error)
                continue
            if selector.leaves_slow(address, self._loop.time()):
                connection.close()
                continue
            connection.start_timeout_s = selector.start_timeout_s()
            self._connection = connection
            try:
                for watch in [each for each in self._watches if not each.suspended]:
                    self._create(connection, watch)
                ended = await self._keep_alive(connection, selector, address)
            finally:
                self._connection = None
                connection.close(ClientClosed())
                for watch in self._watches:
                    watch.request_id = 0
            if not isinstance(ended, ClientClosed):  # ClientClosed means that this client closed the connection
                debug("%s: connection lost with %d watches on it: %s", address, len(self._watches), ended)
                self._on_failed(selector, address, ended)

    async def _keep_alive(self, connection: _WatchConnection, selector: MemberSelector, address: str) -> RaftKVError:
        """Ping the member when it is silent, until the connection is closed. Returns the reason."""
        every_s = max(self._options.attempt_timeout_s, connection.route.round_trip_s)
        while not connection.closed.done():
            waited_since = self._loop.time()
            await asyncio.wait([connection.closed], timeout=every_s)
            now = self._loop.time()
            if any(watch.lost_at is None for watch in self._watches):
                selector.on_served()
            if not connection.closed.done() and selector.leaves_slow(address, now):
                connection.close(ClientClosed())
            elif now - waited_since > 2 * every_s:
                # This process was stalled. The member still gets its time to answer.
                connection.received_at = max(connection.received_at, waited_since)
                connection.ping()
            elif now - connection.received_at > SILENCE_ATTEMPTS * every_s:
                connection.close(no_answer_error(False))
            elif now - connection.received_at >= every_s:
                connection.ping()
            if connection.refused and not connection.closed.done():
                self._pass_on_refused(connection)
        return connection.closed.result()

    def on_slow(self, connection: _WatchConnection, notice: Answer) -> None:
        """The member reports that it is slow or far behind. `_keep_alive` then leaves it."""
        self._cluster_view.on_slow(connection.handshake.member_id, notice)
        self._start_probes()

    def _on_failed(self, selector: MemberSelector, address: str, error: RaftKVError) -> None:
        now = self._loop.time()
        self._owner.on_error(error)
        fatal = selector.on_failed(address, now, error)
        for watch in list(self._watches):
            watch.lost_at = now if watch.lost_at is None else watch.lost_at
            if fatal is not None or (watch.is_lost_too_long(now) and not watch.suspended):
                del self._watches[watch]
                watch.fail(fatal or error)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._task = None
        if not task.cancelled() and (error := task.exception()) is not None:
            self._loop.call_exception_handler({"message": "raftkv client: the watches failed", "exception": error})
        elif task.cancelled() and self._watches:
            # This client did not cancel the task. Most likely asyncio.run is shutting down. It cancels each task only
            # once, so a task that was started right now would be left pending.
            self._loop.call_later(RESTART_S, self._restart)
        else:
            self._restart()  # a watch may have been added while the task was finishing

    def _restart(self) -> None:
        if self._task is None and self._watches:
            self._task = self._loop.create_task(self._run())
            self._task.add_done_callback(self._on_task_done)

    # Single watches.

    def _create(self, connection: _WatchConnection, watch: Feed) -> None:
        connection.unsent[watch] = None
        self._send_starts(connection)

    def _send_starts(self, connection: _WatchConnection) -> None:
        """Start the watches whose turn it is. Leave a member that has refused watches, and serves none."""
        if connection.refused and len(connection.starting) == len(connection.watches):
            if not connection.starting:
                connection.close(next(iter(connection.refused.values())))
            return
        while connection.unsent and len(connection.starting) < STARTS_IN_FLIGHT_MAX:
            watch, _ = connection.unsent.popitem(last=False)
            try:
                watch.request_id = connection.send(watch.command())
            except RaftKVError as error:
                self._end(watch, error)
            else:
                connection.watches[watch.request_id] = watch
                connection.starting.add(watch.request_id)

    def _cancel(self, watch: Feed) -> None:
        if (connection := self._connection) is None:
            return
        request_id, watch.request_id = watch.request_id, 0
        connection.unsent.pop(watch, None)
        connection.refused.pop(watch, None)
        connection.starting.discard(request_id)
        if connection.watches.pop(request_id, None) is not None:
            connection.send([WATCH_CANCEL, request_id])
            self._send_starts(connection)

    def _end(self, watch: Feed, error: RaftKVError) -> None:
        self.remove(watch)
        watch.fail(error)

    def _pass_on_refused(self, connection: _WatchConnection) -> None:
        """Give the refused watches to the next group. This happens at intervals, because it may refuse them too."""
        refused, connection.refused = connection.refused, {}
        successor, now = self._owner.group_after(self), self._loop.time()
        for watch, error in refused.items():
            if watch.is_lost_too_long(now):
                self._end(watch, error)
                continue
            if successor is not self:
                self.remove(watch)
            successor.add(watch)
        self._send_starts(connection)

    def on_answer(self, connection: _WatchConnection, watch: Feed, answer: Answer) -> None:
        """Pass an answer to its watch, and suspend the watch if its queue is full."""
        is_new = not watch.state.began
        is_start = watch.request_id in connection.starting
        connection.starting.discard(watch.request_id)
        try:
            watch.receive(answer)
        except RaftKVError as error:
            del connection.watches[watch.request_id]
            if not is_transient(error, self._options.login):
                self._end(watch, error)
            elif is_start and isinstance(error, (Overloaded, DeadlineExceeded)):
                self._owner.on_error(error)
                watch.was_refused = True
                connection.refused[watch] = error
            else:
                # This concerns all watches of the connection: for example, the member has no leader, or shuts down.
                connection.close(error)
                return
        else:
            watch.lost_at = None
            if is_new:
                self._owner.on_started()
            if watch.is_full:
                self._cancel(watch)
                watch.suspended = True
        self._send_starts(connection)
