"""etcd's JSON gateway: the methods of the etcd API as POSTs of JSON, on the HTTP side of the client port.

Its responses equal those of the gateway of etcd 3.5 byte for byte (docs/reference/etcd-compat.md). A call that
translates to one raftkv command goes to a CommandBatcher. All connections share it, so the writes of one event loop
iteration share a log entry. Any other unary call gets its own handler (see Procedure). Streams are in streams.py.
"""

import asyncio
from contextlib import nullcontext
from typing import Any, Mapping, TypeAlias

from aiohttp import web
from google.protobuf.message import Message

from raftkv.common.units import Milliseconds
from raftkv.errors import RaftKVError
from raftkv.server.protocols.etcd.command_batcher import CommandBatcher
from raftkv.server.protocols.etcd.gateway import http, streams
from raftkv.server.protocols.etcd.handlers import Reply, RpcError, status_of_exception
from raftkv.server.protocols.etcd.server import EtcdServer, Procedure
from raftkv.server.protocols.etcd.translate.json_out import JsonEncoding, range_part, write_message, write_range
from raftkv.server.protocols.etcd.translate.long_ranges import LongRange
from raftkv.server.protocols.etcd.translate.methods import Method
from raftkv.server.protocols.http.cors import DEFAULT_POLICY, BrowserPolicy
from raftkv.server.protocols.http.large_body import LargeBody
from raftkv.server.replica.reads import LARGE_ANSWER_BYTES
from raftkv.server.transport.addresses import remote_address, split_address
from raftkv.wire.etcd.statuses import CALL_CANCELED, DEADLINE_PASSED, INTERNAL, Status
from raftkv.wire.etcd.versions import GATEWAY_PREFIXES
from raftkv.wire.identity import Caller

Answer: TypeAlias = Message | LongRange | list[bytes] | Status


class Gateway:
    """Serves the JSON calls of all HTTP connections of one member. It is the ResponseWriter of its batcher."""

    def __init__(
        self, server: EtcdServer, table: Mapping[str, Method | Procedure], browsers: BrowserPolicy = DEFAULT_POLICY
    ) -> None:
        """`table` maps each URL path, without the prefix /v3, to its method. `browsers` has the headers of streams."""
        self._browsers = browsers
        self.server = server
        self._table = table
        self._batcher = CommandBatcher(server, self, encode_part=range_part, encoding=JsonEncoding())
        self._waiting: dict[int, asyncio.Future[Answer]] = {}
        self._next_tag = 0
        self._is_scheduled = False

    def serves(self, request: web.BaseRequest) -> bool:
        """Whether the path starts with a prefix of the gateway, even if it names no method."""
        return request.path.startswith(GATEWAY_PREFIXES)

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer an HTTP request. Call it only if `serves(request)` is true."""
        procedure = self._table.get(request.path[request.path.index("/", 1) :])
        if procedure is None:
            return http.plain_response(404, "Not Found")
        if request.headers.get("Upgrade", "").lower() == "websocket":
            return await streams.serve_websocket(self.server, procedure, request)
        if request.method != "POST":
            return http.plain_response(405, "Method Not Allowed")
        if isinstance(procedure, Procedure) and (procedure.client_streaming or procedure.server_streaming):
            return await streams.serve(self.server, procedure, request, self._browsers.headers(request))
        try:
            metadata, timeout_ms = http.metadata_of(request.headers), http.timeout_of(request.headers)
            message = await http.read_request(request, procedure.request, self.server.api.limits)
        except http.NOT_STARTED as error:
            return http.refusal_response(error)
        answer = await self.call(procedure, message, metadata, timeout_ms, remote_address(request.transport))
        if isinstance(answer, Status):
            return http.error_response(answer)
        if isinstance(answer, list):
            parts = answer
        else:
            parts = write_range(answer) if isinstance(answer, LongRange) else [write_message(answer).encode()]
        if sum(map(len, parts)) <= LARGE_ANSWER_BYTES:
            return web.Response(body=b"".join(parts), headers=http.JSON_HEADERS)
        return web.Response(body=LargeBody(parts, request, self.server.answer_budget), headers=http.JSON_HEADERS)

    async def call(
        self,
        procedure: Method | Procedure,
        message: Message,
        metadata: Mapping[str, str],
        timeout_ms: Milliseconds,
        address: str = "",
    ) -> Answer:
        """Carry out one unary call of the client at `address`, and count it."""
        counts = self.server.calls.of(procedure.path)
        self.server.calls.note_request(metadata.get("client-api-version"), is_stream=False)
        counts.started += 1
        counts.received += 1
        answer: Answer = CALL_CANCELED
        try:
            async with asyncio.timeout(timeout_ms / 1000) if timeout_ms else nullcontext():
                answer = await self._answer(procedure, message, metadata, timeout_ms, address)
        except TimeoutError:
            answer = DEADLINE_PASSED
        finally:
            if isinstance(answer, Status):
                counts.handled[answer.number] += 1
            else:
                counts.sent += 1
                counts.handled[0] += 1
        return answer

    async def _answer(
        self,
        procedure: Method | Procedure,
        message: Message,
        metadata: Mapping[str, str],
        timeout_ms: Milliseconds,
        address: str,
    ) -> Answer:
        try:
            caller = await http.authenticate_call(self.server, message, metadata, address)
            if isinstance(procedure, Method):
                return await self._command(
                    procedure, message, caller, timeout_ms, split_address(address)[0] if address else ""
                )
            call = _UnaryCall(metadata, caller, timeout_ms)
            return await call.answer(self.server, procedure, message)
        except (RpcError, RaftKVError) as error:
            return status_of_exception(error)

    # Calls that translate to one command. The batcher returns their responses through the ResponseWriter methods here.

    async def _command(
        self, method: Method, message: Message, caller: Caller, timeout_ms: Milliseconds, host: str
    ) -> Answer:
        if host != self._batcher.host:
            self._batcher.flush()
            self._batcher.host = host
        tag = self._next_tag
        self._next_tag += 1
        loop = asyncio.get_running_loop()
        answered: asyncio.Future[Answer] = loop.create_future()
        self._waiting[tag] = answered
        self._batcher.submit(tag, method, message, caller, timeout_ms)
        if not self._is_scheduled:
            self._is_scheduled = True
            loop.call_soon(self._flush)
        try:
            return await answered
        finally:
            del self._waiting[tag]
            self._batcher.forget(tag)

    def _flush(self) -> None:
        self._is_scheduled = False
        self._batcher.flush()

    takes_answers = True

    def on_response(self, tag: int, response: Reply) -> None:
        assert isinstance(response, Message), "in_bytes is off"
        self._resolve(tag, response)

    def on_long_range(self, tag: int, long_range: LongRange) -> None:
        self._resolve(tag, long_range)

    def on_parts(self, tag: int, parts: list[bytes]) -> None:
        self._resolve(tag, parts)

    def on_failure(self, tag: int, status: Status) -> None:
        self._resolve(tag, status)

    def _resolve(self, tag: int, answer: Answer) -> None:
        answered = self._waiting.get(tag)
        if answered is not None and not answered.done():
            answered.set_result(answer)

    def on_batch_end(self) -> None:
        """Do nothing, because every HTTP connection writes its own response."""


class _UnaryCall:
    """The RpcCall of a procedure with one request and one response."""

    takes_messages = True

    def __init__(self, metadata: Mapping[str, str], caller: Caller, timeout_ms: Milliseconds) -> None:
        self.metadata = metadata
        self.caller = caller
        self.timeout_ms = timeout_ms
        self._reply: Reply | None = None
        self._ended: asyncio.Future[Status | None] = asyncio.get_running_loop().create_future()

    def reply(self, message: Reply) -> None:
        self._reply = message

    def end(self, status: Status | None = None) -> None:
        if not self._ended.done():
            self._ended.set_result(status)

    async def answer(self, server: EtcdServer, procedure: Procedure, message: Any) -> Answer:
        handler = procedure.open(server, self)
        try:
            handler.on_message(message)
            handler.on_half_close()
            status = await self._ended
        except BaseException:
            handler.on_abort()
            raise
        if status is not None:
            return status
        if self._reply is None:
            return Status(INTERNAL, "the procedure sent no response")
        if isinstance(self._reply, bytes):
            return procedure.response_type.FromString(self._reply)
        return self._reply
