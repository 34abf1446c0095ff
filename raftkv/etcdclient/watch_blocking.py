"""Watches of the blocking client on etcd. Each has its own stream, which the iterating thread reads. gRPC holds etcd back when it is slow."""

import threading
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
        self._stream: Any = None
        self._requests: StreamRequests | None = None
        self._address = ""
        self._timer: threading.Timer | None = None
        self._failures = 0
        self._has_new_login = False
        self._ended = threading.Event()

    def _release(self) -> None:
        self._ended.set()
        self._hang_up()

    def _read_until(self, done: Callable[[], bool]) -> None:
        while not done():
            if self._closed is not None:
                raise self._closed
            try:
                if self._stream is None:
                    self._open()
                else:
                    self._read()
            except grpc.RpcError as error:
                self._on_failed(classify(*status_of(error)))
            except ClientClosed:
                raise
            except RaftKVError as error:
                passes = is_transient(error, None)
                self._on_failed(Failure(error, Outcome.TRANSIENT if passes else Outcome.FINAL))

    def _open(self) -> None:
        dispatcher = self._dispatcher
        self._address = dispatcher.rotation.current
        if dispatcher.rotation.needs_login:
            run(dispatcher.run(log_in(), dispatcher.timeout_s))
        requests = StreamRequests([watch_request(self._state.command())])
        stream = dispatcher.stream(self._address, iter(requests))
        self._timer = threading.Timer(dispatcher.options.attempt_timeout_s, stream.cancel)
        self._timer.daemon = True
        self._timer.start()
        with self._lock:
            self._requests, self._stream = requests, stream
        if self._closed is not None:
            self._hang_up()

    def _read(self) -> None:
        """Read one response. Raises grpc.RpcError, or the error that ends the watch."""
        stream = self._stream
        try:
            response = None if stream is None else next(stream)
        except StopIteration:
            raise Unreachable("the watch was ended by the member") from None
        if response is None:
            return
        self._stop_timer()
        self._batches.extend(self._state.receive(watch_answer(response)))
        self._lost_at = 0.0
        self._failures = 0
        self._has_new_login = False

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _hang_up(self) -> None:
        self._stop_timer()
        with self._lock:
            stream, requests = self._stream, self._requests
            self._stream = self._requests = None
        if requests is not None:
            requests.end()
        if stream is not None:
            stream.cancel()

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
