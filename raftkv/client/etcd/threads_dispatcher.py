"""The calls of the blocking engine for etcd: see dispatcher.py.

It has no threads besides those of gRPC. Those do not exist in a forked child, which is refused.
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
    """The requests of a stream that stays open until `end`."""

    def __init__(self, first: list[Any]) -> None:
        self._first = first
        self._ended = threading.Event()

    def __iter__(self) -> Iterator[Any]:
        yield from self._first
        self._ended.wait()

    def end(self) -> None:
        self._ended.set()


class EtcdDispatcher(BaseEtcdDispatcher):
    """All calls of one blocking client, from any thread."""

    def __init__(self, target: EtcdTarget, options_: Options) -> None:
        self.lock = threading.Lock()
        self._ended = threading.Event()
        self._is_inherited = False
        """Whether this is a forked child of the process that uses it."""
        super().__init__(target, options_, grpc, monotonic, threading.Lock)

    def call(self, command: Command, kind: int, timeout_s: float | None) -> Answer:
        """Run one call to its end. Raises RaftKVError."""
        self._check_process()
        return run(self._call(command, kind, self._timeout_of(timeout_s)))

    def ask(self, address: str, command: Command, timeout_s: float | None, kind: int) -> Answer:
        """Like call, but only to this address."""
        self._check_process()
        return run(self._ask(address, command, timeout_s))

    def on_forked(self) -> None:
        """A client that the parent has not used yet belongs to either of them."""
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
        """Raises ClientClosed, and InvalidRequest in a forked child."""
        self._check_process()
        with self.lock:
            self.check_open()
            return super().channel(address)

    async def _send(self, step: Send) -> Any:
        try:
            return list(self._start(step)) if step.rpc.streams else self._start(step)
        except ValueError:
            self.check_open()  # gRPC raises it for a closed channel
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
