"""The server side of one HTTP/2 connection, sans-IO. The caller passes in the received bytes and the time.

The peer is limited in everything that costs work: streams, sizes of frames and header blocks, and the rate of frames
that request nothing (resets, pings, settings, empty frames; CVE-2023-44487 and similar attacks). Over a limit, the
connection is closed with a GOAWAY.
"""

from typing import Any, Callable, Final, Generic, Protocol, TypeVar

from raftkv.common.units import Milliseconds
from raftkv.wire.http2 import frames
from raftkv.wire.http2.flood_guard import EARNED_BY_REQUEST, EARNED_BY_RESPONSE, FloodGuard
from raftkv.wire.http2.flow_control import Sender
from raftkv.wire.http2.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_MAX,
    GOAWAY,
    HAS_PRIORITY,
    HEAD,
    HEAD_BYTES,
    HEADERS,
    PADDED,
    PING,
    PREFACE,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    STREAM_ID_MAX,
    WINDOW_BYTES_MAX,
    WINDOW_UPDATE,
)
from raftkv.wire.http2.headers import TABLE_BYTES_MAX, Field, HeaderDecoder, HeaderError, HeaderListTooLarge
from raftkv.wire.http2.limits import (
    CONNECTION_WINDOW_BYTES,
    HEADER_BLOCK_BYTES_MAX,
    PING_INTERVAL_MS_MIN,
    STREAM_WINDOW_BYTES,
    Http2Error,
)
from raftkv.wire.http2.streams import Stream

Head = TypeVar("Head")


class Listener(Protocol):
    """Receives the requests of a connection. Its methods are called within `receive`."""

    def on_request(self, stream: Stream, head: Any) -> None:
        """A request has begun. If `stream.end_stream_received` is set, it has no body."""
        ...

    def on_data(self, stream: Stream, data: bytes) -> None:
        """A part of the body has arrived. With `stream.end_stream_received` it is the last one, and may be empty."""
        ...

    def on_reset(self, stream: Stream) -> None:
        """The stream was closed before its response, by a client's reset, a protocol violation or a lost connection."""
        ...

    def on_writable(self, stream: Stream) -> None:
        """All queued data of the stream has been sent."""
        ...


class _NoListener:
    """A listener that does nothing. It replaces the real one once the connection is lost."""

    def on_request(self, stream: Stream, head: Any) -> None:
        pass

    def on_data(self, stream: Stream, data: bytes) -> None:
        pass

    def on_reset(self, stream: Stream) -> None:
        pass

    def on_writable(self, stream: Stream) -> None:
        pass


def _interpret_nothing(fields: list[Field]) -> Any:
    raise AssertionError("a connection that is lost receives nothing")


class Connection(Generic[Head]):
    """One connection. `interpret` turns header fields into what `on_request` gets."""

    def __init__(
        self,
        listener: Listener,
        interpret: Callable[[list[Field]], Head],
        *,
        streams_max: int,
        ping_interval_ms_min: Milliseconds = PING_INTERVAL_MS_MIN,
    ) -> None:
        self._listener = listener
        self._decoder = HeaderDecoder(interpret, HEADER_BLOCK_BYTES_MAX)
        self.streams_max = streams_max  # It may be lowered at any time; open streams stay open.
        self.streams: dict[int, Stream] = {}
        self.last_stream_id = 0
        self.is_closing = False  # True once a GOAWAY was sent; new streams are then refused.
        self.has_failed = False
        self.is_suspended = False
        self.settings_received = False  # A client's first frame must be SETTINGS (RFC 9113, 3.4).
        self.sender = Sender(listener.on_writable)
        self._preface_left = PREFACE
        self._incomplete = b""
        self._receive_left = CONNECTION_WINDOW_BYTES
        self._block: tuple[int, int, bytes] | None = None  # stream id, flags and the received part of a header block
        self._flood_guard = FloodGuard(ping_interval_ms_min)
        self._handlers: Final = {
            DATA: self._on_data,
            HEADERS: self._on_headers,
            PRIORITY: self._on_priority,
            RST_STREAM: self._on_rst_stream,
            SETTINGS: self._on_settings,
            PUSH_PROMISE: self._on_push_promise,
            PING: self._on_ping,
            GOAWAY: self._on_goaway,
            WINDOW_UPDATE: self._on_window_update,
            CONTINUATION: self._on_continuation,
        }
        self.sender.send_control(first_frames(streams_max))

    @property
    def now_ms(self) -> Milliseconds:
        """The time that was passed to the latest call of `receive`."""
        return self._flood_guard.now_ms

    def data_to_send(self) -> bytes:
        """The bytes to write to the socket now."""
        return self.sender.data_to_send()

    def receive(self, data: bytes, now_ms: Milliseconds) -> None:
        """Process received bytes.

        If `has_failed` is set after that, write `data_to_send` once more and close the transport.
        """
        if self.has_failed:
            return
        try:
            if self._preface_left:  # This comes first, because only frames may be buffered.
                data = self._skip_preface(data)
            if self.is_suspended:
                self._incomplete += data
                return
            self._flood_guard.now_ms = now_ms
            self._receive_frames(self._incomplete + data if self._incomplete else data)
        except Http2Error as error:
            self.fail(error.code, str(error))

    def suspend(self) -> None:
        """Buffer all further frames until `resume`. The listener uses this to limit its work per loop iteration."""
        self.is_suspended = True

    def resume(self, now_ms: Milliseconds) -> None:
        """Process the buffered frames, as `receive` does."""
        self.is_suspended = False
        self.receive(b"", now_ms)

    @property
    def waiting_bytes(self) -> int:
        """The buffered bytes: incomplete frames and header blocks, and everything held back by `suspend`."""
        return len(self._incomplete) + (0 if self._block is None else len(self._block[2]))

    def fail(self, code: int, reason: str) -> None:
        """Close the connection, and all its streams, with a GOAWAY."""
        self.has_failed = True
        self._incomplete = b""
        self.sender.send_control(frames.goaway(self.last_stream_id, code, reason.encode()))
        self.connection_lost()

    def connection_lost(self) -> None:
        """Close all streams, because the transport has closed."""
        streams, self.streams = self.streams, {}
        for stream in streams.values():
            stream.is_done = True
            self._listener.on_reset(stream)
        self.sender.discard_all()  # This includes streams whose response is complete but not sent yet.
        # Break the reference cycles, because the server rarely runs Python's garbage collector.
        self._listener = _NoListener()
        self.sender.on_writable = self._listener.on_writable
        self._decoder = HeaderDecoder(_interpret_nothing, HEADER_BLOCK_BYTES_MAX)
        self._handlers.clear()

    def announce_shutdown(self) -> None:
        """Ask the client to open no new streams. Those that are already on their way are served."""
        self.sender.send_control(frames.goaway(STREAM_ID_MAX, frames.NO_ERROR, b"shutting down"))

    def refuse_new(self) -> None:
        """Refuse new streams from now on. The GOAWAY tells the client which ones it can safely retry elsewhere."""
        if not (self.is_closing or self.has_failed):
            self.is_closing = True
            self.sender.send_control(frames.goaway(self.last_stream_id, frames.NO_ERROR, b"shutting down"))

    # Methods that send a response. They do nothing if the stream is already closed.

    def respond(self, stream: Stream, headers: bytes, data: bytes, trailers: bytes) -> None:
        """Send a whole response: headers, one message, trailers."""
        if stream.is_done:
            return
        self._flood_guard.earned += EARNED_BY_RESPONSE + (len(data) >> 10)
        self.sender.send_response(stream, headers, data, trailers)
        self._close(stream)

    def send_headers(self, stream: Stream, block: bytes) -> None:
        if stream.is_done:
            return
        self.sender.send_headers(stream, block, END_HEADERS)

    def send_data(self, stream: Stream, data: bytes) -> None:
        if stream.is_done:
            return
        self._flood_guard.earned += EARNED_BY_RESPONSE + (len(data) >> 10)
        self.sender.send_data(stream, data)

    def end(self, stream: Stream, block: bytes) -> None:
        """End the stream with trailers, or with a header block as the whole response."""
        if stream.is_done:
            return
        self.sender.end(stream, block)
        self._close(stream)

    def reset(self, stream: Stream, code: int) -> None:
        """Close a stream without a response."""
        if not stream.is_done:
            stream.is_done = True
            self.sender.discard(stream)
            self.streams.pop(stream.id, None)
            self.sender.send_control(frames.rst_stream(stream.id, code))

    def _close(self, stream: Stream) -> None:
        stream.is_done = True
        if self.streams.pop(stream.id, None) is not None and not stream.end_stream_received:
            self.sender.send_after(stream, frames.rst_stream(stream.id, frames.NO_ERROR))

    # Methods that process frames from the client.

    def _skip_preface(self, data: bytes) -> bytes:
        expected = self._preface_left[: len(data)]
        if not data.startswith(expected):
            raise Http2Error(frames.PROTOCOL_ERROR, "invalid connection preface")
        self._preface_left = self._preface_left[len(expected) :]
        return data[len(expected) :]

    def _receive_frames(self, data: bytes) -> None:
        position, end = 0, len(data)
        unpack_head, handlers = HEAD.unpack_from, self._handlers
        if not self.settings_received and end > 3:
            if data[3] != SETTINGS:
                raise Http2Error(frames.PROTOCOL_ERROR, "the first frame must be SETTINGS")
            self.settings_received = end >= HEAD_BYTES
        while end - position >= HEAD_BYTES:
            high, low, kind, flags, stream_id = unpack_head(data, position)
            size = high << 8 | low
            if size > FRAME_BYTES_MAX:
                raise Http2Error(frames.FRAME_SIZE_ERROR, f"a frame of {size} bytes")
            payload_at = position + HEAD_BYTES
            if end - payload_at < size:
                break
            position = payload_at + size
            if self._block is not None and kind != CONTINUATION:
                raise Http2Error(frames.PROTOCOL_ERROR, "a header block is interrupted by another frame")
            handler = handlers.get(kind)
            if handler is None:
                self._flood_guard.spend_idle(1)
            else:
                handler(flags, stream_id & 0x7FFFFFFF, data[payload_at:position])
            if self.has_failed:
                return
            if self.is_suspended:
                break
        self._incomplete = data[position:]

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        size = len(payload)
        self._receive_left -= size
        if self._receive_left < 0:
            raise Http2Error(frames.FLOW_CONTROL_ERROR, "more data than the connection window")
        if self._receive_left < CONNECTION_WINDOW_BYTES // 2:
            self.sender.send_control(frames.window_update(0, CONNECTION_WINDOW_BYTES - self._receive_left))
            self._receive_left = CONNECTION_WINDOW_BYTES
        stream = self.streams.get(stream_id)
        if stream is None:
            self._on_closed_stream(stream_id)
            return
        if stream.end_stream_received:
            self._break_stream(stream, frames.STREAM_CLOSED)
            return
        stream.receive_left -= size
        if stream.receive_left < 0:
            self._break_stream(stream, frames.FLOW_CONTROL_ERROR)
            return
        if flags & PADDED:
            payload = unpadded(payload)
        if flags & END_STREAM:
            stream.end_stream_received = True
        elif stream.receive_left < STREAM_WINDOW_BYTES // 2:
            self.sender.send_control(frames.window_update(stream_id, STREAM_WINDOW_BYTES - stream.receive_left))
            stream.receive_left = STREAM_WINDOW_BYTES
        elif not payload:
            self._flood_guard.spend_idle(1)
            return
        self._listener.on_data(stream, payload)

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if flags & PADDED:
            payload = unpadded(payload)
        if flags & HAS_PRIORITY:
            if len(payload) < 5:
                raise Http2Error(frames.FRAME_SIZE_ERROR, "a HEADERS frame too short for its priority")
            payload = payload[5:]
        if not stream_id & 1:
            raise Http2Error(frames.PROTOCOL_ERROR, "a client must use odd stream ids")
        if flags & END_HEADERS:
            self._on_block(stream_id, flags, payload)
        else:
            self._block = (stream_id, flags, payload)

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        if self._block is None or self._block[0] != stream_id:
            raise Http2Error(frames.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
        if len(payload) < 1024:
            # Small frames count against the rate limit, so that a peer cannot send a header block in countless pieces.
            self._flood_guard.spend_idle(1)
        block = self._block[2] + payload
        if len(block) > HEADER_BLOCK_BYTES_MAX:
            raise Http2Error(frames.ENHANCE_YOUR_CALM, "the header block is too large")
        first_flags = self._block[1]
        self._block = None if flags & END_HEADERS else (stream_id, first_flags, block)
        if self._block is None:
            self._on_block(stream_id, first_flags, block)

    def _on_block(self, stream_id: int, flags: int, block: bytes) -> None:
        try:
            head = self._decoder.decode(block)
        except HeaderListTooLarge as too_large:
            raise Http2Error(frames.ENHANCE_YOUR_CALM, str(too_large)) from too_large
        except HeaderError as error:
            raise Http2Error(frames.COMPRESSION_ERROR, str(error)) from error
        if stream_id <= self.last_stream_id:
            self._on_trailers(stream_id, flags)
            return
        self.last_stream_id = stream_id
        if self.is_closing or len(self.streams) >= self.streams_max:
            self._flood_guard.spend_reset()
            self.sender.send_control(frames.rst_stream(stream_id, frames.REFUSED_STREAM))
            return
        self._flood_guard.earned += EARNED_BY_REQUEST
        stream = Stream(stream_id, STREAM_WINDOW_BYTES)
        self.streams[stream_id] = stream
        stream.end_stream_received = bool(flags & END_STREAM)
        self._listener.on_request(stream, head)

    def _on_trailers(self, stream_id: int, flags: int) -> None:
        stream = self.streams.get(stream_id)
        if stream is None:
            self._flood_guard.spend_frame()  # The stream was closed before its trailers arrived.
            return
        if stream.end_stream_received or not flags & END_STREAM:
            self._break_stream(stream, frames.PROTOCOL_ERROR)
            return
        stream.end_stream_received = True
        self._listener.on_data(stream, b"")

    def _on_closed_stream(self, stream_id: int) -> None:
        """Ignore a frame that was sent before the client knew that the stream was closed.

        Raises Http2Error if the stream never existed.
        """
        if not stream_id or stream_id > self.last_stream_id:
            raise Http2Error(frames.PROTOCOL_ERROR, f"stream {stream_id} was never opened")

    def _break_stream(self, stream: Stream, code: int) -> None:
        self._flood_guard.spend_reset()
        if stream.is_done:  # The response is complete, but still waits for the flow-control window.
            self.sender.discard(stream)
            self.sender.send_control(frames.rst_stream(stream.id, code))
            return
        self.reset(stream, code)
        self._listener.on_reset(stream)

    def _on_rst_stream(self, flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise Http2Error(frames.FRAME_SIZE_ERROR, "RST_STREAM must have four bytes")
        stream = self.streams.pop(stream_id, None)
        if stream is None:
            self._on_closed_stream(stream_id)
            if (queued_stream := self.sender.queued_stream(stream_id)) is not None:
                self.sender.discard(queued_stream)
            return
        self._flood_guard.spend_reset()
        stream.is_done = stream.end_stream_received = True
        self.sender.discard(stream)
        self._listener.on_reset(stream)

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise Http2Error(frames.PROTOCOL_ERROR, "SETTINGS must be on stream 0")
        if len(payload) % 6 or (flags & ACK and payload):
            raise Http2Error(frames.FRAME_SIZE_ERROR, "invalid length of SETTINGS")
        if flags & ACK:
            self._flood_guard.spend_idle(1)
            return
        # SETTINGS can change the initial window size, which loops over all streams with queued data. So the more such
        # streams there are, the more this frame counts against the rate limit.
        self._flood_guard.spend_idle(1 + self.sender.queued_streams // 32)
        # The ACK must precede the data that a larger window releases.
        self.sender.send_control(frames.frame(SETTINGS, ACK, 0))
        window_bytes = None
        for number, value in frames.read_settings(payload):
            if number == frames.INITIAL_WINDOW_SIZE:
                if value > WINDOW_BYTES_MAX:
                    raise Http2Error(frames.FLOW_CONTROL_ERROR, "the initial window is too large")
                # Only the last value is applied, after this loop, because each change visits all streams with queued
                # data.
                window_bytes = value
            elif number == frames.MAX_FRAME_SIZE:
                if not FRAME_BYTES_MAX <= value < 2**24:
                    raise Http2Error(frames.PROTOCOL_ERROR, "invalid MAX_FRAME_SIZE")
                self.sender.frame_bytes_max = min(value, 1 << 20)
            elif number == frames.HEADER_TABLE_SIZE and value < TABLE_BYTES_MAX:
                self.sender.close_header_table()
            elif number == frames.ENABLE_PUSH and value > 1:
                raise Http2Error(frames.PROTOCOL_ERROR, "ENABLE_PUSH must be 0 or 1")
        if window_bytes is not None:
            self.sender.change_initial_window(window_bytes)

    def _on_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise Http2Error(frames.PROTOCOL_ERROR, "PING must be on stream 0")
        if len(payload) != 8:
            raise Http2Error(frames.FRAME_SIZE_ERROR, "PING must have eight bytes")
        if flags & ACK:
            return
        self._flood_guard.on_ping(self.sender.sent_count)
        self.sender.send_control(frames.frame(PING, ACK, 0, payload))

    def _on_window_update(self, flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise Http2Error(frames.FRAME_SIZE_ERROR, "WINDOW_UPDATE must have four bytes")
        self._flood_guard.spend_frame()
        increment_bytes = int.from_bytes(payload, "big") & 0x7FFFFFFF
        if not stream_id:
            if not increment_bytes or not self.sender.add_window(increment_bytes):
                raise Http2Error(frames.FLOW_CONTROL_ERROR, "the window update is zero or too large")
            return
        stream = self.streams.get(stream_id) or self.sender.queued_stream(stream_id)
        if stream is None:
            self._on_closed_stream(stream_id)
        elif not increment_bytes or not self.sender.add_stream_window(stream, increment_bytes):
            self._break_stream(stream, frames.FLOW_CONTROL_ERROR)

    def _on_priority(self, flags: int, stream_id: int, payload: bytes) -> None:
        self._flood_guard.spend_frame()

    def _on_push_promise(self, flags: int, stream_id: int, payload: bytes) -> None:
        raise Http2Error(frames.PROTOCOL_ERROR, "a client must not send PUSH_PROMISE")

    def _on_goaway(self, flags: int, stream_id: int, payload: bytes) -> None:
        # A client's GOAWAY needs no action: it opens no further streams, and the open ones continue.
        self._flood_guard.spend_idle(1)


def first_frames(streams_max: int) -> bytes:
    """The first frames of a server: its settings, and a larger window for the connection."""
    settings = {
        frames.MAX_CONCURRENT_STREAMS: streams_max,
        frames.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
        frames.MAX_HEADER_LIST_SIZE: HEADER_BLOCK_BYTES_MAX,
    }
    return frames.settings(settings) + frames.window_update(0, CONNECTION_WINDOW_BYTES - frames.WINDOW_BYTES_DEFAULT)


def unpadded(payload: bytes) -> bytes:
    """The payload of a padded frame, without the padding. Raises Http2Error."""
    padding = payload[0] if payload else 0
    if not payload or padding >= len(payload):
        raise Http2Error(frames.PROTOCOL_ERROR, "more padding than payload")
    return payload[1 : len(payload) - padding]
