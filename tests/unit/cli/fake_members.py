"""Fakes of the member processes of a local cluster."""

import sys

from raftkv_cli.local_cluster import LocalCluster, MemberPlace

FAKE_MEMBER = """
import socket, sys
from raftkv.server.transport.listening import inherited_socket
host, port = sys.argv[1].split(":")
server = inherited_socket() or socket.create_server((host, int(port)))
server.setblocking(True)
print("fake listens", flush=True)
while True:
    connection, _ = server.accept()
    connection.recv(4096)
    connection.sendall(b"HTTP/1.1 200 OK\\r\\n\\r\\nok")
    connection.close()
"""


class FakeMembers(LocalCluster):
    """A cluster whose members are fakes."""

    script = FAKE_MEMBER

    def serve_command(self, place: MemberPlace) -> list[str]:
        return [sys.executable, "-c", self.script, place.client]
