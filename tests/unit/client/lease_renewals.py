"""Counts the lease renewals that fake members have received."""

from raftkv.wire.protocol import FORWARD, KEEP_ALIVE
from tests.support.fakeserver import FakeCluster


def renewals(cluster: FakeCluster) -> int:
    """By whatever way they came: a client that lost patience with the leader asks another member to forward."""
    commands = [request for member in cluster.members for request in member.requests]
    return sum(KEEP_ALIVE in (command[0], command[-1][0] if command[0] == FORWARD else 0) for command in commands)
