"""The requests of health checks: a minimal HTTP client on a plain socket, and the handshake of the native protocol.

Importing http.client would take longer than the request. The responses are short and end with the connection.
"""

import threading
import time
from typing import Callable, NamedTuple, Sequence, TypeVar

from raftkv.client.sansio.endpoints import Handshake, split_address
from raftkv.client.sansio.protocol import ClientProtocol
from raftkv.client.threads.connection import BlockingConnection, open_socket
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


def probe(
    endpoint: str, path: str, timeout_seconds: float, tls: TlsConnector | None = None, credentials: str | None = None
) -> ProbeReply:
    """Sends GET `path` to `endpoint`. Does not raise if the member is unreachable; the reply has the reason.

    `credentials`: for HTTP Basic, in base64.
    """
    began = time.monotonic()
    try:
        status, text = exchange(endpoint, path, began + timeout_seconds, tls, credentials)
    except TimeoutError:
        status, text = 0, f"no answer within {timeout_seconds:g} s"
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


def exchange(
    endpoint: str, path: str, deadline: float, tls: TlsConnector | None, credentials: str | None = None
) -> tuple[int, str]:
    host, port = split_address(endpoint)
    with open_socket(endpoint, deadline, tls) as connection:
        authorization = "" if credentials is None else f"Authorization: Basic {credentials}\r\n"
        request = f"GET {path} HTTP/1.1\r\nHost: {host}:{port}\r\n{authorization}Connection: close\r\n\r\n"
        connection.sendall(request.encode("ascii"))
        reply = bytearray()
        while len(reply) < REPLY_BYTES_MAX:
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                raise TimeoutError
            connection.settimeout(remaining)
            data = connection.recv(4096)
            if not data:
                break
            reply += data
    if len(reply) >= REPLY_BYTES_MAX:
        return 0, f"the response has reached the limit of {REPLY_BYTES_MAX:,} bytes"
    head, _, body = bytes(reply).partition(b"\r\n\r\n")
    words = head.split(b" ", 2)
    if not head.startswith(b"HTTP/1.") or len(words) < 3 or not words[1].isdigit():
        return 0, "the response is not HTTP"
    return int(words[1]), body.decode("utf-8", "replace")
