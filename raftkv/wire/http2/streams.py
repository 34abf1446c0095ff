"""One stream of an HTTP/2 connection (RFC 9113, 5), with the state of its flow control."""

from collections import deque
from dataclasses import dataclass
from typing import Any


@dataclass(slots=True, eq=False)
class Stream:
    """A request and its response. The connection's listener may keep its own data in `context`."""

    id: int
    receive_left: int
    context: Any = None
    end_stream_received: bool = False  # the client sends nothing more
    is_done: bool = False  # the response is complete, or the stream was reset
    # The stream's send window is the initial window size plus this value, which sending data can make negative. Only
    # the difference is stored, because the client can change the initial size for all streams at once.
    send_extra: int = 0
    queue: deque[memoryview] | None = None  # data that waits for the window
    queued_bytes: int = 0
    trailers: bytes | None = None  # sent after the queued data
