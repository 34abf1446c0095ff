"""TCPStore's wire protocol in front of a raftkv cluster, for scripts that expect a TCPStore.

One proxy serves all ranks of one (run id, round), because only then do their writes keep their order (proxy_claim.py).
The protocol has no login, so a proxy that other hosts reach requires a key (proxy_tls.py).

The requests of a connection are executed in order; only a WAIT can be cancelled by the next request (CANCEL_WAIT), also
while a write before it waits for the cluster (proxy_retries.py). The protocol cannot report errors. So when a request
fails for good, the proxy closes the connection and logs the cause.
Most writes have no answer, and the client takes them as done. They are executed even if the client has disconnected,
and later requests of all connections wait for them (proxy_order.py).

A blocking pop of a queue is a WAIT and then a QUEUE_POP, which fails if the queue is empty. So the clients that wait
for a queue need a reservation: only one at a time learns that there is an item. A client's reservation is released by
its next request.

Each rank of a job waits for the addresses of all ranks, and then reads them. The proxy decodes such a list of keys
once, and clients that ask for it at the same time share their requests to the cluster. NCCL's polls are
answered from memory (nccl.py), even ahead of writes that wait for the cluster.
"""

import asyncio
import logging
import os
import socket
import struct
from collections import deque
from contextlib import suppress
from typing import Any, Awaitable, Callable, Coroutine, Final, NamedTuple, Sequence, TypeVar
from weakref import WeakValueDictionary

from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.sansio.requests import SHORT_WAIT_S
from raftkv.errors import ConfigError, QueueEmpty, RaftKVError
from raftkv.rendezvous.round import Arrivals
from raftkv.rendezvous.store import FOREVER_S, MANY_KEYS, AsyncStore
from raftkv.torch import proxy_tls
from raftkv.torch.nccl import SIGNAL_KEY, Signals
from raftkv.torch.proxy_claim import ProxyClaim
from raftkv.torch.proxy_order import Change, PendingWrites, Write
from raftkv.torch.proxy_retries import SLOW_S, ProxyRetries
from raftkv.torch.proxy_sockets import Acceptor, is_loopback
from raftkv.torch.proxy_waits import LongWaits, Slices
from raftkv.torch.url import explained

logger = logging.getLogger(__name__)

VALIDATION_MAGIC: Final = 0x3C85F7CE
KEY_BYTES_MAX: Final = 8 * 1024
VALUE_BYTES_MAX: Final = 8 * 1024 * 1024
KEYS_MAX: Final = 128 * 1024
READ_BYTES: Final = 256 * 1024
KEY_LISTS_MAX: Final = 8  # several decoded lists are cached, because process groups can start at the same time
KEY_LIST_BYTES_MAX: Final = 1024 * 1024
BACKLOG_BYTES_MAX: Final = 8 * 1024 * 1024  # reading pauses while a connection's pending requests exceed this
REQUEST_BYTES: Final = 1024  # what each request adds to the backlog besides its own bytes
CANCEL_S: Final = 1.0  # the longest that a step of a cancellation waits for the cluster
FIRST_POLL_S: Final = 1.0  # how long a connection's first check of one of NCCL's signals waits for the cluster
RESERVATION_S: Final = 5.0  # how long an item is reserved for a client that was told of it but does not pop it
FLUSH_S: Final = 2.0  # how long a proxy that stops waits for pending writes
VALUE_S: Final = 1.0  # how long the value that a WAIT has found can answer the GET of the same call
RETRY_S: Final = 5.0  # how long the keys that were found after a timeout can answer the client's next waits
_TRACE: Final = b"/TRACE"  # the suffix of the keys by which torch's barrier finds out which ranks are missing

(VALIDATE, SET, COMPARE_SET, GET, ADD, CHECK, WAIT, NUM_KEYS, DELETE_KEY, APPEND, MULTI_GET, MULTI_SET) = range(12)
(CANCEL_WAIT, PING, QUEUE_PUSH, QUEUE_POP, QUEUE_LEN, LIST_KEYS, BARRIER) = range(12, 19)
_READY: Final = b"\0"
_NOT_READY: Final = b"\1"
_CANCELED: Final = b"\1"
_U64: Final = struct.Struct("<Q")
_I64: Final = struct.Struct("<q")
_U32: Final = struct.Struct("<I")

T = TypeVar("T")


class _ProtocolError(Exception):
    """The client sent something that this protocol does not allow."""


class _SharedCall:
    """Lets many clients share one call. Clients that arrive while a call is in flight share the next call.

    They cannot share the call in flight, because its answer may be older than a write that they know of.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._next: list[Any] = []  # for the result or the error of the next call

    async def run(self, call: Callable[[], Awaitable[Any]]) -> Any:
        """The result of a call that began after this moment. Raises its RaftKVError."""
        outcome = self._next
        async with self._lock:
            if not outcome:  # this client is the first, or the clients before it were cancelled
                if outcome is self._next:
                    self._next = []
                try:
                    outcome.append(await call())
                except RaftKVError as error:
                    outcome.append(error)
        if isinstance(outcome[0], RaftKVError):
            raise outcome[0]
        return outcome[0]


class _KeyList:
    """A decoded list of keys, with the calls that all requests for this list share."""

    def __init__(self, keys: list[bytes]) -> None:
        self.keys = keys
        self.encoded = _encoded(keys)
        self.wait = _SharedCall()
        self.read = _SharedCall()


class _FoundValue(NamedTuple):
    """The result of a WAIT. torch's `get` is a WAIT and then a GET, and one read serves both."""

    key: bytes
    value: bytes
    writes: int
    """The proxy's count of writes before the read."""
    valid: Deadline


class _FoundLate(NamedTuple):
    """Keys that existed when a client's wait timed out. Each of them answers one of its next waits."""

    keys: set[bytes]
    deletions: int
    """The proxy's count of deletions before the read."""
    valid: Deadline


class _Request:
    """A request that was read. `call` executes it, and returns the answer if it has one.

    It runs after the earlier writes of `keys`, where None means all keys.
    """

    def __init__(
        self,
        call: Callable[[], Awaitable[bytes | None]],
        keys: Sequence[bytes] | None,
        *,
        write: Write | None = None,
        is_wait: bool = False,
    ) -> None:
        self.call = call
        self.keys = keys
        self.write = write
        self.earlier: list[asyncio.Event] = []
        self.has_answer = write is None
        self.is_wait = is_wait
        self.size = REQUEST_BYTES
        self.task: asyncio.Task[None] | None = None
        self.is_cancelled = False

    @property
    def will_answer(self) -> bool:
        return self.has_answer and not self.is_cancelled and (self.task is None or not self.task.done())

    def cancel(self) -> None:
        if self.task is not None and not self.is_cancelled:
            self.task.cancel()
        self.is_cancelled = True


def _encoded(strings: list[bytes]) -> bytes:
    return b"".join([_U64.pack(len(string)) + string for string in strings])


class Proxy:
    """A server for scripts that expect a TCPStore. It speaks that protocol, and keeps the data in the cluster.

    It listens for the duration of an `async with` block. While the cluster is unavailable or full, requests wait
    without a timeout. If a request fails for good, the proxy closes that connection and logs the cause. A read sees
    every write that the proxy has received before it, on any connection.

    All ranks of a round use one proxy. Entering the block raises InvalidRequest if the round has another one, and
    OSError if the port cannot be opened. If an earlier proxy of the round has stopped, the round's keys are deleted.

    After a wait that was shorter than one read of the cluster, a retry within 5 seconds is answered from memory, even
    if a `RaftKVStore` has deleted the key. A check of one of NCCL's signal keys can be a few seconds out of date. torch
    puts a slash before each key, so a `RaftKVStore` of the same round finds the proxy's key `n` as `/n`.

    Each connection needs a file. When they approach the process's soft limit of open files, it is raised until the end
    of the block. Connections beyond the hard limit are closed, and one error is logged.

    Args:
        store: The store to serve, from `kv.rendezvous` of an asyncio client.
        host: The address to listen on. One that other hosts can reach needs a key.
        port: The port to listen on. 0 chooses a free port.
        key: A secret of 32 to 256 bytes. Only ranks that have it in TORCH_TCPSTORE_TLS_PSK are served, through TLS.
            None means the value of that variable, if it is set. With "", anyone who reaches the port is served.
        slow_s: After how many seconds without an answer from the cluster a warning is logged.

    Attributes:
        port: The port in use, once the block has been entered.

    Raises:
        ConfigError: The key is too short or too long, or `host` needs one.

    Examples:
        ```python
        async with raftkv.connect() as kv, kv.rendezvous("run-8", 1) as store, Proxy(store, port=29500):
            await asyncio.Event().wait()  # serve until cancelled
        ```
    """

    def __init__(
        self,
        store: AsyncStore,
        host: str = "127.0.0.1",
        port: int = 0,
        *,
        key: str | None = None,
        slow_s: float = SLOW_S,
    ) -> None:
        if key is None:
            key = os.environ.get(proxy_tls.KEY_VARIABLE, "")
            if not key and not is_loopback(host):
                raise ConfigError(
                    f"other hosts could use a proxy on {host!r} without a login: set {proxy_tls.KEY_VARIABLE} to the "
                    "same secret for the proxy and all ranks, such as one from `openssl rand -hex 32`"
                )
        self._tls = proxy_tls.context_for(key) if key else None
        self._claim = ProxyClaim(store)
        self._store = store._patient(ProxyRetries(slow_s))
        self._host = host
        self.port = port
        self._acceptor = Acceptor(lambda connection: self._start(self._serve(connection)))
        self._connections = 0
        self._tasks: set[asyncio.Task[None]] = set()
        self._key_lists: deque[_KeyList] = deque(maxlen=KEY_LISTS_MAX)
        self._signals = Signals(lambda: self._start(self._signals.read(lambda: self._store)))
        self._pending = PendingWrites(self._store)
        self._pop_locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()  # by queue
        self._reservation_locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()  # by queue
        self._long_waits = LongWaits(store, self._start)
        self._timed_out: deque[int] = deque(maxlen=KEY_LISTS_MAX)  # hashes of the key lists whose timeout was logged
        # What a connection has read is out of date when these counts have changed.
        self._writes = self._deletions = 0

    async def __aenter__(self) -> "Proxy":
        """Claim the round, and listen. Raises RaftKVError and OSError."""
        await self._claim.take()
        try:
            self.port = await self._acceptor.open(self._host, self.port)
        except BaseException:
            await self._claim.release(has_served=False)
            raise
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self._acceptor.stop_listening()
        try:
            await asyncio.sleep(0)  # a task that is cancelled before its start would not close its connection
            with suppress(TimeoutError):
                async with asyncio.timeout(FLUSH_S):
                    while earlier := self._pending.earlier(None):
                        await earlier[0].wait()
        finally:
            if count := len(self._pending):
                logger.warning("the ranks' store stops before the cluster has confirmed %d of their writes", count)
            for task in tuple(self._tasks):
                task.cancel()
            try:
                await asyncio.gather(*self._tasks, return_exceptions=True)
            finally:
                self._acceptor.close()
        await asyncio.gather(self._long_waits.close(), self._claim.release(has_served=True))

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, connection: socket.socket) -> None:
        try:
            if self._tls is None:
                reader, writer = await asyncio.open_connection(sock=connection)
            else:
                reader, writer = await proxy_tls.accept(connection, self._tls)
        except OSError:
            connection.close()  # The client has already disconnected, or lacks the key.
            return
        self._connections += 1
        try:
            with suppress(OSError):
                await _ProxyConnection(self, reader, writer).run()
        finally:
            writer.transport.abort()
            self._connections -= 1


class _ProxyConnection:
    """The connection of one client."""

    def __init__(self, proxy: Proxy, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._proxy = proxy
        self._store = proxy._store
        self._pending = proxy._pending
        self._signals = proxy._signals
        self._checked_signals: set[bytes] = set()
        self._key_lists = proxy._key_lists  # the most recent long lists, shared by all connections
        self._reader = reader
        self._buffer, self._at = b"", 0  # received bytes, and how many of them were read
        self._writer = writer
        self._received_bytes = 0
        self._backlog: deque[_Request] = deque()  # the first request is the one being executed
        self._backlog_bytes = 0
        self._open_wait: _Request | None = None  # the first wait that is neither answered nor cancelled
        self._held: deque[_Request] = deque()  # the part of the backlog behind that wait
        self._has_requests, self._has_room = asyncio.Event(), asyncio.Event()
        self._has_ended = False  # no more requests come
        self._waiting: tuple[_Request, _KeyList | None] | None = None  # the last wait
        self._short_wait = Deadline(0)  # until when a cancellation of the last wait can overtake its first read
        self._slices = Slices()
        self._found_value: _FoundValue | None = None
        self._found_late: _FoundLate | None = None
        self._reservation: _PopReservation | None = None
        self._arrivals = Arrivals()

    async def run(self) -> None:
        """Execute requests until the connection is closed and its writes are done, or until one fails."""
        receiving = asyncio.get_running_loop().create_task(self._receive())
        try:
            while self._backlog or not self._has_ended:
                if not self._backlog:
                    self._has_requests.clear()
                    await self._has_requests.wait()
                    continue
                await self._execute(self._backlog[0])
                self._backlog_bytes -= self._backlog.popleft().size
                self._has_room.set()
        except RaftKVError as error:
            _log_closed(f"its request failed: {explained(error)}")
        finally:
            receiving.cancel()
            self._end_reservation()
            self._held.clear()
            for request in self._backlog:
                if request.write is not None:
                    self._pending.finish(request.write)
            # The requests refer to this connection. In an agent, the garbage collector would find that cycle very late.
            self._backlog.clear()
            self._waiting = self._open_wait = None

    async def _execute(self, request: _Request) -> None:
        async def answer() -> None:
            if request.write is not None:
                request.write.is_ready = True
            elif len(self._backlog) == 1:
                # The event loop reads ready sockets in any order, so an earlier write may have been decoded after this
                # request. With more requests behind this one, a wait for newer writes could deadlock.
                request.earlier = self._pending.earlier(request.keys)
            for finished in request.earlier:
                await finished.wait()
            data = await request.call()
            if request.write is not None:
                self._pending.finish(request.write)
            elif request is self._open_wait:
                self._open_wait = None
                self._admit()
            if data is not None:
                self._writer.write(data)
                with suppress(ConnectionError):  # `_receive` notices it too
                    await self._writer.drain()

        if request.is_cancelled:
            return
        if request.is_wait:
            self._end_reservation()  # this wait may need a new reservation of the same queue
        request.task = asyncio.get_running_loop().create_task(answer())
        try:
            await asyncio.wait([request.task])
        finally:
            request.cancel()
        if not request.is_wait:
            self._end_reservation()
        if not request.task.cancelled():
            request.task.result()

    async def _receive(self) -> None:
        """Read requests into the backlog, so that a cancellation or a disconnect is noticed during an outage, too."""
        try:
            while True:
                while self._backlog_bytes > BACKLOG_BYTES_MAX:
                    self._has_room.clear()
                    await self._has_room.wait()
                began = self._position
                operation = (await self._read(1))[0]
                if operation == proxy_tls.HANDSHAKE:
                    raise _ProtocolError(
                        "the client speaks TLS, but the proxy has no key: unset TORCH_TCPSTORE_TLS_*, or give the "
                        f"proxy or torchrun the same {proxy_tls.KEY_VARIABLE}"
                    )
                handler = _HANDLERS.get(operation)
                if handler is None:
                    raise _ProtocolError(f"unknown operation {operation}")
                await handler(self)
                if self._backlog:
                    self._backlog[-1].size += self._position - began
                    self._backlog_bytes += self._position - began
        except (asyncio.IncompleteReadError, OSError):
            pass
        except _ProtocolError as error:
            _log_closed(str(error))
        finally:
            self._writer.transport.abort()
            # Nobody can receive an answer now. Writes without an answer still run: the client takes them as done.
            for request in self._backlog:
                if request.has_answer:
                    request.cancel()
            self._admit()
            self._has_ended = True
            self._has_requests.set()

    def _add_request(self, request: _Request) -> None:
        self._found_value = self._found_late = None
        self._backlog.append(request)
        self._backlog_bytes += request.size
        self._held.append(request)
        self._admit()
        self._has_requests.set()

    def _admit(self) -> None:
        """Give requests their place in the order of all connections.

        A write behind an open wait gets no place yet: a client that waited for it might be the one to end that wait.
        """
        while self._held and (self._open_wait is None or self._open_wait.is_cancelled):
            request = self._held.popleft()
            if request.write is None:
                request.earlier = self._pending.earlier(request.keys)
            else:
                request.earlier = self._pending.add(request.write)
                self._proxy._writes += 1
            self._open_wait = request if request.is_wait else None

    def _add_write(self, keys: Sequence[bytes], call: Callable[[], Awaitable[None]]) -> None:
        self._add_request(_Request(call, keys, write=Write(keys)))

    def _add_change(self, key: bytes, change: Change) -> None:
        write = Write([key], change)
        self._add_request(_Request(lambda: self._pending.apply(write), write.keys, write=write))

    def _add_wait(self, asked: _KeyList | None, call: Callable[[], Awaitable[bytes]]) -> None:
        # A wait runs after earlier writes, too: it can time out while they are stuck, and the GET after it cannot.
        request = _Request(call, () if asked is None else asked.keys, is_wait=True)
        self._waiting, self._short_wait = (request, asked), Deadline(SHORT_WAIT_S)
        self._add_request(request)

    def _answer(
        self,
        keys: Sequence[bytes] | None,
        call: Callable[[], Awaitable[T]],
        encode: Callable[[T], bytes],
        *,
        writes: bool = False,
    ) -> None:
        async def encoded() -> bytes:
            result = await call()
            self._proxy._writes += writes
            return encode(result)

        self._add_request(_Request(encoded, keys))

    async def _answer_now(self, data: bytes) -> None:
        self._writer.write(data)
        await self._writer.drain()

    @property
    def _has_pending_answer(self) -> bool:
        """torch awaits each answer before its next request. Other clients must get their answers in order."""
        return any(request.will_answer for request in self._backlog)

    def _end_reservation(self) -> None:
        reservation, self._reservation = self._reservation, None
        if reservation is not None:
            reservation.end()

    # Reading.

    @property
    def _position(self) -> int:
        """How many bytes were read."""
        return self._received_bytes - len(self._buffer) + self._at

    async def _read(self, size: int) -> bytes:
        """Read exactly `size` bytes."""
        await self._have(size)
        self._at += size
        return self._buffer[self._at - size : self._at]

    async def _have(self, size: int) -> None:
        """Wait until the buffer has `size` unread bytes.

        Reading ahead saves two waits for each key of a long request.
        """
        while len(self._buffer) - self._at < size:
            more = await self._reader.read(READ_BYTES)
            if not more:
                raise asyncio.IncompleteReadError(b"", size)
            self._received_bytes += len(more)
            self._buffer = self._buffer[self._at :] + more
            self._at = 0

    async def _u64(self) -> int:
        return int(_U64.unpack(await self._read(8))[0])

    async def _i64(self) -> int:
        return int(_I64.unpack(await self._read(8))[0])

    async def _bytes(self, bytes_max: int) -> bytes:
        size = await self._u64()
        if size > bytes_max:
            raise _ProtocolError(f"a key or value of {size} bytes exceeds the limit of {bytes_max}")
        return await self._read(size)

    async def _key(self) -> bytes:
        return await self._bytes(KEY_BYTES_MAX)

    async def _key_to_write(self) -> bytes:
        key = await self._key()
        if SIGNAL_KEY.fullmatch(key):
            self._signals.note_written(key)  # a later check must not overtake this write
        return key

    async def _value(self) -> bytes:
        return await self._bytes(VALUE_BYTES_MAX)

    async def _key_count(self) -> int:
        count = await self._u64()
        if count > KEYS_MAX:
            raise _ProtocolError(f"{count} keys exceed the limit of {KEYS_MAX}")
        return count

    async def _key_list(self) -> _KeyList:
        count = await self._key_count()
        for known in tuple(self._key_lists):
            if len(known.keys) == count and await self._skip(known.encoded):
                return known
        keys: list[bytes] = []
        while len(keys) < count:
            keys.append(await self._key())
            self._read_buffered_keys(keys, count)
        found = _KeyList(keys)
        if count >= MANY_KEYS and len(found.encoded) <= KEY_LIST_BYTES_MAX:
            self._key_lists.appendleft(found)
        return found

    async def _skip(self, keys: bytes) -> bool:
        """Consume these encoded keys if the request continues with them. The request must have as many keys."""
        while keys.startswith(received := self._buffer[self._at : self._at + len(keys)]):
            if len(received) == len(keys):
                self._at += len(keys)
                return True
            await self._have(len(received) + 1)  # safe: a part of these keys is never a complete request
        return False

    def _read_buffered_keys(self, keys: list[bytes], count: int) -> None:
        """Read the keys that are complete in the buffer, without waiting."""
        buffer, at, end = self._buffer, self._at, len(self._buffer)
        while len(keys) < count and at + 8 <= end:
            size = _U64.unpack_from(buffer, at)[0]
            if size > KEY_BYTES_MAX or at + 8 + size > end:
                break
            keys.append(buffer[at + 8 : at + 8 + size])
            at += 8 + size
        self._at = at

    # Requests. Each method reads one, and adds it to the backlog.

    async def _validate(self) -> None:
        if _U32.unpack(await self._read(4))[0] != VALIDATION_MAGIC:
            raise _ProtocolError("the client does not speak TCPStore's protocol")

    async def _ping(self) -> None:
        nonce = await self._read(4)

        async def echo() -> bytes:
            return nonce

        self._add_request(_Request(echo, ()))

    async def _set(self) -> None:
        key, value = await self._key_to_write(), await self._value()
        self._add_change(key, Change(value, is_append=False))

    async def _compare_set(self) -> None:
        key, expected, desired = await self._key_to_write(), await self._value(), await self._value()
        self._answer(
            [key], lambda: self._store.compare_set(key, expected, desired), lambda value: _encoded([value]), writes=True
        )

    async def _get(self) -> None:
        key = await self._key()
        found, self._found_value = self._found_value, None
        if found and (found.key, found.writes) == (key, self._proxy._writes) and not found.valid.has_passed:
            await self._answer_now(_encoded([found.value]))
        else:
            self._answer([key], lambda: self._store._read([key]), _encoded)

    async def _add(self) -> None:
        key, amount = await self._key_to_write(), await self._i64()
        self._answer([key], lambda: self._store.add(key, amount), _I64.pack, writes=True)

    async def _check(self) -> None:
        keys = (await self._key_list()).keys

        def encode(exist: bool) -> bytes:
            return _READY if exist else _NOT_READY

        if len(keys) == 1 and await self._is_absent_signal(keys[0]):
            await self._answer_now(_NOT_READY)
        else:
            self._answer(keys, lambda: self._store.check(keys), encode)

    async def _is_absent_signal(self, key: bytes) -> bool:
        """Whether a check of this key is a poll of NCCL that can be answered with "no" ahead of the backlog."""
        if not SIGNAL_KEY.fullmatch(key) or self._has_pending_answer:
            return False
        if key not in self._checked_signals:  # a program that asks only once needs a current answer
            self._checked_signals.add(key)
            with suppress(RaftKVError):  # the background read reports it
                if not await self._store._missing([key], 1, Deadline(FIRST_POLL_S)):
                    self._signals.note_written(key)
        return not self._signals.poll(key)

    async def _wait(self) -> None:
        asked = await self._key_list()
        keys = asked.keys

        async def wait() -> bytes:
            # The client enforces the timeout, by cancelling its wait.
            with self._proxy._long_waits.waiting(keys, slices=self._slices):
                if len(keys) != 1:
                    await asked.wait.run(lambda: self._store.wait(keys, FOREVER_S))
                elif (value := await self._store._wait_for_value_or_item(keys[0], FOREVER_S)) is None:
                    self._reservation = await self._reserve_pop(keys[0])
                elif len(self._backlog) == 1:
                    self._found_value = _FoundValue(keys[0], value, writes, Deadline(VALUE_S))
            return _READY

        writes, late = self._proxy._writes, self._found_late
        if (
            late
            and late.deletions == self._proxy._deletions
            and late.keys.issuperset(keys)
            and not late.valid.has_passed
        ):
            late.keys.difference_update(keys)
            await self._answer_now(_READY)
        else:
            self._add_wait(asked, wait)

    async def _reserve_pop(self, key: bytes) -> "_PopReservation":
        """Wait until this client has the reservation, and the queue has an item."""
        lock = self._proxy._reservation_locks.setdefault(key, asyncio.Lock())
        await lock.acquire()
        reservation = _PopReservation(lock)
        try:
            await self._store._wait_for_value_or_item(key, FOREVER_S)
        except BaseException:
            reservation.end()
            raise
        reservation.limit()
        return reservation

    async def _cancel_wait(self) -> None:
        waiting, self._waiting = self._waiting, None
        if waiting is not None:
            request, asked = waiting
            request.cancel()
            self._admit()
            if request.task is not None and not request.task.done():
                await asyncio.wait([request.task], timeout=CANCEL_S)
            self._end_reservation()
            self._found_value = None  # the answer may have crossed the cancellation, and a retry is another call
            if asked is not None:
                await self._after_timeout(asked)
        self._writer.write(_CANCELED)

    async def _after_timeout(self, asked: _KeyList) -> None:
        """Prepare the answers to the client's next waits, and log which keys are missing.

        torch raises its error once it has sent the cancellation, whatever the proxy answers. But with a timeout that
        is shorter than a read, its retries would all fail too, and its barrier would report present ranks as missing.
        """
        keys, deletions = asked.keys, self._proxy._deletions
        is_trace = len(keys) == 1 and keys[0].endswith(_TRACE)
        if (is_trace or not self._short_wait.has_passed) and not self._has_pending_answer:
            with suppress(RaftKVError, TimeoutError):
                async with asyncio.timeout(CANCEL_S):
                    for finished in self._pending.earlier(None if is_trace else keys):
                        await finished.wait()
                    if is_trace:  # torch now waits 1 ms for the key of each further rank
                        found = {key for key in await self._store.list_keys() if key.endswith(_TRACE)}
                    else:
                        found = set(keys) if await self._store._has_values(keys) else set()
                    self._found_late = _FoundLate(found, deletions, Deadline(RETRY_S))
        # torch's error lists all keys of the wait, whether they exist or not.
        if len(keys) > 1 and hash(asked.encoded) not in self._proxy._timed_out:
            self._proxy._timed_out.append(hash(asked.encoded))
            logger.warning("a rank's wait has ended: %s", (await self._store._timeout_error(keys)).message)

    async def _num_keys(self) -> None:
        self._answer(None, self._store.num_keys, _I64.pack)

    async def _delete_key(self) -> None:
        key = await self._key()

        async def delete() -> bool:
            existed = await self._store.delete_key(key)
            self._proxy._deletions += 1
            return existed

        self._answer([key], delete, _I64.pack, writes=True)

    async def _append(self) -> None:
        key, value = await self._key_to_write(), await self._value()
        self._add_change(key, Change(value, is_append=True))

    async def _multi_get(self) -> None:
        asked = await self._key_list()

        async def read() -> bytes:
            return _encoded(await self._store._read(asked.keys))

        self._add_request(_Request(lambda: asked.read.run(read), asked.keys))

    async def _multi_set(self) -> None:
        pairs = [(await self._key_to_write(), await self._value()) for _ in range(await self._key_count())]
        keys, values = [key for key, _ in pairs], [value for _, value in pairs]
        self._add_write(keys, lambda: self._store.multi_set(keys, values))

    async def _queue_push(self) -> None:
        key, value = await self._key_to_write(), await self._value()
        self._add_write([key], lambda: self._store.queue_push(key, value))

    async def _queue_pop(self) -> None:
        key = await self._key()

        async def pop() -> bytes:
            try:
                # Of simultaneous pops only one succeeds and all others try again, which would take quadratic time.
                async with self._proxy._pop_locks.setdefault(key, asyncio.Lock()):
                    return _I64.pack(1) + _encoded([await self._store.queue_pop(key, block=False)])
            except QueueEmpty:
                return _I64.pack(0)

        self._add_request(_Request(pop, [key]))

    async def _queue_len(self) -> None:
        key = await self._key()
        self._answer([key], lambda: self._store.queue_len(key), _I64.pack)

    async def _list_keys(self) -> None:
        self._answer(None, self._store.list_keys, lambda keys: _I64.pack(len(keys)) + _encoded(keys))

    async def _barrier(self) -> None:
        key, world_size = await self._key(), await self._i64()

        gate = ""

        async def arrive() -> None:
            nonlocal gate
            _, gate = await self._store._arrive(key, world_size, self._arrivals)

        async def wait() -> bytes:
            with self._proxy._long_waits.waiting([key], gate=gate):
                await self._store._wait_until_open(key, gate, Deadline(None))
            return _READY

        # Two requests, because a cancellation must not come between the last arrival and the opening.
        self._add_write((), arrive)  # arrivals need no order, and no request reads them
        self._add_wait(None, wait)


def _log_closed(cause: str) -> None:
    logger.warning("a connection is closed, and torch opens no other, so this rank has lost its store: %s", cause)


class _PopReservation:
    """A client's exclusive right to pop the next item of a queue. It holds `lock` until it ends."""

    def __init__(self, lock: asyncio.Lock) -> None:
        self._lock = lock
        self._timer: asyncio.TimerHandle | None = None
        self._has_ended = False

    def limit(self) -> None:
        """Release the reservation after RESERVATION_S at the latest."""
        self._timer = asyncio.get_running_loop().call_later(RESERVATION_S, self.end)

    def end(self) -> None:
        """Let the next client have the reservation."""
        if self._timer is not None:
            self._timer.cancel()
        if not self._has_ended:
            self._has_ended = True
            self._lock.release()


_HANDLERS: Final[dict[int, Callable[[Any], Awaitable[None]]]] = {
    VALIDATE: _ProxyConnection._validate,
    SET: _ProxyConnection._set,
    COMPARE_SET: _ProxyConnection._compare_set,
    GET: _ProxyConnection._get,
    ADD: _ProxyConnection._add,
    CHECK: _ProxyConnection._check,
    WAIT: _ProxyConnection._wait,
    NUM_KEYS: _ProxyConnection._num_keys,
    DELETE_KEY: _ProxyConnection._delete_key,
    APPEND: _ProxyConnection._append,
    MULTI_GET: _ProxyConnection._multi_get,
    MULTI_SET: _ProxyConnection._multi_set,
    CANCEL_WAIT: _ProxyConnection._cancel_wait,
    PING: _ProxyConnection._ping,
    QUEUE_PUSH: _ProxyConnection._queue_push,
    QUEUE_POP: _ProxyConnection._queue_pop,
    QUEUE_LEN: _ProxyConnection._queue_len,
    LIST_KEYS: _ProxyConnection._list_keys,
    BARRIER: _ProxyConnection._barrier,
}

__all__ = ["Proxy"]
