"""Disks that are full, slow or broken: a clear word, a cluster that goes on, and never a lie about durability."""

import os
import random
import time
from contextlib import closing

import pytest

from raftkv.common.limits import MIB
from raftkv.errors import DeadlineExceeded, LeadershipLost, NoSpace, RaftKVError
from raftkv.server.store.keyspace.keyspace import HEAD, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.support import system_calls
from raftkv.wire import commands
from raftkv_jepsen.machines.disk import DiskFaultUnavailable, SmallDisk
from raftkv_jepsen.machines.node import Node
from tests.support.processes.bulk import put_all
from tests.support.processes.disks import SMALL_DISK_BYTES, SMALL_SEGMENTS, inject, put_on_small_disk
from tests.support.processes.ledger import UNKNOWN, check_everywhere
from tests.support.processes.workload import LibraryWorkload
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

VALUE = b"v" * 32 * 1024


def put_until_refused(node: Node) -> RaftKVError:
    """The first refusal of a stream of puts, enough to fill what a log had preallocated.

    The write that finds the disk full was taken already: it can only end with its deadline, honestly.
    """
    with node.connect(timeout_s=15) as connection:
        for number in range(2_000):
            put = [commands.PUT, 0, b"fill/%d" % (number % 20), VALUE, 0, 0]
            outcome = connection.outcome(put, timeout_ms=1_000)
            if isinstance(outcome, RaftKVError):
                if not outcome.may_have_happened:
                    return outcome
                assert isinstance(outcome, DeadlineExceeded | LeadershipLost), outcome
    raise AssertionError("a full disk took 64 MB")


def test_single_member_with_a_full_disk(make_cluster):
    """Writes are refused by name, reads go on, and writes come back with the space."""
    cluster = make_cluster(size=1, environment=SMALL_SEGMENTS)
    node = cluster.nodes[0]
    disk = put_on_small_disk(cluster, node)
    cluster.start()
    with node.connect() as connection:
        connection.put(b"kept", b"1")
    disk.fill()
    error = put_until_refused(node)
    assert isinstance(error, NoSpace), error
    assert node.running
    with node.connect() as connection:
        assert connection.get(b"kept") == b"1", "reads go on"
    disk.free()

    def writes_again() -> bool:
        with node.connect(timeout_s=15) as connection:
            return not isinstance(connection.outcome([commands.PUT, 0, b"after", b"2", 0, 0]), RaftKVError)

    wait_until(writes_again, "writes to be taken again")
    node.kill()
    cluster.start()
    with node.connect() as connection:
        assert connection.get(b"kept") == b"1"
        assert connection.get(b"after") == b"2"


@pytest.mark.parametrize(
    ("file_system", "size_bytes"),
    [
        ("tmpfs", SMALL_DISK_BYTES),
        ("ext4", SMALL_DISK_BYTES),
        pytest.param("xfs", 320 * MIB, marks=pytest.mark.long),
        pytest.param("btrfs", 160 * MIB, marks=pytest.mark.long),
    ],
)
def test_restarts_on_a_full_disk(make_cluster, file_system, size_bytes):
    """After SIGTERM and after kill -9: the member serves reads, and takes writes once there is room."""
    cluster = make_cluster(size=1, environment=SMALL_SEGMENTS)
    node = cluster.nodes[0]
    disk = put_on_small_disk(cluster, node, size_bytes, file_system)
    cluster.start()
    with node.connect() as connection:
        connection.put(b"kept", b"1")
    disk.fill()
    assert isinstance(put_until_refused(node), NoSpace)
    disk.fill()  # compaction has freed a little
    assert node.terminate() == 0, node.daemon.log_text()[-2000:]
    for _ in range(2):
        disk.fill()
        node.start()
        node.wait_ready()
        with node.connect() as connection:
            assert connection.get(b"kept") == b"1"
        node.kill()
    node.start()
    node.wait_ready()
    disk.free()

    def writes_again() -> bool:
        with node.connect(timeout_s=15) as connection:
            return not isinstance(connection.outcome([commands.PUT, 0, b"after", b"2", 0, 0]), RaftKVError)

    wait_until(writes_again, "writes to be taken again")
    assert node.terminate() == 0


def test_leader_with_a_full_disk_hands_over(make_cluster):
    """The other two have room: leadership goes to one of them, and nothing is lost."""
    cluster = make_cluster(environment=SMALL_SEGMENTS)
    disks = {node.name: put_on_small_disk(cluster, node) for node in cluster.nodes}
    cluster.start()
    leader = cluster.leader()
    with LibraryWorkload(cluster.endpoints, writers=3) as workload:
        workload.wait_acknowledged(100)
        disks[leader.name].fill()
        put_until_refused(leader)
        successor = wait_until(
            lambda: next((node for node in [cluster.current_leader()] if node not in (None, leader)), None),
            "another leader",
            seen=cluster.statuses,
        )
        workload.wait_acknowledged(100)
        assert cluster.current_leader() is successor
        disks[leader.name].free()
        workload.wait_acknowledged(100)
        ledger = workload.stop()
    leader.wait_ready()
    assert ledger.count(UNKNOWN) == 0, ledger.errors
    check_everywhere(cluster, ledger)


def test_follower_with_a_full_disk_and_back(make_cluster):
    """The majority goes on; the follower is equal again once it has room."""
    cluster = make_cluster(environment=SMALL_SEGMENTS)
    disks = {node.name: put_on_small_disk(cluster, node) for node in cluster.nodes}
    cluster.start()
    leader = cluster.leader()
    follower = cluster.others(leader)[0]
    disks[follower.name].fill()
    put_all(leader, ((b"fill/%d" % (number % 20), VALUE) for number in range(300)), burst=10)
    assert cluster.leader() is leader
    disks[follower.name].free()
    with LibraryWorkload(cluster.endpoints, writers=2) as workload:
        workload.wait_acknowledged(100)
        ledger = workload.stop()
    follower.wait_ready()
    check_everywhere(cluster, ledger)


def test_failing_sync_ends_the_member_with_a_clear_line(healthy):
    """After a failed fdatasync the page cache may lie: no retry, the process ends, the others go on.

    First a follower's, then the leader's.
    """
    with LibraryWorkload(healthy.endpoints) as workload:
        workload.wait_acknowledged(100)
        for victim in (healthy.followers()[0], healthy.leader()):
            with inject(victim, "error=EIO", healthy):
                assert victim.daemon.wait_exit(15) == 1
            words = victim.daemon.log_text().strip().splitlines()[-1]
            assert "Traceback" not in victim.daemon.log_text()
            assert str(victim.data_directory) in words, words
            assert "Input/output error" in words, words
            workload.wait_acknowledged(200)
            victim.start()
            victim.wait_ready()
        ledger = workload.stop()
    assert ledger.count(UNKNOWN) == 0, ledger.errors
    check_everywhere(healthy, ledger)


def test_slow_sync_of_the_leader_causes_no_election(healthy):
    """Heartbeats do not wait for the disk: 600 ms per sync is slow, and no dead leader."""
    leader = healthy.leader()
    term = healthy.statuses()[leader.name]["term"]
    with LibraryWorkload(healthy.endpoints, writers=2) as workload:
        workload.wait_acknowledged(50)
        with inject(leader, "delay_enter=600000", healthy):
            time.sleep(4)  # twice the longest election timeout; terms only grow, so that one look behind it is enough
        assert {status["term"] for status in healthy.statuses().values()} == {term}, "an election was caused"
        workload.wait_acknowledged(50)
        ledger = workload.stop()
    assert healthy.leader() is leader
    check_everywhere(healthy, ledger)


def test_slow_sync_of_a_follower_slows_nobody_down(healthy):
    """The quorum is the leader and the other follower."""
    leader = healthy.leader()
    follower = healthy.others(leader)[0]
    with LibraryWorkload(healthy.endpoints, writers=2) as workload:
        with inject(follower, "delay_enter=1500000", healthy):
            # If each write of the two writers waited for that disk, these would take more than three minutes.
            workload.wait_acknowledged(250, deadline_s=60)
        ledger = workload.stop()
    assert healthy.leader() is leader
    check_everywhere(healthy, ledger)


def commit_until_full(keyspace: LmdbKeyspace, source: random.Random) -> None:
    for number in range(10_000):
        values = [source.randbytes(source.randint(100, 60_000)) for _ in range(source.randint(1, 30))]
        items = [(b"%d-%d" % (number, position), value) for position, value in enumerate(values)]
        keyspace.commit([TableChange(HEAD, items)])


@pytest.fixture
def disk(tmp_path):
    try:
        disk = SmallDisk(tmp_path / "disk", 8 * MIB)
    except DiskFaultUnavailable as error:
        pytest.skip(f"no small disk: {error}")
    yield disk
    disk.unmount()


@pytest.mark.long
def test_a_store_that_fills_its_disk_says_so_however_the_write_was_cut(disk):
    """LMDB reports a partial write as an I/O error, which must not stop the member."""
    source = random.Random(7)
    for attempt in range(10):
        keyspace = LmdbKeyspace(str(disk.path / f"store{attempt}"), 1 << 30)
        with pytest.raises(NoSpace):
            commit_until_full(keyspace, source)
        keyspace.renew()
        assert keyspace.get(HEAD, b"0-0") is not None
        keyspace.close()
        os.unlink(disk.path / f"store{attempt}")


def test_a_disk_that_has_room_again_right_after_a_partial_write_has_not_failed(disk, monkeypatch):
    value = bytes(MIB)
    with closing(LmdbKeyspace(str(disk.path / "store"), 1 << 30)) as keyspace:
        (disk.path / "gap").write_bytes(value[: MIB // 2])
        disk.fill()
        (disk.path / "gap").unlink()
        # The space returns just when the store probes for it.
        monkeypatch.setattr(system_calls, "preallocate", lambda *_: disk.free())
        with pytest.raises(NoSpace):
            keyspace.commit([TableChange(HEAD, [(b"key", value)])])
        keyspace.commit([TableChange(HEAD, [(b"key", value)])])
        keyspace.renew()
        assert keyspace.get(HEAD, b"key") == value
