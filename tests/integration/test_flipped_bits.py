"""A bit flips in any file of a member, under load: no wrong answer, nothing lost,
and the member votes again by itself.
"""

import asyncio
import os
import random

import pytest

from raftkv_jepsen.machines.cluster import SMALL_LOG
from tests.support.processes.bit_flips import WAYS, Load, Trials
from tests.support.real_cluster import StartCluster

pytestmark = pytest.mark.integration

FLIPS_PER_CLUSTER = 25  # the store grows, and the scrub with it
FLIPS = int(os.environ.get("FLIPS", "50"))
FIRST_SEED = int(os.environ.get("FLIPS_SEED", "2"))


@pytest.fixture
def seed(request):
    """The parameter, shifted by `pytest --seed`, so that `make soak` flips other bits each time."""
    return request.param + request.config.option.seed


def run_trials(
    make_cluster: StartCluster, seed: int, flips: int, ways: tuple[str, ...] = WAYS, pause_s: float = 0.002
) -> None:
    cluster = make_cluster(environment=SMALL_LOG).start()
    load = Load(cluster, seed, pause_s)
    asyncio.run(load.fill())
    trials = Trials(cluster, load, random.Random(seed))
    while trials.flips < flips:
        done = trials.run(trials.draw.choice(ways))
        print(f"{trials.flips} flips, {load.writes} writes, {load.reads} reads; {done}; {trials.seconds[-1]:.1f} s")
        assert not load.wrong, f"{done}: {load.wrong[:5]}\n{cluster.report()}"
    print(f"seed {seed}: {trials.outcomes}, ready again after at most {max(trials.seconds):.1f} s", flush=True)


@pytest.mark.long
def test_a_few_flipped_bits(make_cluster):
    run_trials(make_cluster, 1, 5, pause_s=0.03)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + FLIPS // FLIPS_PER_CLUSTER), indirect=True)
def test_many_flipped_bits(make_cluster, seed):
    """FLIPS=1000 FLIPS_SEED=100 for more and others."""
    run_trials(make_cluster, seed, FLIPS_PER_CLUSTER)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + FLIPS // (2 * FLIPS_PER_CLUSTER)), indirect=True)
def test_a_flipped_bit_on_every_member_at_a_time(make_cluster, seed):
    run_trials(make_cluster, seed, 2 * FLIPS_PER_CLUSTER, ("everywhere",))
