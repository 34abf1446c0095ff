"""Clients whose requests take time and overlap, in virtual time: a minute passes in a moment."""

import asyncio

from raftkv.client.recipes.base import waiting
from raftkv.jobs.upkeep import settling as job_upkeep
from tests.support.memory_cluster import new_cluster
from tests.support.virtual_time import VirtualLoop

POLL_S = 0.05


def slow_client(cluster, delay):
    """Each request takes `delay()` seconds there, and as long back."""
    kv = cluster.connect()
    time = asyncio.get_running_loop().time

    async def submit(command, kind, timeout):
        await asyncio.sleep(delay())
        try:
            cluster.advance(max(0.0, time() - cluster.now_s))
            for answer in kv._kv_engine._bound().answers(command, timeout):
                if answer is not None:
                    return answer
                await asyncio.sleep(POLL_S)
                cluster.advance(max(0.0, time() - cluster.now_s))
        finally:
            await asyncio.sleep(delay())

    kv._kv_engine.bind = lambda: submit
    return kv


def run_slowly(monkeypatch, chance, main):
    """Run `main(cluster)` in virtual time. All that is random comes from `chance`."""
    cluster = new_cluster(monkeypatch, chance)
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        loop = runner.get_loop()
        for module in (waiting, job_upkeep):
            monkeypatch.setattr(module, "monotonic", loop.time)
        return runner.run(main(cluster))
