"""A member that has lost an acknowledged write never votes without it, whichever version it is started with."""

import pytest

import raftkv
from tests.support.processes.damage import damage, find_in_log
from tests.support.waiting import wait_until

from .version import DEADLINE_S

pytestmark = pytest.mark.integration

NO_COMMITS = {"RAFTKV_LIMITS_COMMIT_INTERVAL_MS": "600000"}  # so only the logs have the write
SEVERAL_ELECTIONS_S = 6.0


def launch(version, node):
    """Start a member that is not going to be ready, and wait until it answers or has ended."""
    process = version.launch(node)
    wait_until(lambda: process.exit_code is not None or node.status(), f"{node.name} to start", deadline_s=DEADLINE_S)


@pytest.mark.parametrize("order", ["repair, then rollback", "rollback, then repair"])
def test_an_acknowledged_write_survives(make_cluster, old, new, order):
    cluster = make_cluster(environment=NO_COMMITS)
    new.start(*cluster.nodes)
    leader = cluster.leader()
    victim, third = cluster.others(leader)
    if order == "rollback, then repair":
        old.replace(victim)
        with raftkv.Client(cluster.endpoints, timeout=DEADLINE_S) as kv:
            for node in (third, leader):  # two terms that only the old version has stored
                kv.move_leader(node.name)
    third.kill()
    with leader.connect() as connection:
        connection.put(b"paid", b"acknowledged-" * 10)
    leader.kill()
    victim.kill()
    damage(*find_in_log(victim.data_directory, b"acknowledged-"))

    launch(new, victim)
    if order == "repair, then rollback":
        assert victim.terminate(DEADLINE_S) == 0
        launch(old, victim)
    launch(new, third)
    with (
        raftkv.Client([victim.client_endpoint, third.client_endpoint], timeout=SEVERAL_ELECTIONS_S) as kv,
        pytest.raises(raftkv.RaftKVError),
    ):
        kv.get("paid")

    new.start(leader)
    with raftkv.Client(cluster.endpoints, timeout=DEADLINE_S) as kv:
        assert kv.get("paid") == b"acknowledged-" * 10
    if order == "repair, then rollback":
        victim.kill()
        new.start(victim)  # the attempt with the old version has cost it nothing
