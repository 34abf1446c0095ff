"""A job on hosts of their own, one of which is cut off for a long time."""

import time

import pytest

from .hosts import HOSTS, MEMBERS, wait_for_group
from .outages import goes_on, replace, start

PHASE_S_MAX = 1200

pytestmark = [pytest.mark.integration, pytest.mark.netns, pytest.mark.long]


@pytest.mark.parametrize("outage_s", [60, 300])
def test_the_others_form_a_new_group_which_it_joins_when_it_is_back(site, end, outage_s):
    run_id = f"host-{outage_s}"
    nodes = [start(site, host, run_id, end) for host in HOSTS]
    wait_for_group(nodes)
    site.network.isolate(HOSTS[2], {*HOSTS[:2], *MEMBERS})
    began_at = time.monotonic()
    wait_for_group(nodes[:2])
    goes_on(nodes[:2], began_at + outage_s - time.monotonic())
    site.network.heal()
    wait_for_group(nodes)
    replace(site, nodes, run_id, end)
