"""Comparing the members of a cluster."""

from tests.support.waiting import wait_until

DEADLINE_S = 60.0


def wait_equal(cluster):
    """Waits until all members have applied the same, with the same result.

    The leader adds entries at any time, for a lease that ends for example, so two looks one after the other could
    differ. The digest covers everything that was applied: if two members differ once, they never become equal.
    """

    def states():
        return {name: (status["applied_index"], status["digest"]) for name, status in cluster.statuses().items()}

    wait_until(
        lambda: len(found := states()) == len(cluster.nodes) and len(set(found.values())) == 1,
        "all members to have the same state",
        deadline_s=DEADLINE_S,
        seen=states,
    )
