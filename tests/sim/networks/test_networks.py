"""Fixed seeds of the real clients on simulated networks, and wrong clients that the promises have to catch."""

import pytest

from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.sansio.retry import Retry
from tests.sim.networks.scenario import CLIENTS, COMBINATIONS, Broken, Scenario, Unlucky
from tests.support.replay import replay

QUICK_SEEDS = (7, 22, 52)
# Each network with each fault, with alternating clients. Seed 55 has a silent leader on a LAN.
SEEDS = [seed for seed in range(COMBINATIONS) if (seed + seed // 10) % 2] + [55]


@pytest.mark.parametrize("seed", QUICK_SEEDS)
def test_the_promises_hold_behind_a_balancer(seed):
    Scenario(seed).run()


@pytest.mark.parametrize("seed", [seed for seed in SEEDS if seed not in QUICK_SEEDS])
def test_the_promises_hold(seed):
    Scenario(seed).run()


@pytest.mark.long
@pytest.mark.parametrize("first", range(3 * COMBINATIONS, 12 * COMBINATIONS, COMBINATIONS))
def test_the_promises_hold_on_each_network_with_each_client_and_fault(first):
    inconclusive = []
    for seed in range(first, first + COMBINATIONS):
        try:
            Scenario(seed).run()
        except Unlucky:
            inconclusive.append(seed)
        except Exception as error:
            error.add_note(replay("-m", "tests.sim.networks", "--seed", seed, "--trace"))
            raise
    assert len(inconclusive) <= 2


@pytest.mark.parametrize("client", CLIENTS)
def test_a_call_succeeds_after_the_idle_connections_to_all_members_were_dropped(client):
    scenario = Scenario(144)
    scenario.client = client
    scenario.run()


def test_an_upload_is_not_repeated_to_a_balancer_s_member_without_a_quorum():
    Scenario(839366386).run()


def test_a_new_connection_through_a_balancer_may_lead_to_a_second_one():
    Scenario(310946936).run()


def test_a_seed_with_threads_replays_exactly():
    first, second = [], []
    Scenario(59, first.append).run()
    Scenario(59, second.append).run()
    assert first and first == second


@pytest.mark.parametrize(
    ("promise", "seed", "owner", "method", "result"),
    [
        ("success", 6, ClusterView, "connect_timeout_s", 0.25),
        ("success", 52, Retry, "on_sending", False),
        ("failover", 55, Retry, "attempt_s", 1.5),
    ],
)
def test_a_wrong_client_is_caught(monkeypatch, promise, seed, owner, method, result):
    monkeypatch.setattr(owner, method, lambda *arguments: result)
    with pytest.raises(Broken, match=f"^{promise}:"):
        Scenario(seed).run()


def test_a_client_that_waits_again_for_an_unreachable_leader_is_caught(monkeypatch):
    monkeypatch.setattr("raftkv.client.sansio.endpoints.SLOW_FAILURES", frozenset())
    with pytest.raises(Broken, match=r"^delay:"):
        Scenario(55).run()
