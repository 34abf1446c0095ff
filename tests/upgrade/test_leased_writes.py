"""Writes that grant their own lease work with members of both versions, and do not prevent a rollback."""

import pytest

import raftkv
from tests.compatibility.states import wait_equal

from .installation import installed
from .leadership import move_leader
from .old_version import RELEASE_0_6_0
from .version import DEADLINE_S

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def old():
    """A release whose members cannot grant a lease with a write."""
    return installed(RELEASE_0_6_0)


def test_a_whole_cluster_is_rolled_back_under_a_client_with_locks_and_expiring_keys(make_cluster, old, new):
    cluster = make_cluster()
    new.start(*cluster.nodes)
    with raftkv.Client(cluster.endpoints, timeout=DEADLINE_S) as kv, kv.lock("held", ttl=600) as held:

        def work():
            number = kv.increment("rounds")
            with kv.lock(f"first-{number}") as lock:
                lock.guard().put("beat", str(number), ttl=600)
            assert not held.guard().put_if_absent("beat", "refused", ttl=5)
            found = kv.get_kv("beat")
            assert found.version == int(found.value) == number
            assert kv.lease_ttl(found.lease).remaining > 5

        for node in cluster.nodes:
            work()
            assert node.terminate(DEADLINE_S) == 0
            work()  # The old version has to apply these entries when it starts.
            old.start(node)
            move_leader(cluster, node)
            work()
            move_leader(cluster, cluster.nodes[-1])
    wait_equal(cluster)
