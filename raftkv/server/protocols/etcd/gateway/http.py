"""The HTTP side of etcd's JSON gateway: status codes, error bodies, headers, and the limits of a request body."""

import asyncio
from functools import partial
from http import HTTPStatus
from typing import Final, Mapping

from aiohttp import web
from google.protobuf.message import Message

from raftkv.common.limits import Limits
from raftkv.common.units import Milliseconds
from raftkv.errors import Overloaded, RaftKVError
from raftkv.server.member.auth.authenticator import caller_from
from raftkv.server.protocols.etcd.handlers import RpcError
from raftkv.server.protocols.etcd.message_items import check_json_items, message_bytes_max
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.protocols.etcd.translate.json_in import BadJson, read_message
from raftkv.server.protocols.etcd.translate.json_out import write_string
from raftkv.server.protocols.http.received_bytes import check_received, expect_body
from raftkv.wire.etcd.statuses import INVALID_ARGUMENT, RESOURCE_EXHAUSTED, Status, status_of
from raftkv.wire.http2.grpc import read_timeout_ms
from raftkv.wire.identity import Caller, at_address

BODY_TIMEOUT_S: Final = 30.0  # A request body must arrive completely within this time.
JSON_HEADERS: Final = {"Content-Type": "application/json", "Grpc-Metadata-Content-Type": "application/grpc"}
NOT_STARTED: Final = (BadJson, RpcError, RaftKVError, TimeoutError)  # These errors keep a call from starting.
_METADATA_PREFIX: Final = "grpc-metadata-"

# This maps gRPC status codes to HTTP status codes. Any other gRPC code becomes 500.
_HTTP: Final = {
    0: 200,
    1: 408,
    3: 400,
    4: 504,
    5: 404,
    6: 409,
    7: 403,
    8: 429,
    9: 400,
    10: 409,
    11: 400,
    12: 501,
    14: 503,
    16: 401,
}


def http_status(status: Status) -> int:
    return _HTTP.get(status.number, 500)


def error_response(status: Status) -> web.Response:
    """The response to a call that failed before any part of its response was sent."""
    text = write_string(status.text)
    return web.Response(
        body=f'{{"error":{text},"code":{status.number},"message":{text}}}'.encode(),
        status=http_status(status),
        headers={"Content-Type": "application/json"},
    )


def refusal_status(error: RaftKVError) -> Status:
    """The gRPC status for a request that was refused before its body was read.

    etcd has no error text for many of raftkv's limits. So an Overloaded error keeps raftkv's message, which names the
    limit.
    """
    return Status(RESOURCE_EXHAUSTED, error.message) if isinstance(error, Overloaded) else status_of(error)


def refusal_response(error: Exception) -> web.Response:
    """The response for one of the errors in NOT_STARTED."""
    if isinstance(error, TimeoutError):
        return plain_response(408, "Request Timeout")
    if isinstance(error, RaftKVError):
        return error_response(refusal_status(error))
    return error_response(error.status if isinstance(error, RpcError) else Status(INVALID_ARGUMENT, str(error)))


def error_line(status: Status) -> str:
    """The last line of a stream that failed after its first response."""
    number = http_status(status)
    return (
        f'{{"error":{{"grpc_code":{status.number},"http_code":{number},"message":{write_string(status.text)},'
        f'"http_status":"{HTTPStatus(number).phrase}"}}}}'
    )


def plain_response(status_code: int, text: str) -> web.Response:
    """The same response as Go's http.Error."""
    headers = {"Content-Type": "text/plain; charset=utf-8", "X-Content-Type-Options": "nosniff"}
    return web.Response(body=f"{text}\n".encode(), status=status_code, headers=headers)


def metadata_of(headers: Mapping[str, str]) -> dict[str, str]:
    """The gRPC metadata of the call: the auth token, and the HTTP headers that start with `Grpc-Metadata-`."""
    metadata = {}
    for name, value in headers.items():
        lowered = name.lower()
        if lowered == "authorization":
            metadata[lowered] = value
        elif lowered.startswith(_METADATA_PREFIX):
            metadata[lowered.removeprefix(_METADATA_PREFIX)] = value
    return metadata


def timeout_of(headers: Mapping[str, str]) -> Milliseconds:
    """The timeout in the Grpc-Timeout header; 0 if the header is missing. Raises RpcError."""
    text = headers.get("Grpc-Timeout")
    if text is None:
        return 0
    timeout_ms = read_timeout_ms(text)
    if timeout_ms is None:
        raise RpcError(INVALID_ARGUMENT, f"invalid grpc-timeout: {text}")
    return timeout_ms


def body_bytes_max(limits: Limits) -> int:
    """The size limit of a JSON request. It is above the protobuf limit, because base64 turns three bytes into four."""
    return 2 * message_bytes_max(limits)


def too_large(size_bytes: int, limits: Limits) -> RpcError:
    return RpcError(
        RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size_bytes} vs. {message_bytes_max(limits)})"
    )


async def authenticate_call(
    server: EtcdServer, message: Message | None, metadata: Mapping[str, str], address: str
) -> Caller:
    """The user who calls from `address`. Raises RpcError or RaftKVError if the call must not start."""
    if message is not None and message.ByteSize() > message_bytes_max(server.api.limits):
        raise too_large(message.ByteSize(), server.api.limits)
    refusal = server.refusal(metadata)
    if refusal is not None:
        raise RpcError(*refusal)
    return at_address(await caller_from(partial(server.authenticate, metadata, "")), address)


def decode(body: bytes, request_type: type[Message], limits: Limits) -> Message:
    """Decode one request message from JSON. Raises BadJson or RaftKVError."""
    check_json_items(body, request_type, limits)
    message = request_type()
    read_message(body, message)
    return message


async def read_request(request: web.BaseRequest, request_type: type[Message], limits: Limits) -> Message:
    """The message in the request body. Raises one of NOT_STARTED."""
    limit = body_bytes_max(limits)
    if (request.content_length or 0) > limit:
        raise too_large(request.content_length or 0, limits)
    # A body that has already arrived needs no further size check: it is no larger than one read of the socket.
    if request.content.is_eof():
        body = request.content.read_nowait()
    else:
        await expect_body(request)
        async with asyncio.timeout(BODY_TIMEOUT_S):
            body = await _read_parts(request, limits, limit)
    check_received(request)
    return decode(body, request_type, limits)


async def _read_parts(request: web.BaseRequest, limits: Limits, limit: int) -> bytes:
    parts: list[bytes] = []
    size = 0
    while part := await request.content.readany():
        parts.append(part)
        size += len(part)
        if size > limit:
            raise too_large(size, limits)
    return b"".join(parts)
