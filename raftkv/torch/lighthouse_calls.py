"""The gRPC side of a lighthouse: calls of torchft's LighthouseService, with one message each, on plain HTTP/2.

The framing is that of raftkv/wire/http2. A call that waits for a quorum stays open. The client enforces the timeout by
resetting the stream, unless the lighthouse has failed the call just before.
"""

import asyncio
from typing import Any, Final, Protocol

from raftkv.errors import InvalidRequest
from raftkv.wire.http2.connection import Connection
from raftkv.wire.http2.grpc import (
    INVALID_ARGUMENT,
    OK_TRAILERS,
    RESPONSE_HEADERS,
    UNSUPPORTED_MEDIA_TYPE,
    Failure,
    MessageError,
    MessageReader,
    RequestHead,
    prefixed,
    read_head,
    trailers_only,
    unknown_method,
)
from raftkv.wire.http2.streams import Stream

SERVICE: Final = "torchft.LighthouseService"
HEARTBEAT: Final = f"/{SERVICE}/Heartbeat"
QUORUM: Final = f"/{SERVICE}/Quorum"
MESSAGE_BYTES_MAX: Final = 64 * 1024
CALLS_MAX: Final = 1_000  # open at once on one connection; a manager has two


class LighthouseCall:
    """A call with its request. It is answered once; later answers are dropped."""

    def __init__(self, client: "ClientConnection", stream: Stream, head: RequestHead) -> None:
        self.client = client
        self.path = head.path
        self.timeout_s = head.timeout_ms / 1000
        """The time after which the client gives up, or 0 if it never does."""
        self.request = b""
        self.reader = MessageReader(MESSAGE_BYTES_MAX)
        self._stream = stream

    def answer(self, message: bytes = b"") -> None:
        self.client.http2.respond(self._stream, RESPONSE_HEADERS, prefixed(message), OK_TRAILERS)
        self.client.flush()

    def fail(self, failure: Failure) -> None:
        self.client.http2.end(self._stream, trailers_only(failure))
        self.client.flush()


class Listener(Protocol):
    """What a connection reports to its lighthouse."""

    def on_connect(self, client: "ClientConnection") -> None: ...

    def on_disconnect(self, client: "ClientConnection") -> None: ...

    def on_call(self, call: LighthouseCall) -> None:
        """The request of a call is complete. Raises InvalidRequest, which fails the call."""

    def on_cancel(self, call: LighthouseCall) -> None:
        """The client has reset the call."""


class ClientConnection(asyncio.Protocol):
    """One connection of a client."""

    def __init__(self, lighthouse: Listener) -> None:
        self.http2: Connection[RequestHead] = Connection(self, read_head, streams_max=CALLS_MAX)
        self._lighthouse = lighthouse
        self._loop = asyncio.get_running_loop()
        self._transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._lighthouse.on_connect(self)
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self.http2.connection_lost()
        self._lighthouse.on_disconnect(self)

    def data_received(self, data: bytes) -> None:
        self.http2.receive(data, round(self._loop.time() * 1000))
        self.flush()

    def flush(self) -> None:
        """Send the bytes that the HTTP/2 connection has produced."""
        if data := self.http2.data_to_send():
            self._transport.write(data)
        if self.http2.has_failed:
            self._transport.close()

    def close(self) -> None:
        """Close the connection after the buffered bytes are sent."""
        self._transport.close()

    # Callbacks of the HTTP/2 connection.

    def on_request(self, stream: Stream, head: RequestHead) -> None:
        if not head.is_grpc:
            self.http2.end(stream, UNSUPPORTED_MEDIA_TYPE)
        elif failure := head.refusal:
            self.http2.end(stream, trailers_only(failure))
        elif head.path not in (HEARTBEAT, QUORUM):
            self.http2.end(stream, trailers_only(unknown_method(head.path, frozenset([SERVICE]))))
        else:
            stream.context = LighthouseCall(self, stream, head)
            if stream.end_stream_received:
                self.on_data(stream, b"")

    def on_data(self, stream: Stream, data: bytes) -> None:
        call: LighthouseCall | None = stream.context
        if call is None:
            return
        try:
            for message in call.reader.feed(data):
                call.request = message
            if stream.end_stream_received:
                self._lighthouse.on_call(call)
        except MessageError as error:
            call.fail(error.failure)
        except InvalidRequest as error:
            call.fail(Failure(INVALID_ARGUMENT, error.message))

    def on_reset(self, stream: Stream) -> None:
        if stream.context is not None:
            self._lighthouse.on_cancel(stream.context)

    def on_writable(self, stream: Stream) -> None:
        pass  # each answer is handed over in one piece
