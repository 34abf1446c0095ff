"""Who leads, with real processes: the preferred member leads again, a member with a stalled disk gives leadership
away.
"""

import re

import pytest

import raftkv
from raftkv.errors import TransferRefused
from raftkv.server.storage import json_files
from raftkv.wire import protocol
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.disk import DiskFaultUnavailable, SyncFault
from raftkv_jepsen.machines.node import Node
from tests.support.processes.ledger import UNKNOWN, check_everywhere
from tests.support.processes.workload import LibraryWorkload
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


def wait_leader(cluster: Cluster, node: Node, deadline_s: float = 30.0) -> None:
    wait_until(
        lambda: cluster.current_leader() is node, f"{node.name} to lead", deadline_s=deadline_s, seen=cluster.statuses
    )


@pytest.mark.long
def test_the_preferred_member_leads_again(make_cluster):
    """Killed, followed by another, back and caught up: leadership is transferred to it, and nothing is lost."""
    cluster = make_cluster()
    preferred = cluster["n2"]
    preferred.environment["RAFTKV_PRIORITY"] = "10"
    cluster.start()
    wait_leader(cluster, preferred)
    assert cluster.statuses()["n2"]["priority"] == 10
    with LibraryWorkload(cluster.endpoints, writers=3, pause_s=0.05) as workload:
        workload.wait_acknowledged(100)
        preferred.kill()
        cluster.leader(cluster.others(preferred))
        workload.wait_acknowledged(100)
        preferred.start()
        wait_leader(cluster, preferred)
        workload.wait_acknowledged(100)
        ledger = workload.stop()
    line = "transferring leadership to member n2: its priority is 10, that of this member 0"
    wait_until(lambda: any(line in node.daemon.log_text() for node in cluster.others(preferred)), "the reason in a log")
    assert ledger.count(UNKNOWN) == 0, ledger.errors
    check_everywhere(cluster, ledger)


def has_saved_its_cluster(node):
    """The cluster's id and both peers. The answer to the status shows that the last of these writes is synced."""
    member, peers = (json_files.read(node.data_directory / name) for name in ("member.json", "peers.json"))
    return member["cluster_id"] and len(peers) >= 2 and node.status()


def test_a_leader_with_a_stalled_disk_hands_over_and_says_so(make_cluster):
    """An fsync that takes four seconds where half of one is allowed: in the log, in the status,
    in /metrics, and away.
    """
    cluster = make_cluster(environment={"RAFTKV_FSYNC_STALL_MS_MAX": "500"}).start()
    leader = cluster.leader()
    wait_until(lambda: has_saved_its_cluster(leader), "the files that a new member writes in its event loop")
    try:
        fault = SyncFault(leader.daemon, "delay_enter=4000000", cluster.directory)
    except DiskFaultUnavailable as error:
        pytest.skip(f"no sync fault: {error}")
    with LibraryWorkload(cluster.endpoints, writers=2) as workload:
        with fault:
            words = wait_until(
                lambda: (leader.status() or {}).get("errors"), "the status to say so", seen=leader.status
            )
            assert re.fullmatch(r"disk_stalled: an fsync of the log has not returned for \d\.\d s", words[0]), words
            text = leader.http_get("/metrics")[1]
            assert re.search(r"^raftkv_disk_stalled_seconds [0-9.]*[1-9]", text, flags=re.MULTILINE), text
            wait_until(lambda: cluster.current_leader() not in (None, leader), "another leader", seen=cluster.statuses)
            workload.wait_acknowledged(100)  # under the old leader that would be minutes
        wait_until(
            lambda: (leader.status() or {"errors": ["-"]})["errors"] == [], "the disk to be well", seen=leader.status
        )
        ledger = workload.stop()
    leader.daemon.wait_logged("the stalled fsync completed")
    said = leader.daemon.log_text()
    for line in (
        r"an fsync of the log has not returned for .* s \(limit 0\.5 s\)",
        "transferring leadership: its disk is stalled",
    ):
        assert re.search(line, said), line
    # More than one when the first successor was too slow to take it over.
    assert re.search(r"^raftkv_leader_handovers_total [1-9]", leader.http_get("/metrics")[1], flags=re.MULTILINE)
    check_everywhere(cluster, ledger)


def refusal_to(leader: Node, name: str) -> str:
    """What the leader says when it is asked to hand over to `name`."""
    with leader.connect(timeout_s=10) as connection:
        outcome = connection.outcome([protocol.MOVE_LEADER, name])
    assert isinstance(outcome, TransferRefused), outcome
    return outcome.message


def test_transfers_that_cannot_succeed_are_refused_with_numbers(make_cluster, closed_address):
    """To nobody, to a learner, to one whose disk lags, to one that is down: at once, and nothing has changed."""
    cluster = make_cluster(environment={"RAFTKV_LIMITS_TRANSFER_LAG_ENTRIES_MAX": "5"}).start()
    leader = cluster.leader()
    lagging, down = cluster.others(leader)
    term = cluster.statuses()[leader.name]["term"]
    with raftkv.Client(cluster.endpoints, cluster_name="test") as kv:
        kv.member_add("n8", closed_address, learner=True)
    assert refusal_to(leader, "nobody") == "there is no member 'nobody'"
    assert refusal_to(leader, "n8") == "member n8 has no vote in the configuration, so it cannot lead"
    wait_until(lambda: has_saved_its_cluster(lagging), "the files that a new member writes in its event loop")
    try:
        fault = SyncFault(lagging.daemon, "delay_enter=4000000", cluster.directory)
    except DiskFaultUnavailable as error:
        pytest.skip(f"no sync fault: {error}")
    with fault, leader.connect(timeout_s=10) as connection:
        for number in range(50):
            connection.put(b"k", b"%d" % number)
        said = refusal_to(leader, lagging.name)
        found = re.fullmatch(
            rf"member {lagging.name} is (\d+) entries behind, at most 5 may be left \(transfer_lag_entries_max\): .*",
            said,
        )
        assert found, said
        assert int(found[1]) > 5, said
    down.kill()
    wait_until(lambda: "has not answered for" in refusal_to(leader, down.name), "the member to be taken for silent")
    with leader.connect() as connection:
        connection.put(b"after", b"x")
        status = connection.status()
    assert (status["role"], status["term"]) == ("leader", term)


def test_a_leader_whose_store_was_replaced_sees_new_priorities(make_cluster):
    cluster = make_cluster().start()
    leader = cluster.leader()
    preferred = cluster.others(leader)[0]
    with raftkv.Client(leader.client_endpoint, timeout=20) as kv:
        kv.defragment(leader.client_endpoint)
    preferred.kill()
    preferred.environment["RAFTKV_PRIORITY"] = "10"
    preferred.start()
    wait_leader(cluster, preferred)
