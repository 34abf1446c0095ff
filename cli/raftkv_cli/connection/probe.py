"""The requests of health checks: a GET of HTTP, and the handshake of the native protocol."""

import io
import socket
import threading
import time
from typing import Any, Callable, NamedTuple, Sequence, TypeVar

from raftkv.client.sansio.endpoints import Handshake, split_address
from raftkv.client.sansio.protocol import ClientProtocol
from raftkv.client.threads.connection import BlockingConnection, open_socket, remaining_s
from raftkv.client.tls import TlsConnector
from raftkv.errors import RaftKVError

Reply = TypeVar("Reply")

REPLY_BYTES_MAX = 1024 * 1024


class ProbeReply(NamedTuple):
    status: int
    """The HTTP status, or 0 if there was no valid response."""
    text: str
    """The body, or the reason why there is no response."""
    seconds: float

    @property
    def ok(self) -> bool:
        return self.status == 200


class SocketWithDeadline(io.RawIOBase):
    """What http.client uses of a socket. A socket's own timeout restarts with each byte of a slow response."""

    def __init__(self, sock: socket.socket, deadline: float) -> None:
        self._sock, self._deadline = sock, deadline

    def sendall(self, data: bytes) -> None:
        self._sock.settimeout(remaining_s(self._deadline))
        self._sock.sendall(data)

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._sock.settimeout(remaining_s(self._deadline))
        return self._sock.recv_into(buffer)

    def close(self) -> None:
        """Does nothing, because http.client calls it before the body is read."""


def probe(
    endpoint: str, path: str, timeout_seconds: float, tls: TlsConnector | None = None, credentials: str | None = None
) -> ProbeReply:
    """Sends GET `path` to `endpoint`. Does not raise if the member is unreachable; the reply has the reason.

    `credentials`: for HTTP Basic, in base64.
    """
    from http.client import HTTPConnection, HTTPException  # It loads ssl, which `raftkv lock` has to start without.

    headers = {"Connection": "close"} | ({} if credentials is None else {"Authorization": f"Basic {credentials}"})
    began = time.monotonic()
    try:
        connection = HTTPConnection(*split_address(endpoint))
        # This socket has the client's TLS, and its name is resolved within the timeout.
        with open_socket(endpoint, began + timeout_seconds, tls) as sock:
            connection.sock = SocketWithDeadline(sock, began + timeout_seconds)
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            body = response.read(REPLY_BYTES_MAX)
        if len(body) == REPLY_BYTES_MAX:
            status, text = 0, f"the response has reached the limit of {REPLY_BYTES_MAX:,} bytes"
        elif response.length:
            status, text = 0, "the connection was closed in the middle of the response"
        else:
            status, text = response.status, body.decode("utf-8", "replace")
    except TimeoutError:
        status, text = 0, f"no answer within {timeout_seconds:g} s"
    except HTTPException:
        status, text = 0, "the response is not HTTP"
    except OSError as error:
        status, text = 0, (error.strerror or str(error)).lower()
    return ProbeReply(status, text, time.monotonic() - began)


def greet(
    endpoint: str, cluster_name: str | None, timeout_seconds: float, tls: TlsConnector | None
) -> Handshake | RaftKVError:
    """Returns what the member at `endpoint` says about itself, or why it does not. It needs no login or leader."""
    deadline = time.monotonic() + timeout_seconds
    protocol = ClientProtocol(cluster_name=cluster_name, session=None, client_name="raftkv health")
    try:
        connection = BlockingConnection.open(endpoint, protocol, deadline, deadline, tls=tls)
    except RaftKVError as error:
        return error
    connection.close()
    return connection.handshake


def ask_all(endpoints: Sequence[str], ask: Callable[[str], Reply]) -> dict[str, Reply]:
    """Asks all endpoints at the same time, so that their timeouts do not add up. The replies keep their order."""
    replies: dict[str, Reply] = {}

    def ask_one(endpoint: str) -> None:
        replies[endpoint] = ask(endpoint)

    threads = [threading.Thread(target=ask_one, args=(endpoint,), daemon=True) for endpoint in set(endpoints)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return {endpoint: replies[endpoint] for endpoint in endpoints}
