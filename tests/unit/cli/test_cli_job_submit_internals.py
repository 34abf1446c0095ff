"""More on the subject of test_cli_job_submit.py of tests/contract: the tests that need internals."""

import pytest

from raftkv.jobs.model.job import Job
from raftkv.jobs.model.resources import RUNS_COMMANDS
from raftkv.jobs.placement.records import MachineRecord, pack
from raftkv.jobs.storage.keys import FleetKeys
from raftkv_cli.jobs.work.causes import advice_on_missing_file, advice_on_silent_step, cause_of
from raftkv_cli.jobs.work.supervisor import Ending
from tests.contract.cli import workers

with_workers = workers.with_workers

A100 = {"cpu": 64, "mem_gb": 512, "gpu": 4, "gpu_model": "a100", **RUNS_COMMANDS}


T4 = {"cpu": 16, "mem_gb": 64, "gpu": 8, "gpu_model": "t4", **RUNS_COMMANDS}


@pytest.mark.parametrize(
    ("ending", "is_advised"),
    [
        (Ending(2, tail="python: can't open file '/w/train.py': [Errno 2] No such file or directory\n"), True),
        (Ending(127, tail="sh: 1: source: nicht gefunden\n"), True),
        (Ending(1, tail="ModuleNotFoundError: No module named 'torch'\n"), True),
        (Ending(problem="cannot run train: No such file or directory"), True),
        (Ending(problem="cannot enter the directory /x: No such file or directory"), False),
        (Ending(1, tail="cache: No such file or directory\n" + "epoch\n" * 5 + "loss is nan\n"), False),
    ],
)
def test_a_failure_for_a_missing_file_says_where_the_job_ran(ending, is_advised):
    advice = advice_on_missing_file(ending, Job("a", "x"), "m1", "/w")
    assert ("in /w on m1" in advice and "--here" in advice) if is_advised else not advice
    assert not advice_on_missing_file(ending, Job("a", "x", directory="/h", env={"PATH": "/v"}), "m1", "/w")


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--resources gpus=1", "did you mean --resources gpu=1?"),
        ("--resources gpu=a100", "did you mean --resources gpu=1,gpu_model=a100?"),
        ("--resources gpu=A100:2,cpus=4", "did you mean --resources gpu=2,gpu_model=a100,cpu=4?"),
        ("--resources mem_gb=64G", "did you mean --resources mem_gb=64?"),
        ("--resources memory=512MB", "did you mean --resources mem_gb=0.5?"),
        ("--resources gpu=1,gpu_model=T4", "did you mean --resources gpu=1,gpu_model=t4?"),
        ("--resources gpu=16", "the closest match has cpu=16,mem_gb=64,gpu=8,gpu_model=t4"),
        ("--resources gpu=5,gpu_model=a100", "the closest match has cpu=64,mem_gb=512,gpu=4,gpu_model=a100"),
        ("--resources gpu=8 --workers 2", "needs 2 machines at once, and only 1"),
        ("--queue job", "queue 'job' has no worker; did you mean --queue jobs?"),
        ("--queue vision", "queue 'vision' has no worker; --queue can name a queue that has workers: jobs"),
        ("--resources gpu=4,gpu_model=a100 --here", ""),
        ("--resources gpu=4 --workers 2", ""),
    ],
)
def test_a_job_that_no_worker_can_run_is_submitted_with_a_warning(cli, with_workers, options, advice):
    with_workers(A100, T4)
    code, stdout, stderr = cli("job", "submit", "x", "--id", "a", *options.split())
    assert (code, stdout) == (0, b"a\n")
    assert (advice in stderr and stderr.count("\n") == 1) if advice else stderr == ""


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        ("gpu=4 --tenant speech --class urgent", ""),
        ("cpu=8 --class unknown", ""),
        ("gpu=3 --workers 2 --tenant speech", "gpu=6, and the quota of tenant 'speech' in pool 'gpus' is gpu=4"),
        ("gpu=3 --tenant other --every 1h", "tenant 'other' in pool 'gpus' is gpu=2"),
        ("gpu=3", "the quota of jobs without a tenant"),
        ("gpu=8 --tenant large", "the capacity of pool 'gpus' is gpu=7"),
        ("gpu=1 --class urgnet", "did you mean --class urgent?"),
    ],
)
def test_a_job_that_the_pool_will_refuse_is_submitted_with_a_warning(
    cli, recording_cluster, with_workers, options, warning
):
    with_workers(A100, T4)
    kv, quotas = recording_cluster.kv, {"speech": {"gpu": 4}, "large": {"gpu": 9}, "*": {"gpu": 2}}
    kv.pool("gpus").create({"gpu": 7}, quotas=quotas, classes={"urgent": 5})
    lease = kv.lease_grant(60).id
    kv.put(FleetKeys(b"jobs/").machine(lease), pack(MachineRecord("m0:1", {}, {}, [], "gpus")), lease=lease)
    code, stdout, stderr = cli("job", "submit", "x", "--id", "a", "--resources", *options.split())
    assert (code, stdout) == (0, b"a\n")
    assert (warning in stderr and stderr.count("\n") == 1) if warning else stderr == ""


def test_a_step_that_fails_by_the_shell_rule_gets_advice():
    assert "|| true" in advice_on_silent_step(Ending(2), Job("a", "last=$(ls ck/* 2>/dev/null | tail -1); train"))
    assert "|| true" in cause_of(Ending(141))
    for payload, tail in (("train", ""), ("a; exit 2", ""), ("#!/bin/sh\na; b", ""), ("a; b", "no data")):
        assert not advice_on_silent_step(Ending(2, tail=tail), Job("a", payload))
