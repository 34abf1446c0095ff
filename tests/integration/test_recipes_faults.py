"""Every recipe under every fault: leaders killed, stopped and cut off from their peers, clients cut off from the leader.

What has to be true of a recipe is with its load (harness/loads), what happens to the cluster with its fault (harness/faults.py); here each meets each. The
default run deals all recipes out to the faults; `pytest --seed=N` deals them another way.
"""

import asyncio
import random
from pathlib import Path

import pytest

from .harness.crew import run_hundreds
from .harness.faults import FAULTS, LeaderCutOff, LeaderFault, LeaderKilled, LeaderStopped
from .harness.loads import LOADS
from .harness.loads.base import TTL_S
from .harness.loads.driver import run_under

pytestmark = pytest.mark.integration


def marks(fault: str) -> list[pytest.MarkDecorator]:
    return [pytest.mark.netns] if FAULTS[fault].needs_network else []


faults = pytest.mark.parametrize("fault", [pytest.param(name, marks=marks(name)) for name in FAULTS], indirect=True)


@pytest.fixture
def fault(request: pytest.FixtureRequest) -> LeaderFault:
    """One of FAULTS, of a new cluster: in namespaces where it needs them."""
    kind = FAULTS[request.param]
    if kind.needs_network:
        return kind(request.getfixturevalue("separated"), request.getfixturevalue("network"))
    return kind(request.getfixturevalue("cluster"))


def dealt_to(fault: str, seed: int) -> list[str]:
    """Which recipes meet this fault; over all faults each recipe is dealt out once."""
    recipes = list(LOADS)
    random.Random(seed).shuffle(recipes)
    return recipes[list(FAULTS).index(fault) :: len(FAULTS)]


@faults
async def test_recipes_dealt_out_to_the_faults(fault: LeaderFault, request: pytest.FixtureRequest):
    names = dealt_to(request.node.callspec.params["fault"], request.config.getoption("seed"))
    print(", ".join(names))
    loads = [LOADS[name](f"load-{number}", 12) for number, name in enumerate(names)]
    await run_under(loads, endpoints_of(fault), fault)


async def test_the_main_recipes_while_one_leader_is_stopped_and_the_next_is_killed(cluster):
    loads = {name: LOADS[name](name, 12) for name in ("lock", "queue", "counter", "jobs")}
    loads["counter"].timeout_s = 20.0
    await run_under([*loads.values()], cluster.endpoints, LeaderStopped(cluster), LeaderKilled(cluster))
    assert loads["counter"].seen.uncertain == 0, "there was time to learn what became of each write"


class LongCutOff(LeaderCutOff):
    """What was held through the old leader expires meanwhile."""

    async def begin(self) -> None:
        await super().begin()
        await asyncio.sleep(TTL_S)


@pytest.mark.netns
@pytest.mark.parametrize(
    "recipe", ["lock", *(pytest.param(name, marks=pytest.mark.long) for name in ("semaphore", "pool"))]
)
async def test_exclusion_while_the_leader_is_cut_off_for_longer_than_the_ttl(network, separated, recipe):
    await run_under([LOADS[recipe]("load", 20)], separated.endpoints, LongCutOff(separated, network))


@pytest.mark.long
@faults
@pytest.mark.parametrize("recipe", LOADS)
async def test_recipe(fault: LeaderFault, recipe: str) -> None:
    await run_under([LOADS[recipe]("load")], endpoints_of(fault), fault)


HUNDREDS = ("lock", "semaphore", "pool", "queue", "counter", "jobs")


@pytest.mark.long
@faults
@pytest.mark.parametrize("recipe", HUNDREDS)
async def test_hundreds_of_clients(fault: LeaderFault, recipe: str, tmp_path: Path) -> None:
    """Three hundred, each with connections of its own, in three processes."""
    await run_hundreds(recipe, endpoints_of(fault), fault, tmp_path)


def endpoints_of(fault: LeaderFault) -> str:
    return fault.cluster.endpoints
