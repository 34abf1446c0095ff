"""Damaged data: the member gets it from the others and votes again, without a person."""

import mmap
import os
import random
import shutil
import time
from zlib import crc32

import pytest

import raftkv
from raftkv.errors import RaftKVError
from raftkv_jepsen.machines.cluster import SMALL_LOG
from raftkv_jepsen.machines.native import ConnectionEnded
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.process import run_raftkv
from raftkv_jepsen.nemesis.damage import place_in_store
from tests.support.cases import first_in_ci
from tests.support.processes.damage import damage, find_in_log, flip_bit, last_words
from tests.support.processes.store_files import MAGIC_AT, fill, store_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

PAGE_BYTES = mmap.PAGESIZE
FLAGS_AT = 10  # in the header of a page


@pytest.fixture
def short_logs(make_cluster):
    """The logs do not go back to the beginning."""
    return make_cluster(environment=SMALL_LOG).start()


def data_of(node: Node):
    files = [store_of(node), *node.data_directory.glob("wal/*.wal"), node.data_directory / "wal" / "vote"]
    return {file.name: crc32(file.read_bytes()) for file in files}


def test_doctor_remembers_a_store_that_cannot_be_checked(make_cluster):
    (node,) = make_cluster(size=1).start().nodes

    def diagnosis_after_restart(harm=lambda: None):
        node.terminate()
        harm()
        node.start()
        node.wait_ready()
        return run_raftkv("doctor", "--endpoints", node.client_endpoint).stdout

    assert b"cannot be checked" not in diagnosis_after_restart()
    sums = store_of(node).with_name("store.lmdb-sums")
    assert b"cannot be checked" in diagnosis_after_restart(lambda: damage(sums, 0))
    assert b"cannot be checked" in diagnosis_after_restart()


@pytest.mark.long
def test_doctor_of_a_directory_remembers_a_store_that_cannot_be_checked(make_cluster):
    (node,) = make_cluster(size=1).start().nodes
    node.terminate()
    doctor = ("doctor", "--data-dir", str(node.data_directory))
    assert b"cannot be checked" not in run_raftkv(*doctor).stdout
    damage(store_of(node).with_name("store.lmdb-sums"), 0)
    for _ in range(2):
        output = run_raftkv(*doctor).stdout
        assert output.count(b"cannot be checked") == 1
        assert b"log up to index" in output, "the survivor of a lost majority is chosen by it"
    node.start()
    node.wait_ready()
    assert b"cannot be checked" in run_raftkv("doctor", "--endpoints", node.client_endpoint).stdout


# What has happened to a data directory, and a part of what `doctor` says about it.
HARMS = {
    "nothing": (lambda path: None, b"log up to index"),
    "a temporary file": (lambda path: (path / "store" / "left.tmp").touch(), b"log up to index"),
    "no lock file": (lambda path: (path / "LOCK").unlink(), b"log up to index"),
    "no checksums": (lambda path: (path / "store" / "store.lmdb-sums").unlink(), b"cannot be checked"),
    "damaged checksums": (lambda path: damage(path / "store" / "store.lmdb-sums", 0), b"cannot be checked"),
    "a cut store": (lambda path: os.truncate(path / "store" / "store.lmdb", 2 * PAGE_BYTES), b"has lost its store"),
    "no store": (lambda path: shutil.rmtree(path / "store"), b"has lost its store"),
    "no log": (lambda path: shutil.rmtree(path / "wal"), b"no log"),
    "an interrupted restore": (lambda path: (path / "replacement-1").mkdir(), b"was interrupted"),
}


@pytest.mark.long
def test_doctor_changes_nothing_in_a_data_directory(make_cluster, tmp_path):
    def contents(path):
        return {
            file: file.is_file() and (file.stat().st_mtime_ns, crc32(file.read_bytes())) for file in path.rglob("*")
        }

    (node,) = make_cluster(size=1, environment=SMALL_LOG).start().nodes
    node.terminate()
    for name, (harm, said) in HARMS.items():
        path = shutil.copytree(node.data_directory, tmp_path / name)
        harm(path)
        before = contents(path)
        assert said in run_raftkv("doctor", "--data-dir", str(path)).stdout, name
        assert contents(path) == before, name


def test_a_recovered_member_remembers_a_store_that_cannot_be_checked(make_cluster):
    (node,) = make_cluster(size=1).start().nodes
    node.terminate()
    damage(store_of(node).with_name("store.lmdb-sums"), 0)
    assert run_raftkv("recover", "--data-dir", str(node.data_directory), "--yes").returncode == 0
    node.start()
    node.wait_ready()
    assert b"cannot be checked" in run_raftkv("doctor", "--endpoints", node.client_endpoint).stdout


@pytest.mark.parametrize("how", first_in_ci(["killed", "stopped"]))
def test_a_member_with_a_damaged_store_gets_a_snapshot(short_logs, how):
    """Term, vote and log are whole: it stays a voter, and the others need not do anything."""
    fill(short_logs)
    leader = short_logs.leader()
    victim, third = short_logs.others(leader)
    victim.terminate() if how == "stopped" else victim.kill()
    damage(store_of(victim), MAGIC_AT)
    with leader.connect() as connection:
        connection.put(b"later", b"1")
    victim.start()
    victim.wait_ready()
    victim.daemon.wait_logged("store.lmdb is damaged")
    assert (victim.data_directory / "damaged" / "store.lmdb").exists()
    short_logs.wait_applied_equal()
    assert victim.own_dump() == leader.own_dump()
    third.kill()  # now it has to vote and to count
    with short_logs.leader([leader, victim]).connect() as connection:
        connection.put(b"after", b"2")
    victim.kill()
    victim.start()
    victim.wait_ready()
    assert "damaged" not in victim.daemon.log_text()


@pytest.mark.long
def test_without_self_repair_a_damaged_member_stops(short_logs):
    """For those who want to look first: nothing has changed, and the line says what to do."""
    fill(short_logs)
    victim = short_logs.followers()[0]
    member_id = victim.status()["id"]
    victim.kill()
    damage(store_of(victim), MAGIC_AT)
    damaged = store_of(victim).read_bytes()
    victim.flags["self_repair"] = "off"
    line = last_words(victim.start())
    assert str(store_of(victim)) in line and f"`raftkv member remove {member_id}`" in line, line
    assert store_of(victim).read_bytes() == damaged
    del victim.flags["self_repair"]
    victim.start()
    victim.wait_ready()


@pytest.mark.long
@pytest.mark.parametrize("role", ["follower", "leader"])
def test_a_store_is_damaged_while_the_member_runs(short_logs, role):
    """The first read that meets the damage ends the member's part, and no client gets a wrong answer."""
    fill(short_logs)
    short_logs.wait_applied_equal()
    leader = short_logs.leader()
    victim = leader if role == "leader" else short_logs.others(leader)[0]
    process = victim.daemon
    with store_of(victim).open("r+b") as file:
        pages = os.path.getsize(file.name) // PAGE_BYTES
        for page in range(2, pages):
            # Also the unused bytes before the flags: a member that has checksums would flip a single bit back.
            file.seek(page * PAGE_BYTES + FLAGS_AT - 2)
            file.write(b"\xff\xff\0\0")
    # The member may notice it before the client has connected.
    with pytest.raises((OSError, ConnectionEnded, RaftKVError)), victim.connect() as connection:
        connection.dump(serializable=True)
    process.wait_logged("repairs itself")
    assert "replace this member" not in process.log_text(), "an operator would follow that advice"
    victim.wait_ready()
    assert process.exit_code is None, "for a supervisor it never ended"
    short_logs.wait_applied_equal()
    assert victim.own_dump() == short_logs.others(victim)[0].own_dump()


def test_a_flipped_bit_in_the_log_is_flipped_back(short_logs):
    """In the middle, and in the last record: without help from the others."""
    with short_logs.leader().connect() as connection:
        for number in range(20):
            connection.put(b"needle/%d" % number, b"needle-%d-" % number * 20)
    short_logs.wait_applied_equal()
    victim = short_logs.followers()[0]
    for needle in (b"needle-10-", b"needle-19-"):
        victim.kill()
        flip_bit(*find_in_log(victim.data_directory, needle))
        victim.start()
        victim.wait_ready()
        victim.daemon.wait_logged("flipped a bit of the log back, in 1 records")
    short_logs.wait_applied_equal()


@pytest.mark.parametrize("needle", [b"needle-10-", b"needle-19-"], ids=["the middle", "the last record"])
def test_a_damaged_log_is_filled_up_by_the_others(make_cluster, needle):
    """What the member had acknowledged is in the part that is gone. The others have it, and then it votes again."""
    cluster = make_cluster(environment={"RAFTKV_LIMITS_COMMIT_INTERVAL_MS": "60000"}).start()
    leader = cluster.leader()
    victim, third = cluster.others(leader)
    with leader.connect() as connection:
        for number in range(20):
            connection.put(b"needle/%d" % number, b"needle-%d-" % number * 20)
    cluster.wait_applied_equal()
    victim.kill()
    damage(*find_in_log(victim.data_directory, needle))
    victim.start()
    victim.daemon.wait_logged("does not vote")
    victim.wait_ready()
    cluster.wait_applied_equal()
    wait_until((victim.data_directory / "damaged" / "wal").exists, "the damaged log to be kept")
    third.kill()
    with cluster.leader([leader, victim]).connect() as connection:
        connection.put(b"after", b"1")
        assert connection.get(b"needle/19") == b"needle-19-" * 20


def test_an_acknowledged_write_in_a_damaged_last_record(make_cluster):
    """The only other member that runs lacks the write: they must not go on without it."""
    cluster = make_cluster(environment={"RAFTKV_LIMITS_COMMIT_INTERVAL_MS": "60000"}).start()
    leader = cluster.leader()
    victim, behind = cluster.others(leader)
    cluster.wait_applied_equal()
    behind.kill()
    with leader.connect() as connection:
        connection.put(b"acknowledged", b"needle-" * 20)
    leader.kill()
    victim.kill()
    damage(*find_in_log(victim.data_directory, b"needle-"))
    before = data_of(victim)
    victim.start()
    behind.start()
    wait_until(
        lambda: any("does not vote" in error for error in (victim.status() or {}).get("errors", [])),
        "the member to say that it may lack writes",
        seen=victim.status,
    )
    time.sleep(3)  # longer than an election takes: there must be none
    assert cluster.current_leader([victim, behind]) is None
    assert not victim.is_ready()
    assert before.items() <= data_of(victim).items()
    leader.start()
    cluster.wait_ready()
    with cluster.leader().connect() as connection:
        assert connection.get(b"acknowledged") == b"needle-" * 20
    cluster.wait_applied_equal()


@pytest.mark.long
def test_every_member_is_damaged_in_another_place(short_logs):
    """Two have whole logs and no store, one has a whole store and not all of its log: together they have everything."""
    fill(short_logs)
    with short_logs.leader().connect() as connection:
        connection.put(b"last", b"needle-last-" * 20)
    short_logs.wait_applied_equal()
    for node in short_logs.nodes:
        node.kill()
    first, second, third = short_logs.nodes
    damage(store_of(first), MAGIC_AT)
    damage(*find_in_log(second.data_directory, b"needle-last-"))
    damage(store_of(third), MAGIC_AT)
    short_logs.start()
    short_logs.wait_applied_equal()
    with short_logs.leader().connect() as connection:
        assert connection.get(b"last") == b"needle-last-" * 20
        assert connection.get(b"key/99") == b"value-299-" * 50


@pytest.mark.long
def test_damaged_stores_stay_until_a_member_with_an_intact_one_is_back(short_logs):
    fill(short_logs)
    for node in short_logs.nodes:
        assert node.terminate() == 0
    *damaged, intact = short_logs.nodes
    for node in damaged:
        damage(store_of(node), MAGIC_AT)
    before = [store_of(node).read_bytes() for node in damaged]
    for node in damaged:
        node.start()
    for node in damaged:
        wait_until(lambda node=node: (node.status() or {}).get("lacks") == "store", "its start", seen=node.status)
    assert [store_of(node).read_bytes() for node in damaged] == before
    intact.start()
    short_logs.wait_ready()
    short_logs.wait_applied_equal()
    assert [(node.data_directory / "damaged" / "store.lmdb").read_bytes() for node in damaged] == before
    assert damaged[0].own_dump() == intact.own_dump()


@pytest.mark.long
def test_old_damage_in_the_logs_of_all_members_costs_nothing(make_cluster):
    cluster = make_cluster().start()
    with cluster.leader().connect() as connection:
        for number in range(20):
            connection.put(b"needle/%d" % number, b"needle-%d-" % number * 20)
    cluster.wait_applied_equal()
    for node, number in zip(cluster.nodes, (0, 10, 19), strict=True):
        assert node.terminate() == 0
        damage(*find_in_log(node.data_directory, b"needle-%d-" % number))
    cluster.start()
    for node in cluster.nodes:
        node.daemon.wait_logged("Nothing is lost")
    with cluster.leader().connect() as connection:
        connection.put(b"after", b"1")
        assert connection.get(b"needle/19") == b"needle-19-" * 20


@pytest.mark.long
def test_the_last_member_of_a_shrunk_cluster_keeps_its_damaged_store(short_logs):
    fill(short_logs)
    last = short_logs.leader()
    with raftkv.Client(last.client_endpoint) as kv:
        for node in short_logs.others(last):
            kv.member_remove(node.name)
    assert last.terminate() == 0
    damage(store_of(last), MAGIC_AT)
    before = data_of(last)
    line = last_words(last.start())
    assert "store.lmdb is damaged" in line and "restore a backup" in line, line
    assert data_of(last) == before


@pytest.mark.long
def test_a_bit_flips_in_each_store(short_logs):
    """No member has a whole one. The bits are flipped back."""
    fill(short_logs)
    draw = random.Random(1)
    for node in short_logs.nodes:
        node.kill()
        flip_bit(store_of(node), place_in_store(draw, store_of(node)))
    short_logs.start()
    short_logs.wait_applied_equal()
    with short_logs.leader().connect() as connection:
        assert connection.get(b"key/99") == b"value-299-" * 50


@pytest.mark.long
def test_the_only_member_of_a_cluster(make_cluster):
    """One bit of its store is flipped back. More damage ends it, and it says what is left to do."""
    cluster = make_cluster(size=1, environment=SMALL_LOG).start()
    (node,) = cluster.nodes
    with node.connect() as connection:
        for number in range(300):
            connection.put(b"key/%d" % number, b"value-%d-" % number * 20)
    wait_until(lambda: node.status()["first_index"] > 1, "the log to be compacted")  # or it would replace the store
    data, draw = node.own_dump(), random.Random(1)
    for _ in range(3):
        node.kill()
        flip_bit(store_of(node), place_in_store(draw, store_of(node)))
        node.start()
        node.wait_ready()
        assert node.own_dump() == data
    assert node.terminate() == 0  # after a kill, the pages of the last commit may have no checksums yet
    damage(store_of(node), place_in_store(draw, store_of(node)))
    last_words(node.start())
    assert "restore a backup" in node.daemon.log_text()


def test_a_bit_flips_in_a_commit_whose_checksums_were_not_saved(make_cluster):
    """The member was killed between the two. It applies the entries of that commit again."""
    cluster = make_cluster().start()
    leader = cluster.leader()
    victim = cluster.others(leader)[0]
    sums = store_of(victim).with_name("store.lmdb-sums")
    with leader.connect() as connection:
        connection.put(b"key", b"the right value")
    cluster.wait_applied_equal()
    victim.terminate()
    frames = sums.read_bytes()
    sums.write_bytes(frames[: frames.rindex(b"\xf1Sum")])
    store_of(victim).write_bytes(store_of(victim).read_bytes().replace(b"the right value", b"the right valud"))
    victim.start()
    victim.wait_ready()
    cluster.wait_applied_equal()
    assert victim.own_dump() == leader.own_dump()
