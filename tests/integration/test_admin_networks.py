"""Administration through a balancer or a tunnel, while the advertised addresses lead to another cluster."""

import asyncio
import json

import pytest

import raftkv
from raftkv.errors import MemberNotFound, TransferRefused
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from tests.support.in_process import run_in_process
from tests.support.relay import Relay
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def hidden():
    with Cluster(ClusterOptions(size=1)) as other, Cluster() as cluster:
        other.start()
        for node in cluster.nodes:
            node.flags["advertise"] = other.endpoints
        yield cluster.start()


@pytest.fixture
def balancer(hidden):
    with Relay(*hidden.endpoints.split(",")) as balancer:
        yield balancer


def tunnel_to(node, **link):
    return Relay(node.client_endpoint, **link)


def run(way, *words):
    ran = run_in_process(*words, "-o", "json", "--timeout", "30s", environment={"RAFTKV_ENDPOINTS": way.address})
    return ran.returncode, json.loads(ran.stdout), ran.stderr.decode()


def test_each_member_is_found_behind_a_balancer(hidden, balancer):
    rows = run(balancer, "status")[1]
    assert [(row["name"], row["answered_at"]) for row in rows] == [(f"n{n}", balancer.address) for n in (1, 2, 3)]
    assert not [finding for finding in run(balancer, "doctor")[1] if "cannot" in finding["text"]]
    assert "prefixes" in run(balancer, "doctor", "--usage")[1]
    assert run(balancer, "defrag", "--all")[0] == 0
    wait_until(lambda: all("defragment" in node.daemon.log_text() for node in hidden.nodes), "each to be defragmented")


def test_members_beyond_a_tunnel_are_named_as_not_reached(hidden):
    follower = hidden.followers()[0]
    with tunnel_to(follower) as tunnel:
        (problem,) = [finding["text"] for finding in run(tunnel, "doctor")[1] if "cannot" in finding["text"]]
        assert problem.startswith("has a leader and a quorum, but this machine cannot reach")
        _, usage, note = run(tunnel, "doctor", "--usage")
        code, rows, errors = run(tunnel, "defrag", "--all")
    assert (usage["member"], code) == (follower.name, 1)
    assert [not row["error"] for row in rows] == [node is follower for node in hidden.nodes]
    assert all(node.name in text for node in hidden.others(follower) for text in (problem, note, errors))


def test_a_backup_outlasts_the_lifetime_of_connections(balancer):
    async def save():
        async with raftkv.connect(balancer.address, timeout=30, connection_lifetime=0.001) as kv:
            return await kv.backup(lambda piece: None)

    with raftkv.Client(balancer.address, timeout=30, connection_lifetime=0.001) as kv:
        assert kv.backup(lambda piece: None)["revision"] == asyncio.run(save())["revision"]


async def test_a_call_to_one_member_can_be_the_first_of_a_far_client(hidden):
    with tunnel_to(hidden["n1"], round_trip_s=0.15) as tunnel:
        async with raftkv.connect(tunnel.address, timeout=30, attempt_timeout=0.25) as kv:
            assert (await kv.usage(tunnel.address))["member"] == "n1"
        with raftkv.Client(tunnel.address, timeout=30, attempt_timeout=0.25) as kv:
            assert kv.status()[0]["role"] != "unreachable"


def test_a_follower_forwards_changes_of_the_leader_and_the_members(hidden):
    follower, target = hidden.followers()
    with tunnel_to(follower) as tunnel, raftkv.Client(tunnel.address, timeout=30) as kv:
        with pytest.raises(TransferRefused, match="nobody"):
            kv.move_leader("nobody")
        with pytest.raises(MemberNotFound):
            kv.member_remove("nobody")
        kv.move_leader(target.name)
        assert hidden.leader() is target
        wait_until(lambda: "leader.move" in follower.daemon.log_text(), "the audit line")
        joining = hidden.add_node("n4", join=tunnel.address)
        joining.start()
        wait_until(lambda: sum(member.voter for member in kv.members()) == 4, "n4 to vote", deadline_s=60)
    with tunnel_to(joining) as tunnel, raftkv.Client(tunnel.address, timeout=30) as kv:
        kv.member_remove("n4")
    joining.kill()
    hidden.nodes.remove(joining)
