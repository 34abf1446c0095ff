"""The merge platform of examples/: each model is merged once and on time, whoever fails, and nobody has to step in."""

import random
import runpy
import subprocess
import time
import tomllib

import pytest

from tests.contract.processes.merge_platform import EXAMPLE, MergePlatform, choose
from tests.contract.support import wait_until

pytestmark = pytest.mark.integration

HANGS, FAILS, ENDS_LATE = 9, 11, 34
"""Models whose first merge goes wrong in this way."""


def test_each_model_is_merged_once_though_a_scheduler_a_machine_and_a_member_fail(real_cluster, tmp_path):
    machines = {f"m{number}": 256 for number in range(3)}
    models = {f"model-{number:02}": 96 for number in (1, 2, 3, HANGS, FAILS, ENDS_LATE)}
    times = {"every_s": 10**9, "too_long_s": 4, "look_s": 0.2}
    with MergePlatform(real_cluster, tmp_path, (0.5, 2), machines=machines, models=models, **times) as platform:
        platform.wait_for(3, "start", "merges on all machines", deadline_s=60)
        platform.schedulers[0].kill()
        platform.power_off("m0")
        leader = real_cluster.leader()
        leader.kill()
        platform.wait_for(len(models), "merged", "all models to be merged", deadline_s=90)
        platform.check()
        assert len(platform.results()) == len(platform.events("merged")) == len(models)
        assert all(len(platform.events(kind)) == 1 for kind in ("hangs", "fails"))
        wait_until(lambda: set(platform.states().values()) == {"succeeded"}, "all jobs to succeed", deadline_s=90)
        platform.check()


def test_a_model_has_one_merge_at_a_time_and_a_good_one_is_recorded_as_succeeded(tmp_path, kv):
    schedule = runpy.run_path(str(EXAMPLE / "scheduler.py"))["schedule"]
    jobs = kv.jobs("one-at-a-time", resources={"merges": 1, "mem_gb": 8})
    platform = tomllib.loads((EXAMPLE / "platform.toml").read_text()) | {"folder": tmp_path, "models": {"model": 8}}

    def after_round(period):
        schedule(jobs, platform | {"every_s": time.time() / (period + 0.5)})
        return [(job.id, job.state) for job in jobs.list()]

    assert after_round(1) == after_round(1) == after_round(2) == [("model.1", "queued")]
    with jobs.claim(timeout=20):
        (tmp_path / "model.1").touch()
        assert after_round(1) == after_round(2) == [("model.1", "running")]
    assert after_round(1) == [("model.1", "succeeded")]
    assert after_round(2) == [("model.1", "succeeded"), ("model.2", "queued")]


@pytest.mark.parametrize(("script", "code"), [('touch "$1"', 0), ('touch "$1"; exit 7', 0), ("exit 7", 7), ("true", 1)])
def test_the_result_decides_and_a_failure_keeps_its_exit_code(tmp_path, script, code):
    new_merge = runpy.run_path(str(EXAMPLE / "scheduler.py"))["new_merge"]
    platform = tomllib.loads((EXAMPLE / "platform.toml").read_text())
    platform |= {"command": f"sh -c '{script}'", "models": {"a model": 8}}
    job = new_merge("a model", tmp_path / "result", platform)
    assert subprocess.call(["sh", "-c", job.payload], cwd=tmp_path) == code


HOUR_S = 20.0
HOURS = 26


@pytest.mark.long
def test_26_hours_with_failures_all_the_time(real_cluster, tmp_path):
    """The 40 models of the example on 18 machines, with hours of 20 seconds."""
    example = tomllib.loads((EXAMPLE / "platform.toml").read_text())
    every_s = example["every_s"] * HOUR_S / 3600
    times = {"every_s": every_s, "too_long_s": HOUR_S, "look_s": 0.5}
    chance = random.Random(26)
    machines = {f"m{number:02}": 256 if number % 3 else 512 for number in range(1, 19)}
    sizes = {"machines": machines, "models": example["models"]}
    with MergePlatform(real_cluster, tmp_path, (0.15 * HOUR_S, 0.5 * HOUR_S), **sizes, **times) as platform:
        began = time.time()
        for hour in range(HOURS):
            down = chance.choice(real_cluster.nodes) if hour % 3 == 1 else None
            if down is not None:
                down.kill()
            if hour % 5 == 2:
                chance.choice(platform.schedulers).kill()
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
        states = platform.states()
        assert {states[f"{model}.{period}"] for model in sizes["models"] for period in periods[:-1]} == {"succeeded"}
        assert platform.events("hangs")
        assert platform.events("fails")
        assert platform.events("ends-late")
