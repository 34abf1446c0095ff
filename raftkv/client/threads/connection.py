"""Connections on blocking sockets, and the pool that lends them to calls.

The pool has a few places per address, each for one connection. A call borrows a place for each attempt. A connection is
checked before reuse, and replaced after a lifetime that is randomised, so that clients do not all reconnect together.
While all places are borrowed, threads get them in FIFO order. A running thread may overtake the waiters for OVERTAKE_S,
which saves a thread switch per call. Every wait has a deadline, by time.monotonic().

A signal handler can raise an exception between any two steps, so the pool keeps no counters. Each place refers to the
call that uses it, and is free as soon as that call is over, even if it was never given back. A connection on which an
answer is still outstanding is replaced.
"""

import _socket  # It has the base class of sockets, which eventlet does not replace.
import socket
import threading
from threading import get_ident
from time import monotonic
from typing import Callable, Final
from weakref import ref

from raftkv.client.options import CONNECTIONS_MAX, Options
from raftkv.client.process.name_lookup import note_accepting, resolve
from raftkv.client.process.signal_safe_lock import SignalSafeLock
from raftkv.client.sansio.call_errors import connect_error, connection_lost_error, no_handshake_error
from raftkv.client.sansio.endpoints import Handshake, Route, split_address
from raftkv.client.sansio.protocol import HELLO_ID, LOGIN_TIMEOUT_S, READ_BYTES, TRANSFER_BYTES_MIN, ClientProtocol
from raftkv.client.sansio.requests import draw
from raftkv.client.sansio.session import ClientSession
from raftkv.client.tls import TlsConnector
from raftkv.common.shedding import ANSWER_MARGIN, must_shed
from raftkv.errors import ClientClosed, DeadlineExceeded, RaftKVError
from raftkv.wire.commands import Answer, Command
from raftkv.wire.protocol import SLOW_ID

POLL_S: Final = 0.005
IDLE_READS_MAX: Final = 256
"""An idle connection on which more reads than this are waiting is replaced."""


def open_socket(address: str, deadline: float, tls: TlsConnector | None = None) -> socket.socket:
    """Return a connected socket, encrypted if `tls` is given. The name is resolved at every call. Raises OSError.

    The addresses of a name share the time, so that an address that drops packets leaves time for the next.
    """
    host, port = split_address(address)
    failure: OSError = OSError(f"{host} has no address")
    found = resolve(host, port, remaining_s(deadline))
    for index, (family, kind, protocol, _, target) in enumerate(found):
        now = monotonic()
        ends_at = now + (deadline - now) / (len(found) - index)
        sock = socket.socket(family, kind, protocol)
        try:
            sock.settimeout(remaining_s(ends_at))
            sock.connect(target)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if tls is not None:
                sock.settimeout(remaining_s(ends_at))
                sock = tls.wrap(sock, host)
        except OSError as error:
            sock.close()
            failure = error
            continue
        except BaseException:
            sock.close()
            raise
        if len(found) > 1:
            note_accepting(host, port, target)
        return sock
    raise failure


def remaining_s(deadline: float) -> float | None:
    """Return the time left, for `settimeout`, or None for no limit.

    Raises TimeoutError if no time is left, because a timeout of 0 would make the socket non-blocking.
    """
    left_s = deadline - monotonic()
    if left_s <= 0:
        raise TimeoutError
    return left_s if left_s < 1e6 else None


class ConnectionLost(Exception):
    """The connection closed while a request was in flight. Applications never see this error."""

    def __init__(self, reason: RaftKVError) -> None:
        super().__init__(reason.message)
        self.reason = reason


class BlockingConnection:
    """A connection to one member. `open` returns it with the handshake done."""

    __slots__ = (
        "_is_encrypted",
        "_socket",
        "_unsent",
        "address",
        "is_idle",
        "opened_at",
        "progress_at",
        "received_at",
        "retire_at",
        "route",
        "slow_notice",
        "wire",
    )

    def __init__(self, address: str, sock: socket.socket, wire: ClientProtocol) -> None:
        self.address = address
        self.wire = wire
        self.opened_at = monotonic()
        self.received_at = monotonic()
        self.progress_at = float("-inf")
        """When the transfer of a large request or answer has last made progress."""
        self.route = Route()
        """It has the round-trip time. The dispatcher replaces it with the cluster view's."""
        self.retire_at = float("inf")
        self.is_idle = False
        """Whether the connection can take the next request: it is open, and no answer is outstanding."""
        self.slow_notice: Answer | None = None
        """The member's report that it is slow or far behind, until the dispatcher has recorded it."""
        self._socket = sock
        self._unsent: bytes | memoryview = b""  # the rest of the request, which `receive` sends
        self._is_encrypted = hasattr(sock, "getpeercert")  # an SSLSocket, recognised without importing ssl

    @classmethod
    def open(
        cls,
        address: str,
        wire: ClientProtocol,
        deadline: float,
        login_deadline: float = float("inf"),
        *,
        tls: TlsConnector | None = None,
    ) -> "BlockingConnection":
        """Connect by `deadline`, wait as long again for the greeting, and log in, all before `login_deadline`.

        Raises Unreachable, ClusterMismatch, ProtocolError, or the error of a refused login.
        """
        step_s = deadline - monotonic()
        try:
            connection = cls(address, open_socket(address, deadline, tls), wire)
        except (OSError, UnicodeError) as error:
            raise connect_error(error) from None
        try:
            deadline = max(deadline, min(login_deadline, monotonic() + step_s))
            connection._send(wire.greeting(step_s), deadline)
            while wire.handshake is None:
                connection.receive_all(deadline)
                if not connection.route.round_trip_s:
                    connection.route.round_trip_s = connection.received_at - connection.opened_at
                reply = wire.take_reply()
                if reply:
                    deadline = max(deadline, min(login_deadline, monotonic() + LOGIN_TIMEOUT_S))
                    connection._send(reply, deadline)
                if wire.broken is not None:
                    raise wire.broken
            wire.greeted_by.add(address)
            connection.is_idle = True
            return connection
        except ConnectionLost as error:
            connection.close()
            raise error.reason from None
        except OSError as error:
            connection.close()
            if connection._is_encrypted and isinstance(error, ConnectionError):
                raise no_handshake_error(error, True) from None
            raise connect_error(error) from None
        except BaseException:
            connection.close()
            raise

    @property
    def handshake(self) -> Handshake:
        """What the member at the other end has said about itself."""
        assert self.wire.handshake is not None, "an open connection is greeted"
        return self.wire.handshake

    def send(self, command: Command, timeout_s: float, deadline: float) -> int:
        """Send a request and return its id. What the socket has not taken by the deadline is left to `receive`.

        Raises OSError when the socket is broken.
        """
        request_id, frame = self.wire.request(command, timeout_s)
        self.is_idle = False
        data = self.wire.notice() + frame
        if self._is_encrypted or deadline <= monotonic():
            self._unsent = memoryview(data)
            self._flush(deadline)
            return request_id
        # Try a non-blocking send first. The socket nearly always has room, and waiting would take two more system
        # calls.
        if self._socket.gettimeout() != 0.0:  # `is_open` has usually made it non-blocking already
            self._socket.settimeout(0.0)
        try:
            sent = self._socket.send(data)
        except BlockingIOError:
            sent = 0
        if sent < len(data):
            self._unsent = memoryview(data)[sent:]
            self._flush(deadline)
        return request_id

    def receive(self, request_id: int, deadline: float) -> Answer | None:
        """The answer to a request, or None when it did not arrive in time.

        Raises OSError or ConnectionLost when the connection broke.
        """
        while True:
            try:
                answers = self.receive_all(deadline)
            except TimeoutError:
                return None
            for answered_id, answer in answers:
                if answered_id == request_id:
                    self.is_idle = self.wire.broken is None
                    return answer
                if answered_id == HELLO_ID:
                    self.progress_at = self.received_at
                elif answered_id == SLOW_ID:
                    self.slow_notice = answer
            if self.wire.broken is not None:
                raise ConnectionLost(self.wire.broken)

    def receive_all(self, deadline: float) -> list[tuple[int, Answer]]:
        """The next answers, to any requests.

        Raises TimeoutError when nothing arrives in time, another OSError or ConnectionLost when the connection broke.
        """
        if self._unsent and not self._flush(deadline):
            # A proxy can take data in bursts that are seconds apart. The member's reports show the real progress.
            deadline = monotonic() + POLL_S
        self._socket.settimeout(remaining_s(deadline))
        data = self._socket.recv(READ_BYTES)
        if not data:
            if self.wire.handshake is None:
                raise ConnectionLost(no_handshake_error(None, self._is_encrypted, self.address in self.wire.greeted_by))
            raise ConnectionLost(connection_lost_error(None))
        self.received_at = monotonic()
        if len(data) >= TRANSFER_BYTES_MIN:
            self.progress_at = self.received_at
        return self.wire.receive(data)

    def ping(self, deadline: float) -> None:
        """Send a ping. Its answer, like any other, updates `received_at`. Raises OSError."""
        if not self._unsent:
            self._unsent = self.wire.ping(max(0.0, deadline - monotonic()))
            self._flush(deadline)

    def is_open(self) -> bool:
        """Whether the idle connection is still open, as far as the socket knows. Usually takes two system calls.

        It reads the notices that have arrived meanwhile. A member that was removed has named its successors in them.
        """
        # Peek at the plain socket, because TLS has no MSG_PEEK. eventlet replaces `socket.socket` with a class that its
        # TLS sockets do not inherit from.
        plain = _socket.socket if isinstance(self._socket, _socket.socket) else socket.socket
        reads = 0
        try:
            while reads < IDLE_READS_MAX:
                self._socket.settimeout(0.0)
                if not plain.recv(self._socket, 1, socket.MSG_PEEK) or not self._read_notices():
                    break
                reads += 1
        except BlockingIOError:
            return True
        except OSError:
            pass
        return False

    def _read_notices(self) -> bool:
        """Read once from the idle connection, and return whether it can still be used. Raises OSError."""
        self.is_idle = False  # An exception from a signal handler would lose the bytes that were read.
        self._socket.settimeout(POLL_S)
        data = self._socket.recv(READ_BYTES)
        self.slow_notice = dict(self.wire.receive(data)).get(SLOW_ID, self.slow_notice)
        self.is_idle = bool(data) and self.wire.broken is None
        return self.is_idle

    def is_alive(self, deadline: float) -> bool:
        """Whether the member answers a ping in time. After a long idle time a connection may be half open."""
        self.is_idle = False
        try:
            self.ping(deadline)
            self.slow_notice = dict(self.receive_all(deadline)).get(SLOW_ID)
        except (OSError, ConnectionLost):
            return False
        self.is_idle = self.wire.broken is None
        return self.is_idle

    def interrupt(self) -> None:
        """Close the connection and wake a thread that waits on it."""
        try:
            # Shut down the plain socket: SSLSocket.shutdown would remove the TLS state that the waiting thread uses.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)
        except OSError:
            pass  # the member closed it first

    def close(self) -> None:
        self.is_idle = False
        self._socket.close()

    def _send(self, data: bytes, deadline: float) -> None:
        self._socket.settimeout(remaining_s(deadline))
        self._socket.sendall(data)

    def _flush(self, deadline: float) -> bool:
        """Send `_unsent`, and return whether the socket has taken all of it by the deadline. Raises OSError."""
        try:
            while self._unsent:
                self._socket.settimeout(remaining_s(deadline))
                sent = self._socket.send(self._unsent)
                self._unsent = self._unsent[sent:] or b""  # an empty view would keep the request in memory
                if sent >= TRANSFER_BYTES_MIN:
                    self.progress_at = monotonic()
        except TimeoutError:
            return False
        return True


OVERTAKE_S: Final = 0.05
RECHECK_S: Final = 0.5
"""A waiting thread checks again after this time, because an interrupted call may have failed to wake it."""


class Borrower:
    """A call, as the owner of the places that it borrows.

    The places are free again as soon as `is_over` is set, or the borrower is garbage collected.
    """

    __slots__ = ("__weakref__", "is_over", "waited_s")

    def __init__(self) -> None:
        self.is_over = False
        self.waited_s = 0.0
        """How long the latest `borrow` has waited for its place."""

    @property
    def may_be_shed(self) -> bool:
        """Whether the call may fail before its deadline if too many wait for a place (common/shedding.py)."""
        return False


class ConnectionPlace:
    """A slot of the pool, which holds at most one connection to an address."""

    __slots__ = ("borrower", "connection", "is_new", "since", "thread_id")

    def __init__(self) -> None:
        self.connection: BlockingConnection | None = None
        self.is_new = False
        """Whether the connection was opened for the current attempt."""
        self.borrower: ref[Borrower] | None = None
        self.since = 0.0
        self.thread_id = 0

    @property
    def is_free(self) -> bool:
        borrower = None if self.borrower is None else self.borrower()
        return borrower is None or borrower.is_over

    @property
    def is_ready(self) -> bool:
        """Whether the place has a connection that can be reused."""
        return self.connection is not None and self.connection.is_idle


class Waiter:
    """A call that waits for a place. The pool ignores it once its borrower is over."""

    __slots__ = ("address", "borrower", "since", "thread_id", "woken")

    def __init__(self, borrower: Borrower, address: str, lock: SignalSafeLock, since: float) -> None:
        self.address = address
        self.since = since
        self.borrower = ref(borrower)
        self.thread_id = get_ident()
        self.woken = threading.Condition(lock)


class Pool:
    """A thread-safe pool of connections. `new_wire` creates the protocol state of a new connection for a session."""

    def __init__(
        self,
        options: Options,
        new_wire: Callable[[ClientSession | None], ClientProtocol],
        *,
        connections_max: int = CONNECTIONS_MAX,
        clock: Callable[[], float] = monotonic,
    ) -> None:
        assert connections_max > 0, "a pool holds at least one connection"
        self._options = options
        self._new_wire = new_wire
        self._connections_max = connections_max
        self._clock = clock
        # Use `with` on the lock itself: `with` on a Condition can be interrupted between acquiring and releasing.
        self._lock = SignalSafeLock()
        self._places: dict[str, list[ConnectionPlace]] = {}
        self._waiters: dict[Waiter, None] = {}  # the oldest first
        self._borrowed_s: list[float] = []  # how long the last calls kept their places while others waited
        self._closed = False

    def take_ready(self, borrower: Borrower, address: str, session: ClientSession | None) -> ConnectionPlace | None:
        """The fast path of `borrow`: take a place whose connection was used recently. Returns None if there is none."""
        now = self._clock()
        with self._lock:
            if self._waiters and self._has_overdue_waiter():
                return None  # do not overtake any longer: `borrow` serves the waiters in order
            for place in self._places.get(address, ()):
                connection = place.connection
                if (
                    connection is not None
                    and connection.is_idle
                    and connection.wire.session is session
                    and now < connection.retire_at
                    and now <= connection.received_at + self._options.idle_s
                    and place.borrower is None  # only `borrow` also finds places that were not given back
                ):
                    place.since, place.thread_id = now, get_ident()
                    place.borrower = ref(borrower)  # this assignment takes the place
                    break
            else:
                return None
        if connection.is_open() and not self._closed:
            return place
        connection.close()
        self.give_back(place)
        return None

    def borrow(
        self,
        borrower: Borrower,
        address: str,
        session: ClientSession | None,
        *,
        connect_timeout_s: float,
        deadline: float,
        suspects_before: float = float("-inf"),
    ) -> ConnectionPlace:
        """Borrow a place with a connection that works, as far as the client can tell.

        The place stays borrowed until `give_back`, or until the borrower is over. Raises Unreachable, ClusterMismatch
        or ProtocolError if no connection can be opened, DeadlineExceeded if all places stayed borrowed until the
        deadline, and ClientClosed.
        """
        asked_at = self._clock()
        place = self._take(borrower, address, deadline)
        try:
            borrower.waited_s = place.since - asked_at
            connection = place.connection
            check_s = min(connect_timeout_s, deadline - self._clock())
            place.is_new = connection is None or not self._is_reusable(connection, session, check_s, suspects_before)
            if place.is_new:
                if connection is not None:
                    connection.close()
                place.connection = self._open(address, session, connect_timeout_s, deadline)
                if self._closed:  # the pool was closed while the connection was being opened
                    raise ClientClosed()
        except BaseException:
            if place.connection is not None:
                place.connection.close()
            self.give_back(place)
            raise
        return place

    def give_back(self, place: ConnectionPlace) -> None:
        """Return a place to the pool. Its connection is closed if it cannot be reused."""
        with self._lock:
            connection = place.connection
            if connection is not None and (self._closed or not connection.is_idle):
                connection.close()
                place.connection = None
            place.borrower = None
            if self._waiters:
                self._borrowed_s = [self._clock() - place.since, *self._borrowed_s[: 3 * self._connections_max]]
                self._wake()

    def poll_idle(self) -> bool:
        """Read the notices on the idle connections, and close those that have failed. Returns whether one is open."""
        is_any_open = False
        with self._lock:
            for place in self._all_places():
                if place.connection is not None and place.is_ready and place.is_free:
                    if place.connection.is_open():
                        is_any_open = True
                    else:
                        place.connection.close()
        return is_any_open

    def drop_idle(self, address: str | None = None) -> None:
        """Close the idle connections to this address, or to all. The next call opens a new one."""
        with self._lock:
            for place in self._all_places() if address is None else self._places.get(address, ()):
                if place.connection is not None and place.is_free:
                    place.connection.close()

    def close(self) -> None:
        """Close idle connections, and fail the calls that use the others or wait for one."""
        with self._lock:
            self._closed = True
            for waiter in list(self._waiters):
                waiter.woken.notify()
            for place in self._all_places():
                if place.connection is not None and place.is_free:
                    place.connection.close()
                elif place.connection is not None:
                    place.connection.interrupt()

    def abandon(self) -> None:
        """In a forked child: close the copies of the parent's sockets.

        Takes no lock, because a thread of the parent may have held it.
        """
        for place in self._all_places():
            if place.connection is not None:
                place.connection.close()

    def _all_places(self) -> list[ConnectionPlace]:
        return [place for places in self._places.values() for place in places]

    def _take(self, borrower: Borrower, address: str, deadline: float) -> ConnectionPlace:
        """Wait for a free place for the address and take it. A place with a reusable connection is preferred."""
        with self._lock:
            places = self._places.setdefault(address, [])
            waiter = None
            try:
                while True:
                    if self._closed:
                        raise ClientClosed()
                    if waiter is None and self._has_overdue_waiter():
                        waiter = self._add_waiter(borrower, address)
                    free = [place for place in places if place.is_free]
                    if not free and len(places) < self._connections_max:
                        places.append(ConnectionPlace())
                        continue
                    if free and (waiter is None or waiter in self._next_waiters(address)):
                        if waiter is not None and borrower.may_be_shed:
                            self._shed_if_in_excess(waiter, deadline)
                        place = ([place for place in free if place.is_ready] or free)[0]
                        place.since, place.thread_id = self._clock(), get_ident()
                        place.borrower = ref(borrower)  # this assignment takes the place
                        return place
                    remaining_s = deadline - self._clock()
                    if remaining_s <= 0:
                        raise self._exhausted_error(address, places)
                    waiter = waiter or self._add_waiter(borrower, address)
                    waiter.woken.wait(min(remaining_s, RECHECK_S))
            finally:
                if waiter is not None:
                    self._waiters.pop(waiter, None)
                    self._wake()  # a place that was reserved for this waiter may now go to the next

    def _shed_if_in_excess(self, waiter: Waiter, deadline: float) -> None:
        """Raise DeadlineExceeded if a call that has waited for its place should leave it to later ones."""
        if len(self._borrowed_s) <= 2 * self._connections_max:
            return  # One pause of the cluster can explain half of these times.
        call_s, now = sorted(self._borrowed_s)[len(self._borrowed_s) // 2], self._clock()
        backlog_s = call_s * max(1.0, len(self._waiters) / self._connections_max)
        later_s = next(reversed(self._waiters), waiter).since - waiter.since  # Their timeouts are taken to be equal.
        if must_shed(now - waiter.since, deadline - now, ANSWER_MARGIN * call_s, backlog_s, deadline + later_s - now):
            raise DeadlineExceeded(
                f"no time is left for an answer: {len(self._waiters)} calls wait for the {self._connections_max} "
                f"connections to {waiter.address}; make fewer calls at once, or give them a longer timeout"
            )

    def _has_overdue_waiter(self) -> bool:
        oldest = next(iter(self._waiters), None)
        return oldest is not None and self._clock() - oldest.since >= OVERTAKE_S

    def _add_waiter(self, borrower: Borrower, address: str) -> Waiter:
        if not self._waiters:
            self._borrowed_s = []
        waiter = Waiter(borrower, address, self._lock, self._clock())
        self._waiters[waiter] = None
        return waiter

    def _next_waiters(self, address: str) -> list[Waiter]:
        """Return the oldest waiters for the address, as many as there are free places."""
        room = self._connections_max - sum(not place.is_free for place in self._places[address])
        # Count threads, not calls: a call from a signal handler must not wait for the call that it interrupted.
        threads: set[int] = set()
        found = []
        for waiter in list(self._waiters) if room else ():
            if not room and waiter.thread_id not in threads:
                continue
            borrower = waiter.borrower()
            if borrower is None or borrower.is_over:
                self._waiters.pop(waiter, None)
            elif waiter.address == address:
                room -= waiter.thread_id not in threads
                threads.add(waiter.thread_id)
                found.append(waiter)
        return found

    def _wake(self) -> None:
        for address in sorted({waiter.address for waiter in list(self._waiters)}):
            for waiter in self._next_waiters(address):
                waiter.woken.notify()

    def _open(
        self, address: str, session: ClientSession | None, connect_timeout_s: float, deadline: float
    ) -> BlockingConnection:
        now = self._clock()
        connection = BlockingConnection.open(
            address,
            self._new_wire(session),
            monotonic() + min(connect_timeout_s, max(0.0, deadline - now)),
            monotonic() + max(0.0, deadline - now),
            tls=self._options.tls,
        )
        connection.retire_at = now + self._options.draw_lifetime_s(draw())
        return connection

    def _is_reusable(
        self,
        connection: BlockingConnection,
        session: ClientSession | None,
        connect_timeout_s: float,
        suspects_before: float,
    ) -> bool:
        """Whether the connection can be reused for this session.

        It has to answer a ping if it has been idle for long, or since before `suspects_before`.
        """
        now = self._clock()
        if (
            not connection.is_idle
            or not connection.is_open()  # This reads the notices, also of a connection that is then replaced.
            or now >= connection.retire_at
            or connection.wire.session is not session
        ):
            return False
        if connection.received_at >= max(now - self._options.idle_s, suspects_before):
            return True
        return connection.is_alive(monotonic() + connect_timeout_s)

    def _exhausted_error(self, address: str, places: list[ConnectionPlace]) -> DeadlineExceeded:
        longest = min(places, key=lambda place: place.since)
        names = [thread.name for thread in threading.enumerate() if thread.ident == longest.thread_id]
        return DeadlineExceeded(
            f"all {self._connections_max} connections to {address} stayed borrowed until the deadline; the longest for "
            f"{self._clock() - longest.since:.1f} s, by the thread {names[0] if names else longest.thread_id}"
        )
