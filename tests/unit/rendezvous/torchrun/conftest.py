import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from raftkv.client.process import clock
from raftkv.client.sansio import requests
from raftkv.rendezvous.torchrun import agent
from tests.support.memory_cluster import new_cluster
from tests.support.virtual_time import run_in_virtual_time
from tests.unit.client.recipes.faults import Fault, World


@pytest.fixture
def in_virtual_time(monkeypatch, request):
    """Runs `scenario(world)` without a fault. Process ids are 1. Its parameter is a seed, which orders the agents."""
    chance = Random(getattr(request, "param", 1))
    cluster = new_cluster(monkeypatch, chance)
    monkeypatch.setattr(requests, "urandom", chance.randbytes)
    monkeypatch.setattr(clock.source, "sleep_async", asyncio.sleep)
    monkeypatch.setattr(agent, "os", SimpleNamespace(getpid=lambda: 1))

    def run(scenario):
        async def main():
            await scenario(World(cluster, Fault(""), None))

        run_in_virtual_time(cluster, main())

    return run


@pytest.fixture(autouse=True)
def long_steps(monkeypatch):
    """While a watch is open, the cluster in memory looks at it every millisecond, which takes most of the time."""
    monkeypatch.setattr("raftkv.testing.cluster.POLL_S", 0.1)
    monkeypatch.setattr("raftkv.testing.cluster.ROUND_STEPS", 0)
