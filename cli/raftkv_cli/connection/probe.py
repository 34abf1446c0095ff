"""The requests of health checks: a GET of HTTP, and the handshake of the native protocol."""

import threading
import time
from contextlib import closing
from typing import TYPE_CHECKING, Callable, Mapping, NamedTuple, Sequence, TypeVar

from raftkv.client.sansio.endpoints import Handshake, split_address
from raftkv.client.sansio.protocol import ClientProtocol
from raftkv.client.threads.connection import BlockingConnection, open_socket, remaining_s
from raftkv.client.tls import TlsConnector
from raftkv.errors import RaftKVError

if TYPE_CHECKING:
    from http.client import HTTPConnection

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
    from http.client import HTTPConnection, HTTPException  # It loads ssl, which `raftkv lock` has to start without.

    headers = {"Connection": "close"} | ({} if credentials is None else {"Authorization": f"Basic {credentials}"})
    began = time.monotonic()
    try:
        with closing(HTTPConnection(*split_address(endpoint))) as connection:
            # This socket has the client's TLS, and its name is resolved within the timeout.
            connection.sock = open_socket(endpoint, began + timeout_seconds, tls)
            status, text = get(connection, path, headers, began + timeout_seconds)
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


def get(connection: "HTTPConnection", path: str, headers: Mapping[str, str], deadline: float) -> tuple[int, str]:
    """The status and the text of a ProbeReply. Raises OSError and HTTPException."""
    sock, body = connection.sock, bytearray()
    sock.settimeout(remaining_s(deadline))
    connection.request("GET", path, headers=headers)
    with connection.getresponse() as response:
        while not response.isclosed() and response.length != 0:
            sock.settimeout(remaining_s(deadline))  # A body that arrives slowly must not outlast the deadline.
            body += response.read1(REPLY_BYTES_MAX)
            if len(body) >= REPLY_BYTES_MAX:
                return 0, f"the response has reached the limit of {REPLY_BYTES_MAX:,} bytes"
    if response.length:
        return 0, "the connection was closed in the middle of the response"
    return response.status, body.decode("utf-8", "replace")
