"""Streams of etcd's JSON gateway.

Each response is one line in an HTTP chunk of its own, sent at once; the request body holds any number of JSON objects.

The end of the body only ends the client's messages: a watch continues until the client closes the connection. An error
in the body before the first message fails the call; a later error only closes the client's side of the stream, as in
etcd. The same streams are offered as WebSockets, one message per frame.
"""

import asyncio
from collections import deque
from typing import Any, Final, Mapping

from aiohttp import HttpVersion11, WSMsgType, web
from google.protobuf.message import Message

from raftkv.common.units import Milliseconds
from raftkv.errors import RaftKVError, ShuttingDown
from raftkv.server.protocols.budgets.answers import AnswerHolder
from raftkv.server.protocols.etcd.gateway import http
from raftkv.server.protocols.etcd.handlers import Reply, RpcError, RpcHandler, status_of_exception
from raftkv.server.protocols.etcd.server import EtcdServer, Procedure
from raftkv.server.protocols.etcd.translate.json_in import BadJson, MessageStream
from raftkv.server.protocols.etcd.translate.json_out import write_message
from raftkv.server.protocols.etcd.translate.methods import Method
from raftkv.server.protocols.http.cors import SERVER
from raftkv.server.protocols.http.received_bytes import check_received, expect_body, received_by, release_received
from raftkv.server.replica.reads import LARGE_ANSWER_BYTES
from raftkv.server.transport.addresses import remote_address
from raftkv.wire.etcd.statuses import CALL_CANCELED, DEADLINE_PASSED, UNKNOWN, Status, status_of
from raftkv.wire.identity import Caller

BEARER: Final = "Bearer"
MESSAGES_PER_TURN: Final = 32  # After this many messages of one client, the reader yields to the event loop.
CLOSE_TIMEOUT_S: Final = 1.0
_COPIES: Final = 3  # While a response is sent, it can exist as text, as bytes, and as a chunk in the transport.


class StreamCall(AnswerHolder):
    """An RpcCall whose responses are collected until the HTTP handler sends them."""

    def __init__(
        self,
        server: EtcdServer,
        procedure: Procedure,
        metadata: Mapping[str, str],
        caller: Caller,
        timeout_ms: Milliseconds,
        transport: asyncio.Transport | None,
    ) -> None:
        self.metadata = metadata
        self.caller = caller
        self.timeout_ms = timeout_ms
        self._procedure = procedure
        self._transport = transport
        self._answer_budget = server.answer_budget
        self._counts = server.calls.of(procedure.path)
        self._counts.started += 1
        server.calls.note_request(metadata.get("client-api-version"), is_stream=True)
        self._lines: deque[str] = deque()
        self._queued_bytes = 0
        self.api = server.api
        self._queued_bytes_max = server.api.limits.watch_buffer_bytes_max
        self._changed = asyncio.Event()
        self.status: Status | None = None
        self.has_ended = False
        self.handler: RpcHandler = procedure.open(server, self)

    # The RpcCall interface (handlers.py), which the procedure's handler uses.

    @property
    def takes_messages(self) -> bool:
        return self._queued_bytes <= self._queued_bytes_max

    def reply(self, message: Reply) -> None:
        if self.has_ended:
            return
        if isinstance(message, bytes):
            message = self._procedure.response_type.FromString(message)
        line = f'{{"result":{write_message(message)}}}'
        self._lines.append(line)
        self._queued_bytes += len(line)
        if len(line) > LARGE_ANSWER_BYTES:
            self._answer_budget.hold(self, _COPIES * len(line))
        self._counts.sent += 1
        self._changed.set()

    def end(self, status: Status | None = None) -> None:
        if not self.has_ended:
            self.has_ended = True
            self.status = status
            self._counts.handled[status.number if status is not None else 0] += 1
            self._changed.set()

    # The AnswerHolder interface, which the member's budget for large answers uses.

    @property
    def unread_bytes(self) -> int:
        transport = self._transport
        if transport is None or transport.is_closing():
            return 0
        return (_COPIES - 1) * self._queued_bytes + transport.get_write_buffer_size()

    def end_unread(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    # Called by the HTTP handler.

    def receive(self, message: Message) -> None:
        """Hand one message of the client to the procedure."""
        self._counts.received += 1
        if self.has_ended:
            return
        try:
            self.handler.on_message(message)
        except (RpcError, RaftKVError) as error:
            self.abort(status_of_exception(error))

    def half_close(self) -> None:
        if not self.has_ended:
            self.handler.on_half_close()

    def abort(self, status: Status = CALL_CANCELED) -> None:
        """Cancel the call because the client disconnected or its deadline passed. Does nothing if the call is over."""
        if not self.has_ended:
            self.handler.on_abort()
            self.end(status)

    async def wait(self) -> deque[str]:
        """Wait for the next responses. There are none if the call has finished and all responses were returned.

        Remove each one when sending it. Otherwise an idle stream would keep its last responses in memory.
        """
        while not self._lines and not self.has_ended:
            self._changed.clear()
            await self._changed.wait()
        lines, self._lines = self._lines, deque()
        return lines

    def on_sent(self) -> None:
        """Record that the responses returned by `wait` have been sent to the client."""
        was_writable = self.takes_messages
        self._queued_bytes = sum(map(len, self._lines))
        if not was_writable and self.takes_messages and not self.has_ended:
            self.handler.on_writable()


async def serve(
    server: EtcdServer, procedure: Procedure, request: web.BaseRequest, headers: Mapping[str, str]
) -> web.StreamResponse:
    """Serve a stream over plain HTTP. `headers` are added to the response."""
    metadata, only_message = http.metadata_of(request.headers), None
    try:
        timeout_ms = http.timeout_of(request.headers)
        if not procedure.client_streaming:
            only_message = await http.read_request(request, procedure.request, server.api.limits)
        caller = await http.authenticate_call(server, only_message, metadata, remote_address(request.transport))
        if server.api.is_stopping:
            raise ShuttingDown()
    except http.NOT_STARTED as error:
        return http.refusal_response(error)
    call = StreamCall(server, procedure, metadata, caller, timeout_ms, request.transport)
    reader: asyncio.Task[None] | None = None
    if only_message is not None:
        call.receive(only_message)
        call.half_close()
    else:
        reader = asyncio.ensure_future(_read(request, call, procedure, http.body_bytes_max(server.api.limits)))
    timer = (
        asyncio.get_running_loop().call_later(timeout_ms / 1000, call.abort, DEADLINE_PASSED) if timeout_ms else None
    )
    try:
        return await _write(request, call, headers)
    finally:
        call.abort()
        if timer is not None:
            timer.cancel()
        if reader is not None:
            reader.cancel()


async def _write(request: web.BaseRequest, call: StreamCall, headers: Mapping[str, str]) -> web.StreamResponse:
    response: web.StreamResponse | None = None
    while lines := await call.wait():
        if response is None:
            response = await _start_response(request, {**http.JSON_HEADERS, **headers})
        while lines:  # Some clients parse each HTTP chunk as one message.
            await response.write(f"{lines.popleft()}\n".encode())
        call.on_sent()
    if response is None:
        if call.status is not None:
            return http.error_response(call.status)
        response = await _start_response(request, {"Content-Type": http.JSON_HEADERS["Content-Type"], **headers})
    elif call.status is not None:
        await response.write(f"{http.error_line(call.status)}\n".encode())
    await response.write_eof()
    return response


async def _start_response(request: web.BaseRequest, headers: Mapping[str, str]) -> web.StreamResponse:
    response = web.StreamResponse(headers=headers)
    if request.version >= HttpVersion11:
        response.enable_chunked_encoding()
    await response.prepare(request)
    return response


async def _read(request: web.BaseRequest, call: StreamCall, procedure: Procedure, bytes_max: int) -> None:
    """Read the client's messages from the request body, and pass each to `call` as it arrives."""
    stream, count = MessageStream(bytes_max), 0
    try:
        await expect_body(request)
        while part := await request.content.readany():
            for body in stream.feed(part):
                call.receive(http.decode(body, procedure.request, call.api.limits))
                count += 1
                if count % MESSAGES_PER_TURN == 0:
                    await asyncio.sleep(0)
            if stream.is_empty:
                release_received(request)
        check_received(request)
        if not stream.is_empty:
            raise BadJson("unexpected EOF")
    except BadJson as error:
        if not count:
            call.abort(Status(UNKNOWN, str(error)))
            return
    except RaftKVError as error:
        call.abort(http.refusal_status(error))
        return
    except ConnectionError:
        return  # The client is gone. aiohttp also cancels the request's handler, which cancels the call.
    call.half_close()


async def serve_websocket(
    server: EtcdServer, procedure: Method | Procedure, request: web.BaseRequest
) -> web.StreamResponse:
    """Serve a stream over a WebSocket: each text frame is one message. The token is sent as the second subprotocol."""
    metadata = http.metadata_of(request.headers)
    protocols = request.headers.get("Sec-WebSocket-Protocol", "")
    offered, _, token = protocols.partition(",")
    if offered.strip() == BEARER and token.strip():
        metadata["authorization"] = f"{BEARER} {token.strip()}"
    if isinstance(procedure, Method):
        return http.plain_response(501, "Not Implemented")
    try:
        caller = await http.authenticate_call(server, None, metadata, remote_address(request.transport))
    except (RpcError, RaftKVError) as error:
        return http.error_response(status_of_exception(error))
    socket = web.WebSocketResponse(
        protocols=(BEARER,),
        timeout=CLOSE_TIMEOUT_S,
        max_msg_size=http.body_bytes_max(server.api.limits),
        compress=False,
    )
    socket.headers.update(SERVER)
    await socket.prepare(request)
    call = StreamCall(server, procedure, metadata, caller, 0, request.transport)
    writer = asyncio.ensure_future(_write_frames(socket, call))
    received = received_by(request)
    if received is not None:
        received.on_refused = lambda error: call.abort(http.refusal_status(error))
        if received.refusal is not None:
            received.on_refused(received.refusal)
    try:
        await _read_frames(request, socket, call, procedure)
    finally:
        call.abort()
        await asyncio.wait([writer])
    return socket


async def _read_frames(
    request: web.BaseRequest, socket: web.WebSocketResponse, call: StreamCall, procedure: Procedure
) -> None:
    count = 0
    async for frame in socket:
        release_received(request)
        count += 1
        if count % MESSAGES_PER_TURN == 0:
            await asyncio.sleep(0)
        data: Any = frame.data
        if frame.type not in (WSMsgType.TEXT, WSMsgType.BINARY):
            continue
        try:
            message = http.decode(data.encode() if isinstance(data, str) else data, procedure.request, call.api.limits)
        except BadJson as error:
            call.abort(Status(UNKNOWN, str(error)))
            return
        except RaftKVError as error:
            call.abort(status_of(error))
            return
        call.receive(message)
        if not procedure.client_streaming:
            call.half_close()


async def _write_frames(socket: web.WebSocketResponse, call: StreamCall) -> None:
    try:
        while lines := await call.wait():
            while lines:
                await socket.send_str(lines.popleft())
            call.on_sent()
        if call.status is not None:
            await socket.send_str(http.error_line(call.status))
        await socket.close()
    except ConnectionError:
        call.abort()
