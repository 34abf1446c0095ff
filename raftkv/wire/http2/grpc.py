"""gRPC on HTTP/2: the header block of a request, the messages in its body, and the header blocks of responses.

The status and texts of failures are those of grpc-go, which clients of etcd know.
"""

import re
import zlib
from typing import Callable, Final, NamedTuple, Sequence
from urllib.parse import quote_from_bytes

from raftkv.common.units import Milliseconds
from raftkv.wire.http2.headers import STATUS_200, Field, literal

INVALID_ARGUMENT: Final = 3
RESOURCE_EXHAUSTED: Final = 8
UNIMPLEMENTED: Final = 12
INTERNAL: Final = 13

MESSAGE_PREFIX_BYTES: Final = 5
_CONTENT_TYPE: Final = literal(b"content-type", b"application/grpc")
_STATUS_NAME: Final = b"grpc-status"

RESPONSE_HEADERS: Final = STATUS_200 + _CONTENT_TYPE
OK_TRAILERS: Final = literal(_STATUS_NAME, b"0")
_ACCEPTED_ENCODINGS: Final = literal(b"grpc-accept-encoding", b"identity,gzip")
UNSUPPORTED_MEDIA_TYPE: Final = literal(b":status", b"415")
_MS_PER_UNIT: Final = {"H": 3_600_000.0, "M": 60_000.0, "S": 1_000.0, "m": 1.0, "u": 0.001, "n": 0.000001}
_TIMEOUT: Final = re.compile(r"([0-9]{1,8})([HMSmun])\Z")
_UNRESERVED: Final = bytes(range(0x20, 0x25)) + bytes(range(0x26, 0x7F))  # printable ASCII except %


class Failure(NamedTuple):
    """A status that is not OK."""

    number: int
    text: str


class RequestHead(NamedTuple):
    """The parsed headers of a request. If the request cannot be served, `refusal` is the failure to respond with."""

    path: str
    metadata: dict[str, str]
    timeout_ms: Milliseconds  # 0 means that the call has no deadline.
    is_grpc: bool
    is_gzip: bool  # messages may be compressed; like etcd, no other encoding is accepted
    refusal: Failure | None


def read_head(fields: Sequence[Field]) -> RequestHead:
    """Parse the header fields of a request. Never raises: invalid fields set `refusal`."""
    metadata: dict[str, str] = {}
    path = method = ""
    for name, value in fields:
        text = value.decode("latin-1")
        if name == b":path":
            path = text
        elif name == b":method":
            method = text
        elif not name.startswith(b":"):
            metadata[name.decode("latin-1")] = text
    content_type = metadata.get("content-type", "")
    is_grpc = method == "POST" and (
        content_type == "application/grpc" or content_type.startswith(("application/grpc+", "application/grpc;"))
    )
    refusal: Failure | None = None
    timeout_ms = 0
    if (timeout := metadata.get("grpc-timeout")) is not None:
        timeout_ms = read_timeout_ms(timeout) or 0
        if not timeout_ms:
            refusal = Failure(INTERNAL, f"malformed grpc-timeout: {timeout[:32]!r}")
    encoding = metadata.get("grpc-encoding", "identity")
    if encoding not in ("identity", "gzip"):
        refusal = Failure(UNIMPLEMENTED, f'grpc: Decompressor is not installed for grpc-encoding "{encoding[:32]}"')
    return RequestHead(path, metadata, timeout_ms, is_grpc, encoding == "gzip", refusal)


def read_timeout_ms(text: str) -> Milliseconds | None:
    """The value of grpc-timeout, at least 1; None if it is malformed."""
    match = _TIMEOUT.match(text)
    return None if match is None else max(1, round(int(match[1]) * _MS_PER_UNIT[match[2]]))


class MessageError(Exception):
    """The body of a request is malformed, or a message is too large."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.text)
        self.failure = failure


class MessageReader:
    """Splits the body of one request into messages, as its parts arrive."""

    __slots__ = ("_bytes_max", "_incomplete", "_may_inflate")

    def __init__(self, bytes_max: int, *, may_inflate: Callable[[int], bool] | None = None) -> None:
        """`may_inflate` decides whether a message may be decompressed to the given size.

        It is None if the request has not announced compression.
        """
        self._bytes_max = bytes_max
        self._may_inflate = may_inflate
        self._incomplete = bytearray()

    @property
    def waiting_bytes(self) -> int:
        """The received bytes of an incomplete message."""
        return len(self._incomplete)

    def clear(self) -> None:
        """Drop the incomplete message."""
        self._incomplete.clear()

    def feed(self, data: bytes) -> list[bytes]:
        """Add `data` to the body, and return the messages that it completes. Raises MessageError."""
        size = len(data)
        if not self._incomplete and size >= MESSAGE_PREFIX_BYTES and not data[0]:
            # Nearly always one frame holds exactly one message.
            if int.from_bytes(data[1:5], "big") == size - MESSAGE_PREFIX_BYTES <= self._bytes_max:
                return [data[MESSAGE_PREFIX_BYTES:]]
        elif not size:
            return []
        incomplete = self._incomplete
        incomplete += data
        messages: list[bytes] = []
        position = 0
        while len(incomplete) - position >= MESSAGE_PREFIX_BYTES:
            length = int.from_bytes(incomplete[position + 1 : position + MESSAGE_PREFIX_BYTES], "big")
            flag = incomplete[position]
            if flag > 1:
                raise MessageError(Failure(INTERNAL, f"grpc: received unexpected payload format {flag}"))
            if flag and self._may_inflate is None:
                raise MessageError(Failure(INTERNAL, "grpc: compressed flag set with identity or empty encoding"))
            self._check_size(length)
            end = position + MESSAGE_PREFIX_BYTES + length
            if end > len(incomplete):
                break
            message = bytes(incomplete[position + MESSAGE_PREFIX_BYTES : end])
            messages.append(self._inflated(message) if flag else message)
            position = end
        del incomplete[:position]
        return messages

    def _check_size(self, size_bytes: int) -> None:
        if size_bytes > self._bytes_max:
            text = f"grpc: received message larger than max ({size_bytes} vs. {self._bytes_max})"
            raise MessageError(Failure(RESOURCE_EXHAUSTED, text))

    def _inflated(self, data: bytes) -> bytes:
        """Decompress a message, up to the uncompressed size that its gzip trailer declares (RFC 1952).

        That size is checked against the limits first, because a kilobyte can expand to a gigabyte.
        """
        claimed_bytes = int.from_bytes(data[-4:], "little")
        self._check_size(claimed_bytes)
        if self._may_inflate is None or not self._may_inflate(claimed_bytes):
            raise MessageError(Failure(RESOURCE_EXHAUSTED, "etcdserver: too many requests"))
        inflater = zlib.decompressobj(zlib.MAX_WBITS | 16)
        try:
            message = inflater.decompress(data, claimed_bytes + 1)
        except zlib.error as error:
            raise MessageError(Failure(INTERNAL, f"grpc: failed to decompress the received message {error}")) from error
        if len(message) != claimed_bytes or not inflater.eof:
            raise MessageError(Failure(INTERNAL, "grpc: failed to decompress the received message unexpected EOF"))
        return message


def prefixed(message: bytes) -> bytes:
    """A message with its length prefix."""
    return b"\0" + len(message).to_bytes(4, "big") + message


def prefix_of(size_bytes: int) -> bytes:
    """The gRPC length prefix alone, for a message of this size that is sent in parts."""
    return b"\0" + size_bytes.to_bytes(4, "big")


def failure_trailers(failure: Failure) -> bytes:
    """The trailers of a failed call."""
    text = quote_from_bytes(failure.text.encode()[:2048], safe=_UNRESERVED)
    return literal(_STATUS_NAME, b"%d" % failure.number) + literal(b"grpc-message", text.encode())


def trailers_only(failure: Failure) -> bytes:
    """A response that is only a failure, in one header block."""
    block = RESPONSE_HEADERS + failure_trailers(failure)
    # UNIMPLEMENTED means an unsupported compression or an unknown method. The first case needs the list of supported
    # encodings, and in the second the list does no harm.
    return block + _ACCEPTED_ENCODINGS if failure.number == UNIMPLEMENTED else block


def unknown_method(path: str, services: frozenset[str]) -> Failure:
    """The failure for an unknown path, as in grpc-go."""
    service, slash, method = path.removeprefix("/").rpartition("/")
    if not path.startswith("/") or not slash:
        return Failure(UNIMPLEMENTED, f'malformed method name: "{path[:128]}"')
    if service not in services:
        return Failure(UNIMPLEMENTED, f"unknown service {service[:128]}")
    return Failure(UNIMPLEMENTED, f"unknown method {method[:128]} for service {service[:128]}")
