"""TCPStore's wire protocol in front of a raftkv cluster, for scripts that expect a TCPStore.

One listener serves one (run id, round). It belongs on the loopback interface of the workers' host, because the
protocol has neither a login nor job names. The requests of a connection are executed in order; only a WAIT can be
cancelled by the next request (CANCEL_WAIT). Writes have no answer in this protocol. So when a write fails, the
connection is closed, and the client reports that at its next request.

A blocking pop of a queue is a WAIT and then a QUEUE_POP, which fails if the queue is empty. So of all clients that wait
for a queue, also through other proxies, one at a time is told that there is an item. Its turn ends with its next
request.

Each rank of a job waits for the addresses of all ranks, and then reads them. The proxy decodes such a list of keys
once, and clients that ask for it at the same time share their requests to the cluster.
"""

import asyncio
import logging
import socket
import struct
from collections import deque
from typing import Any, Awaitable, Callable, Final

from raftkv.client.recipes.lock import AsyncLock
from raftkv.client.recipes.rendezvous.store import MANY_KEYS, AsyncStore
from raftkv.errors import DeadlineExceeded, QueueEmpty, RaftKVError

logger = logging.getLogger(__name__)

VALIDATION_MAGIC: Final = 0x3C85F7CE
KEY_BYTES_MAX: Final = 8 * 1024
VALUE_BYTES_MAX: Final = 8 * 1024 * 1024
KEYS_MAX: Final = 128 * 1024
READ_BYTES: Final = 256 * 1024
KEY_LISTS_MAX: Final = 8  # that are remembered: process groups can start at the same time
KEY_LIST_BYTES_MAX: Final = 1024 * 1024
FOR_EVER_S: Final = 1e6  # the client has the timeout, and cancels its wait
CANCEL_S: Final = 1.0  # a cancelled wait leaves the queue's lock, which takes long without a majority of members
TURN_S: Final = 5.0  # then others get their turn at a queue: this client waited, but does not pop

(VALIDATE, SET, COMPARE_SET, GET, ADD, CHECK, WAIT, NUM_KEYS, DELETE_KEY, APPEND, MULTI_GET, MULTI_SET) = range(12)
(CANCEL_WAIT, PING, QUEUE_PUSH, QUEUE_POP, QUEUE_LEN, LIST_KEYS, BARRIER) = range(12, 19)
_READY: Final = b"\0"
_NOT_READY: Final = b"\1"
_CANCELED: Final = b"\1"
_U64: Final = struct.Struct("<Q")
_I64: Final = struct.Struct("<q")
_U32: Final = struct.Struct("<I")


class _ProtocolError(Exception):
    """The client sent something that this protocol does not allow."""


class _SharedCall:
    """A call that many clients make. Those that come while it is under way share the next one.

    They cannot share the current one, whose answer may be older than a write that they know of.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._next: list[Any] = []  # for the result or the error of the next call

    async def run(self, call: Callable[[], Awaitable[Any]]) -> Any:
        """The result of a call that began after this moment. Raises its RaftKVError."""
        outcome = self._next
        async with self._lock:
            if not outcome:  # this client is the first one, or those before it were cancelled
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
    """The keys of one or more requests."""

    def __init__(self, keys: list[bytes]) -> None:
        self.keys = keys
        self.encoded = _encoded(keys)
        self.wait = _SharedCall()
        self.read = _SharedCall()


def _encoded(strings: list[bytes]) -> bytes:
    return b"".join([_U64.pack(len(string)) + string for string in strings])


class Proxy:
    """The listener: `async with Proxy(store, "127.0.0.1", 0) as proxy:`.

    Port 0 chooses a free one; `port` is the one in use.
    """

    def __init__(self, store: AsyncStore, host: str = "127.0.0.1", port: int = 0) -> None:
        self._store = store
        self._host = host
        self.port = port
        self._server: asyncio.Server | None = None
        self._lines: set[asyncio.Task[None]] = set()
        self._key_lists: deque[_KeyList] = deque(maxlen=KEY_LISTS_MAX)

    async def __aenter__(self) -> "Proxy":
        """Listen. Raises OSError."""
        # All ranks connect at once. One that does not fit into the backlog tries again only after a second.
        self._server = await asyncio.start_server(self._serve, self._host, self.port, backlog=socket.SOMAXCONN)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        assert self._server is not None, "it was entered"
        # asyncio loses a connection that it accepts right before the server closes (cpython#109564). So first it
        # accepts no more.
        for listener in self._server.sockets:
            asyncio.get_running_loop().remove_reader(listener.fileno())
        for _ in range(3):  # from there it takes so many turns of the event loop until `_serve` runs
            await asyncio.sleep(0)
        self._server.close()
        for line in tuple(self._lines):
            line.cancel()
        await asyncio.gather(*self._lines, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None, "a server makes a task of each connection"
        self._lines.add(task)
        try:
            await _ProxyConnection(self._store, self._key_lists, reader, writer).run()
        except (asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            pass
        except _ProtocolError as error:
            logger.warning("a connection is closed: %s", error)
        except RaftKVError as error:
            logger.warning("a connection is closed because its request failed: %s", error)
        finally:
            self._lines.discard(task)
            writer.transport.abort()


class _ProxyConnection:
    """The connection of one client."""

    def __init__(
        self, store: AsyncStore, key_lists: deque[_KeyList], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._store = store
        self._key_lists = key_lists  # the last long ones of all connections
        self._reader = reader
        self._buffer, self._at = b"", 0  # received bytes, and how many of them were read
        self._writer = writer
        self._waiting: asyncio.Task[None] | None = None
        self._turn: _Turn | None = None

    async def run(self) -> None:
        """Execute requests until the connection ends. Raises the error that ended it."""
        try:
            while True:
                operation = (await self._read(1))[0]
                if self._waiting is not None and operation != CANCEL_WAIT:
                    await self._waiting  # keep the order of requests
                    self._waiting = None
                handler = _HANDLERS.get(operation)
                if handler is None:
                    raise _ProtocolError(f"unknown operation {operation}")
                turn, self._turn = self._turn, None
                try:
                    await handler(self)
                finally:
                    if turn is not None:
                        turn.end()
                await self._writer.drain()
        finally:
            if self._waiting is not None:
                self._waiting.cancel()
            if self._turn is not None:
                self._turn.end()

    # Reading.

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
            self._buffer = self._buffer[self._at :] + more
            self._at = 0

    async def _u64(self) -> int:
        return int(_U64.unpack(await self._read(8))[0])

    async def _i64(self) -> int:
        return int(_I64.unpack(await self._read(8))[0])

    async def _bytes(self, bytes_max: int) -> bytes:
        size = await self._u64()
        if size > bytes_max:
            raise _ProtocolError(f"{size} bytes exceed the limit of {bytes_max}")
        return await self._read(size)

    async def _key(self) -> bytes:
        return await self._bytes(KEY_BYTES_MAX)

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
        """Read these encoded keys if they come next. The request has as many keys."""
        while keys.startswith(received := self._buffer[self._at : self._at + len(keys)]):
            if len(received) == len(keys):
                self._at += len(keys)
                return True
            await self._have(len(received) + 1)  # more will come: a part of these keys is not a whole request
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

    # Writing.

    def _send_bytes(self, value: bytes) -> None:
        self._writer.write(_U64.pack(len(value)) + value)

    def _send_number(self, number: int) -> None:
        self._writer.write(_I64.pack(number))

    # Requests.

    async def _validate(self) -> None:
        if _U32.unpack(await self._read(4))[0] != VALIDATION_MAGIC:
            raise _ProtocolError("the client does not speak TCPStore's protocol")

    async def _ping(self) -> None:
        self._writer.write(await self._read(4))

    async def _set(self) -> None:
        key, value = await self._key(), await self._value()
        await self._store.set(key, value)

    async def _compare_set(self) -> None:
        key, expected, desired = await self._key(), await self._value(), await self._value()
        self._send_bytes(await self._store.compare_set(key, expected, desired))

    async def _get(self) -> None:
        self._send_bytes((await self._store._read([await self._key()]))[0])

    async def _add(self) -> None:
        key, amount = await self._key(), await self._i64()
        self._send_number(await self._store.add(key, amount))

    async def _check(self) -> None:
        self._writer.write(_READY if await self._store.check((await self._key_list()).keys) else _NOT_READY)

    async def _wait(self) -> None:
        asked = await self._key_list()
        keys = asked.keys

        async def wait() -> None:
            if len(keys) != 1:
                await asked.wait.run(lambda: self._store.wait(keys, FOR_EVER_S))
            elif await self._store._wait_for_value_or_item(keys[0], FOR_EVER_S):
                self._turn = await self._take_turn(keys[0])
            self._writer.write(_READY)

        self._waiting = asyncio.get_running_loop().create_task(wait())
        self._waiting.add_done_callback(self._on_waited)

    async def _take_turn(self, key: bytes) -> "_Turn":
        """Wait until this client is the next one, and the queue has an item for it."""
        lock = self._store._turn(key)
        await lock.acquire()
        turn = _Turn(lock)
        try:
            await self._store._wait_for_value_or_item(key, FOR_EVER_S)
        except BaseException:
            turn.end()
            raise
        turn.limit()
        return turn

    def _on_waited(self, task: "asyncio.Task[None]") -> None:
        if not task.cancelled() and task.exception() is not None:
            self._writer.transport.abort()  # the protocol has no other way to report a failed wait

    async def _cancel_wait(self) -> None:
        waiting, self._waiting = self._waiting, None
        if waiting is not None and not waiting.done():
            waiting.cancel()
            await asyncio.wait([waiting], timeout=CANCEL_S)
        self._writer.write(_CANCELED)

    async def _num_keys(self) -> None:
        self._send_number(await self._store.num_keys())

    async def _delete_key(self) -> None:
        self._send_number(int(await self._store.delete_key(await self._key())))

    async def _append(self) -> None:
        key, value = await self._key(), await self._value()
        await self._store.append(key, value)

    async def _multi_get(self) -> None:
        asked = await self._key_list()

        async def read() -> bytes:
            return _encoded(await self._store._read(asked.keys))

        self._writer.write(await asked.read.run(read))

    async def _multi_set(self) -> None:
        pairs = [(await self._key(), await self._value()) for _ in range(await self._key_count())]
        await self._store.multi_set([key for key, _ in pairs], [value for _, value in pairs])

    async def _queue_push(self) -> None:
        key, value = await self._key(), await self._value()
        await self._store.queue_push(key, value)

    async def _queue_pop(self) -> None:
        key = await self._key()
        try:
            value = await self._store.queue_pop(key, block=False)
        except QueueEmpty:
            self._send_number(0)
        else:
            self._send_number(1)
            self._send_bytes(value)

    async def _queue_len(self) -> None:
        self._send_number(await self._store.queue_len(await self._key()))

    async def _list_keys(self) -> None:
        keys = await self._store.list_keys()
        self._writer.write(_I64.pack(len(keys)) + _encoded(keys))

    async def _barrier(self) -> None:
        key, world_size = await self._key(), await self._i64()

        async def wait() -> None:
            try:
                await self._store.barrier(key, world_size, FOR_EVER_S)
            except DeadlineExceeded:
                return
            self._writer.write(_READY)

        self._waiting = asyncio.get_running_loop().create_task(wait())
        self._waiting.add_done_callback(self._on_waited)


class _Turn:
    """A client's turn at a queue."""

    _releases: Final[set[asyncio.Task[None]]] = set()  # the event loop has only weak references

    def __init__(self, lock: AsyncLock) -> None:
        self._lock = lock
        self._timer: asyncio.TimerHandle | None = None
        self._has_ended = False

    def limit(self) -> None:
        """End it after TURN_S at the latest."""
        self._timer = asyncio.get_running_loop().call_later(TURN_S, self.end)

    def end(self) -> None:
        """Let the next client have its turn."""
        if self._timer is not None:
            self._timer.cancel()
        if not self._has_ended:
            self._has_ended = True
            task = asyncio.get_running_loop().create_task(self._release())
            self._releases.add(task)
            task.add_done_callback(self._releases.discard)

    async def _release(self) -> None:
        try:
            await self._lock.release()
        except RaftKVError:
            pass  # it ends with its lease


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
