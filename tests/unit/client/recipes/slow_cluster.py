"""Clients whose requests take time and overlap, in virtual time: a minute passes in a moment."""

import asyncio
import selectors

from raftkv.client.recipes.base import waiting
from raftkv.client.recipes.jobs.upkeep import settling as job_upkeep
from tests.unit.client.recipes.conftest import new_cluster

POLL_S = 0.05


class _NoWait(selectors.DefaultSelector):
    """Time passes instead of waiting for events: there are no others than timers."""

    now_s = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "all tasks wait for each other"
        self.now_s += max(timeout, 0.0)
        return super().select(0)


class VirtualLoop(asyncio.SelectorEventLoop):
    """Its time passes as soon as all tasks wait."""

    def __init__(self):
        self._no_wait = _NoWait()
        super().__init__(self._no_wait)

    def time(self):
        return self._no_wait.now_s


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
