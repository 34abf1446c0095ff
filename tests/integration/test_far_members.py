"""Three members with 80 ms of round trip and 20 Mbit/s between them, with default settings. `-s` shows the figures."""

import os
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest

import raftkv
from raftkv.common.limits import MIB
from raftkv.wire.commands import GET, PUT
from raftkv.wire.protocol import FORWARD
from raftkv_jepsen.machines.cluster import Place
from raftkv_jepsen.machines.ports import PortReservations
from tests.support.relay import Relay
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.crowd]

VALUE = os.urandom(MIB)
WRITERS = 8
DEADLINE_S = 60
TRAFFIC_FACTOR_MAX = 1.3  # A member that is sent more than this times the data got some of it twice.


@pytest.fixture
def links():
    """The places of three members, each with the relay in front of its peer port. Clients connect directly.

    A member sends to another one through a single connection, so each pair has 20 Mbit/s in each direction.
    """
    with closing(PortReservations()) as ports, ExitStack() as stack:
        relays = {}
        for _ in range(3):
            client, peer = (f"127.0.0.1:{ports.take()}" for _ in range(2))
            relay = stack.enter_context(Relay(peer, round_trip_s=0.08, bytes_per_s=20e6 / 8, queue_s=0.05))
            relays[Place(client, relay.address, listen=client, listen_peer=peer)] = relay
        yield relays


@contextmanager
def undisturbed(cluster, links, receiver, size_bytes):
    """Holds a lock, and writes and reads small values. Then checks for elections, and what `receiver` was sent."""
    leader, done = cluster.leader(), threading.Event()
    logged = {node.name: len(node.log_path.read_text()) for node in cluster.nodes}
    (link,) = (relay for relay in links.values() if relay.address == receiver.peer_endpoint)
    bytes_before, began = link.sent_bytes + link.received_bytes, time.monotonic()

    def repeat(call):
        seconds = []
        while not done.wait(0.1):
            start = time.monotonic()
            call()
            seconds.append(time.monotonic() - start)
        return f"median {statistics.median(seconds):.2f} s, longest {max(seconds):.2f} s"

    def get_from_follower():
        (other,) = cluster.others(leader, receiver)
        with other.connect(timeout_s=DEADLINE_S) as connection:
            # A follower refuses a read that the leader has not confirmed within an election timeout.
            wait_until(lambda: type(connection.outcome([GET, 0, b"small"])) is list, "a read", deadline_s=DEADLINE_S)

    with (
        raftkv.Client(leader.client_endpoint, timeout=DEADLINE_S) as kv,
        ThreadPoolExecutor() as pool,
        kv.lock("held", ttl=10) as lock,
    ):
        puts = pool.submit(repeat, lambda: kv.put("small", "value"))
        gets = pool.submit(repeat, lambda: kv.get("small"))
        follower_gets = pool.submit(repeat, get_from_follower)
        try:
            yield
        finally:
            done.set()
            sent_bytes = link.sent_bytes + link.received_bytes - bytes_before
            print(f"\n{sent_bytes / MIB:.1f} MiB sent for {size_bytes // MIB} in {time.monotonic() - began:.1f} s")
        print(f"small puts: {puts.result()}; gets: {gets.result()}; from a follower: {follower_gets.result()}")
        assert not lock.lost.is_set()
    for node in cluster.nodes:
        text = node.log_path.read_text()[logged[node.name] :]
        # A member that has just started may ask for votes before the leader has connected to it.
        following = text.partition("now follower")[2] if "starting member" in text else text
        assert "candidate" not in following, text
        assert node is not leader or "now follower" not in text, text
        assert "accepted no data" not in text, text
    assert sent_bytes < TRAFFIC_FACTOR_MAX * size_bytes


def write_large(nodes, count):
    """Several writers put `count` values through these members. A follower forwards them."""

    def put(number):
        with nodes[number % len(nodes)].connect(timeout_s=DEADLINE_S) as connection:
            command = [PUT, 0, b"large/%d" % number, VALUE, 0, 0]
            connection.call([FORWARD, None, False, 0, command], timeout_ms=DEADLINE_S * 1000)

    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(put, range(count)))


@pytest.mark.parametrize("through", ["leader", "followers"])
def test_bursts_of_large_values_cause_no_election(links, make_cluster, through):
    cluster = make_cluster(places=list(links)).start()
    followers = cluster.followers()
    with undisturbed(cluster, links, followers[0], 24 * MIB):
        write_large([cluster.leader()] if through == "leader" else followers, 24)


# The snapshot of a store with 20 of these values has 40 MiB.
@pytest.mark.parametrize(("source", "size_mib"), [("log", 20), ("snapshot", 40)])
def test_a_member_catches_up_while_writes_go_on(links, make_cluster, source, size_mib):
    # With the default, it would take more than 64 MiB of writes until the member needs a snapshot.
    short_log = {"RAFTKV_LIMITS_LOG_RETAINED_BYTES_MAX": str(4 * MIB)}
    cluster = make_cluster(short_log if source == "snapshot" else {}, places=list(links)).start()
    leader, behind = cluster.leader(), cluster.followers()[0]
    behind.kill()
    write_large([leader], 20)
    index = leader.status()["commit_index"]
    with undisturbed(cluster, links, behind, size_mib * MIB):
        behind.start()
        wait_until(
            lambda: (behind.status() or {}).get("applied_index", 0) > index,
            "the member to catch up",
            deadline_s=DEADLINE_S,
            interval_s=0.2,
        )
    assert ("snapshot" in behind.daemon.log_text()) == (source == "snapshot")
