import asyncio
import os
from random import Random

import pytest

from raftkv.client.process import clock
from tests.unit.client.recipes.conftest import new_cluster
from tests.unit.client.recipes.faults import Fault, World, _Loop


@pytest.fixture
def in_virtual_time(monkeypatch):
    """Runs `scenario(world)` without a fault. Process ids are 1."""
    cluster = new_cluster(monkeypatch, Random(1))
    monkeypatch.setattr(clock.source, "sleep_async", asyncio.sleep)
    monkeypatch.setattr("raftkv.client.recipes.rendezvous.torchrun.agent.os", type(os)("os"))
    monkeypatch.setattr("raftkv.client.recipes.rendezvous.torchrun.agent.os.getpid", lambda: 1, raising=False)

    def run(scenario):
        async def main():
            await scenario(World(cluster, Fault(""), None))

        with asyncio.Runner(loop_factory=lambda: _Loop(cluster)) as runner:
            runner.run(main())
            cluster.close()

    return run
