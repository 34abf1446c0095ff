"""Fills the store of a member, and locates its file."""

from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.node import Node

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
