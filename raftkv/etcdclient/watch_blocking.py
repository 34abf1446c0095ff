"""Watches of the blocking client on etcd. Each has its own stream, and a thread that reads it, because gRPC has no time limit for one response.

That thread is at most one response ahead of the consumer, so gRPC holds etcd back when the consumer is slow.
"""

import threading
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any, Callable

import grpc

from raftkv.client.client_blocking import run
from raftkv.client.requests import draw
from raftkv.client.watch_blocking import Watch
from raftkv.client.watch_state import WatchState, is_transient
from raftkv.errors import ClientClosed, RaftKVError, Unreachable
from raftkv.etcdclient.answers import watch_answer, watch_request
from raftkv.etcdclient.channel import status_of
from raftkv.etcdclient.dispatch_blocking import BlockingEtcdDispatcher, StreamRequests
from raftkv.etcdclient.retry import Failure, Outcome, classify, with_login
from raftkv.etcdclient.rpcs import log_in


class _Stream:
    """The stream of one watch at one member."""

    def __init__(self, dispatcher: BlockingEtcdDispatcher, address: str, request: Any) -> None:
        self.responses: SimpleQueue[Any] = SimpleQueue()
        """The last one is an exception."""
        self.room = threading.Semaphore(0)
        self.answer_by = monotonic() + dispatcher.options.attempt_timeout_s
        """For the first response; 0: it has arrived."""
        self._requests = StreamRequests([request])
        self._call = dispatcher.stream(address, iter(self._requests))
        threading.Thread(target=self._read, name="raftkv-watch", daemon=True).start()

    def end(self) -> None:
        self._requests.end()
        self._call.cancel()
        self.room.release()

    def _read(self) -> None:
        try:
            for response in self._call:
                self.responses.put(response)
                self.room.acquire()
            self.responses.put(Unreachable("the watch was ended by the member"))
        except grpc.RpcError as error:
            self.responses.put(error)


class EtcdWatch(Watch):
    """A watch on etcd. When its stream ends, it opens another one at the next member."""

    def __init__(
        self,
        dispatcher: BlockingEtcdDispatcher,
        state: WatchState,
        timeout_s: float,
        reconnect_timeout_s: float | None,
        on_closed: "Callable[[EtcdWatch], None]",
    ) -> None:
        super().__init__(state, timeout_s, reconnect_timeout_s, on_closed)
        self._dispatcher = dispatcher
        self._stream: _Stream | None = None
        self._address = ""
        self._failures = 0
        self._has_new_login = False
        self._ended = threading.Event()

    def _release(self) -> None:
        self._ended.set()
        self._hang_up()

    def _step(self, timeout_s: float) -> None:
        try:
            if (stream := self._stream) is not None:
                self._read(stream, timeout_s)
            elif self._closed is None:
                self._open()
        except grpc.RpcError as error:
            self._on_failed(classify(*status_of(error)))
        except ClientClosed:
            raise
        except RaftKVError as error:
            self._on_failed(Failure(error, Outcome.TRANSIENT if is_transient(error, None) else Outcome.FINAL))

    def _open(self) -> None:
        dispatcher = self._dispatcher
        self._address = dispatcher.rotation.current
        if dispatcher.rotation.needs_login:
            run(dispatcher.run(log_in(), dispatcher.timeout_s))
        self._stream = _Stream(dispatcher, self._address, watch_request(self._state.command()))
        if self._closed is not None:  # meanwhile
            self._hang_up()

    def _read(self, stream: _Stream, timeout_s: float) -> None:
        """Read one response, if it comes in time. Raises grpc.RpcError, or the error that ends the watch."""
        try:
            response = stream.responses.get(timeout=min(timeout_s, self._dispatcher.options.attempt_timeout_s))
        except Empty:
            if 0 < stream.answer_by < monotonic():
                raise Unreachable("no answer in time") from None
            return
        if isinstance(response, Exception):
            raise response
        stream.room.release()
        self._batches.extend(self._state.receive(watch_answer(response)))
        stream.answer_by = self._lost_at = 0.0
        self._failures = 0
        self._has_new_login = False

    def _hang_up(self) -> None:
        with self._lock:
            stream, self._stream = self._stream, None
        if stream is not None:
            stream.end()

    def _on_failed(self, failure: Failure) -> None:
        self._hang_up()
        if self._closed is not None:
            return
        rotation = self._dispatcher.rotation
        self._lost_at = self._lost_at or monotonic()
        failure = with_login(failure, rotation.login, is_new=self._has_new_login)
        if failure.outcome is Outcome.LOGIN:
            rotation.token, self._has_new_login = "", True
        if failure.outcome is Outcome.FINAL:
            self._end(failure.error, quietly=False)
            return
        if self._end_if_too_late(failure.error):
            return
        rotation.on_failed(self._address)
        self._failures += 1
        self._ended.wait(rotation.pause_s(self._failures, draw()))
