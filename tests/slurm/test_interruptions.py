"""However a job is interrupted, its trainer has time to save, and the job runs again without losing an attempt.

The rows of the table run side by side in one Slurm. TEST_SLURM_ROUNDS repeats the table, to find races of signals.
"""

import os
import signal
from itertools import product
from typing import NamedTuple

import pytest

from tests.slurm.daemons import CPUS, DEADLINE_S, wait_for_slurm
from tests.slurm.dispatcher import DISPATCH, batch_of

TRAINER = """\
import os, pathlib, signal, sys, time
name, stops = os.environ["RAFTKV_JOB_ID"], []
if os.path.exists(name + ".started"):
    pathlib.Path(name + ".resumed").touch()
    sys.exit(0)
for number in (signal.SIGUSR1, signal.SIGTERM):
    signal.signal(number, lambda *_: stops.append(1))
pathlib.Path(name + ".started").touch()
while not stops:
    time.sleep(0.2)
time.sleep(int(sys.argv[1]))
print(name, "saves", flush=True)
pathlib.Path(name + ".saved").touch()
os._exit(int(sys.argv[2]))
"""
# For each event, the options of sbatch and the command that causes it. One urgent job causes all preemptions.
EVENTS = {
    "scancel": ("", "scancel {}"),
    "requeue": ("", "scontrol requeue {}"),
    "time-limit": ("", "scontrol update JobId={} EndTime=now+5"),
    "warning": ("", "scancel --batch --signal=USR1 {}"),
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

    @property
    def attempts(self):
        """One is enough for a trainer that says that it has saved."""
        return 1 if self.exit_code == 75 else 2


# A trainer that saves at once can exit before its launch gets the signal.
TRAINERS = ((12, 0), (12, 1), (0, 0), (12, 75), (0, 75))
IN_SLURM = [
    Row(event, launcher, save_s, exit_code)
    for event, launcher, (save_s, exit_code) in product(EVENTS, ("", "srun"), TRAINERS)
    # A job that is out of time returns for free only if it says that it has saved.
    if (exit_code == 75) == (event in ("time-limit", "warning"))
]
UNDER_CLAIM = [Row("eviction", "", *trainer) for trainer in TRAINERS]
"""Another executor runs these with `job claim`, and stops them with SIGTERM."""
TABLE = IN_SLURM + UNDER_CLAIM


@pytest.mark.parametrize("number", range(int(os.environ.get("TEST_SLURM_ROUNDS", 1))))
def test_an_interrupted_job_saves_and_runs_again(slurm, shell, jobs, tmp_path, number):
    def has(row, step):
        return (tmp_path / f"{row.id}.{step}").exists()

    def command(row):
        return f"{row.launcher} python -S train.py {row.save_s} {row.exit_code}"

    def outcomes(step):
        found = {job.id: job for job in jobs.list()}
        return {row.id: (found[row.id].state, found[row.id].attempt, has(row, step)) for row in TABLE}

    (tmp_path / "train.py").write_text(TRAINER)
    for row in UNDER_CLAIM:
        jobs.submit(command(row), job_id=row.id, attempts=row.attempts)
    claims = [shell(f"exec raftkv job claim {row.id} --queue train --ttl 600 -- {command(row)}") for row in UNDER_CLAIM]
    wait_for_slurm(lambda: all(has(row, "started") for row in UNDER_CLAIM), "the trainers of `job claim`")
    for row in IN_SLURM:
        jobs.submit(f"#SBATCH {EVENTS[row.event][0]}\n{command(row)}", job_id=row.id, attempts=row.attempts)
    shell(DISPATCH)
    wait_for_slurm(lambda: all(has(row, "started") for row in TABLE), "the trainers")
    slurm("scontrol", "update", "PartitionName=all", "State=DOWN")  # no job starts again until all have stopped

    preempted = sum(row.event == "preemption" for row in TABLE)
    assert shell(f"sbatch -p urgent -c {CPUS - len(IN_SLURM) + preempted} --wrap true").wait_exit(DEADLINE_S) == 0
    wait_for_slurm(
        lambda: slurm("squeue", "-h", "-tall", "-plow", "-OPreemptTime").count("N/A") == 0, "the preemptions"
    )
    slurm("scontrol", "update", "PartitionName=low", "State=DOWN")
    for row in IN_SLURM:
        if cause := EVENTS[row.event][1]:
            slurm(*cause.format(batch_of(jobs.show(row.id))).split())
    for claim in claims:
        claim.send(signal.SIGTERM)
    wait_for_slurm(lambda: not jobs.list(state="running"), "the exit of all trainers")
    assert outcomes("saved") == {row.id: ("queued", 0, True) for row in TABLE}
    if number:
        return  # the second runs have no race

    for partition in ("all", "low"):
        slurm("scontrol", "update", f"PartitionName={partition}", "State=UP")
    wait_for_slurm(lambda: all(job.has_ended for job in jobs.list()), "the second runs")
    assert outcomes("resumed") == {row.id: ("succeeded", 1, True) for row in TABLE}


def test_a_script_that_requeues_itself_goes_on_unless_it_may_start_only_once(slurm, shell, jobs, tmp_path):
    script = """echo saved >> $RAFTKV_JOB_ID.slices
        [ $(wc -l < $RAFTKV_JOB_ID.slices) -ge 7 ] || { scontrol requeue $SLURM_JOB_ID; sleep 60; }"""
    jobs.submit(script, job_id="slices")
    jobs.submit(script, job_id="once", attempts=1)
    jobs.submit("false || scontrol requeue $SLURM_JOB_ID", job_id="crashes")
    shell(DISPATCH)
    ended = {name: jobs.wait(name, 600) for name in ("slices", "once", "crashes")}
    starts = {name: [line["state"] for line in job.history].count("running") for name, job in ended.items()}
    assert starts == {"slices": 7, "once": 1, "crashes": 13}
    outcomes = [(job.state, job.attempt) for job in ended.values()]
    assert outcomes == [("succeeded", 1), ("failed", 1), ("failed", 3)]
