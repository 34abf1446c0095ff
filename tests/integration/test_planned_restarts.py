"""Members are stopped with SIGTERM and started again, while clients of each protocol write, watch, lock and renew
leases.

None of the clients sees an error or waits for an election timeout. In the timed tests, none waits longer than a fifth
of a second. Time for which a program waited for a processor or the disk does not count.
"""

import itertools
import os
import signal
import time
from contextlib import nullcontext

import pytest

import raftkv
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.node import Node
from tests.support.processes.machine_waits import MachineWaits
from tests.support.processes.steady_clients import SteadyClients
from tests.support.processes.terms import LONG_ELECTION_TIMEOUT, leading_term, one_transfer
from tests.support.real_cluster import clusters_key
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

PAUSE_MAX_S = 0.2
BETWEEN_STOPS_S = 0.2  # less than an election timeout, so that the leader still counts the first member as active
EXIT_DEADLINE_S = 60.0
SUCCESSES = 8  # of each activity, before a member stops, after it has stopped, and after it is back


@pytest.fixture(scope="module")
def five(is_timed):
    """Two of five members may be down at once."""
    environment = {} if is_timed else LONG_ELECTION_TIMEOUT
    with Cluster(ClusterOptions(size=5, environment=environment, has_short_segments=not is_timed)) as cluster:
        yield cluster.start()


@pytest.fixture
def healthy_five(five, request):
    request.node.stash[clusters_key] = [five]
    return five.start()


@pytest.mark.long
def test_each_member_in_turn(healthy_five, is_timed):
    """Members differ only in their role, so a run that is not timed restarts one follower and the leader."""
    for node in healthy_five.nodes if is_timed else (healthy_five.followers()[0], healthy_five.leader()):
        restart(healthy_five, node, is_timed=is_timed)


@pytest.mark.long
def test_a_follower_and_then_the_leader(healthy_five, is_timed):
    restart(healthy_five, healthy_five.followers()[0], healthy_five.leader(), is_timed=is_timed)


def restart(cluster: Cluster, *nodes: Node, is_timed: bool) -> None:
    """Restart the members that all clients are connected to, shortly after each other."""
    endpoints = [node.client_endpoint for node in (*nodes, *cluster.others(*nodes))]
    stops_leader, term = cluster.leader() in nodes, leading_term(cluster)
    with SteadyClients(endpoints) as clients, machine_waits(cluster, is_timed) as waits:
        clients.wait_successes(SUCCESSES)
        began_s = time.monotonic()
        with one_transfer(cluster) if stops_leader else nullcontext():
            stop(*nodes)
            clients.wait_successes(SUCCESSES)
        cluster.start()
        clients.wait_successes(SUCCESSES)
    names = " and ".join(node.name for node in nodes)
    assert not clients.errors, f"restart of {names}: {clients.errors[:5]}"
    assert leading_term(cluster) == term + stops_leader
    if is_timed:
        long_pauses = {
            name: pause_s
            for name, times in clients.successes.items()
            if (pause_s := longest_pause_s([at for at in times if at > began_s], waits)) > PAUSE_MAX_S
        }
        assert not long_pauses, f"restart of {names}"


def stop(*nodes: Node) -> None:
    for number, node in enumerate(nodes):
        if number:
            time.sleep(BETWEEN_STOPS_S)
        node.daemon.send(signal.SIGTERM)
    assert [node.daemon.wait_exit(EXIT_DEADLINE_S) for node in nodes] == [0] * len(nodes)


def machine_waits(cluster: Cluster, is_timed: bool):
    """Samples how long the clients and the members wait for the machine, if the test is timed."""
    return MachineWaits([os.getpid(), *(node.daemon.pid for node in cluster.nodes)]) if is_timed else nullcontext()


def longest_pause_s(times: list[float], waits: MachineWaits) -> float:
    """Between two successes, without the time in which one of the processes waited for a processor."""
    return max(later - earlier - waits.between(earlier, later) for earlier, later in itertools.pairwise(times))


def test_an_idle_leader_transfers_to_a_member_that_stays(healthy_five, is_timed):
    """All followers have the same log, and the one that has just stopped counts as active."""
    leader = healthy_five.leader()
    ids = {name: status["id"] for name, status in healthy_five.statuses().items()}
    for place in range(2):
        follower = sorted(healthy_five.others(leader), key=lambda node: ids[node.name])[
            place
        ]  # the leader changes each time
        staying = healthy_five.others(leader, follower)
        with (
            raftkv.Client(",".join(node.client_endpoint for node in staying)) as kv,
            machine_waits(healthy_five, is_timed) as waits,
            one_transfer(healthy_five),
        ):
            kv.put("idle", "1")
            healthy_five.wait_applied_equal()
            logged = len(leader.daemon.log_text())
            stopping = "transferring leadership"
            follower.daemon.send(signal.SIGTERM)
            time.sleep(BETWEEN_STOPS_S)
            leader.daemon.send(signal.SIGTERM)
            wait_until(lambda: stopping in leader.daemon.log_text()[logged:], "the transfer")  # noqa: B023 - used at once
            began_s = time.monotonic()
            kv.put("idle", "2")
            ended_s = time.monotonic()
        if is_timed:
            assert ended_s - began_s - waits.between(began_s, ended_s) < PAUSE_MAX_S
        for node in (leader, follower):
            assert node.daemon.wait_exit(EXIT_DEADLINE_S) == 0
        healthy_five.start()
        leader = healthy_five.leader()
