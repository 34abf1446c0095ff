"""Steps of the tests with long outages. These mostly wait, so each kind has a file, and they run side by side."""

import time

from tests.support.waiting import wait_until

from .hosts import HOSTS, agent, groups, tail, wait_for_group
from .programs import finish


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
