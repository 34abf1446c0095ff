"""examples/slurm on real Slurm and three real members: the commands of docs/job-state.md, and failures."""

import os
import re
import shlex
import shutil
import sys
from contextlib import ExitStack

import pytest

import raftkv
from raftkv_jepsen.machines.process import RAFTKV, Process, log_tail, raftkv_environment
from tests.slurm.daemons import PROGRAMS, running_slurm
from tests.support.replay import PROJECT
from tests.support.waiting import holds_for, wait_until

DEADLINE_S = 180
TTL_S = 15
# Each run notes its batch job, and lasts until the test creates the file `finish`. A run that overlaps leaves a file.
PAYLOAD = """\
exec 9> $RAFTKV_JOB_ID.lock
flock -n 9 || touch overlap
echo $SLURM_JOB_ID >> $RAFTKV_JOB_ID.runs
until test -e finish; do sleep 0.5; done
"""


@pytest.fixture(scope="module")
def slurm():
    if os.geteuid() or not all(map(shutil.which, PROGRAMS)):
        pytest.skip("needs root, and the package slurm-wlm")
    with running_slurm() as running:
        yield running


@pytest.fixture
def shell(slurm, healthy, tmp_path):
    """Starts a script in the test's folder, as on a login node."""
    (tmp_path / "examples").symlink_to(PROJECT / "examples")
    (tools := tmp_path / "bin").mkdir()
    for name, words in {"raftkv": RAFTKV, "python": [sys.executable]}.items():
        (tools / name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
        (tools / name).chmod(0o755)
    variables = {"PATH": f"{tools}:{os.environ['PATH']}", "RAFTKV_ENDPOINTS": healthy.endpoints, **slurm.variables}
    with ExitStack() as stack:

        def start(script):
            process = Process(["sh", "-ec", script], tmp_path / "shell.out", environment=raftkv_environment(variables))
            stack.callback(process.kill)
            return process

        yield start
    for log in sorted(tmp_path.glob("*.out")):
        print(log.name, log_tail(log))


def until(condition, what):
    return wait_until(condition, what, deadline_s=DEADLINE_S, interval_s=0.3)


def test_the_commands_of_the_page(shell):
    (commands,) = re.findall(r"```sh\n(.*?)```", (PROJECT / "docs/job-state.md").read_text(), re.DOTALL)
    process = shell(f"trap 'kill $!' EXIT\n{commands}")
    assert process.wait_exit(DEADLINE_S) == 0
    assert process.log_text().endswith("\n42\n")


def test_jobs_finish_through_failures(slurm, shell, healthy, tmp_path):
    def runs(job_id):
        path = tmp_path / f"{job_id}.runs"
        return path.read_text().split() if path.exists() else []

    def batches(job_id):
        return slurm("squeue", "-h", "-o%i", f"--name=raftkv:q:{job_id}")

    dispatch = f"exec python examples/slurm/dispatcher.py q --ttl {TTL_S} --interval 1"
    first = ("steady", "cancelled", "scancelled", "requeued", "killed")
    with raftkv.Client(healthy.endpoints, timeout=30) as kv, kv.jobs("q") as jobs:
        # While nothing can start, one pending job is cancelled in Slurm, and one in raftkv.
        slurm("scontrol", "update", "PartitionName=all", "State=DOWN")
        jobs.submit_all(raftkv.NewJob(PAYLOAD, job_id=job_id) for job_id in (*first, "unwanted"))
        jobs.submit(PAYLOAD, job_id="dependent", needs=["steady", "killed"])
        dispatcher = shell(dispatch)
        until(lambda: batches("unwanted"), "the batch jobs")
        slurm("scancel", *batches("steady"))
        jobs.cancel("unwanted")
        slurm("scontrol", "update", "PartitionName=all", "State=UP")
        until(lambda: all(map(runs, first)), "the first runs")

        dispatcher.kill()
        jobs.submit(PAYLOAD, job_id="late")
        assert shell("sbatch --wait -o twin.out examples/slurm/batch.sh q steady 2").wait_exit(DEADLINE_S) == 0
        assert "running" in (tmp_path / "twin.out").read_text()
        slurm("scancel", *runs("scancelled"))
        slurm("scontrol", "requeue", *runs("requeued"))
        slurm("scancel", "--batch", "--signal=KILL", *runs("killed"))
        jobs.cancel("cancelled")
        until(lambda: jobs.show("killed").state == "queued", "the expiry of the killed job's claim")
        until(lambda: not batches("cancelled"), "the exit of the cancelled job")
        until(lambda: len(runs("requeued")) == 2, "Slurm's own second run")

        dispatcher = shell(dispatch)
        until(lambda: runs("late") and len(runs("killed")) == len(runs("scancelled")) == 2, "the second dispatcher")
        healthy.leader().kill()
        holds_for(lambda: not runs("dependent"), "the dependency, while all claims need a renewal", seconds=TTL_S)
        (tmp_path / "finish").touch()
        finished = [jobs.wait(job.id, DEADLINE_S) for job in jobs.list()]

    until(lambda: not slurm("squeue", "-h"), "the exit of all batch jobs")
    assert {job.id: (job.state, len(runs(job.id))) for job in finished} == {
        **dict.fromkeys(("steady", "late", "dependent"), ("succeeded", 1)),
        **dict.fromkeys(("scancelled", "requeued", "killed"), ("succeeded", 2)),
        "cancelled": ("cancelled", 1),
        "unwanted": ("cancelled", 0),
    }
    assert dispatcher.exit_code is None and not (tmp_path / "overlap").exists()
    assert {job.id for job in finished if job.attempt > 1} == {"killed"}
