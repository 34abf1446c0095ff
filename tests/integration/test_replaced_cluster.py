"""The lost members return after a recovery or a restore, and the opposite: a successor that is a mistake."""

import pytest

import raftkv
from raftkv.common.limits import DEFAULT_LIMITS
from raftkv.errors import ClusterMismatch, Unreachable
from raftkv.server.storage.member_file import save_former_addresses
from raftkv.server.storage.recovery import recover
from raftkv.wire.protocol import SECOND_CLUSTER
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.node import Node
from tests.support.in_process import run_in_process
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

REPLACED = "the cluster of this member was replaced"
DEADLINE_S = 60


def command(*words: str) -> str:
    done = run_in_process(*words, environment={})
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


def put(value: str, *nodes: Node) -> int:
    with raftkv.Client([node.client_endpoint for node in nodes], timeout=DEADLINE_S) as kv:
        return kv.put("model", value).revision


def get(*nodes: Node) -> bytes | None:
    with raftkv.Client([node.client_endpoint for node in nodes], timeout=DEADLINE_S) as kv:
        return kv.get("model")


def prepare(cluster: Cluster) -> None:
    """All members and a backup have the value "old"."""
    put("old", *cluster.nodes)
    cluster.wait_applied_equal()
    command("--endpoints", cluster.endpoints, "snapshot", "save", str(cluster.directory / "backup.rkv"))


def make_successor(cluster: Cluster, node: Node, way: str) -> None:
    place = ("--data-dir", str(node.data_directory))
    if way == "recover":
        command("recover", "--yes", *place)
    else:
        command("snapshot", "restore", str(cluster.directory / "backup.rkv"), "--replace", "--name", node.name, *place)


def replace_cluster(cluster: Cluster, way: str = "recover") -> list[Node]:
    """n1 and n2 are away, and n3 serves the value "new". Returns the three."""
    prepare(cluster)
    for node in cluster.nodes:
        assert node.terminate() == 0
    make_successor(cluster, cluster["n3"], way)
    cluster["n3"].start()
    put("new", cluster["n3"])
    return list(cluster.nodes)


def wait_standby(*nodes: Node, text: str = REPLACED) -> None:
    for node in nodes:
        wait_until(
            lambda node=node: text in node.http_get("/readyz")[1], f"{node.name} to stand by", deadline_s=DEADLINE_S
        )
        assert node.http_get("/livez")[0] == 200


def wait_voters(count: int, node: Node) -> None:
    with raftkv.Client(node.client_endpoint, timeout=DEADLINE_S) as kv:
        wait_until(lambda: sum(each.voter for each in kv.members()) == count, "the voters", deadline_s=DEADLINE_S)


@pytest.mark.long
@pytest.mark.parametrize("way", ["recover", pytest.param("restore", marks=pytest.mark.long)])
def test_an_old_majority_stands_by_until_the_operator_goes_back(real_cluster, way):
    n1, n2, n3 = replace_cluster(real_cluster, way)
    for node in (n1, n2):
        node.start()
    for node in (n1, n2):
        wait_until(lambda node=node: node.http_get("/livez")[0] == 200, "an open client port")
    assert get(n1, n2, n3) == b"new", "the client has asked the old members before they stand by"
    wait_standby(n1, n2)
    assert n3.is_ready()
    assert (
        "move its data directory aside"
        in run_in_process("doctor", "--endpoints", real_cluster.endpoints, environment={}).stdout.decode()
    )

    # After a power failure, the old members are the first to start.
    for node in (n1, n2, n3):
        node.kill()
    for node in (n1, n2):
        node.start()
    wait_standby(n1, n2)
    n3.start()
    with raftkv.Client(real_cluster.endpoints, timeout=DEADLINE_S) as served:
        assert served.get("model") == b"new"
        newest_revision = served.put("model", "newer").revision

        # The operator goes back, as the message says.
        for node in (n1, n2, n3):
            assert node.terminate() == 0
        inspected = run_in_process("doctor", "--data-dir", str(n1.data_directory), environment={}).stdout.decode()
        assert "log up to index" in inspected and "was replaced" in inspected
        make_successor(real_cluster, n1, "recover")
        for node in (n2, n3):
            node.begin_anew(n1)
        real_cluster.start()
        with pytest.raises(ClusterMismatch):
            served.get("model")
    assert get(n3, n2, n1) == b"old"
    assert put("again", n1) > newest_revision


@pytest.mark.long
def test_the_first_election_waits_for_a_successor_that_answers_late(make_cluster):
    """Without the wait, these members would have a leader long before the successor is resumed."""
    cluster = make_cluster(environment={"RAFTKV_ELECTION_TIMEOUT_MS": "250", "RAFTKV_HEARTBEAT_MS": "25"}).start()
    n1, n2, n3 = replace_cluster(cluster)
    n3.pause()
    for node in (n1, n2):
        node.start()
    n1.daemon.wait_logged("connected to peer n2")
    with raftkv.Client([n1.client_endpoint, n2.client_endpoint], timeout=1) as kv, pytest.raises(Unreachable):
        kv.get("model")
    n3.resume()
    wait_standby(n1, n2)
    assert get(n1, n2, n3) == b"new"


@pytest.mark.long
def test_a_successor_restarts_beside_an_old_member_that_has_just_started(real_cluster):
    n1, _, n3 = replace_cluster(real_cluster)
    n3.kill()
    n1.start()
    wait_until(n1.status, "n1 to greet clients")
    n3.start()
    wait_standby(n1)
    assert get(n1, n3) == b"new"


@pytest.mark.long
def test_a_second_successor_of_new_members_without_a_leader_is_found(real_cluster):
    """n4 has only joined, and runs at the peer address of n3. Its cluster is the successor's successor."""
    n1, n2, n3 = replace_cluster(real_cluster)
    n5 = real_cluster.add_node("n5", join=n3.client_endpoint)
    n5.start()
    wait_voters(2, n3)
    real_cluster.wait_applied_equal()
    for node in (n5, n3):
        node.kill()
    make_successor(real_cluster, n5, "recover")
    n5.start()
    n4 = real_cluster.add_node("n4", join=n5.client_endpoint)
    n4.peer_endpoint = n3.peer_endpoint
    n4.start()
    wait_voters(2, n5)
    real_cluster.wait_applied_equal()
    n5.kill()
    for node in (n1, n2):
        node.start()
    wait_standby(n1, n2)
    n5.start()
    assert get(n1, n2, n4, n5) == b"new"


@pytest.mark.long
def test_an_old_member_stands_by_if_the_successor_has_all_other_addresses(real_cluster):
    """A majority refuses it, which otherwise makes a member exit."""
    n1, n2, n3 = replace_cluster(real_cluster)
    n2.begin_anew(n3)
    n2.start()
    wait_voters(2, n3)
    n1.start()
    wait_standby(n1)
    assert n1.terminate() == 0
    n1.begin_anew(n3)
    n1.start()
    wait_voters(3, n3)
    assert get(n1) == b"new"


def make_mistake(cluster: Cluster, way: str) -> list[Node]:
    """n3 gets the data of a successor, while n1 and n2 go on with the value "current". Returns the three."""
    prepare(cluster)
    n1, n2, n3 = cluster.nodes
    assert n3.terminate() == 0
    put("current", n1, n2)
    if way == "recover":
        # The command refuses to run beside a cluster that it can reach.
        recover(n3.data_directory, DEFAULT_LIMITS)
    else:
        make_successor(cluster, n3, way)
    return [n1, n2, n3]


@pytest.mark.parametrize("way", [pytest.param("recover", marks=pytest.mark.long), "restore"])
def test_a_mistake_that_serves_does_not_stop_a_cluster_that_keeps_serving(real_cluster, way):
    n1, n2, n3 = make_mistake(real_cluster, way)
    save_former_addresses(n3.data_directory, [])  # It would find the others, and stand by.
    n3.start()
    wait_until(lambda: (n3.status() or {}).get("role") == "leader", "the mistake to serve")
    with raftkv.Client([n1.client_endpoint, n2.client_endpoint, n3.client_endpoint], timeout=DEADLINE_S) as kv:
        assert kv.get("model") == b"current"
        for node in (n1, n2):
            wait_until(lambda node=node: "both clusters" in str(node.status()), "the members to meet the successor")
        for node, stop in [(real_cluster.leader([n1, n2]), Node.kill), (n1, Node.terminate), (n2, Node.terminate)]:
            stop(node)
            node.start()
            node.wait_ready()
            kv.put("model", node.name)
    assert (get(n1), get(n3)) == (b"n2", b"old")
    assert not n3.is_ready()


@pytest.mark.long
def test_a_mistake_that_stands_by_does_not_win_after_a_power_failure(real_cluster):
    n1, n2, n3 = make_mistake(real_cluster, "restore")
    n3.start()
    wait_standby(n3, text=SECOND_CLUSTER)
    for node in (n1, n2, n3):
        node.kill()
    n3.start()
    n3.wait_ready()
    for node in (n1, n2):
        node.start()
    wait_standby(n3, text=SECOND_CLUSTER)
    assert get(n3, n1, n2) == b"current"


@pytest.mark.long
def test_a_rehearsal_on_another_machine_does_not_stop_the_cluster(real_cluster):
    prepare(real_cluster)
    members = list(real_cluster.nodes)
    rehearsal = real_cluster.add_node("rehearsal", join="")
    rehearsal.name = "n1"
    rehearsal.flags = {}
    make_successor(real_cluster, rehearsal, "restore")
    rehearsal.start()
    put("rehearsed", rehearsal)
    for node in members:
        node.kill()
    real_cluster.start()
    assert (get(*members), get(rehearsal)) == (b"old", b"rehearsed")


@pytest.mark.long
def test_two_members_start_beside_a_silent_one(real_cluster):
    prepare(real_cluster)
    n1, n2, n3 = real_cluster.nodes
    n3.pause()
    for node in (n1, n2):
        node.kill()
    for node in (n1, n2):
        node.start()
    assert get(n1, n2) == b"old"
