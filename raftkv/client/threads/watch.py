"""Watches of the blocking client.

Each watch has its own connection, which the iterating thread reads. A slow reader slows the member by TCP backpressure.

`Watch` is the public class. NativeWatch reads the native protocol, and EtcdWatch (client/etcd/threads_watch.py) reads
etcd's streams. Both fill `_batches`. This module imports little, because every import delays the command line.
"""

from abc import ABC, abstractmethod
from collections import deque
from time import monotonic, sleep
from typing import Any, Callable, Final, Iterator, Self

from raftkv.client.options import Options
from raftkv.client.process import fork
from raftkv.client.process.pickling import refuse_pickle
from raftkv.client.process.signal_safe_lock import SignalSafeLock
from raftkv.client.sansio.call_errors import connection_lost_error, no_answer_error
from raftkv.client.sansio.debug_log import debug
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
from raftkv.client.threads.connection import BlockingConnection, ConnectionLost
from raftkv.client.threads.dispatcher import NativeDispatcher
from raftkv.common.guesses import advises_on_names
from raftkv.common.units import Revision
from raftkv.errors import ClientClosed, RaftKVError
from raftkv.wire.protocol import SLOW_ID

POLL_S_MIN: Final = 0.001  # so that `poll(0)` still reads what has already arrived


@advises_on_names("watch")
class Watch(ABC):
    """A stream of the changes to a key or a range of keys, as returned by `kv.watch`.

    Iterating over the watch yields each `Event` once, in order. When a member fails, the watch continues on another one
    without a gap. Iteration raises the same errors as `poll`. Only one thread may read a watch, but any thread may
    close it.

    The watch starts when its `with` block is entered, or else when it is first read. It stops when the block is left,
    when it is closed, or when the program drops it, for example by a `break` out of `for event in kv.watch("k")`.

    Examples:
        >>> with kv.watch("config") as watch:
        ...     _ = kv.put("config", "v2")
        ...     for event in watch:
        ...         print(event.type, event.text)
        ...         break
        put v2
    """

    __reduce__ = refuse_pickle
    _now: Callable[[], float] = monotonic

    def __init__(
        self, state: WatchState, timeout_s: float, reconnect_timeout_s: float | None, on_closed: "Callable[[Any], None]"
    ) -> None:
        self._state = state
        self._timeout_s = timeout_s
        self._reconnect_timeout_s = FOREVER_S if reconnect_timeout_s is None else reconnect_timeout_s
        self._on_closed = on_closed
        self._batches: deque[WatchBatch] = deque()
        self._events: deque[Event] = deque()
        self._lock = SignalSafeLock()
        self._lost_at = 0.0  # since when no member has served the watch; 0 while one does
        self._closed: RaftKVError | None = None
        self._quietly = False

    def __repr__(self) -> str:
        return self._state.shown("Watch", is_closed=self._closed is not None)

    @property
    def next_revision(self) -> Revision:
        """The first revision whose events the program has not all read yet.

        A new watch with this `start_revision` misses nothing. If the program has read only some events of that
        revision, it gets those again. Without a `start_revision`, the value is 0 until the watch has started.
        """
        return first_unread(self._state, self._events, self._batches)

    def __enter__(self) -> Self:
        self.started()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def __del__(self) -> None:
        # An exception from a signal handler can interrupt `__init__` anywhere. Attributes are then missing, but nothing
        # is open. When uWSGI stops a worker, the names of this module are None already.
        try:
            if self._closed is None:
                fork.notice()
                self._release()
        except (AttributeError, TypeError):
            pass

    def started(self) -> None:
        """Start the watch, and wait until a member serves it. All later changes will be received.

        Raises:
            ClientClosed: The watch or the client was closed before the watch had started.
            RaftKVError: No member served the watch within the `timeout` of `kv.watch`, or the cluster refused it.
        """
        self._read_until(lambda: self._state.began, FOREVER_S)

    def __iter__(self) -> Self:
        return self

    def __contains__(self, value: object) -> bool:
        raise TypeError("`in` does not work on a watch: it would consume the events, and wait for more")

    def __next__(self) -> Event:
        if (event := self.poll(FOREVER_S)) is None:
            raise StopIteration
        return event

    def poll(self, timeout: float) -> Event | None:
        """Wait a limited time for the next event. The watch stays open if none arrives.

        Args:
            timeout: The longest time to wait, in seconds. An attempt to connect to a member can take longer.

        Returns:
            The next event, or None if none arrived in time or the watch was closed.

        Raises:
            WatchCompacted: The next events were compacted. Read the keys again, and watch from the next revision.
            ClientClosed: The client was closed, or the watch was closed before it had started.
            RaftKVError: The cluster refused the watch, or no member served it within the `timeout` (at the start)
                or the `reconnect_timeout` (later) of `kv.watch`.

        Examples:
            >>> with kv.watch("config") as watch:
            ...     print(watch.poll(0.1))
            None
        """
        if not self._events:
            timeout = as_timeout(timeout)
            ends_at = self._now() + timeout
            while not self._events:
                if (batch := self._next_batch(ends_at - self._now())) is None:
                    return None
                self._events.extend(batch.events)
        return self._events.popleft()

    def batches(self) -> Iterator[WatchBatch]:
        """Iterate over whole revisions instead of single events, until the watch is closed.

        Yields:
            A batch with all events of one revision. With `progress=True`, a batch without events reports that
            everything up to its revision has been received.

        Raises:
            WatchCompacted: The next events were compacted. Read the keys again, and watch from the next revision.
            ClientClosed: The client was closed, or the watch was closed before it had started.
            RaftKVError: The cluster refused the watch, or no member served it within the `timeout` (at the start)
                or the `reconnect_timeout` (later) of `kv.watch`.
        """
        while (batch := rest_of_batch(self._events) or self._next_batch(FOREVER_S)) is not None:
            yield batch

    def close(self) -> None:
        """Close the watch. Its iteration stops after the events that were already received.

        Any thread may call this. A second call does nothing.
        """
        self._end(ClientClosed("the watch was closed"), quietly=True)

    def abandon(self, error: RaftKVError) -> None:
        """Fail the watch with an error, because the client is closed."""
        self._end(error, quietly=False)

    def _next_batch(self, timeout_s: float) -> WatchBatch | None:
        try:
            self._read_until(lambda: bool(self._batches), timeout_s)
        except ClientClosed:
            if not (self._quietly and self._state.began):
                raise
        return self._batches.popleft() if self._batches else None

    def _read_until(self, done: Callable[[], bool], timeout_s: float) -> None:
        """Receive from any member until `done()` is true or the time is up. Raises the error that closed the watch."""
        fork.notice()
        ends_at = self._now() + max(POLL_S_MIN, timeout_s)
        if not self._state.began:
            self._lost_at = self._lost_at or monotonic()
        while not done():
            if self._closed is not None:
                raise self._closed
            if (left_s := ends_at - self._now()) <= 0:
                return
            self._step(left_s)

    def _end(self, error: RaftKVError, *, quietly: bool) -> None:
        """Close the watch. Only the first call's error is kept. With `quietly`, the iteration does not raise it."""
        fork.notice()
        with self._lock:
            if self._closed is None:
                self._closed, self._quietly = error, quietly
        self._release()
        self._on_closed(self)

    @property
    def _limit_s(self) -> float:
        """For how long the watch may be without a member."""
        return self._reconnect_timeout_s if self._state.began else self._timeout_s

    def _end_if_too_late(self, error: RaftKVError) -> bool:
        """Fail the watch if no member has served it for longer than its timeout. `error` is the last failure."""
        if monotonic() - self._lost_at <= self._limit_s:
            return False
        text = f"no member served the watch within {self._limit_s:.3g} s: {error.message}"
        self._end(type(error)(text, details=error.details), quietly=False)
        return True

    @abstractmethod
    def _step(self, timeout_s: float) -> None:
        """Try to connect to one member, or wait for its next message."""

    @abstractmethod
    def _release(self) -> None:
        """The watch is closed: wake the reading thread, if any, and close the connection."""


class NativeWatch(Watch):
    """A watch on a raftkv cluster. It reconnects by itself."""

    def __init__(
        self,
        dispatcher: NativeDispatcher,
        options: Options,
        state: WatchState,
        timeout_s: float,
        reconnect_timeout_s: float | None,
        on_closed: "Callable[[NativeWatch], None]",
    ) -> None:
        super().__init__(state, timeout_s, reconnect_timeout_s, on_closed)
        self._dispatcher = dispatcher
        self._options = options
        self._selector = MemberSelector(dispatcher.cluster_view, draw, options.attempt_timeout_s)
        self._connection: BlockingConnection | None = None
        self._request_id = 0
        self._pinged_at = 0.0  # when the unanswered ping was sent; 0 if there is none
        self._reading = False
        fork.register(self)

    def on_forked(self) -> None:
        """In a forked child: close the copy of the parent's socket.

        The watch continues on a new connection, from the revision that it has reached.
        """
        self._lock = SignalSafeLock()
        self._reading = False
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _release(self) -> None:
        with self._lock:
            connection = self._connection
            if connection is not None:
                # A thread is using the socket, so only shut it down. That thread closes it at the end of `_step`.
                if self._reading:
                    connection.interrupt()
                else:
                    connection.close()
                    self._connection = None

    # The connection.

    def _step(self, timeout_s: float) -> None:
        with self._lock:
            self._reading = True
        try:
            if (connection := self._connection) is not None:
                if not self._leave_if_slow(connection):
                    self._read(connection, timeout_s)
            elif self._closed is None:
                self._connect()
        finally:
            with self._lock:
                self._reading = False
                if self._closed is not None and self._connection is not None:
                    self._connection.close()
                    self._connection = None

    def _connect(self) -> None:
        """Make one attempt to start the watch on the next member."""
        with self._dispatcher.lock:
            address, pause_s = self._selector.choose(monotonic())
            timeout_s = self._selector.connect_timeout_s(address)
        if pause_s:
            self._dispatcher.start_probes()
            sleep(pause_s)
        options = self._options
        # A time that has grown must not carry the watch far beyond its own timeout.
        timeout_s = max(options.connect_timeout_s, min(timeout_s, self._lost_at + self._limit_s - monotonic()))
        wire = options.new_wire(None, self._dispatcher.cluster_view)
        try:
            connection = BlockingConnection.open(address, wire, monotonic() + timeout_s, tls=options.tls)
        except RaftKVError as error:
            self._on_failed(address, error)
            return
        with self._lock:
            self._connection, self._pinged_at = connection, 0.0
        try:
            with self._dispatcher.lock:
                self._dispatcher.cluster_view.on_handshake(address, connection.handshake, connection.route.round_trip_s)
            sent_by = monotonic() + options.attempt_timeout_s
            self._request_id = connection.send(self._state.command(), self._selector.start_timeout_s(), sent_by)
        except RaftKVError as error:
            if error.code != "cluster_mismatch":
                raise
            self._lose(connection, error)
        except OSError as error:
            self._lose(connection, connection_lost_error(error))

    def _read(self, connection: BlockingConnection, timeout_s: float) -> None:
        every_s = max(self._options.attempt_timeout_s, connection.route.round_trip_s)
        try:
            answers = connection.receive_all(monotonic() + min(every_s, timeout_s))
        except TimeoutError:
            self._ping_or_leave(connection, every_s)
            return
        except ConnectionLost as error:
            self._lose(connection, error.reason)
            return
        except OSError as error:
            self._lose(connection, connection_lost_error(error))
            return
        self._pinged_at = 0.0
        for request_id, answer in answers:
            if request_id == SLOW_ID:
                self._dispatcher.on_slow(connection, answer)
            if request_id != self._request_id:
                continue  # a notice, or the answer to a ping
            try:
                self._batches.extend(self._state.receive(answer))
            except RaftKVError as error:
                if not is_transient(error, self._options.login):
                    self._end(error, quietly=False)
                    return
                self._lose(connection, error)
                return
            self._lost_at = 0.0
            self._selector.on_served()
        if connection.wire.broken is not None:
            self._lose(connection, connection.wire.broken)

    def _leave_if_slow(self, connection: BlockingConnection) -> bool:
        """Close the connection if its member is slow and another one can serve. Returns whether it was closed."""
        if not self._dispatcher.cluster_view.slow_ids:
            return False
        with self._dispatcher.lock:
            if not self._selector.leaves_slow(connection.address, monotonic()):
                return False
        with self._lock:
            self._connection = None
        connection.close()
        return True

    def _ping_or_leave(self, connection: BlockingConnection, every_s: float) -> None:
        """Ping a silent member, and drop the connection if an earlier ping has gone unanswered for too long."""
        now = monotonic()
        if self._pinged_at:
            if now - self._pinged_at >= (SILENCE_ATTEMPTS - 1) * every_s:
                self._lose(connection, no_answer_error(False))
        elif now - connection.received_at >= every_s:
            self._pinged_at = now
            try:
                connection.ping(now + every_s)
            except OSError as error:
                self._lose(connection, connection_lost_error(error))

    def _lose(self, connection: BlockingConnection, error: RaftKVError) -> None:
        with self._lock:
            self._connection = None
        connection.close()
        if self._closed is None:
            debug("%s: connection lost with a watch at revision %d: %s", connection.address, self.next_revision, error)
        self._on_failed(connection.address, error)

    def _on_failed(self, address: str, error: RaftKVError) -> None:
        now = monotonic()
        self._lost_at = self._lost_at or now
        with self._dispatcher.lock:
            fatal = self._selector.on_failed(address, now, error)
        if fatal is not None:
            self._end(fatal, quietly=False)
        self._end_if_too_late(error)
