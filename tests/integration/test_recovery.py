"""A lost quorum: what `raftkv recover` makes of a survivor, and what it refuses."""

import json
import os
import shutil
import subprocess
import threading
from pathlib import Path
from subprocess import CompletedProcess

import pytest

import raftkv
from raftkv.common.limits import DEFAULT_LIMITS
from raftkv.errors import ClusterMismatch, Compacted
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.store.store import Store
from raftkv.server.wal.disk import RealDisk
from raftkv.server.wal.recovery import contents
from raftkv.server.wal.wal import Wal
from raftkv.wire.protocol import SECOND_CLUSTER
from raftkv_jepsen.machines.cluster import SMALL_LOG, Cluster
from raftkv_jepsen.machines.disk import DiskFaultUnavailable, SmallDisk
from raftkv_jepsen.machines.node import Node
from tests.support.in_process import run_in_process
from tests.support.processes.bulk import put_all
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

STALL_S = 6.0


def recover(data_directory, *words, typed=""):
    words = ("recover", "--data-dir", str(data_directory), *words)
    done = run_in_process(*words, environment={}, standard_input=typed.encode())
    return CompletedProcess(words, done.returncode, done.stdout.decode(), done.stderr.decode())


def lose_two(cluster: Cluster) -> Node:
    """Two of three are gone for good, under writes; the third one is stopped, and has all of them on its disk."""
    survivor, other = cluster.followers()
    put_all(cluster.leader(), ((b"k%d" % number, b"v%d" % number * 50) for number in range(300)))
    other.kill()  # what is acknowledged from here on, and all before it, is on the survivor's disk
    with raftkv.Client(cluster.endpoints) as kv:
        kv.delete("k7")
    for node in cluster.nodes:
        node.kill()
    return survivor


def check_recovered(kv: raftkv.Client) -> None:
    assert kv.get("k299") == b"v299" * 50
    assert kv.get("k7") is None
    assert kv.range(prefix="k", count_only=True).count == 299


def test_a_survivor_becomes_a_cluster_that_others_join(make_cluster):
    """Its log reaches back only a little: most of what it has is in the store."""
    cluster = make_cluster(environment=SMALL_LOG).start()
    survivor = lose_two(cluster)
    done = recover(survivor.data_directory, "--yes", "-o", "json")
    assert done.returncode == 0, done.stderr
    said = json.loads(done.stdout)
    assert said["revision"] > 1_000_000_000
    cluster.nodes[:] = [survivor]
    survivor.start()
    survivor.wait_ready()
    with raftkv.Client(survivor.client_endpoint) as kv:
        check_recovered(kv)
        assert kv.put("after", "it").revision > said["revision"]
        with pytest.raises(Compacted):
            kv.range("k1", revision=100)
    node = cluster.add_node("n4", join=survivor.client_endpoint)
    node.start()
    node.wait_ready()
    with raftkv.Client(cluster.endpoints) as kv:
        wait_until(lambda: all(member.voter for member in kv.members()), "n4 to vote", deadline_s=20)
        assert {member.name for member in kv.members()} == {survivor.name, "n4"}
    cluster.wait_applied_equal()


def store_of_first_entry(file: Path) -> None:
    """As after a crash in the cluster's first second: the store is from before the entry that creates the cluster."""
    shutil.rmtree(file.parent)
    file.parent.mkdir()
    keyspace = LmdbKeyspace.open(str(file), DEFAULT_LIMITS)
    store = Store.open(keyspace, DEFAULT_LIMITS)
    store.apply(contents(Wal.read(RealDisk(), str(file.parent.parent / "wal"))).entries[0])
    store.start_commit().run()
    keyspace.close()


STORE_LOSSES = {
    "deleted": Path.unlink,
    "emptied": lambda file: file.write_bytes(b""),
    "overwritten": lambda file: file.write_bytes(b"?" * file.stat().st_size),
}


@pytest.mark.long
def test_a_log_from_the_first_entry_replaces_any_lost_store(make_cluster, tmp_path):
    cluster = make_cluster().start()
    survivor = lose_two(cluster)
    original = shutil.copytree(survivor.data_directory, tmp_path / "original")
    for name, lose in {**STORE_LOSSES, "young": store_of_first_entry}.items():
        shutil.rmtree(survivor.data_directory)
        shutil.copytree(original, survivor.data_directory)
        file = survivor.data_directory / "store" / "store.lmdb"
        lose(file)
        before = file.exists() and file.read_bytes()
        checked = run_in_process("doctor", "--data-dir", str(survivor.data_directory), environment={})
        assert (b"has lost its store" in checked.stdout) == (name in STORE_LOSSES), (name, checked.stdout)
        assert (file.exists() and file.read_bytes()) == before
        done = recover(survivor.data_directory, "--yes")
        assert done.returncode == 0, (name, done.stderr)
        survivor.start()
        survivor.wait_ready()
        with raftkv.Client(survivor.client_endpoint) as kv:
            check_recovered(kv)
        survivor.kill()


def damage_a_frame(log: list[Path]) -> None:
    with log[-2].open("r+b") as file:
        file.seek(100)
        file.write(b"rotten")


RECOVERABLE = [
    (lambda path: damage_a_frame(sorted(path.glob("wal/*.wal"))), ""),  # the store has the entries of that frame
    (lambda path: max(path.glob("wal/*.wal")).unlink(), "acknowledged writes behind index"),
    (lambda path: (path / "member.json").unlink(), ""),
    (lambda path: (path / "member.json").write_text("rotten"), ""),
]
DAMAGES = {
    "no file is left": lambda log: [file.unlink() for file in log],
}


@pytest.mark.long
def test_the_only_member_goes_on_without_its_damaged_log(make_cluster):
    cluster = make_cluster(size=1, environment=SMALL_LOG).start()
    node = cluster.nodes[0]
    with raftkv.Client(cluster.endpoints) as kv:
        for number in range(50):
            kv.put(f"k{number}", bytes(20_000))
    assert node.terminate() == 0
    for number, (damage, warning) in enumerate(RECOVERABLE):
        shutil.copytree(node.data_directory, path := cluster.directory / f"recoverable-{number}")
        damage(path)
        done = recover(path, "--yes", "-o", "json")
        assert (done.returncode, warning in done.stderr, bool(done.stderr)) == (0, True, bool(warning)), done.stderr
        assert (Path(json.loads(done.stdout)["backup"]) / "store" / "store.lmdb").exists(), "the old data is kept"
    for number, (what, damage) in enumerate(DAMAGES.items()):
        path = cluster.directory / f"damaged-{number}"
        shutil.copytree(node.data_directory, path)
        damage(sorted(path.glob("wal/*.wal")))
        refused = recover(path, "--yes")
        assert refused.returncode == 1 and "--without-log" in refused.stderr, (what, refused)
        done = recover(path, "--without-log", "--yes")
        assert done.returncode == 0, (what, done.stderr)
    node.data_directory = path
    cluster.start()
    with raftkv.Client(cluster.endpoints) as kv:
        assert kv.range(prefix="k", count_only=True).count == 50
        kv.put("after", "it")


@pytest.mark.long
def test_recover_asks_for_confirmation_and_creates_a_separate_cluster(real_cluster):
    """Without the right answer nothing is changed; with it, neither members nor clients of the old cluster mistake the
    new one for it.
    """
    survivor = lose_two(real_cluster)
    refused = recover(survivor.data_directory, typed="yes\n")
    assert refused.returncode == 1
    assert "only member of a NEW cluster" in refused.stderr
    assert refused.stderr.rstrip().endswith("nothing was changed")
    real_cluster.start()
    with raftkv.Client(survivor.client_endpoint, timeout=5) as kv:
        check_recovered(kv)
        for node in real_cluster.nodes:
            node.kill()
        done = recover(survivor.data_directory, typed=f"{survivor.name}\n")
        assert done.returncode == 0, done.stderr
        assert ".before-recovery-1" in done.stdout
        survivor.start()
        survivor.wait_ready()
        with pytest.raises(ClusterMismatch):
            kv.get("k299")
    old = [node for node in real_cluster.nodes if node is not survivor]
    for node in old:
        node.start()
    for node in old:
        node.daemon.wait_logged("the cluster of this member was replaced")
    for node in real_cluster.nodes:
        node.kill()
    survivor.start()
    survivor.wait_ready()
    with raftkv.Client(survivor.client_endpoint) as kv:
        assert [member.name for member in kv.members()] == [survivor.name]
        check_recovered(kv)
        kv.put("here", "only")
    status = survivor.status()
    assert status is not None
    assert status["leader"] == survivor.name


@pytest.mark.long
def test_the_survivor_that_is_behind_is_refused(real_cluster):
    (behind, ahead), leader = real_cluster.followers(), real_cluster.leader()
    real_cluster.wait_applied_equal()
    assert behind.terminate() == 0
    with raftkv.Client(leader.client_endpoint) as kv:
        kv.put("missed", "by one")
    leader.kill()
    status = ahead.status()
    end = f"index {status['last_index']} of term {status['last_term']}"
    refused = recover(behind.data_directory, "--yes")
    assert refused.returncode == 1 and f"{ahead.name} at {ahead.client_endpoint} has a newer log" in refused.stderr
    assert end in refused.stderr
    forced = recover(behind.data_directory, "--yes", "--force")
    assert forced.returncode == 0 and "are lost" in forced.stderr
    behind.start().wait_logged(SECOND_CLUSTER)  # the other survivor still runs
    assert ahead.terminate() == 0
    assert end in run_in_process("doctor", "--data-dir", str(ahead.data_directory), environment={}).stdout.decode()


def test_a_cluster_that_lives_is_left_alone(real_cluster):
    with raftkv.Client(real_cluster.endpoints) as kv:
        kv.put("x", "y")
    running = recover(real_cluster.nodes[0].data_directory, "--yes")
    assert running.returncode == 1
    assert "is in use by process" in running.stderr
    stopped = real_cluster.followers()[0]
    assert stopped.terminate() == 0
    lives = recover(stopped.data_directory, "--yes")
    assert lives.returncode == 1
    assert "still running" in lives.stderr
    stopped.start()
    stopped.wait_ready()
    real_cluster.wait_applied_equal()


@pytest.mark.long
def test_a_cluster_that_answers_late_is_not_taken_for_lost(real_cluster):
    (stopped, follower), leader = real_cluster.followers(), real_cluster.leader()
    assert stopped.terminate() == 0
    resumptions = [threading.Timer(STALL_S, node.resume) for node in (follower, leader)]
    for node, resumption in zip((follower, leader), resumptions, strict=True):
        node.pause()
        resumption.start()
    refused = recover(stopped.data_directory, "--yes")
    for resumption in resumptions:
        resumption.join()
    assert (refused.returncode, "still running" in refused.stderr) == (1, True), refused.stderr


def test_a_cluster_and_its_copy_that_never_meet_fail_health_and_doctor(make_cluster, tmp_path):
    first = make_cluster(size=1).start().endpoints
    copy = make_cluster(size=1)
    backup = str(tmp_path / "backup.rkv")
    assert run_in_process("snapshot", "save", backup, "--endpoints", first, environment={}).returncode == 0
    (node,) = copy.nodes
    restore = ("snapshot", "restore", backup, "--data-dir", str(node.data_directory), "--name", node.name)
    assert run_in_process(*restore, environment={}).returncode == 0
    second = copy.start().endpoints
    for verb in ("health", "doctor"):
        for endpoints, code in ((first, 0), (second, 0), (f"{first},{second}", 1), (f"{second},{first}", 1)):
            done = run_in_process(verb, "--endpoints", endpoints, environment={})
            assert (done.returncode, b"different clusters" in done.stdout) == (code, bool(code)), done


def test_recover_refuses_a_missing_data_directory_in_one_line(tmp_path):
    done = recover(tmp_path / "n9", "--yes")
    assert done.returncode == 2
    assert "there is no data directory" in done.stderr
    assert len(done.stderr.splitlines()) == 1


@pytest.fixture
def volume(tmp_path):
    """A fresh ext4 volume, mounted below a read-only file system, as in a container."""
    made: list[SmallDisk] = []
    try:
        made.append(SmallDisk(tmp_path / "root", 1 << 20))
        made.append(SmallDisk(tmp_path / "volume", 96 << 20, "ext4"))
        path = tmp_path / "root" / "raftkv"
        path.mkdir()
        subprocess.run(["mount", "--move", str(made[1].path), str(path)], check=True)
        made[1].path = path
        subprocess.run(["mount", "-o", "remount,ro", str(made[0].path)], check=True)
        os.chown(path, 10001, 10001)
        yield path
    except DiskFaultUnavailable as error:
        pytest.skip(f"no volume: {error}")
    finally:
        for disk in reversed(made):
            disk.unmount()


def owners(path: Path) -> set[int]:
    return {entry.lstat().st_uid for entry in path.rglob("*") if entry.name != "lost+found"}


@pytest.mark.long
def test_backup_and_survivor_on_a_mounted_volume(make_cluster, volume):
    """The directory cannot be renamed and nothing can be made beside it. What root repairs stays the member's own."""
    cluster = make_cluster(size=1, environment=SMALL_LOG)
    node = cluster.nodes[0]
    cluster.start()
    backup = cluster.directory / "backup.rkv"
    with raftkv.Client(cluster.endpoints) as kv:
        kv.put("saved", "1")
    saved = run_in_process("snapshot", "save", str(backup), environment={"RAFTKV_ENDPOINTS": cluster.endpoints})
    assert saved.returncode == 0, saved.stderr
    assert node.terminate() == 0
    restore = ("snapshot", "restore", str(backup), "--data-dir", str(volume), "--name", "n1")
    done = run_in_process(*restore, environment={})
    assert done.returncode == 0, done.stderr
    assert owners(volume) == {10001}
    node.data_directory = volume
    cluster.start()
    with raftkv.Client(cluster.endpoints) as kv:
        assert kv.get("saved") == b"1"
        kv.put("after", "2")
    assert node.terminate() == 0
    refused = run_in_process(*restore, environment={})
    assert refused.returncode != 0 and b"--replace" in refused.stderr
    recovered = recover(volume, "--yes", "-o", "json")
    assert recovered.returncode == 0, recovered.stderr
    assert json.loads(recovered.stdout)["backup"] == str(volume / "before-recovery-1")
    cluster.start()
    with raftkv.Client(cluster.endpoints) as kv:
        assert kv.get("after") == b"2"
    assert node.terminate() == 0
    done = run_in_process(*restore, "--replace", environment={})
    assert done.returncode == 0, done.stderr
    assert f"The old data is in {volume / 'before-recovery-2'}" in done.stdout.decode()
    cluster.start()
    with raftkv.Client(cluster.endpoints) as kv:
        assert kv.get("after") is None
