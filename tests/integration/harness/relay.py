"""How gRPC reaches members in network namespaces.

The threads of gRPC belong to the process. If other tests have used it, they are in the machine's own namespace, where
the address of a member may be that of another machine. A Unix socket is the same in all namespaces, so a relay behind
it connects to the member instead.
"""

import contextlib
import socket
import socketserver
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

RECEIVE_BYTES = 65_536
POLL_S = 0.05

_targets: dict[str, str] = {}


def grpc_target(endpoint: str) -> str:
    """What gRPC is given to reach the member at `endpoint`."""
    return _targets.get(endpoint, endpoint)


@contextlib.contextmanager
def relays(endpoints: Sequence[str], folder: Path) -> Iterator[None]:
    """Until the end, `grpc_target` leads to these members through the namespace of the calling thread."""
    with contextlib.ExitStack() as stack:
        for number, endpoint in enumerate(endpoints):
            path = str(folder / f"relay{number}")
            relay = stack.enter_context(_Relay(path, endpoint))
            threading.Thread(target=relay.serve_forever, args=(POLL_S,), daemon=True).start()
            stack.callback(relay.shutdown)
            _targets[endpoint] = f"unix:{path}"
            stack.callback(_targets.pop, endpoint)
        yield


class _Relay(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    daemon_threads = True  # they end with their connections

    def __init__(self, path: str, endpoint: str) -> None:
        super().__init__(path, _Connection)
        host, _, port = endpoint.rpartition(":")
        self.member = host, int(port)


class _Connection(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        with contextlib.suppress(OSError), socket.create_connection(self.server.member) as member:
            back = threading.Thread(target=_copy, args=(member, self.request), daemon=True)
            back.start()
            _copy(self.request, member)
            back.join()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(RECEIVE_BYTES):
            target.sendall(data)
    for end in (source, target):
        with contextlib.suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)
