"""Link faults on loopback: the sender is known by its socket, and a cut holds data back until it is undone."""

import os
import socket

import pytest

from raftkv_jepsen.machines.netns import CLIENTS, NamespacesUnavailable
from raftkv_jepsen.machines.proxies import ProxyNetwork, owner_of_port
from tests.support.waiting import wait_until


@pytest.fixture
def network():
    network = ProxyNetwork(2)
    yield network
    network.close()


def connected(network: ProxyNetwork) -> tuple[socket.socket, socket.socket]:
    """The client's side and n1's side of one connection through n1's proxy."""
    place = network.places()[0]
    host, port = place.listen.rsplit(":", 1)
    with socket.create_server((host, int(port))) as listener:
        host, port = place.client_endpoint.rsplit(":", 1)
        client = socket.create_connection((host, int(port)), timeout=5)
        listener.settimeout(5)
        server, _ = listener.accept()
    server.settimeout(5)
    return client, server


def nothing_comes(end: socket.socket) -> bool:
    end.settimeout(0.2)
    try:
        end.recv(1)
    except TimeoutError:
        return True
    finally:
        end.settimeout(5)
    return False


def test_a_cut_holds_data_back_in_one_direction(network):
    client, server = connected(network)
    with client, server:
        client.sendall(b"a")
        assert server.recv(1) == b"a"
        network.cut("n1", CLIENTS)
        client.sendall(b"b")
        assert server.recv(1) == b"b"
        server.sendall(b"c")
        assert nothing_comes(client)
        network.heal()
        assert client.recv(1) == b"c"


def test_a_closed_connection_is_closed_on_the_other_side(network):
    client, server = connected(network)
    with server:
        client.close()
        assert server.recv(1) == b""


def test_the_owner_of_a_connection_is_found_by_its_socket():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with socket.create_connection(listener.getsockname()) as end:
            ports = end.getsockname()[1], listener.getsockname()[1]
            assert owner_of_port(*ports, {os.getpid(): "n1"}) == "n1"
            assert owner_of_port(*ports, {}) == ""
        wait_until(lambda: owner_of_port(*ports, {os.getpid(): "n1"}) == "", "the socket to be gone")


def test_loopback_supports_only_delay(network, tmp_path):
    with pytest.raises(NamespacesUnavailable, match="below TCP"):
        network.shape("n1", tmp_path, loss=0.1)
