"""An event loop, threads and blocking sockets on the world's queue of events.

The threads are real, but only one runs at a time, and only when an event resumes it. So a seed replays exactly.
"""

import asyncio
import errno
import math
import socket
import threading
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, Callable, Iterator
from unittest.mock import patch

from raftkv.client.threads.connection import Pool
from tests.sim.networks.streams import Stream
from tests.sim.networks.topology import Topology
from tests.sim.world import World


class Loop(asyncio.AbstractEventLoop):
    """Each callback is an event of the world."""

    def __init__(self, world: World, topology: Topology) -> None:
        self.world, self.topology = world, topology
        self.errors: list[BaseException] = []
        self.threads: list[Thread] = []

    def time(self) -> float:
        return self.world.now_us / 1e6

    def call_at(self, when: float, callback: Any, *arguments: Any, context: Any = None) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, arguments, self, context)
        if when < math.inf:
            self.world.push(int(when * 1e6) + 1, lambda: handle.cancelled() or handle._run())
        return handle

    def call_later(self, delay: float, callback: Any, *arguments: Any, context: Any = None) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *arguments, context=context)

    def call_soon(self, callback: Any, *arguments: Any, context: Any = None) -> asyncio.TimerHandle:
        return self.call_at(0, callback, *arguments, context=context)

    call_soon_threadsafe = call_soon

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        return asyncio.Task(coroutine, loop=self, **options)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self.errors.append(context.get("exception") or AssertionError(context["message"]))

    async def create_connection(self, factory: Any, host: str, port: int, **options: Any) -> None:
        opened = self.create_future()
        self.topology.connect(f"{host}:{port}", lambda stream: opened.done() or opened.set_result(stream))
        _accepted(await opened).attach(factory())


def _accepted(stream: Stream | None) -> Stream:
    if stream is None:
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
    return stream


class Thread(threading.Thread):
    """Runs a blocking function. `result` is a future for its outcome."""

    def __init__(self, loop: Loop, function: Callable[[], Any]) -> None:
        super().__init__(daemon=True)
        self.result = loop.create_future()
        self._loop, self._function = loop, function
        self._resumed, self._suspended = threading.Semaphore(0), threading.Semaphore(0)

    def start(self) -> None:
        super().start()
        self._loop.threads.append(self)
        self._loop.call_soon(self.resume)

    def run(self) -> None:
        self._resumed.acquire()
        try:
            with suppress(asyncio.InvalidStateError):  # The future was cancelled.
                try:
                    self.result.set_result(self._function())
                except Exception as error:
                    self.result.set_exception(error)
        finally:
            self._loop.threads.remove(self)
            self._suspended.release()

    def is_alive(self) -> bool:
        return self in self._loop.threads

    def join(self, timeout: float | None = None) -> None:
        waiter = threading.current_thread()
        self.result.add_done_callback(lambda _: waiter.resume())
        waiter.wait(self.result.done, math.inf if timeout is None else timeout)

    def resume(self) -> None:
        """Let the thread run until it waits again."""
        if self in self._loop.threads:
            self._resumed.release()
            self._suspended.acquire()

    def wait(self, is_ready: Callable[[], object], timeout_s: float) -> bool:
        """Let the world run until the timeout, or until the thread is resumed and `is_ready()`."""
        deadline = self._loop.time() + timeout_s
        timer = self._loop.call_at(deadline, self.resume)
        while not is_ready() and self._loop.time() < deadline:
            self._suspended.release()
            self._resumed.acquire()
        timer.cancel()
        return bool(is_ready())


def sleep(seconds: float) -> None:
    threading.current_thread().wait(lambda: False, seconds)


class Lock:
    """A lock for which one Thread waits, and which any other releases to wake it."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._is_locked = False
        self._waiter: Any = None

    def acquire(self, timeout: float = math.inf) -> bool:
        self._waiter = threading.current_thread()
        was_free = self._waiter.wait(lambda: not self._is_locked, max(timeout, 1e-6))
        self._is_locked, self._waiter = True, None
        return was_free

    def release(self) -> None:
        self._is_locked = False
        if self._waiter is not None:
            self._loop.call_soon(self._waiter.resume)


class Condition(threading.Condition):
    """For one Thread that waits for a connection of the pool."""

    _wakeup: Lock | None = None

    def wait(self, timeout: float | None = None) -> bool:
        self._wakeup = wakeup = Lock(threading.current_thread().result.get_loop())
        wakeup.acquire()
        self.release()
        was_woken = wakeup.acquire(math.inf if timeout is None else timeout)
        self.acquire()
        return was_woken

    def notify(self, n: int = 1) -> None:
        if self._wakeup is not None:
            self._wakeup.release()


class Socket(asyncio.Protocol):
    """A blocking socket on a Stream."""

    def __init__(self, *kind: int) -> None:
        self._loop: Loop = threading.current_thread().result.get_loop()
        self._stream: Any = None
        self._received = bytearray()
        self._timeout_s = math.inf
        self._waiter: Any = None

    def settimeout(self, timeout_s: float | None) -> None:
        self._timeout_s = math.inf if timeout_s is None else timeout_s

    def gettimeout(self) -> float:
        return self._timeout_s

    def setsockopt(self, *option: int) -> None:
        pass

    def connect(self, target: tuple[str, int]) -> None:
        outcome: list[Stream | None] = []
        self._loop.topology.connect(f"{target[0]}:{target[1]}", lambda stream: (outcome.append(stream), self._wake()))
        self._wait(lambda: outcome)
        self._stream = _accepted(outcome[0])
        self._stream.attach(self)

    def send(self, data: bytes) -> int:
        stream, deadline = self._stream, self._loop.time() + self._timeout_s
        while not stream.room_bytes and self._loop.time() < deadline:
            drain_s = self._loop.topology.up.send_buffer_bytes / self._loop.topology.up.bytes_per_s
            sleep(min(drain_s / 3, deadline - self._loop.time()))  # Linux wakes a writer when a third is free.
        if stream.is_closing():
            raise BrokenPipeError(errno.EPIPE, "Broken pipe")
        if not stream.room_bytes:
            raise TimeoutError if self._timeout_s else BlockingIOError
        taken = data[: stream.room_bytes]
        stream.write(taken)
        return len(taken)

    def sendall(self, data: bytes) -> None:
        deadline = self._loop.time() + self._timeout_s
        while data := data[self.send(data) :]:
            self._timeout_s = deadline - self._loop.time()
            if self._timeout_s <= 0:
                raise TimeoutError

    def recv(self, size_bytes: int, flags: int = 0) -> bytes:
        self._wait(lambda: self._received or self._stream.is_closing())
        data = bytes(self._received[:size_bytes])
        if not flags & socket.MSG_PEEK:
            del self._received[:size_bytes]
        return data

    def close(self) -> None:
        if self._stream is not None:
            self._stream.close()

    def shutdown(self, how: int) -> None:
        self.close()

    def data_received(self, data: bytes) -> None:
        self._received += data
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None:
            self._waiter.resume()

    def _wait(self, is_ready: Callable[[], object]) -> None:
        self._waiter = threading.current_thread()
        was_ready = self._waiter.wait(is_ready, self._timeout_s)
        self._waiter = None
        if not was_ready:
            raise TimeoutError if self._timeout_s else BlockingIOError


@contextmanager
def installed(loop: Loop) -> Iterator[None]:
    """Give both clients the world's time, chance, names, sockets and threads."""

    def resolve(host: str, port: int, timeout_s: float | None = None) -> list[Any]:
        return [(0, 0, 0, "", (host, port))]

    async def resolve_async(host: str, port: int) -> list[Any]:
        return resolve(host, port)

    urandom = loop.world.stream("client").randbytes
    replacements = {
        "aio.connection.resolve_async": resolve_async,
        "aio.lease_keepalive.monotonic": loop.time,
        "process.clock.MACHINE.lease_clock": loop.time,
        "process.clock.MACHINE.monotonic": loop.time,
        "process.fork.new_thread": lambda name, *call, is_brief=False: Thread(loop, partial(*call)),
        "sansio.requests.urandom": urandom,
        "sansio.session.urandom": urandom,
        "threads.connection.monotonic": loop.time,
        "threads.connection.resolve": resolve,
        "threads.connection.socket": SimpleNamespace(**vars(socket) | {"socket": Socket}),
        "threads.connection.threading": SimpleNamespace(**vars(threading) | {"Condition": Condition}),
        "threads.dispatcher.Pool": partial(Pool, clock=loop.time),
        "threads.dispatcher.monotonic": loop.time,
        "threads.dispatcher.sleep": sleep,
        "threads.lease_keepalive._now": loop.time,
        "threads.lease_keepalive.monotonic": loop.time,
        "threads.lease_keepalive.threading": SimpleNamespace(**vars(threading) | {"Lock": partial(Lock, loop)}),
        "threads.watch.Watch._now": loop.time,
        "threads.watch.monotonic": loop.time,
        "threads.watch.sleep": sleep,
    }
    with ExitStack() as stack:
        for name, replacement in replacements.items():
            stack.enter_context(patch(f"raftkv.client.{name}", replacement))
        asyncio._set_running_loop(loop)
        stack.callback(asyncio._set_running_loop, None)
        yield
