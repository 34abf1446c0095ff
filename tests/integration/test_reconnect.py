"""A connection between two members breaks and is opened again, without a change of leader."""

from contextlib import closing

import pytest

import raftkv
from raftkv.wire import builders, commands
from raftkv_jepsen.machines.cluster import Place
from raftkv_jepsen.machines.ports import PortReservations
from tests.support.processes.terms import LONG_ELECTION_TIMEOUT, move_leader
from tests.support.relay import Relay

pytestmark = pytest.mark.integration

ANSWER_MAX_S = 20.0  # less than the election timeout


def test_a_read_at_a_follower_goes_on_when_its_link_to_the_leader_is_back(make_cluster):
    """A member that has just started can also hear from the leader before its own link is open."""
    with closing(PortReservations()) as ports:
        real, port = f"127.0.0.1:{ports.take()}", ports.take()
        peer_ports = (port, ports.take(), ports.take())
        places = [Place(f"127.0.0.1:{ports.take()}", f"127.0.0.1:{peer_port}") for peer_port in peer_ports]
        cluster = make_cluster(environment=LONG_ELECTION_TIMEOUT, places=places)
        leader, follower = cluster["n1"], cluster["n2"]
        leader.flags["listen_peer"] = real
        with Relay(real, port=port):
            cluster.start()
            with raftkv.Client(leader.client_endpoint) as kv:
                move_leader(kv, leader.name)
                kv.put("key", "value")
            connection = follower.connect()
            assert connection.get(b"key") == b"value"
        with connection:
            (read,) = connection.send(builders.get(b"key"), timeout_ms=60_000)
            for _ in range(2):  # after two more turns of its loop, the follower has asked the leader
                connection.get(b"key", serializable=True)
            with Relay(real, port=port):
                answer = connection.answer(read, timeout_s=ANSWER_MAX_S)
    assert answer[0] == commands.OK
    assert answer[2][5] == b"value"
