"""Every recipe under every fault of its leader: killed, stopped, cut off from its peers or from the clients.

The workloads and checkers are those of the fault harness (jepsen-like/). A majority remains here, so more is demanded
than there: a fault lasts until every recipe has gone on during it, and clients that are patient see no error.
"""

import asyncio

import pytest

from raftkv_jepsen.workloads.locks import TTL_S
from tests.support.processes.faults import ClientsCutOff, LeaderCutOff, LeaderKilled, LeaderStopped
from tests.support.processes.recipe_workloads import PROGRESS_OPERATIONS, run_patiently, run_workloads

pytestmark = [pytest.mark.integration, pytest.mark.crowd]

HUNDREDS = {"locks": 300, "semaphore": 300, "pool": 300, "counter": 300, "queue": 600, "jobs": 600}
"""Clients, each with connections of its own. Half of those of a queue are workers."""


class LongCutOff(LeaderCutOff):
    """What was held through the old leader expires meanwhile."""

    async def begin(self):
        await super().begin()
        await asyncio.sleep(TTL_S)


@pytest.fixture
def faults(network, separated):
    return [kind(separated, network) for kind in (LeaderStopped, LeaderKilled, LongCutOff, ClientsCutOff)]


@pytest.mark.netns
async def test_all_recipes_under_one_fault_after_the_other(faults, tmp_path):
    await run_workloads(PROGRESS_OPERATIONS, faults, tmp_path)


@pytest.mark.netns
async def test_patient_clients_notice_nothing(faults):
    await run_patiently(faults)


@pytest.mark.long
@pytest.mark.netns
@pytest.mark.parametrize(("name", "clients"), [*dict.fromkeys(PROGRESS_OPERATIONS, 40).items(), *HUNDREDS.items()])
async def test_a_recipe_with_many_clients(faults, tmp_path, name, clients):
    await run_workloads([name], faults, tmp_path, clients=clients)
