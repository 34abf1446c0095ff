"""The rules of overload spare the loads that fit."""

import pytest

from tests.sim.networks.scenario import Unlucky
from tests.sim.overload.mixtures import PATIENT_S, Load, Mixture, Plan, Run, Writes, without_rules
from tests.support.cases import first_in_ci

pytestmark = pytest.mark.plain_build

PLANS = {
    "small puts beside an upload": Plan(
        (Load("loop", (Writes(10, 10**6),)), Load("steady", (Writes(200),))), seconds=6, sync_ms=150, timeout_s_min=1
    ),
    "transactions on slow disks": Plan(
        (Load("steady", (Writes(350, 1, "transactions"),)),), seconds=8, capacity=2000, sync_ms=800
    ),
    "a short backlog on slow disks": Plan(
        (Load("steady", (Writes(451, 100, "transactions"),), 1.5), Load("steady", (Writes(20, 50_000),))),
        seconds=8,
        capacity=1000,
        sync_ms=800,
    ),
    "large and then small writes on slow disks": Plan(
        (Load("burst", (Writes(1475, 5000), Writes(82, 50_000), Writes(2018, 1, "transactions"))),),
        capacity=5000,
        sync_ms=800,
    ),
    "transactions beside a loop of puts": Plan(
        (*3 * [Load("steady", (Writes(73, 100, "transactions"),), 0.3)], Load("loop", (Writes(86, 5000),), 0.3)),
        seconds=8,
        capacity=300,
    ),
    "a burst of transactions beside two loops": Plan(
        (
            Load("burst", (Writes(1249, 1, "transactions"),), 1.5),
            Load("loop", (Writes(16, 5000, "transactions"),)),
            Load("loop", (Writes(123, 5000, "transactions"),), 0.3),
        ),
        capacity=1000,
        sync_ms=20,
        timeout_s_min=1,
    ),
    "a burst at which the member stops reading": Plan(
        (Load("burst", (Writes(120, 50_000), Writes(115, 50_000, "transactions"), Writes(8, 10**6))),),
        capacity=1000,
        sync_ms=100,
        round_trip_s=0.2,
        timeout_s_min=1,
    ),
    "a burst of mixed sizes": Plan((Load("burst", (Writes(3400, 2000), Writes(6000))),), bytes_per_s=1e6),
}


@pytest.mark.parametrize("name", first_in_ci(PLANS, 2))
def test_an_ordinary_load_is_spared(name):
    Mixture(0, plan=PLANS[name]).run()


def test_a_forwarded_burst_stays_with_the_follower_that_serves_it():
    burst = Load("burst", (Writes(114, 100), Writes(252, 5000, "transactions")), 1.5)
    Mixture(95241702, plan=Plan((burst,), capacity=300, round_trip_s=0.2, timeout_s_min=1)).run()


@pytest.mark.long
def test_a_quiet_client_beside_a_late_burst_is_served_sooner_than_without_the_rules():
    quiet, busy = Writes(5, 7, "transactions"), PLANS["a burst of transactions beside two loops"]
    plan = busy._replace(loads=(*busy.loads, Load("steady", (quiet,), 1)))
    with without_rules():
        plain = Run(0, None, plan, PATIENT_S).run()
    ruled = Run(0, None, plan, 1.001 * plain.slowest_s / plan.share).run()
    assert not ruled.errors
    assert 0 < ruled.slowest_s_of[quiet] < plain.slowest_s_of[quiet]


@pytest.mark.long
def test_mixtures_are_spared():
    inconclusive = []  # These have failed without the rules, too.
    for seed in range(40):
        try:
            Mixture(seed).run()
        except Unlucky:
            inconclusive.append(seed)
        except Exception as error:
            error.add_note(f"the mixture of seed {seed}")
            raise
    assert len(inconclusive) <= 1
