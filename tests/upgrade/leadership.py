"""Transfers leadership in a cluster of mixed versions."""

import raftkv
from raftkv.errors import TransferRefused
from tests.support.waiting import wait_until
from tests.upgrade.version import DEADLINE_S


def connect(cluster):
    user, password = cluster.nodes[0].login or (None, "")
    return raftkv.Client(cluster.endpoints, timeout=20, user=user, password=password)


def move_leader(cluster, node):
    """Repeats a refused transfer: on a busy machine, a member may be too slow to take over."""

    def is_moved():
        with connect(cluster) as kv:
            try:
                kv.move_leader(node.name)
            except TransferRefused:
                return False
        return cluster.current_leader() is node

    wait_until(is_moved, f"{node.name} to lead", deadline_s=DEADLINE_S, seen=cluster.statuses)
