"""A gRPC stream of the blocking client, run by threads of its own.

gRPC has no timeout for a single response. Nor does its code for streams survive an exception from a signal handler,
such as KeyboardInterrupt: a lock stays held, or the thread that polls the channel is never started, and then all
streams of the channel hang. So the caller's thread only uses queues, whose operations cannot be interrupted halfway.

The threads stay at most one response ahead of the caller, so gRPC's flow control slows etcd down for a slow consumer.
"""

import queue
import threading
from typing import Any, Callable, Iterator

from raftkv.client.process import fork


class Stream:
    """`start` begins the call and returns it. The caller must call `end`."""

    def __init__(self, start: Callable[[], Any]) -> None:
        self._responses: queue.SimpleQueue[Any] = queue.SimpleQueue()  # the last item is None or an exception
        self._room: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._ended: queue.SimpleQueue[None] = queue.SimpleQueue()
        fork.new_thread("raftkv-stream", self._run, start).start()

    @classmethod
    def kept_open(cls, start: Callable[[Iterator[Any]], Any], first_requests: list[Any]) -> "Stream":
        """A stream that stays open after its first requests. `start` gets the iterator of the requests."""
        is_over = threading.Event()

        def requests() -> Iterator[Any]:
            yield from first_requests
            is_over.wait()

        def start_call() -> Any:
            call = start(requests())
            call.add_done_callback(lambda _: is_over.set())
            return call

        return cls(start_call)

    def next(self, timeout_s: float | None = None) -> Any:
        """The next response, or None at the end of the stream.

        Raises queue.Empty after the timeout, and the error with which the call has failed or could not begin.
        """
        response = self._responses.get(timeout=None if timeout_s is None else max(timeout_s, 0.0))
        if isinstance(response, Exception):
            raise response
        self._room.put(None)
        return response

    def end(self) -> None:
        """Cancel the call. Any thread may call it, also twice."""
        self._ended.put(None)

    def _run(self, start: Callable[[], Any]) -> None:
        try:
            call = start()
            fork.new_thread("raftkv-watch", self._read, call).start()
        except Exception as error:
            self._responses.put(error)
            return
        self._ended.get()
        call.cancel()
        # The reader may wait for room now, and once more for a response that was on its way.
        self._room.put(None)
        self._room.put(None)

    def _read(self, call: Any) -> None:
        try:
            for response in call:
                self._responses.put(response)
                self._room.get()
            self._responses.put(None)
        except Exception as error:
            self._responses.put(error)
