"""The merge platform of examples/: each model is merged once and on time, whoever fails, and nobody has to step in."""

import asyncio
import random
import runpy
import time
import tomllib

import pytest

import raftkv

from .harness.merge_platform import EXAMPLE, MergePlatform, choose

pytestmark = pytest.mark.integration

HANGS, FAILS, ENDS_LATE = 9, 11, 34
"""Models whose first merge goes wrong in this way."""


def test_each_model_is_merged_once_though_a_scheduler_a_machine_and_a_member_fail(cluster, tmp_path):
    machines = {f"m{number}": 256 for number in range(3)}
    models = {f"model-{number:02}": 96 for number in (1, 2, 3, HANGS, FAILS, ENDS_LATE)}
    times = {"every_s": 10**9, "too_long_s": 4, "start_s": 5, "look_s": 0.2, "failover_s": 2}
    with MergePlatform(cluster, tmp_path, (0.5, 2), machines=machines, models=models, **times) as platform:
        platform.wait_for(3, "start", "merges on all machines", deadline_s=60)
        before = platform.elected()
        before.kill()
        platform.power_off("m0")
        leader = cluster.leader()
        leader.kill()
        platform.wait_for(len(models), "merged", "all models to be merged", deadline_s=90)
        assert platform.elected() is not before, "the other scheduler has taken over"
        platform.check()
        assert len(platform.results()) == len(platform.events("merged")) == len(models)
        assert all(len(platform.events(kind)) == 1 for kind in ("hangs", "fails"))


def test_a_merge_that_has_failed_on_all_machines_does_not_stay_on_one_that_is_off(healthy, tmp_path):
    result, tried = tmp_path / "result", []

    class Scheduler(runpy.run_path(str(EXAMPLE / "scheduler.py"))["Scheduler"]):
        async def run(self, grant, model, result):
            """Only m2 can do it, and only at its second attempt."""
            tried.append(grant.machine)
            assert len(tried) < 10, tried
            if tried.count("m2") == 2:
                result.touch()

    async def merge():
        async with raftkv.connect(healthy.endpoints) as kv, kv.lease(3600) as grants:
            await kv.pool("merge").create(machines={f"m{each}": {"merges": 1, "memory_gb": 8} for each in range(3)})
            await Scheduler(kv, grants, {"models": {"model": 8}}).merge("model", result)
            await kv.pool("merge").delete()

    asyncio.run(merge())
    assert result.exists()


HOUR_S = 20.0
HOURS = 26


@pytest.mark.long
def test_26_hours_with_failures_all_the_time(cluster, tmp_path):
    """The 40 models and 18 machines of the example, with hours of 20 seconds."""
    example = tomllib.loads((EXAMPLE / "platform.toml").read_text())
    every_s = example["every_s"] * HOUR_S / 3600
    times = {"every_s": every_s, "too_long_s": HOUR_S, "start_s": 10, "look_s": 0.5, "failover_s": 4}
    chance = random.Random(26)
    sizes = {name: example[name] for name in ("machines", "models")}
    with MergePlatform(cluster, tmp_path, (0.15 * HOUR_S, 0.5 * HOUR_S), **sizes, **times) as platform:
        began = time.time()
        for hour in range(HOURS):
            down = chance.choice(cluster.nodes) if hour % 3 == 1 else None
            if down is not None:
                down.kill()
            if hour % 5 == 2:
                platform.elected().kill()
            for machine in sorted(platform.off):
                platform.power_on(machine)
            for _ in range(2):
                platform.power_off(choose(chance, platform.workers))
            platform.kill_worker(choose(chance, platform.workers))
            while time.time() < began + (hour + 1) * HOUR_S:
                if down is not None and time.time() > began + (hour + 0.4) * HOUR_S:
                    down.start()
                    down = None
                platform.supervise()
                platform.check()
                time.sleep(0.2)
        results = platform.results()
        periods = range(int(began // every_s) + 1, int(time.time() // every_s))
        assert len(periods) >= 5
        for period in periods:
            for model in sizes["models"]:
                merged_at = results.get(f"{model}.{period}")
                assert merged_at is not None, f"{model} was not merged in period {period}"
                assert merged_at < (period + 1) * every_s
        assert platform.events("hangs")
        assert platform.events("fails")
        assert platform.events("ends-late")
