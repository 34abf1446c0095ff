"""Jobs on hosts of their own through long outages, and with clocks that differ.

Most of the time the tests only wait.
"""

import time

import pytest

from raftkv_jepsen.machines.waiting import wait_until

from .conftest import finish
from .hosts import HOSTS, MEMBERS, agent, groups, tail, wait_for_group

PHASE_S_MAX = 1200

pytestmark = [pytest.mark.integration, pytest.mark.netns, pytest.mark.long]


def start(site, host, run_id, end, **environment):
    return agent(site, host, run_id, end, nodes="2:3", conf="last_call_timeout=5", max_restarts=9, **environment)


def goes_on(nodes, seconds):
    """Its workers work for so long, and none is restarted."""
    met, ends_at = [*map(groups, nodes)], time.monotonic() + seconds
    wait_until(lambda: time.monotonic() > ends_at or [*map(groups, nodes)] != met, "the end", deadline_s=seconds + 60)
    assert [*map(groups, nodes)] == met, "\n".join(map(tail, nodes))


def replace(site, nodes, run_id, end, **environment):
    """A host leaves, and comes again: two new rounds."""
    nodes.pop().terminate()
    wait_for_group(nodes)
    nodes.append(start(site, HOSTS[2], run_id, end, **environment))
    wait_for_group(nodes)
    end.touch()
    for node in nodes:
        finish(node)


@pytest.mark.parametrize("outage_s", [60, 300])
@pytest.mark.parametrize("lost", ["cluster", "host"])
def test_an_outage(site, end, lost, outage_s):
    """The ranks go on without the cluster.

    Without a host the others form a new group, which it joins when it is back.
    """
    run_id = f"{lost}-{outage_s}"
    nodes = [start(site, host, run_id, end) for host in HOSTS]
    wait_for_group(nodes)
    if lost == "cluster":
        for member in MEMBERS:
            site.network.isolate(member, HOSTS)
        goes_on(nodes, outage_s)
    else:
        site.network.isolate(HOSTS[2], {*HOSTS[:2], *MEMBERS})
        began_at = time.monotonic()
        wait_for_group(nodes[:2])
        goes_on(nodes[:2], began_at + outage_s - time.monotonic())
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
