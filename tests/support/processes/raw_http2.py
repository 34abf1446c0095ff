"""HTTP/2 clients that send raw frames to a member."""

import contextlib
import socket
from collections.abc import Iterator

from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.http2 import frames
from raftkv.wire.http2.grpc import prefixed
from raftkv.wire.http2.headers import literal
from raftkv_jepsen.machines.node import Node

FIELDS = {
    b":method": b"POST",
    b":scheme": b"http",
    b":path": b"/etcdserverpb.KV/Put",
    b":authority": b"x",
    b"content-type": b"application/grpc",
    b"te": b"trailers",
}
GREETING = frames.PREFACE + frames.settings({})


def head(stream_id: int, path: bytes = b"/etcdserverpb.KV/Put", **more: bytes) -> bytes:
    fields = FIELDS | {b":path": path} | {name.encode(): value for name, value in more.items()}
    block = b"".join(literal(name, value) for name, value in fields.items())
    return frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, block)


def body(stream_id: int, data: bytes, flags: int = frames.END_STREAM) -> bytes:
    parts = [data[at : at + 16_384] for at in range(0, len(data), 16_384)] or [b""]
    whole = [frames.frame(frames.DATA, 0, stream_id, part) for part in parts[:-1]]
    return b"".join([*whole, frames.frame(frames.DATA, flags, stream_id, parts[-1])])


def put(stream_id: int, value: bytes = b"v") -> bytes:
    return head(stream_id) + body(stream_id, prefixed(rpc.PutRequest(key=b"abuse", value=value).SerializeToString()))


class Attacker:
    """A socket that sends what it likes, as far as it is taken."""

    def __init__(self, endpoint: str) -> None:
        host, _, port = endpoint.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout=2)

    def send(self, data: bytes) -> bool:
        """False when the other side has closed, or takes no more for now."""
        try:
            self.socket.sendall(data)
        except (TimeoutError, OSError):
            return False
        return True

    def read(self, seconds: float = 2.0) -> bytes:
        """What comes until the other side closes, or says no more."""
        self.socket.settimeout(seconds)
        answer = b""
        with contextlib.suppress(TimeoutError, ConnectionError):
            while part := self.socket.recv(65_536):
                answer += part
        return answer

    def is_closed(self) -> bool:
        self.socket.settimeout(0.05)
        try:
            while self.socket.recv(65_536):
                pass
        except TimeoutError:
            return False
        except ConnectionError:
            pass
        return True


@contextlib.contextmanager
def attackers(node: Node, count: int) -> Iterator[list[Attacker]]:
    made = [Attacker(node.client_endpoint) for _ in range(count)]
    try:
        yield made
    finally:
        for attacker in made:
            attacker.socket.close()


def ends_with(data: bytes, code: int) -> bool:
    """Whether a GOAWAY with this code is in it."""
    while len(data) >= 9:
        size, kind = int.from_bytes(data[:3], "big"), data[3]
        if kind == frames.GOAWAY and int.from_bytes(data[13:17], "big") == code:
            return True
        data = data[9 + size :]
    return False
