"""However a job is interrupted, its trainer has time to save, and the job runs again without losing an attempt.

The rows of the table run side by side in one Slurm. TEST_SLURM_ROUNDS repeats the table, to find races of signals.
"""

import os
import re
import signal
from itertools import product
from typing import NamedTuple

import pytest

import raftkv
from tests.slurm.daemons import CPUS, DEADLINE_S, until
from tests.support.replay import PROJECT

TRAINER = """\
import os, pathlib, signal, sys, time
name, stops = os.environ["RAFTKV_JOB_ID"], []
if os.path.exists(name + ".started"):
    pathlib.Path(name + ".resumed").touch()
    sys.exit(0)
signal.signal(signal.SIGUSR1 if name.startswith("warning") else signal.SIGTERM, lambda *_: stops.append(1))
pathlib.Path(name + ".started").touch()
while not stops:
    time.sleep(0.2)
time.sleep(int(sys.argv[1]))
pathlib.Path(name + ".saved").touch()
os._exit(int(sys.argv[2]))
"""
# For each event, the options of sbatch and the command that causes it. One urgent job causes all preemptions.
EVENTS = {
    "scancel": ("", "scancel {}"),
    "requeue": ("", "scontrol requeue {}"),
    "time-limit": ("", "scontrol update JobId={} EndTime=now+5"),
    "warning": ("--signal=B:USR1@3600", "scontrol update JobId={} TimeLimit=30"),
    "preemption": ("--partition=low", ""),
}


class Row(NamedTuple):
    event: str
    launcher: str
    save_s: int
    exit_code: int

    @property
    def id(self):
        return "-".join(map(str, self))


# A trainer that saves at once can exit before `job claim` gets its signal.
TRAINERS = ((12, 0), (12, 1), (0, 0))
IN_SLURM = [Row(event, launcher, *trainer) for event, launcher, trainer in product(EVENTS, ("", "srun"), TRAINERS)]
IN_PODS = [Row("eviction", "", *trainer) for trainer in TRAINERS]
TABLE = IN_SLURM + IN_PODS


@pytest.mark.parametrize("number", range(int(os.environ.get("TEST_SLURM_ROUNDS", 1))))
def test_an_interrupted_job_saves_and_runs_again(slurm, shell, healthy, tmp_path, number):
    def has(row, step):
        return (tmp_path / f"{row.id}.{step}").exists()

    def command(row):
        return f"{row.launcher} python -S train.py {row.save_s} {row.exit_code}"

    def start_pod(row):
        (words,) = re.findall(r"command: \[(.*), python, train.py\]", (PROJECT / "docs/job-state.md").read_text())
        claim = words.replace(",", "").replace("fit --queue train", f"{row.id} --queue {queue}")
        return shell(f"exec {claim} {command(row)}")

    def outcomes(step):
        found = {job.id: job for job in jobs.list()}
        return {row.id: (found[row.id].state, found[row.id].attempt, has(row, step)) for row in TABLE}

    queue = f"table-{number}"
    (tmp_path / "train.py").write_text(TRAINER)
    with raftkv.Client(healthy.endpoints, timeout=30) as kv, kv.jobs(queue) as jobs:
        jobs.submit_all(raftkv.NewJob(command(row), job_id=row.id, attempts=1) for row in TABLE)
        pods = [start_pod(row) for row in IN_PODS]
        submissions = (
            f"sbatch --job-name=raftkv:{queue}:{row.id} --output={row.id}.out --open-mode=append --time=120 "
            f"{EVENTS[row.event][0]} examples/slurm/batch.sh {queue} {row.id} 14400"
            for row in IN_SLURM
        )
        assert shell("\n".join(submissions)).wait_exit(DEADLINE_S) == 0
        until(lambda: all(has(row, "started") for row in TABLE), "the trainers")
        shell(f"exec python examples/slurm/dispatcher.py {queue} --interval 1")
        slurm("scontrol", "update", "PartitionName=all", "State=DOWN")  # no job starts again until all have stopped

        preempted = sum(row.event == "preemption" for row in TABLE)
        assert shell(f"sbatch -p urgent -c {CPUS - len(IN_SLURM) + preempted} --wrap true").wait_exit(DEADLINE_S) == 0
        until(lambda: slurm("squeue", "-h", "-tall", "-plow", "-OPreemptTime").count("N/A") == 0, "the preemptions")
        slurm("scontrol", "update", "PartitionName=low", "State=DOWN")
        for row in IN_SLURM:
            if cause := EVENTS[row.event][1]:
                slurm(*cause.format(jobs.show(row.id).owners[0].rpartition(":")[2]).split())
        for pod in pods:
            pod.send(signal.SIGTERM)
        until(lambda: not jobs.list(state="running"), "the exit of all trainers")
        assert outcomes("saved") == {row.id: ("queued", 0, True) for row in TABLE}
        if number:
            return  # the second runs have no race

        for partition in ("all", "low"):
            slurm("scontrol", "update", f"PartitionName={partition}", "State=UP")
        until(lambda: all(job.has_ended for job in jobs.list()), "the second runs")
        assert outcomes("resumed") == {row.id: ("succeeded", 1, True) for row in TABLE}
