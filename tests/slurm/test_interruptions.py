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
from tests.slurm.daemons import CPUS, DEADLINE_S, wait_for_slurm
from tests.support.replay import PROJECT

PAGE = (PROJECT / "tests/slurm/copied_example/page.md").read_text()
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
print(name, "saves", flush=True)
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


def pod_script(queue, job_id, command):
    (words,) = re.findall(r"command: \[(.*), python, train.py\]", PAGE)
    claim = words.replace(",", "").replace("fit --queue train", f"{job_id} --queue {queue}")
    return f"exec {claim} {command}"


@pytest.mark.parametrize("number", range(int(os.environ.get("TEST_SLURM_ROUNDS", 1))))
def test_an_interrupted_job_saves_and_runs_again(slurm, shell, healthy, tmp_path, number):
    def has(row, step):
        return (tmp_path / f"{row.id}.{step}").exists()

    def command(row):
        return f"{row.launcher} python -S train.py {row.save_s} {row.exit_code}"

    def outcomes(step):
        found = {job.id: job for job in jobs.list()}
        return {row.id: (found[row.id].state, found[row.id].attempt, has(row, step)) for row in TABLE}

    queue = f"table-{number}"
    (tmp_path / "train.py").write_text(TRAINER)
    with raftkv.Client(healthy.endpoints, timeout=30) as kv, kv.jobs(queue) as jobs:
        jobs.submit_all(raftkv.NewJob(command(row), job_id=row.id, attempts=1) for row in TABLE)
        pods = [shell(pod_script(queue, row.id, command(row))) for row in IN_PODS]
        submissions = (
            f"sbatch --job-name=raftkv:{queue}:{row.id} --output={row.id}.out --open-mode=append --time=120 "
            f"{EVENTS[row.event][0]} examples/slurm/batch.sh {queue} {row.id} 14400"
            for row in IN_SLURM
        )
        assert shell("\n".join(submissions)).wait_exit(DEADLINE_S) == 0
        wait_for_slurm(lambda: all(has(row, "started") for row in TABLE), "the trainers")
        shell(f"exec python examples/slurm/dispatcher.py {queue} --interval 1")
        slurm("scontrol", "update", "PartitionName=all", "State=DOWN")  # no job starts again until all have stopped

        preempted = sum(row.event == "preemption" for row in TABLE)
        assert shell(f"sbatch -p urgent -c {CPUS - len(IN_SLURM) + preempted} --wrap true").wait_exit(DEADLINE_S) == 0
        wait_for_slurm(
            lambda: slurm("squeue", "-h", "-tall", "-plow", "-OPreemptTime").count("N/A") == 0, "the preemptions"
        )
        slurm("scontrol", "update", "PartitionName=low", "State=DOWN")
        for row in IN_SLURM:
            if cause := EVENTS[row.event][1]:
                slurm(*cause.format(jobs.show(row.id).owners[0].rpartition(":")[2]).split())
        for pod in pods:
            pod.send(signal.SIGTERM)
        wait_for_slurm(lambda: not jobs.list(state="running"), "the exit of all trainers")
        assert outcomes("saved") == {row.id: ("queued", 0, True) for row in TABLE}
        if number:
            return  # the second runs have no race

        for partition in ("all", "low"):
            slurm("scontrol", "update", f"PartitionName={partition}", "State=UP")
        wait_for_slurm(lambda: all(job.has_ended for job in jobs.list()), "the second runs")
        assert outcomes("resumed") == {row.id: ("succeeded", 1, True) for row in TABLE}


def test_the_script_of_the_page_saves_and_publishes_only_finished_work(slurm, shell, healthy, tmp_path):
    def reached(step):
        return {path.stem for path in tmp_path.glob(f"*.{step}")}

    (script,) = re.findall(r"```bash\n(.*?)```", PAGE, re.DOTALL)
    with_srun = script.replace("train.py", "train.py 8 75")
    plain = with_srun.replace("srun ", "")
    (tmp_path / "train.py").write_text(TRAINER)
    (tmp_path / "publish.py").write_text("import os; open(os.environ['RAFTKV_JOB_ID'] + '.published', 'w')")
    (tmp_path / "pod.sh").write_text(plain)
    in_slurm = dict.fromkeys(("preemption", "steps", "warning", "scancel-srun"), with_srun)
    in_slurm |= {"scancel": plain} | dict.fromkeys(("cancel", "limit"), "python train.py 1 75")  # these have 5 s
    in_pods = {"eviction": "bash pod.sh", "warning-script": "bash pod.sh", "warning-pod": "python train.py 8 75"}
    payloads, queue = in_slurm | in_pods, "page"
    with raftkv.Client(healthy.endpoints, timeout=30) as kv, kv.jobs(queue) as jobs:
        for name, payload in payloads.items():
            jobs.submit(payload, job_id=name, attempts=1, **({"run_limit": 15} if name == "limit" else {}))
        pods = {name: shell(pod_script(queue, name, command)) for name, command in in_pods.items()}
        for name in in_slurm:
            partition = "low" if name == "preemption" else "all"
            shell(f"sbatch --no-requeue -p {partition} -J {name} examples/slurm/batch.sh {queue} {name} 14400")
        wait_for_slurm(lambda: reached("started") == set(payloads), "the trainers")

        shell(f"sbatch -p urgent -c {CPUS} --wrap true")  # it preempts when the others have exited
        for name, options in {"steps": "-s TERM", "warning": "-b -s USR1", "scancel": "", "scancel-srun": ""}.items():
            slurm("scancel", *options.split(), f"--name={name}")
        jobs.cancel("cancel")
        for name, pod in pods.items():
            pod.send(signal.SIGUSR1 if name.startswith("warning") else signal.SIGTERM)
        wait_for_slurm(lambda: not jobs.list(state="running") and not slurm("squeue", "-h"), "the exit of all trainers")
        assert (reached("saved"), reached("published")) == (set(payloads), set())
        counted = {job.id: job.state for job in jobs.list() if (job.state, job.attempt) != ("queued", 0)}
        assert counted == {"cancel": "cancelled", "limit": "timed_out"}

        shell(f"sbatch examples/slurm/batch.sh {queue} steps 14400")
        assert (jobs.wait("steps", DEADLINE_S).state, reached("published")) == ("succeeded", {"steps"})
