"""A follower that is further behind than the log reaches comes back by snapshot, while the leader keeps serving."""

import re
import time
from contextlib import closing
from dataclasses import dataclass

import pytest

import raftkv
from raftkv.common.limits import MIB
from raftkv_jepsen.machines.cluster import SMALL_LOG, Cluster, Place
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.ports import PortReservations
from tests.support.processes.bulk import put_all
from tests.support.processes.figures import figure
from tests.support.processes.ledger import REFUSED, UNKNOWN, Ledger, check_everywhere
from tests.support.processes.terms import move_leader
from tests.support.processes.workload import LibraryWorkload, gap_s
from tests.support.relay import Relay
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

ELECTION_TIMEOUT_S = 1.0
BULK_KEYS = 200


def write_bulk(node: Node, prefix: bytes) -> None:
    """2 MB: enough to push the log far past its tiny bounds."""
    puts = ((b"%s/%d" % (prefix, number), b"%d" % number * 4096) for number in range(BULK_KEYS))
    put_all(node, puts, burst=10)  # one entry of the log, and with that less than what is retained of it


def came_back_by_snapshot(node: Node) -> bool:
    """Whether a member has installed a snapshot since it started."""
    return "installed a snapshot" in node.daemon.log_text()


BYTES_PER_SECOND_MAX = 2 * MIB  # the snapshot of a bulk has 5 MiB: it takes seconds, so that a test finds it under way
SLOW_SNAPSHOTS = {
    **SMALL_LOG,
    "RAFTKV_SNAPSHOT_BYTES_PER_SECOND_MAX": str(BYTES_PER_SECOND_MAX),
    "RAFTKV_LIMITS_SNAPSHOT_CHUNK_BYTES": str(64 * 1024),
}
WINDOW_BYTES = 4 * 64 * 1024  # what is on its way when a connection breaks
SCRAPE_INTERVAL_S = 0.1  # /metrics costs the member some milliseconds


@dataclass
class Late:
    """A follower that is far behind, and reached through a proxy; `proxy` is None while the way is cut."""

    cluster: Cluster
    leader: Node
    follower: Node
    peer_endpoint: str
    proxy_port: int
    proxy: Relay | None = None

    def connect(self) -> None:
        self.proxy = Relay(self.peer_endpoint, port=self.proxy_port)

    def cut(self) -> None:
        if self.proxy is not None:
            self.proxy.close()
            self.proxy = None

    def sent_bytes(self) -> int:
        return figure(self.leader, "raftkv_snapshot_sent_bytes_total")

    def received(self) -> set[tuple[int, int]]:
        """Index and size of each snapshot that the follower has begun to receive, in all its processes."""
        begun = re.findall(r"receiving a snapshot at index (\d+), (\d+) bytes", self.follower.log_path.read_text())
        return {(int(index), int(size_bytes)) for index, size_bytes in begun}

    def size_bytes(self) -> int:
        """Of the one snapshot that it needs."""
        received = wait_until(self.received, "a snapshot to arrive")
        assert len(received) == 1, f"one snapshot is enough: {received}"
        ((_, size_bytes),) = received
        assert size_bytes > 8 * WINDOW_BYTES, "large enough to tell what is sent twice"
        return size_bytes

    def wait_sent(self, share: float) -> None:
        """The transfer has got so far."""
        goal = share * self.size_bytes()
        wait_until(
            lambda: self.sent_bytes() >= goal,
            "the transfer to get on",
            seen=self.sent_bytes,
            interval_s=SCRAPE_INTERVAL_S,
        )

    def wait_installed(self) -> None:
        wait_until(lambda: came_back_by_snapshot(self.follower), "the snapshot to be installed", deadline_s=40)
        self.follower.wait_ready()


@pytest.fixture
def late(make_cluster):
    """n3 was away while the log was compacted, and is back behind a proxy."""
    with closing(PortReservations()) as ports:
        real, port = f"127.0.0.1:{ports.take()}", ports.take()
        places = [Place(f"127.0.0.1:{ports.take()}", f"127.0.0.1:{ports.take()}") for _ in range(2)]
        places.append(Place(f"127.0.0.1:{ports.take()}", f"127.0.0.1:{port}"))
        cluster = make_cluster(environment=SLOW_SNAPSHOTS, places=places)
        follower = cluster["n3"]
        follower.flags["listen_peer"] = real
        for node in cluster.others(follower):
            node.start()
        cluster.wait_ready()
        first = cluster.leader(cluster.others(follower))
        write_bulk(first, b"bulk")
        # For one election timeout a new leader takes n3 for present, and may make a snapshot for it in the middle of
        # the bulk. The next leader starts behind the bulk: it makes one only when n3 asks.
        (leader,) = cluster.others(first, follower)
        with raftkv.Client(leader.client_endpoint) as kv:
            move_leader(kv, leader.name)
            kv.backup(lambda data: None)  # so that all of it is in the store, and with that in the next snapshot
        leader.wait_compacted(MIB)
        late = Late(cluster, leader, follower, real, port)
        assert late.sent_bytes() == 0
        late.connect()
        follower.start()
        yield late
        late.cut()


@pytest.mark.long
def test_a_transfer_outlives_broken_connections(late):
    """Reset in the middle, then away for longer than an election timeout: the bytes that had arrived are not sent
    again.
    """
    late.wait_sent(0.3)
    assert late.proxy is not None
    late.proxy.reset()
    late.wait_sent(0.6)
    late.cut()
    sent_bytes = late.sent_bytes()
    time.sleep(2 * ELECTION_TIMEOUT_S)  # the leader takes the follower for gone
    assert late.sent_bytes() <= sent_bytes + 2 * WINDOW_BYTES, "nothing is sent to nobody"
    late.connect()
    late.wait_installed()
    assert late.size_bytes() <= late.sent_bytes() <= late.size_bytes() + 4 * WINDOW_BYTES
    check_everywhere(late.cluster, Ledger())


@pytest.mark.long
def test_a_transfer_keeps_to_its_budget_and_outlives_the_receiver(late):
    """So many bytes in a second.

    Then kill -9 in the middle: the next process goes on with what the first has received.
    """
    late.wait_sent(0.1)
    started_s, sent_bytes = time.monotonic(), late.sent_bytes()
    late.wait_sent(0.7)
    # A scrape counts a chunk or two before or behind the moment that the clock was read, and a loop that was late adds
    # a tick's worth.
    sent_bytes = late.sent_bytes() - sent_bytes
    assert sent_bytes <= (time.monotonic() - started_s) * BYTES_PER_SECOND_MAX + 4 * WINDOW_BYTES
    late.follower.kill()
    late.follower.start()
    late.wait_installed()
    assert late.size_bytes() <= late.sent_bytes() <= late.size_bytes() + 4 * WINDOW_BYTES
    assert figure(late.follower, "raftkv_snapshot_received_bytes_total") < late.size_bytes()
    check_everywhere(late.cluster, Ledger())


@pytest.mark.long
def test_two_followers_are_served_at_once(make_cluster, is_timed):
    """One copy of the store serves both, neither waits for the other, and the writers of the remaining three do not
    notice.
    """
    cluster = make_cluster(size=5, environment=SLOW_SNAPSHOTS).start()
    leader = cluster.leader()
    away = cluster.others(leader)[:2]
    for node in away:
        node.kill()
    write_bulk(leader, b"bulk")
    leader.wait_compacted(MIB)
    with LibraryWorkload(cluster.endpoints, writers=3) as workload:
        workload.wait_acknowledged(100)
        started_at_s = time.monotonic()
        for node in away:
            node.start()

        def received() -> list[int]:
            return [figure(node, "raftkv_snapshot_received_bytes_total") for node in away]

        wait_until(lambda: all(node.http_get("/livez")[0] == 200 for node in away), "the two to live")
        wait_until(lambda: min(received()) > 0, "both to receive", seen=received)
        assert not any(came_back_by_snapshot(node) for node in away), "at the same time"
        wait_until(lambda: all(map(came_back_by_snapshot, away)), "both to be installed", deadline_s=40, seen=received)
        cluster.wait_ready()
        if is_timed:
            assert gap_s(workload, started_at_s) < 1.0
        ledger = workload.stop()
    assert ledger.count(UNKNOWN) == ledger.count(REFUSED) == 0, ledger.errors
    installed = {re.findall(r"installed a snapshot at index (\d+)", node.daemon.log_text())[0] for node in away}
    assert len(installed) == 1, "of one copy"
    check_everywhere(cluster, ledger)


def test_a_follower_within_the_bound_is_served_from_the_log(make_cluster):
    """The log is kept for who is behind, up to `log_retained_*` and (see above) not beyond it: no snapshot is made for
    little.
    """
    retained = {**SMALL_LOG, "RAFTKV_LIMITS_LOG_RETAINED_BYTES_MAX": str(16 * MIB)}
    retained["RAFTKV_LIMITS_LOG_RETAINED_ENTRIES_MAX"] = "10000"
    cluster = make_cluster(environment=retained).start()
    leader = cluster.leader()
    follower = cluster.others(leader)[0]
    follower.kill()
    write_bulk(leader, b"bulk")
    follower.start()
    follower.wait_ready()
    check_everywhere(cluster, Ledger())
    assert figure(leader, "raftkv_snapshots_made_total") == 0
    assert not came_back_by_snapshot(follower)


@pytest.fixture
def small(make_cluster):
    """Three members whose log reaches back only a few entries."""
    return make_cluster(environment=SMALL_LOG).start()


def test_follower_returns_by_snapshot_while_the_leader_serves(small, is_timed):
    """Brought up to date and equal, without a pause for the writers; then all members come back from
    snapshot plus log.
    """
    leader = small.leader()
    follower = small.others(leader)[0]
    follower.kill()
    write_bulk(leader, b"bulk")
    leader.wait_compacted(MIB)
    with LibraryWorkload(small.endpoints, writers=3) as workload:
        workload.wait_acknowledged(200)
        started_at_s = time.monotonic()
        follower.start()
        follower.wait_ready()
        workload.wait_acknowledged(100)
        if is_timed:
            assert gap_s(workload, started_at_s) < 1.0
        ledger = workload.stop()
    assert ledger.count(UNKNOWN) == ledger.count(REFUSED) == 0, ledger.errors
    assert small.leader() is leader
    check_everywhere(small, ledger)
    follower.daemon.wait_logged("installed a snapshot")

    for node in small.nodes:
        node.kill()
    small.start()
    write_bulk(small.leader(), b"more")
    check_everywhere(small, ledger)
    with small.leader().connect() as connection:
        found = {bytes(items[0]) for items in connection.dump(serializable=False)}
    assert {b"%s/%d" % (prefix, number) for prefix in (b"bulk", b"more") for number in range(BULK_KEYS)} <= found


@pytest.mark.long
def test_both_sides_killed_in_the_middle_of_a_snapshot(make_cluster):
    """Half a snapshot whose sender is gone is no state: the next leader sends its own, and all end equal."""
    cluster = make_cluster(environment=SLOW_SNAPSHOTS).start()
    leader = cluster.leader()
    follower = cluster.others(leader)[0]
    follower.kill()
    write_bulk(leader, b"bulk")
    leader.wait_compacted(MIB)
    follower.start()
    follower.daemon.wait_logged("receiving a snapshot")
    for node in (follower, leader):
        node.kill()
    assert not came_back_by_snapshot(follower)
    cluster.start()
    with cluster.leader().connect() as connection:
        connection.put(b"after", b"x")
    check_everywhere(cluster, Ledger())


def test_disk_of_the_log_stays_bounded(small):
    """The WAL of every leader shrinks while it leads; several, because what drives compaction has a phase in each
    term.
    """
    with raftkv.Client(small.endpoints) as kv:
        for step in range(4):
            leader = small.leader()
            write_bulk(leader, b"step")
            leader.wait_compacted(MIB)
            move_leader(kv, small.others(leader)[step % 2].name)
