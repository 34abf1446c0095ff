"""The rows of the status, from what the members answered."""

from raftkv.client.sansio.endpoints import ClusterView, Peer
from raftkv.client.sansio.protocol import parse_handshake
from raftkv.client.sansio.status_collector import StatusCollector
from raftkv.errors import ClusterMismatch
from raftkv.wire.causes import OTHER_CLUSTER


def test_the_predecessor_of_a_member_that_answers_is_not_listed():
    """A member that is still catching up after its disk was replaced names its predecessor, too."""
    view = ClusterView(["a:1"])
    view.on_members([Peer(7, "n3", "a:1"), Peer(8, "n2", "a:2")])
    collector = StatusCollector(view)
    collector.add("a:1", {"id": 9, "name": "n3", "endpoint": "a:1", "role": "learner"})
    assert [(row["id"], row["role"]) for row in collector.rows()] == [(8, "unreachable"), (9, "learner")]


def test_another_cluster_behind_a_balancer_has_a_row():
    view = ClusterView(["balancer:1"])
    view.on_handshake("balancer:1", parse_handshake({"member_id": 7, "cluster_id": 1}))
    collector = StatusCollector(view)
    collector.add("balancer:1", {"id": 7, "name": "n1", "endpoint": "a:1", "role": "leader"})
    collector.add("balancer:1", ClusterMismatch("another cluster", details={"cause": OTHER_CLUSTER}))
    assert [row["causes"] for row in collector.rows()] == [[], [OTHER_CLUSTER]]
