"""Batch scripts in the styles that people write do the same under the dispatcher as under `sbatch`, or are refused."""

import re

import pytest

from tests.slurm.daemons import DEADLINE_S, wait_for_slurm
from tests.slurm.dispatcher import DISPATCH

pytestmark = pytest.mark.parametrize("slurm", ["22.05", "24.11"], indirect=True)

TEMPLATE = "#!/bin/bash\n#SBATCH --ntasks=1 --time=4:00:00\nset -e\n"
SCRIPTS = {
    "tutorial": """#!/bin/bash
#SBATCH --job-name=myjob         # create a short name for your job
#SBATCH --nodes=1                # node count
#SBATCH --cpus-per-task=2        # cpu-cores per task (>1 if multi-threaded tasks)
#SBATCH --mem-per-cpu=100M       # memory per cpu-core
#SBATCH --time=00:05:00          # total run time limit (HH:MM:SS)
#SBATCH --mail-type=end,fail
#SBATCH --output=tutorial.log

module purge
echo "$SLURM_JOB_NAME $SLURM_CPUS_PER_TASK $SLURM_MEM_PER_CPU $(squeue -h -j $SLURM_JOB_ID -o%l)" > result
""",
    "log-folder": """#!/bin/bash
#SBATCH -J fit
#SBATCH -o logs/%x_%j.out
#SBATCH -e logs/%x_%j.err
cd $SLURM_SUBMIT_DIR
echo training; echo "a warning" >&2; cat input > result
""",
    "mpi": """#!/bin/bash -l
#SBATCH -N 2
#SBATCH --ntasks-per-node=2
#SBATCH -o /dev/null
srun printenv SLURMD_NODENAME | sort > result
""",
    "torchrun": """#!/usr/bin/env bash
#SBATCH --nodes=2 --gres=gpu:2 --output=train.log
set -euo pipefail
nodes=( $(scontrol show hostnames "$SLURM_JOB_NODELIST") )
export MASTER_ADDR=${nodes[0]}
srun bash -c 'echo $MASTER_ADDR $SLURM_NODEID $SLURM_GPUS_ON_NODE' | sort > result
""",
    "steps": """#!/bin/bash
#SBATCH --ntasks=3 --nodes=1 --output=steps.log
for seed in 1 2 3; do srun --exclusive -n1 sh -c "echo $seed > part.$seed" & done
wait
cat part.* > result; rm part.*
""",
    "scratch": """#!/bin/sh
#SBATCH --chdir=logs --output=run.log
trap 'cp "$SCRATCH/result" "$SLURM_SUBMIT_DIR"; rm -r "$SCRATCH"' EXIT
SCRATCH=$(mktemp -d)
basename "$(pwd)" > "$SCRATCH/result"
""",
    "python": """#!/usr/bin/env python3
#SBATCH --cpus-per-task=3
#SBATCH --output=python.log
import os
print(os.environ["SLURM_CPUS_PER_TASK"], file=open("result", "w"))
""",
    "clean-environment": """#!/bin/bash
#SBATCH --export=NONE
##SBATCH --partition=old
#SBATCH --partition low --no-requeue --output=clean.log
unset SLURM_EXPORT_ENV
srun printenv SLURM_JOB_PARTITION > result
""",
    "warning": """#!/bin/bash
#SBATCH --signal=B:USR1@60 --time=10 --requeue --open-mode=append --output=warning.log
trap 'scontrol requeue $SLURM_JOB_ID' USR1
sleep 1 &
wait
echo "done after ${SLURM_RESTART_COUNT:-0} restarts" > result
""",
    "background": """#!/bin/bash
#SBATCH --output=background.log
false
echo started > result
sleep 2 > /dev/null &
""",
    "array-names": """#!/bin/bash
#SBATCH --output=run-%A_%a.log --input=input
cat > result; echo copied
""",
}
REFUSED = {
    "#SBATCH --array=0-9%2\npython train.py $SLURM_ARRAY_TASK_ID": "submit a sweep",
    "#SBATCH -n1\n#SBATCH hetjob\n#SBATCH -n2\nsrun a : b": "heterogeneous",
    "#SBATCH --clusters=gpu\nsrun a": "only its own cluster, test",
    "#SBATCH --wait\nsrun a": "use `raftkv job wait`",
}


def files_in(folder):
    """The names without the numbers of batch jobs, and the result."""
    names = sorted(re.sub(r"(?<!\d)\d{1,3}(?!\d)", "N", str(path.relative_to(folder))) for path in folder.rglob("*"))
    return names, (folder / "result").read_text()


def test_scripts_run_as_under_sbatch(slurm, shell, jobs, tmp_path):
    def run(script):
        process = shell(script)
        assert process.wait_exit(DEADLINE_S) == 0, process.log_text()
        return process.log_text()

    (tmp_path / "header.sh").write_text(TEMPLATE)
    shell(f"{DISPATCH} 2> dispatcher.out")
    wait_for_slurm(lambda: jobs.workers(dispatchers=True), "the dispatcher")
    for name, script in SCRIPTS.items():
        for way, command in {
            "plain": "sbatch",
            "dispatched": f"raftkv job submit --queue train --id {name} --here -",
        }.items():
            (folder := tmp_path / way / name).joinpath("logs").mkdir(parents=True)
            (folder / "input").write_text("42\n")
            (folder / "script").write_text(script)
            assert "warning:" not in run(f"cd {folder}; {command} < script")
    assert {name: jobs.wait(name, DEADLINE_S).state for name in SCRIPTS} == dict.fromkeys(SCRIPTS, "succeeded")
    wait_for_slurm(lambda: not slurm("squeue", "-h"), "the plain batch jobs")
    plain, dispatched = ({name: files_in(tmp_path / way / name) for name in SCRIPTS} for way in ("plain", "dispatched"))
    assert dispatched == plain and plain["mpi"][1].split() == ["n0", "n0", "n1", "n1"]
    assert run("raftkv job logs log-folder --queue train") == "training\na warning\n"
    assert (tmp_path / jobs.show("array-names").link).read_text() == "copied\n"

    for script, reason in REFUSED.items():
        (tmp_path / "script").write_text(f"#!/bin/bash\n{script}")
        job_id, warning = run("raftkv job submit --queue train - < script > id; cat id >&2").splitlines()[::-1]
        wait_for_slurm(lambda job_id=job_id, reason=reason: reason in jobs.explain(job_id), reason)
        assert reason in warning
