"""The dispatcher of the blocking engine for etcd. dispatcher.py has the logic.

It uses no threads besides gRPC's. Those do not exist in a forked child, so calls in a child are refused.
"""

import threading
from time import monotonic
from typing import Any, AsyncGenerator, Iterator

import grpc

from raftkv.client.etcd.dispatcher import BaseEtcdDispatcher
from raftkv.client.etcd.retry import Send
from raftkv.client.etcd.url import EtcdTarget
from raftkv.client.options import Options
from raftkv.client.threads.dispatcher import run
from raftkv.errors import InvalidRequest
from raftkv.wire.commands import Answer, Command


class StreamRequests:
    """The request iterator of a stream. After the first requests it blocks until `end`, which keeps the stream open."""

    def __init__(self, first: list[Any]) -> None:
        self._first = first
        self._ended = threading.Event()

    def __iter__(self) -> Iterator[Any]:
        yield from self._first
        self._ended.wait()

    def end(self) -> None:
        self._ended.set()


class EtcdDispatcher(BaseEtcdDispatcher):
    """Runs all calls of one blocking client, from any thread."""

    def __init__(self, target: EtcdTarget, options_: Options) -> None:
        self.lock = threading.Lock()
        self._ended = threading.Event()
        self._is_inherited = False
        """Whether this is a forked child of a process that had already used the client."""
        super().__init__(target, options_, grpc, monotonic, threading.Lock)

    def call(self, command: Command, kind: int, timeout_s: float | None) -> Answer:
        """Run one call to its end. Raises RaftKVError."""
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
        if self._is_inherited:
            raise InvalidRequest(
                "this client belongs to the parent process, and gRPC's threads are not in a forked child: "
                "make a client in this process"
            )

    def close(self) -> None:
        """Close all channels.

        Calls of other threads end with ClientClosed. A second call does nothing, nor does one in a forked child.
        """
        if self._closed or self._is_inherited:
            return
        run(self._end_session())
        self._closed = True
        self._ended.set()
        with self.lock:
            channels = list(self._channels.values())
            self._channels.clear()
        for channel in channels:
            channel.close()

    def channel(self, address: str) -> Any:
        """Return the channel to this address. Raises ClientClosed, or InvalidRequest in a forked child."""
        self._check_process()
        with self.lock:
            self.check_open()
            return super().channel(address)

    async def _send(self, step: Send) -> Any:
        try:
            return list(self._start(step)) if step.rpc.streams else self._start(step)
        except ValueError:
            self.check_open()  # gRPC raises ValueError for a closed channel
            raise

    async def _watch(self, address: str, requests: list[Any], timeout_s: float) -> AsyncGenerator[Any, None]:
        kept_open = StreamRequests(requests)
        stream = self.stream(address, iter(kept_open), timeout_s)
        try:
            for response in stream:
                yield response
        finally:
            kept_open.end()
            stream.cancel()

    async def _pause(self, seconds: float) -> None:
        self._ended.wait(seconds)

    async def _acquire(self, lock: Any, timeout_s: float) -> bool:
        return bool(lock.acquire(timeout=min(timeout_s, threading.TIMEOUT_MAX)))
