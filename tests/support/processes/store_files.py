"""Fills the store of a member, and locates its file."""

from raftkv_jepsen.machines.cluster import SMALL_LOG, Cluster
from raftkv_jepsen.machines.node import Node
from tests.support.waiting import wait_until

MAGIC_AT = 16  # of LMDB's first page, behind the page's header


def store_of(node: Node):
    return node.data_directory / "store" / "store.lmdb"


def fill(cluster: Cluster) -> None:
    with cluster.leader().connect() as connection:
        for number in range(300):
            connection.put(b"key/%d" % (number % 100), b"value-%d-" % number * 50)
    cluster.wait_applied_equal()
    for node in cluster.nodes:
        node.wait_compacted()
        # The size does not show whether entries were dropped. A member that has all of them rebuilds a damaged store.
        if SMALL_LOG.items() <= node.environment.items():
            wait_until(lambda node=node: node.status()["first_index"] > 1, "the first entries to be dropped")
