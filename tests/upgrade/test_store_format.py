"""Format 2 begins only when all members are new. An old version refuses it, and leaves the data intact."""

import subprocess

import pytest

import raftkv
from raftkv.errors import Unsupported
from raftkv.wire.versions import read_version
from tests.differential.real import Etcd
from tests.etcd_clients.etcdctl import Etcdctl
from tests.support.waiting import wait_until

from .installation import installed
from .leadership import move_leader
from .old_version import RELEASE_0_3_0
from .version import DEADLINE_S

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def old(old):
    """The version under test if it knows only format 1, and otherwise the last release that does."""
    return old if read_version(old.release) < (0, 3, 2) else installed(RELEASE_0_3_0)


def refusal_of(old):
    """How the old version words that it cannot open format 2."""
    if read_version(old.release) < (0, 2, 0):
        return "the store has format 2, this member knows 1: upgrade it"
    return "the store has format 2, but this version supports only 1: upgrade this member"


def test_an_old_member_delays_format_2_and_refuses_it_afterwards(make_cluster, old, new, tmp_path):
    cluster = make_cluster()
    *others, last = cluster.nodes
    new.start(*others)
    old.start(last)
    for leader in (last, others[0]):
        move_leader(cluster, leader)
        with raftkv.Client(cluster.endpoints, timeout=20) as kv, pytest.raises(Unsupported, match=r"version 0\.3\.2"):
            kv.limits_set({"leases_max": 5})

    new.replace(last)
    old.replace(last)  # the upgrade alone keeps the way back
    new.replace(last)
    with raftkv.Client(cluster.endpoints, timeout=20) as kv:
        kv.limits_set({"leases_max": 5})
        kv.put("key", "value")
    cluster.wait_applied_equal()
    backup = str(tmp_path / "backup.rkv")
    new.run(*new.raftkv, "--endpoints", cluster.endpoints, "snapshot", "save", backup)

    assert last.terminate(DEADLINE_S) == 0
    store_file = next(last.data_directory.rglob("store.lmdb"))
    before = store_file.read_bytes()
    last.program = old.raftkv
    process = last.start(environment=old.variables)
    assert process.wait_exit(DEADLINE_S) != 0
    assert refusal_of(old) in process.log_text()
    assert store_file.read_bytes() == before
    new.start(last)
    assert last.status()["lacks"] == ""

    restore = ["snapshot", "restore", backup, "--data-dir", str(tmp_path / "restored"), "--name", "n1"]
    done = subprocess.run([*old.raftkv, *restore], env=old.environment(), capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert "format 2" in done.stderr
    new.run(*new.raftkv, *restore)


def test_an_old_member_that_gets_a_snapshot_of_format_2_stops(make_cluster, old, new):
    cluster = make_cluster(environment={"RAFTKV_LIMITS_LOG_RETAINED_ENTRIES_MAX": "1"})
    new.start(*cluster.nodes)
    leader, away = cluster.leader(), cluster.followers()[0]
    assert away.terminate(DEADLINE_S) == 0
    with raftkv.Client(cluster.endpoints, timeout=20) as kv:
        kv.limits_set({"leases_max": 5})
        index = leader.status()["last_index"]
        wait_until(lambda: kv.put("key", "value") and leader.status()["first_index"] > index + 1, "a shorter log")
    away.program = old.raftkv
    process = away.start(environment=old.variables)
    assert process.wait_exit(DEADLINE_S) != 0
    assert "format 2" in process.log_text()
    assert refusal_of(old).rpartition(": ")[2] in process.log_text()
    new.start(away)
    cluster.wait_applied_equal()


def test_an_old_member_refuses_the_format_3_of_a_restored_etcd(make_cluster, old, new, tmp_path):
    cluster = make_cluster(size=1, environment={"RAFTKV_ALLOW_INSECURE_PEERS": "true"})
    (first,), file = cluster.nodes, tmp_path / "etcd.db"
    with Etcd() as etcd:
        Etcdctl(etcd.endpoint)("user", "add", "ann:secret")
        Etcdctl(etcd.endpoint)("put", "key", "value")
        Etcdctl(etcd.endpoint)("snapshot", "save", str(file))
    place = ("--data-dir", str(first.data_directory), "--name", "n1", "--cluster-name", "test")
    new.run(*new.raftkv, "snapshot", "restore", str(file), *place)

    def assert_refused_by(node):
        node.program = old.raftkv
        process = node.start(environment=old.variables)
        assert process.wait_exit(DEADLINE_S) != 0
        assert "format 3" in process.log_text()
        assert refusal_of(old).rpartition(": ")[2] in process.log_text()

    assert_refused_by(first)
    new.start(first)
    joiner = cluster.add_node("n2", join=cluster.endpoints)
    assert_refused_by(joiner)
    with raftkv.Client(first.client_endpoint) as kv:
        kv.put("later", "a learner that stops costs no quorum")
    new.start(joiner)
    cluster.wait_applied_equal()
    with raftkv.Client(joiner.client_endpoint) as kv:
        assert (kv.get("key"), kv.user_list()) == (b"value", ["ann"])
