"""Watches of the blocking client on etcd. Each has a stream of its own."""

import threading
from queue import Empty
from time import monotonic
from typing import Callable

import grpc

from raftkv.client.etcd.answers import watch_answer, watch_request
from raftkv.client.etcd.retry import WatchRetry
from raftkv.client.etcd.rpcs import log_in
from raftkv.client.etcd.threads_dispatcher import EtcdDispatcher
from raftkv.client.etcd.threads_stream import Stream
from raftkv.client.sansio.watch_state import WatchState
from raftkv.client.threads.dispatcher import run
from raftkv.client.threads.watch import Watch
from raftkv.errors import ClientClosed, RaftKVError, Unreachable


class EtcdWatch(Watch):
    """A watch on etcd. When its stream is closed, it opens another one at the next member."""

    def __init__(
        self,
        dispatcher: EtcdDispatcher,
        state: WatchState,
        timeout_s: float,
        reconnect_timeout_s: float | None,
        on_closed: "Callable[[EtcdWatch], None]",
    ) -> None:
        super().__init__(state, timeout_s, reconnect_timeout_s, on_closed)
        self._dispatcher = dispatcher
        self._stream: Stream | None = None
        self._answer_by = 0.0
        """The deadline for the first response of the stream, or 0 once it has arrived."""
        self._address = ""
        self._retry = WatchRetry(dispatcher.rotation)
        self._ended = threading.Event()

    def _release(self) -> None:
        self._ended.set()
        self._end_stream()

    def _step(self, timeout_s: float) -> None:
        try:
            if (stream := self._stream) is not None:
                self._read(stream, timeout_s)
            elif self._closed is None:
                self._open()
        except ClientClosed:
            raise
        except (grpc.RpcError, RaftKVError) as cause:
            self._on_failed(cause)

    def _open(self) -> None:
        dispatcher = self._dispatcher
        self._address = dispatcher.rotation.current
        if dispatcher.rotation.needs_login:
            run(dispatcher.run(log_in(), dispatcher.timeout_s))
        self._answer_by = monotonic() + dispatcher.options.attempt_timeout_s
        self._stream = dispatcher.open_watch(self._address, [watch_request(self._state.command())])
        if self._closed is not None:  # the watch was closed while the stream was being opened
            self._end_stream()

    def _read(self, stream: Stream, timeout_s: float) -> None:
        """Read one response, if it comes in time. Raises grpc.RpcError, or the error that closes the watch."""
        try:
            response = stream.next(min(timeout_s, self._dispatcher.options.attempt_timeout_s))
        except Empty:
            if 0 < self._answer_by < monotonic():
                raise Unreachable("no answer in time") from None
            return
        if response is None:
            raise Unreachable("the watch was ended by the member")
        self._batches.extend(self._state.receive(watch_answer(response)))
        self._answer_by = self._lost_at = 0.0
        self._retry.on_served()

    def _end_stream(self) -> None:
        with self._lock:
            stream, self._stream = self._stream, None
        if stream is not None:
            stream.end()

    def _on_failed(self, cause: Exception) -> None:
        self._end_stream()
        if self._closed is not None:
            return
        self._lost_at = self._lost_at or monotonic()
        error, pause_s = self._retry.on_failed(self._address, cause)
        if pause_s is None:
            self._end(error, quietly=False)
        elif not self._end_if_too_late(error):
            self._ended.wait(pause_s)
