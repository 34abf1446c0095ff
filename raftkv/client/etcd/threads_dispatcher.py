"""The dispatcher of the blocking engine for etcd. dispatcher.py has the logic.

gRPC's threads do not exist in a forked child, so calls in a child are refused.
"""

import threading
from time import monotonic
from typing import Any, AsyncGenerator, Callable, Final

import grpc

from raftkv.client.etcd.dispatcher import BaseEtcdDispatcher
from raftkv.client.etcd.retry import Send
from raftkv.client.etcd.threads_stream import Stream
from raftkv.client.etcd.url import EtcdTarget
from raftkv.client.options import Options
from raftkv.client.process import fork
from raftkv.client.threads.dispatcher import run
from raftkv.errors import InvalidRequest
from raftkv.wire.commands import Answer, Command

CLOSE_WAIT_S: Final = 1.0


class EtcdDispatcher(BaseEtcdDispatcher):
    """Runs all calls of one blocking client, from any thread."""

    def __init__(self, target: EtcdTarget, options_: Options) -> None:
        self.lock = threading.Lock()
        self._ended = threading.Event()
        self._is_inherited = False
        """Whether this is a forked child of a process that had already used the client."""
        super().__init__(target, options_, grpc, monotonic, threading.Lock)

    def call(self, command: Command, kind: int, timeout_s: float | None) -> Answer:
        """Run one call to completion. Raises RaftKVError."""
        self._check_process()
        return run(self._call(command, kind, self._timeout_of(timeout_s)))

    def ask(self, address: str, command: Command, timeout_s: float | None, kind: int) -> Answer:
        """Like `call`, but send it only to this address."""
        self._check_process()
        return run(self._ask(address, command, timeout_s))

    def on_forked(self) -> None:
        """In a forked child: refuse all calls, unless the parent had not used the client yet."""
        self._is_inherited = self._is_inherited or bool(self._channels)
        self.lock = threading.Lock()  # a thread of the parent may have held it

    def _check_process(self) -> None:
        """Raise InvalidRequest in a forked child, where gRPC would hang."""
        fork.notice()
        if self._is_inherited:
            raise InvalidRequest(
                "this client belongs to the parent process, and gRPC's threads are not in a forked child: "
                "make a client in this process"
            )

    def close(self) -> None:
        """Close all channels.

        Calls of other threads fail with ClientClosed. A second call does nothing, nor does one in a forked child.
        """
        fork.notice()
        if self._closed or self._is_inherited:
            return
        run(self._end_session())
        self._closed = True
        self._ended.set()
        with self.lock:
            channels = list(self._channels.values())
            self._channels.clear()
        for channel in channels:
            _close(channel)

    def channel(self, address: str) -> Any:
        """Return the channel to this address. Raises ClientClosed, or InvalidRequest in a forked child."""
        self._check_process()
        with self.lock:
            self.check_open()
            return super().channel(address)

    def open_watch(self, address: str, requests: list[Any], timeout_s: float | None = None) -> Stream:
        """Open a Watch stream with these requests."""
        return Stream.kept_open(lambda kept: self._unless_closed(self.stream, address, kept, timeout_s), requests)

    def _unless_closed(self, start: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return start(*arguments)
        except ValueError:
            self.check_open()  # gRPC raises ValueError for a closed channel
            raise

    async def _send(self, step: Send) -> Any:
        if not step.rpc.streams:
            return self._unless_closed(self._start, step)
        stream = Stream(lambda: self._unless_closed(self._start, step))
        try:
            return list(iter(stream.next, None))
        finally:
            stream.end()

    async def _watch(self, address: str, requests: list[Any], timeout_s: float) -> AsyncGenerator[Any]:
        stream = self.open_watch(address, requests, timeout_s)
        try:
            for response in iter(stream.next, None):
                yield response
        finally:
            stream.end()

    async def _pause(self, seconds: float) -> None:
        self._ended.wait(seconds)

    async def _acquire(self, lock: Any, timeout_s: float) -> bool:
        return bool(lock.acquire(timeout=min(timeout_s, threading.TIMEOUT_MAX)))


def _close(channel: Any) -> None:
    """Cancel the calls of a channel, and wait a short time for them to finish.

    gRPC itself waits without a limit, and a call that a signal handler has interrupted at its beginning never finishes.
    """
    closing = fork.new_thread("raftkv-close", channel.close, is_brief=True)
    try:
        closing.start()
    except RuntimeError:  # the interpreter is exiting, or there are too many threads
        channel.close()
    else:
        closing.join(CLOSE_WAIT_S)
