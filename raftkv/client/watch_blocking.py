"""Watches of the blocking client. Each has a connection of its own, which the iterating thread reads. TCP holds back the member when it is slow.

`Watch` is what users see. NativeWatch reads the native protocol; EtcdWatch (etcdclient/watch_blocking.py) reads etcd's streams. Both fill `_batches`.
It imports little, because the command line waits for every import.
"""

from abc import ABC, abstractmethod
from collections import deque
from time import monotonic, sleep
from typing import Any, Callable, Final, Iterator, Self

from raftkv.client.client_blocking import BlockingDispatcher
from raftkv.client.connection_blocking import BlockingConnection, ConnectionLost
from raftkv.client.debug_log import debug
from raftkv.client.fork import after_fork
from raftkv.client.options import Options
from raftkv.client.pickling import refuse_pickle
from raftkv.client.requests import draw
from raftkv.client.retry import connection_lost_error, no_answer_error
from raftkv.client.signal_safe_lock import SignalSafeLock
from raftkv.client.watch_state import Event, MemberSelector, WatchBatch, WatchState, is_transient
from raftkv.errors import ClientClosed, RaftKVError
from raftkv.units import Revision

FOR_EVER_S: Final = 1e9


class Watch(ABC):
    """A watch: `with kv.watch("k") as watch: for event in watch:`. For one thread; any thread may close it.

    It ends when the program has dropped it, for example by `break` in `for event in kv.watch("k"):`.
    """

    __reduce__ = refuse_pickle

    def __init__(
        self, state: WatchState, timeout_s: float, reconnect_timeout_s: float | None, on_closed: "Callable[[Any], None]"
    ) -> None:
        self._state = state
        self._timeout_s = timeout_s
        self._reconnect_timeout_s = FOR_EVER_S if reconnect_timeout_s is None else reconnect_timeout_s
        self._on_closed = on_closed
        self._batches: deque[WatchBatch] = deque()
        self._events: deque[Event] = deque()
        self._lock = SignalSafeLock()
        self._lost_at = 0.0  # since when no member serves it; 0: one does
        self._closed: RaftKVError | None = None
        self._quietly = False

    def __repr__(self) -> str:
        return self._state.shown("Watch", is_closed=self._closed is not None)

    @property
    def next_revision(self) -> Revision:
        """Everything before it has been received. A watch that starts there gets the rest."""
        return self._state.next_revision

    def __enter__(self) -> Self:
        self.started()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def __del__(self) -> None:
        if self._closed is None:
            self._release()

    def started(self) -> None:
        """Wait until a member serves the watch: all later changes will be received. Raises RaftKVError when no member does within the timeout."""
        self._lost_at = self._lost_at or monotonic()
        self._read_until(lambda: self._state.began)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        while not self._events:
            batch = self._next_batch()
            if batch is None:
                raise StopIteration
            self._events.extend(batch.events)
        return self._events.popleft()

    def batches(self) -> Iterator[WatchBatch]:
        """The events in batches: each holds all events of one revision."""
        while (batch := self._next_batch()) is not None:
            yield batch

    def close(self) -> None:
        """End the watch and its iteration, from any thread. A second call does nothing."""
        self._end(ClientClosed("the watch was closed"), quietly=True)

    def abandon(self, error: RaftKVError) -> None:
        """End the watch with an error, because the client is closed."""
        self._end(error, quietly=False)

    def _next_batch(self) -> WatchBatch | None:
        if not self._batches:
            if not self._state.began:
                self.started()
            try:
                self._read_until(lambda: bool(self._batches))
            except ClientClosed:
                if self._quietly:
                    return None
                raise
        return self._batches.popleft()

    def _end(self, error: RaftKVError, *, quietly: bool) -> None:
        """End the watch. Only the first call counts. `quietly`: the iteration ends without an error."""
        with self._lock:
            if self._closed is None:
                self._closed, self._quietly = error, quietly
        self._release()
        self._on_closed(self)

    def _end_if_too_late(self, error: RaftKVError) -> bool:
        """End the watch if no member has served it for longer than its timeout. `error` is the last failure."""
        limit_s = self._reconnect_timeout_s if self._state.began else self._timeout_s
        if monotonic() - self._lost_at <= limit_s:
            return False
        text = f"no member served the watch within {limit_s:.3g} s: {error.message}"
        self._end(type(error)(text, details=error.details), quietly=False)
        return True

    @abstractmethod
    def _read_until(self, done: Callable[[], bool]) -> None:
        """Receive until `done`, from any member. Raises the error that ended the watch."""

    @abstractmethod
    def _release(self) -> None:
        """The watch has ended: wake the reading thread, if any, and close the connection."""


SILENCE_ATTEMPTS: Final = 3  # a member that sends nothing for the time of so many attempts is left


class NativeWatch(Watch):
    """A watch on a raftkv cluster. It reconnects by itself."""

    def __init__(
        self,
        dispatcher: BlockingDispatcher,
        options: Options,
        state: WatchState,
        timeout_s: float,
        reconnect_timeout_s: float | None,
        on_closed: "Callable[[NativeWatch], None]",
    ) -> None:
        super().__init__(state, timeout_s, reconnect_timeout_s, on_closed)
        self._dispatcher = dispatcher
        self._options = options
        self._selector = MemberSelector(dispatcher.cluster_view, draw)
        self._connection: BlockingConnection | None = None
        self._request_id = 0
        self._reading = False
        after_fork.add(self)

    def on_forked(self) -> None:
        """In a child of os.fork: the socket belongs to the parent. The watch goes on with a connection of its own, from the revision it has reached."""
        self._lock = SignalSafeLock()
        self._reading = False
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _release(self) -> None:
        with self._lock:
            connection = self._connection
            if connection is not None:
                if self._reading:
                    connection.interrupt()
                else:
                    connection.close()
                    self._connection = None

    # The connection.

    def _read_until(self, done: Callable[[], bool]) -> None:
        with self._lock:
            self._reading = True
        try:
            while not done():
                if self._closed is not None:
                    raise self._closed
                if self._connection is None:
                    self._connect()
                else:
                    self._read(self._connection)
        finally:
            with self._lock:
                self._reading = False
                if self._closed is not None and self._connection is not None:
                    self._connection.close()
                    self._connection = None

    def _connect(self) -> None:
        """One attempt at one member."""
        with self._dispatcher.lock:
            address, pause_s = self._selector.choose(monotonic())
        if pause_s:
            sleep(pause_s)
        options = self._options
        wire = options.new_wire(None)
        try:
            connection = BlockingConnection.open(
                address, wire, monotonic() + options.connect_timeout_s, tls=options.tls
            )
        except RaftKVError as error:
            self._on_failed(address, error)
            return
        with self._lock:
            self._connection = connection
        assert wire.handshake is not None, "an open connection is greeted"
        try:
            with self._dispatcher.lock:
                self._dispatcher.cluster_view.on_handshake(address, wire.handshake)
            self._request_id = connection.send(self._state.command(), 0, monotonic() + options.attempt_timeout_s)
        except RaftKVError as error:
            if error.code != "cluster_mismatch":
                raise
            self._lose(connection, error)
        except OSError as error:
            self._lose(connection, connection_lost_error(error))

    def _read(self, connection: BlockingConnection) -> None:
        every_s = self._options.attempt_timeout_s
        try:
            answers = connection.receive_all(monotonic() + every_s)
        except TimeoutError:
            self._ping_or_leave(connection, every_s)
            return
        except ConnectionLost as error:
            self._lose(connection, error.reason)
            return
        except OSError as error:
            self._lose(connection, connection_lost_error(error))
            return
        for request_id, answer in answers:
            if request_id != self._request_id:
                continue  # the answer to a ping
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

    def _ping_or_leave(self, connection: BlockingConnection, every_s: float) -> None:
        now = monotonic()
        if now - connection.received_at > SILENCE_ATTEMPTS * every_s:
            self._lose(connection, no_answer_error(False))
            return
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
