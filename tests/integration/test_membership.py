"""Members that come and go, as real processes: joining, promotion, removal, replacement, a leader that is to go, moved
addresses.
"""

import contextlib
import re
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftkv
from raftkv.errors import MembershipRefused
from raftkv_jepsen.machines.cluster import SMALL_LOG, Cluster
from raftkv_jepsen.machines.node import Node
from tests.support.processes.ledger import check_everywhere
from tests.support.processes.workload import LibraryWorkload
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

PAUSE_S = 0.01  # between the rounds of a writer: more load while members start proves nothing more


def voters_of(cluster: Cluster) -> set[str]:
    with raftkv.Client(cluster.endpoints, cluster_name=cluster.cluster_name) as kv:
        return {member.name for member in kv.members() if member.voter}


def wait_voters(cluster: Cluster, *names: str) -> None:
    wait_until(
        lambda: voters_of(cluster) == set(names),
        f"{names} to have the votes",
        deadline_s=20,
        seen=lambda: voters_of(cluster),
    )


def wait_members(kv: raftkv.Client, *names: str) -> None:
    """Any member answers, also one that has not applied the last change yet."""
    wait_until(lambda: {member.name for member in kv.members()} == set(names), f"{names} to be the members")


def wait_stopped(node: Node) -> None:
    assert node.daemon.wait_exit(15) == 0, "it stops in order"
    assert "was removed from the cluster" in node.daemon.log_text()


def join(cluster: Cluster, name: str) -> Node:
    node = cluster.add_node(name, join=cluster.nodes[0].client_endpoint)
    node.start()
    node.wait_ready()
    return node


def test_a_member_joins_gets_a_vote_and_holds_everything(real_cluster):
    """`raftkv serve --join` and nothing else."""
    with LibraryWorkload(real_cluster.endpoints, pause_s=PAUSE_S) as workload:
        workload.wait_acknowledged(200)
        join(real_cluster, "n4")
        wait_voters(real_cluster, "n1", "n2", "n3", "n4")
        workload.wait_acknowledged(100)
        ledger = workload.stop()
    assert not ledger.errors
    check_everywhere(real_cluster, ledger)


def test_a_member_that_needs_a_snapshot_joins_and_a_restart_finds_it_a_member(make_cluster):
    cluster = make_cluster(environment=SMALL_LOG).start()
    with raftkv.Client(cluster.endpoints) as kv:
        for number in range(400):
            kv.put(f"k{number}", b"v" * 1000)
    node = join(cluster, "n4")
    wait_voters(cluster, "n1", "n2", "n3", "n4")
    node.daemon.wait_logged("installed a snapshot")
    node.kill()
    node.start()
    node.wait_ready()
    with raftkv.Client(node.client_endpoint) as kv:
        assert kv.get("k399") == b"v" * 1000
        assert kv.range(prefix="k", count_only=True).count == 400
    cluster.wait_applied_equal()


@pytest.mark.long
def test_all_three_are_replaced_in_one_change_under_load(real_cluster):
    old = list(real_cluster.nodes)
    with LibraryWorkload(real_cluster.endpoints, pause_s=PAUSE_S) as workload:
        workload.wait_acknowledged(100)
        for name in ("n4", "n5", "n6"):
            with raftkv.Client(real_cluster.endpoints) as kv:
                node = real_cluster.add_node(name, join=old[0].client_endpoint)
                kv.member_add(name, node.peer_endpoint, learner=True)
            node.start()
            node.wait_ready()
        with raftkv.Client(real_cluster.endpoints, timeout=15) as kv:
            kv.member_change(promote=["n4", "n5", "n6"], remove=["n1", "n2", "n3"])
        for node in old:
            wait_stopped(node)
        del real_cluster.nodes[:3]
        workload.wait_acknowledged(100)
        ledger = workload.stop()
    assert voters_of(real_cluster) == {"n4", "n5", "n6"}
    check_everywhere(real_cluster, ledger)
    for node in old:
        assert node.start().wait_exit(15) == 0, "a former member does not come back, and has not failed"
        assert "was removed from the cluster" in node.daemon.log_text()


def test_a_leader_that_is_removed_hands_over_first(real_cluster):
    leader = real_cluster.leader()
    term = real_cluster.statuses()[leader.name]["term"]
    with raftkv.Client(real_cluster.endpoints) as kv:
        kv.member_remove(leader.name)
        wait_stopped(leader)
        kv.put("after", "it")
    assert "handing" in leader.daemon.log_text() or "now follower" in leader.daemon.log_text()
    real_cluster.nodes.remove(leader)
    assert real_cluster.statuses()[real_cluster.leader().name]["term"] == term + 1, "one election, without a timeout"
    assert len(voters_of(real_cluster)) == 2


def test_a_member_that_was_removed_while_it_was_down_learns_it_when_it_comes_back(real_cluster):
    """It is told when it names its cluster, and in its first moments it has the name in memory only."""
    gone = real_cluster.followers()[0]
    with raftkv.Client(gone.client_endpoint) as kv:
        kv.backup(lambda data: None)  # of what is on its disk, which is all that it has applied
    gone.kill()
    with raftkv.Client(real_cluster.endpoints) as kv:
        kv.member_remove(gone.name)
    gone.start()
    wait_stopped(gone)


def test_refusals_change_nothing(real_cluster, closed_address):
    leader = real_cluster.leader()
    followers = real_cluster.followers()
    real_cluster.wait_applied_equal()  # any member answers what the members are
    with raftkv.Client(real_cluster.endpoints) as kv:
        before = kv.members()
        for change, reason in (
            ({"remove": ["n9"]}, "there is no member 'n9'"),
            ({"promote": ["n1"]}, "member n1 already has a vote"),
            ({"demote": ["n1", "n2", "n3"]}, "no voting member"),
            ({"remove": ["n1"], "demote": ["n1"]}, "names a member twice"),
            ({}, "names no member"),
        ):
            if change:
                with pytest.raises(MembershipRefused, match=reason):
                    kv.member_change(**change)
        with pytest.raises(MembershipRefused, match="there is a member 'n1' already"):
            kv.member_add("n1", closed_address)
        with pytest.raises(MembershipRefused, match="is the peer address of member 'n1'"):
            kv.member_add("n7", real_cluster["n1"].peer_endpoint)
        kv.member_add("n8", closed_address, learner=True)
        with pytest.raises(MembershipRefused, match="member n8 cannot get a vote"):
            kv.member_promote("n8")
        kv.member_remove("n8")
        wait_until(lambda: kv.members() == before, "everything to be as it was")
        before = kv.members()
        logged = len(leader.daemon.log_text())  # connections also end while a cluster starts
        followers[0].kill()
        # The last two are what the leader sees if data was not read yet, or if it writes before it reads.
        ended = re.compile("the peer closed the connection|Connection reset by peer|Broken pipe")
        wait_until(lambda: ended.search(leader.daemon.log_text(), logged), "its end to be seen")
        with pytest.raises(MembershipRefused, match=r"would lose its quorum: of 2 voters member n\d would not answer"):
            kv.member_change(demote=[followers[1].name])
        assert kv.members() == before
        kv.member_remove(followers[0].name)
        wait_voters(real_cluster, leader.name, followers[1].name)


def test_a_member_moves_to_another_address_by_restarting_there(healthy, closed_address):
    cluster = healthy
    moved = cluster.followers()[0]
    other = cluster.add_node("spare", join=closed_address)
    cluster.nodes.remove(other)
    assert moved.terminate() == 0
    moved.flags["listen_peer"] = moved.flags["advertise_peer"] = other.peer_endpoint
    moved.start()
    moved.wait_ready()
    with raftkv.Client(cluster.endpoints) as kv:
        wait_until(
            lambda: {member.name: member.peer_address for member in kv.members()}[moved.name] == other.peer_endpoint,
            "the log to know the new address",
        )
        kv.put("x", "y")
    cluster.wait_applied_equal()


def test_a_member_that_was_down_while_all_peers_were_replaced_catches_up(real_cluster):
    """It knows none of them: they come to it, and are let in because they belong to the same cluster."""
    away = real_cluster.followers()[0]
    away.kill()
    stay = [node for node in real_cluster.nodes if node is not away]
    for name in ("n4", "n5"):
        node = real_cluster.add_node(name, join=stay[0].client_endpoint)
        node.start()
        node.wait_ready()
    wait_voters(real_cluster, "n1", "n2", "n3", "n4", "n5")
    with raftkv.Client(real_cluster.endpoints, timeout=15) as kv:
        kv.member_remove(*(node.name for node in stay))
        for node in stay:
            wait_stopped(node)
            real_cluster.nodes.remove(node)
        kv.put("while", "it was away")
    away.start()
    away.wait_ready()
    real_cluster.wait_applied_equal()


def test_joining_is_refused_in_one_line(healthy):
    """A name that is taken, and another cluster."""
    cluster = healthy
    taken = cluster.add_node("n1", join=cluster.nodes[0].client_endpoint)
    taken.data_directory = taken.data_directory.with_name("other")
    taken.log_path = taken.log_path.with_name("other.log")
    assert taken.start().wait_exit(15) == 1
    assert "there is a member 'n1' already" in taken.daemon.log_text()
    foreign_node = cluster.add_node("n5", join=cluster.nodes[0].client_endpoint)
    foreign_node.cluster_name = "elsewhere"
    assert foreign_node.start().wait_exit(15) == 1
    assert "cluster" in foreign_node.daemon.log_text()
    del cluster.nodes[3:]


def test_changes_that_are_asked_for_at_once_are_done_one_after_the_other(healthy, new_closed_address):
    """One at a time (4.1); the others' clients wait instead of being refused."""
    cluster = healthy
    names = [f"x{number}" for number in range(6)]
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(raftkv.Client(cluster.endpoints, timeout=20)) for _ in names]
        workers = stack.enter_context(ThreadPoolExecutor(len(names)))
        together = threading.Barrier(len(names))

        def add(kv: raftkv.Client, name: str, address: str) -> None:
            kv.members()
            together.wait(20)
            kv.member_add(name, address, learner=True)

        def remove(kv: raftkv.Client, name: str) -> None:
            together.wait(20)
            kv.member_remove(name)

        list(workers.map(add, clients, names, [new_closed_address() for _ in names]))
        wait_members(clients[0], "n1", "n2", "n3", *names)
        list(workers.map(remove, clients, names))
        wait_members(clients[0], "n1", "n2", "n3")


def test_an_unanswered_joining_member_waits_and_exits_at_sigterm(make_cluster, closed_address):
    cluster = make_cluster()
    node = cluster.add_node("n4", join=closed_address)
    node.start()
    node.daemon.wait_logged("cannot join yet")
    assert node.terminate() == 0
