"""Jobs on hosts of their own through long outages of the cluster, and with clocks that differ."""

import pytest

from .hosts import HOSTS, MEMBERS, wait_for_group
from .outages import goes_on, replace, start

PHASE_S_MAX = 1200

pytestmark = [pytest.mark.integration, pytest.mark.netns, pytest.mark.long]


@pytest.mark.parametrize("outage_s", [60, 300])
def test_the_ranks_go_on_without_the_cluster(site, end, outage_s):
    run_id = f"cluster-{outage_s}"
    nodes = [start(site, host, run_id, end) for host in HOSTS]
    wait_for_group(nodes)
    for member in MEMBERS:
        site.network.isolate(member, HOSTS)
    goes_on(nodes, outage_s)
    site.network.heal()
    wait_for_group(nodes)
    replace(site, nodes, run_id, end)


def test_clocks_that_are_a_minute_apart(site, end):
    """No host counts as lost: only the cluster measures the age of heartbeats."""
    clocks = ("-60", "0", "60")
    nodes = [start(site, host, "clocks", end, CLOCK_OFFSET_S=clock) for host, clock in zip(HOSTS, clocks, strict=True)]
    wait_for_group(nodes)
    goes_on(nodes, 40)
    replace(site, nodes, "clocks", end, CLOCK_OFFSET_S=clocks[2])
