"""Output of an HTTP/2 connection within the windows and frame sizes of the peer (RFC 9113, 6.9).

Data that does not fit is queued per stream.
"""

from collections import OrderedDict, deque
from typing import Callable, Final

from raftkv.wire.http2.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_MAX,
    HEAD,
    HEADERS,
    WINDOW_BYTES_DEFAULT,
    WINDOW_BYTES_MAX,
    frame,
)
from raftkv.wire.http2.headers import NO_TABLE
from raftkv.wire.http2.streams import Stream

_pack_head = HEAD.pack
_LAST: Final = END_HEADERS | END_STREAM


class Sender:
    """Holds a connection's frames that are ready to be written, and the data of streams that wait for a window."""

    def __init__(self, on_writable: Callable[[Stream], None]) -> None:
        self.on_writable = on_writable
        self._ready: list[bytes] = []
        self._window_left = WINDOW_BYTES_DEFAULT  # The remaining bytes of the connection's window.
        self._queued: dict[int, Stream] = {}
        # The queued streams whose own window is open, and that wait only for the connection's window. They are kept
        # separately, so that a window update of one byte does not visit all streams.
        self._waiting: OrderedDict[int, Stream] = OrderedDict()
        self._frames_after: dict[int, bytes] = {}
        self.queued_bytes = 0
        self.sent_count = 0  # grows whenever headers or data are sent
        self.frame_bytes_max = FRAME_BYTES_MAX
        self.initial_window_bytes = WINDOW_BYTES_DEFAULT
        self._may_use_table = True
        self._next_block_prefix = b""

    def data_to_send(self) -> bytes:
        """Remove the frames that are ready to be written, and return them as one byte string."""
        ready, self._ready = self._ready, []
        return ready[0] if len(ready) == 1 else b"".join(ready)

    def send_control(self, encoded: bytes) -> None:
        """Send frames that are not subject to flow control."""
        self._ready.append(encoded)

    def send_response(self, stream: Stream, headers: bytes, data: bytes, trailers: bytes) -> None:
        """Send a whole response; usually it fits into the window."""
        size = len(data)
        if (
            size <= self.frame_bytes_max
            and size <= self._window_left
            and size <= stream.send_extra + self.initial_window_bytes
            and not self._next_block_prefix
        ):
            self._window_left -= size
            self.sent_count += 1
            stream_id = stream.id
            self._ready += (
                _pack_head(0, len(headers), HEADERS, END_HEADERS, stream_id),
                headers,
                _pack_head(size >> 8, size & 0xFF, DATA, 0, stream_id),
                data,
                _pack_head(0, len(trailers), HEADERS, _LAST, stream_id),
                trailers,
            )
            return
        self.send_headers(stream, headers, END_HEADERS)
        self.send_data(stream, data)
        self.end(stream, trailers)

    def send_headers(self, stream: Stream, block: bytes, flags: int) -> None:
        """Send a header block, which fits into one frame."""
        assert len(block) <= FRAME_BYTES_MAX, "a response has few headers"
        if self._next_block_prefix:
            block, self._next_block_prefix = self._next_block_prefix + block, b""
        self.sent_count += 1
        self._ready.append(frame(HEADERS, flags, stream.id, block))

    def close_header_table(self) -> None:
        """Start the next header block with a table size update, because the peer has reduced its header table.

        RFC 9113, 4.3.1 requires this. The size is set to 0, because responses do not use the table. A later reduction
        then needs no further update.
        """
        if self._may_use_table:
            self._may_use_table = False
            self._next_block_prefix = NO_TABLE

    def send_data(self, stream: Stream, data: bytes) -> None:
        """Send a part of the body, now or when the window allows it."""
        is_queued = stream.id in self._queued
        size = len(data)
        if not is_queued and size <= self._window_left and size <= stream.send_extra + self.initial_window_bytes:
            self._send_frames(stream, memoryview(data))
            return
        if stream.queue is None:
            stream.queue = deque()
        stream.queue.append(memoryview(data))
        stream.queued_bytes += size
        self.queued_bytes += size
        if not is_queued:
            self._queued[stream.id] = stream
            self._drain(stream)

    def end(self, stream: Stream, block: bytes) -> None:
        """Send the last header block of a stream, after its queued data."""
        if stream.id in self._queued:
            stream.trailers = block
        else:
            self.send_headers(stream, block, _LAST)

    def send_after(self, stream: Stream, encoded: bytes) -> None:
        """Send a frame once the stream's queued data and trailers have been sent."""
        if stream.id in self._queued:
            self._frames_after[stream.id] = encoded
        else:
            self._ready.append(encoded)

    def discard(self, stream: Stream) -> None:
        """The stream was reset: drop its queued data."""
        if self._queued.pop(stream.id, None) is not None:
            self._waiting.pop(stream.id, None)
            self.queued_bytes -= stream.queued_bytes
            stream.queue = None
            stream.queued_bytes = 0
            self._frames_after.pop(stream.id, None)

    def discard_all(self) -> None:
        """Drop all queued data when the connection closes.

        The connection's objects form reference cycles, so the memory would otherwise wait for the garbage collector.
        """
        for stream in list(self._queued.values()):
            self.discard(stream)

    @property
    def queued_streams(self) -> int:
        """The number of streams with queued data."""
        return len(self._queued)

    def queued_stream(self, stream_id: int) -> Stream | None:
        """The stream with this id if it still has unsent data, even after its response has finished; otherwise None."""
        return self._queued.get(stream_id)

    def change_initial_window(self, size_bytes: int) -> None:
        """Apply the peer's new initial window size, also to open streams (RFC 9113, 6.9.2).

        This loops over all streams with queued data.
        """
        self.initial_window_bytes = size_bytes
        for stream in self._queued.values():
            if stream.send_extra + size_bytes > 0:
                self._waiting[stream.id] = stream
        self._drain_waiting()

    def add_window(self, increment_bytes: int) -> bool:
        """Enlarge the window of the connection. Returns False if it exceeds the maximum."""
        self._window_left += increment_bytes
        if self._window_left > WINDOW_BYTES_MAX:
            return False
        self._drain_waiting()
        return True

    def add_stream_window(self, stream: Stream, increment_bytes: int) -> bool:
        """Enlarge the window of one stream. Returns False if it exceeds the maximum."""
        stream.send_extra += increment_bytes
        if stream.send_extra + self.initial_window_bytes > WINDOW_BYTES_MAX:
            return False
        if stream.id in self._queued:
            self._drain(stream)
        return True

    def _drain_waiting(self) -> None:
        waiting = self._waiting
        while waiting and self._window_left > 0:
            # Each call sends something or removes the stream, so the loop terminates.
            self._drain(next(iter(waiting.values())))

    def _drain(self, stream: Stream) -> None:
        """Send as much queued data of the stream as the windows allow."""
        queue = stream.queue
        assert queue is not None, "a queued stream has a queue"
        while queue:
            data = queue[0]
            room = min(self._window_left, stream.send_extra + self.initial_window_bytes)
            if len(data) <= room:
                queue.popleft()
            elif room > 0:
                queue[0] = data[room:]
                data = data[:room]
            else:
                self._wait_for_window(stream)
                return
            stream.queued_bytes -= len(data)
            self.queued_bytes -= len(data)
            self._send_frames(stream, data)
        del self._queued[stream.id]
        self._waiting.pop(stream.id, None)
        if stream.trailers is not None:
            self.send_headers(stream, stream.trailers, _LAST)
            if (last := self._frames_after.pop(stream.id, None)) is not None:
                self._ready.append(last)
        elif not stream.is_done:
            self.on_writable(stream)

    def _wait_for_window(self, stream: Stream) -> None:
        """Move the stream to the end of the queue for the connection's window, unless its own window is exhausted."""
        if stream.send_extra + self.initial_window_bytes > 0:
            self._waiting[stream.id] = stream
            self._waiting.move_to_end(stream.id)
        else:
            self._waiting.pop(stream.id, None)

    def _send_frames(self, stream: Stream, data: memoryview) -> None:
        size = len(data)
        self.sent_count += 1
        self._window_left -= size
        stream.send_extra -= size
        step = self.frame_bytes_max
        if size <= step:
            self._ready.append(frame(DATA, 0, stream.id, data))
            return
        for position in range(0, size, step):
            self._ready.append(frame(DATA, 0, stream.id, data[position : position + step]))
