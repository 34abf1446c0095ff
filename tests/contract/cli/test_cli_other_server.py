"""A port that takes the connection and never greets may be that of etcd, and the message says what to do then."""

import socketserver
import threading

import pytest

from tests.contract.support import RunCli


class Waits(socketserver.StreamRequestHandler):
    def handle(self):
        self.rfile.read()


class Closes(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.recv(65536)


@pytest.mark.slow
@pytest.mark.parametrize("behaviour", [Waits, Closes])
def test_both_reactions_of_etcd_to_a_greeting_lead_to_the_advice(cli: RunCli, behaviour):
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), behaviour) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            result = cli("get", "a", "--endpoints", f"127.0.0.1:{server.server_address[1]}", "--timeout", "1")
        finally:
            server.shutdown()
    assert "etcd://" in result.stderr
