"""Terms and hand-overs on a machine that may stop any process for most of a second.

Then there is now and then an election that no test has ordered, which is no fault but changes what may be expected of
times; and a transfer of leadership may fail.
"""

from contextlib import contextmanager
from typing import Iterator

import raftkv
from raftkv.errors import TransferRefused
from raftkv_jepsen.machines.cluster import Cluster
from tests.support.waiting import wait_until

# With these settings, a slow machine causes no election, and whatever waits for an election timeout misses a deadline
# of 20 s. At fast failover, followers campaign a heartbeat apart: a longer delay of one could split the votes.
LONG_ELECTION_TIMEOUT = {"RAFTKV_ELECTION_TIMEOUT_MS": "30000", "RAFTKV_HEARTBEAT_MS": "1000"}
LEADER_DEADLINE_S = 15.0
MOVE_DEADLINE_S = 30.0
TOO_SLOW = ("leadership was not transferred", "has not answered for")
"""In refusals of a hand-over whose target stands still, the second one while it still does: nothing has changed, and it
may be asked for again.
"""


def leading_term(cluster: Cluster) -> int:
    """The newest leader's, once there is one.

    Another one than before: all leases have got their time again, from its election on.
    """

    def newest() -> int:
        return max((int(each["term"]) for each in cluster.statuses().values() if each["role"] == "leader"), default=0)

    return wait_until(newest, "a leader", deadline_s=LEADER_DEADLINE_S)


@contextmanager
def one_transfer(cluster: Cluster) -> Iterator[None]:
    """Checks that leadership changes once in the block, and by a transfer.

    Only the target of a transfer becomes leader without a pre-vote. After a timeout or at fast failover there is one.
    """
    term = leading_term(cluster)
    logged = {node.name: len(node.daemon.log_text()) for node in cluster.nodes}
    yield
    wait_until(lambda: leading_term(cluster) > term, "another leader")
    assert leading_term(cluster) == term + 1, "one transfer is one election"
    successor = cluster.leader()
    successor.daemon.wait_logged(f"now leader in term {term + 1},")
    assert "now pre_candidate" not in successor.daemon.log_text()[logged[successor.name] :], "it was no transfer"


def is_too_slow(refusal: str) -> bool:
    """Whether a hand-over was refused because its target stood still."""
    return any(words in refusal for words in TOO_SLOW)


def move_leader(kv: raftkv.Client, name: str) -> None:
    """To a member that may be slow for a while."""

    def is_moved() -> bool:
        try:
            kv.move_leader(name)
        except TransferRefused as refusal:
            if not is_too_slow(refusal.message):
                raise
            return False
        return True

    wait_until(is_moved, f"{name} to become the leader", deadline_s=MOVE_DEADLINE_S)
