"""A member whose store is not that of the others gets theirs, follower or leader.

Without self-repair it stops and says why.

A store goes astray here while its member is down: a byte of a value on disk, with or without the digest that belongs to
it.
"""

import re
from contextlib import closing

import pytest

import raftkv
from raftkv.common.limits import DEFAULT_LIMITS
from raftkv.server.storage.data_directory import DataDirectory
from raftkv.server.store.keyspace.keyspace import HEAD, META, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.store.meta import STATE_KEY, load_state
from raftkv.server.support.repairs import REPLACE_MEMBER, with_member_id
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.node import Node
from tests.support.processes.terms import move_leader
from tests.support.processes.workload import LibraryWorkload
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

STOPS_S = 60.0
NOTICES_S = 30.0  # a small store is one piece, which must differ twice
VERDICT = re.compile(
    r"raftkv serve: stopped after a fatal error: the store of this member has diverged: its digest at index (\d+) is"
    r" ([0-9a-f]{8}), that of a quorum is ([0-9a-f]{8}); .*: "
    + r"\d+".join(map(re.escape, with_member_id(REPLACE_MEMBER, 0).split("0")))
)


def go_astray(node: Node, key: bytes = b"key", value: bytes = b"wrong", *, digest_too: bool = True) -> None:
    """Change the value of a key, and the digest with it."""
    with (
        DataDirectory(node.data_directory) as directory,
        closing(LmdbKeyspace(str(directory.store_file), DEFAULT_LIMITS.map_bytes)) as keyspace,
    ):
        state, record = load_state(keyspace), keyspace.get(HEAD, key)
        assert record is not None, "it was committed at the shutdown"
        state.digest ^= 0x80 * digest_too
        astray = record[: -len(value)] + value
        assert astray != record
        keyspace.commit([TableChange(HEAD, [(key, astray)]), TableChange(META, [(STATE_KEY, state.pack())])])


def wait_stopped(node: Node) -> tuple[int, str, str]:
    """It ends with exit code 1; index, its digest and that of a quorum."""
    assert node.daemon.wait_exit(STOPS_S) == 1
    found = VERDICT.search(node.daemon.log_text())
    assert found is not None, node.daemon.log_text()[-2000:]
    return int(found[1]), found[2], found[3]


def wait_repaired(node: Node, cluster: Cluster) -> None:
    """It has noticed that it has diverged, and has what the others have."""
    node.daemon.wait_logged("has diverged", deadline_s=NOTICES_S)
    node.wait_ready()
    cluster.wait_applied_equal()
    assert len({str(one.own_dump()) for one in cluster.nodes}) == 1
    assert (node.data_directory / "damaged" / "store.lmdb").exists()


def agreed_everywhere(cluster: Cluster) -> bool:
    statuses = cluster.statuses()
    marks = {status["applied_index"] for status in statuses.values()}
    marks |= {status["digest_agreed_index"] for status in statuses.values()}
    return len(statuses) == len(cluster.nodes) and len(marks) == 1


def metric(node: Node, name: str) -> float:
    found = re.search(rf"^{name} (\S+)$", node.http_get("/metrics")[1], flags=re.MULTILINE)
    return float(found[1]) if found else -1.0


def test_a_follower_that_has_diverged_stops_and_the_others_serve_on(real_cluster):
    """Without self-repair. A new member in its place is whole."""
    leader = real_cluster.leader()
    with raftkv.Client(real_cluster.endpoints) as kv:
        kv.put("key", "right")
    wait_until(lambda: agreed_everywhere(real_cluster), "all to know that they are one", seen=real_cluster.statuses)
    astray = real_cluster.others(leader)[0]
    assert astray.terminate() == 0
    go_astray(astray)
    astray.flags["self_repair"] = "off"
    term = real_cluster.statuses()[leader.name]["term"]
    with LibraryWorkload(leader.client_endpoint, writers=2) as workload:
        workload.wait_acknowledged(100)
        astray.start()
        index, own, agreed = wait_stopped(astray)
        assert own != agreed
        assert index <= real_cluster.statuses()[leader.name]["applied_index"]
        workload.wait_acknowledged(100)
        ledger = workload.stop()
    assert ledger.errors == []
    status = real_cluster.statuses()[leader.name]
    assert (status["role"], status["term"]) == ("leader", term), "an election was caused"
    # Whether the leader says so too is left open here: the member may stop before the leader has heard its digest.
    # A restart does not mend it.
    astray.start()
    wait_stopped(astray)
    with raftkv.Client(real_cluster.endpoints) as kv:
        assert kv.get("key") == b"right"
        assert real_cluster.statuses()[leader.name]["term"] == term
        # What the message tells the operator to do does.
        kv.member_remove(astray.name)
        real_cluster.nodes.remove(astray)
        node = real_cluster.add_node("n4", join=leader.client_endpoint)
        node.start()
        node.wait_ready()
        wait_until(lambda: all(member.voter for member in kv.members()), "n4 to vote", deadline_s=20)
        kv.put("key", "new")
    wait_until(lambda: agreed_everywhere(real_cluster), "all to know that they are one", seen=real_cluster.statuses)


@pytest.mark.long
def test_a_leader_that_has_diverged_gets_the_store_of_a_quorum(make_cluster):
    """With one other member nobody can say who is right: both go on, and say so. With two it is known."""
    cluster = make_cluster().start()
    with raftkv.Client(cluster.endpoints) as kv:
        kv.put("key", "right")
    cluster.wait_applied_equal()
    astray, other, third = cluster.leader(), *cluster.followers()
    for node in cluster.nodes:
        assert node.terminate() == 0
    go_astray(astray)
    for node in (astray, other):
        node.start()
    cluster.wait_ready()
    if cluster.leader() is other:
        with raftkv.Client(cluster.endpoints) as kv:
            move_leader(kv, astray.name)
    assert cluster.leader() is astray
    words = f"the store of member {other.name} differs"
    astray.daemon.wait_logged(words)
    assert any(words in error for error in cluster.statuses()[astray.name]["errors"])
    assert metric(astray, "raftkv_digest_agreed_index") == 0
    assert astray.running and other.running
    third.start()
    wait_repaired(astray, cluster)
    with raftkv.Client(cluster.endpoints) as kv:
        assert kv.get("key") == b"right"


@pytest.mark.long
def test_other_content_with_right_checksums_is_found_without_a_write(real_cluster):
    """The running digest is of what apply did. So the members compare what they have, too."""
    with raftkv.Client(real_cluster.endpoints) as kv:
        kv.put("counter", "7")
        kv.put("key", "right")
    real_cluster.wait_applied_equal()
    astray = real_cluster.followers()[0]
    assert astray.terminate() == 0
    go_astray(astray, b"counter", b"8", digest_too=False)
    astray.start()
    wait_repaired(astray, real_cluster)
