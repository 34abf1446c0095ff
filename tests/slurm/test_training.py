"""A model that is trained on two nodes under `job dispatch` ends with the same weights, however it is interrupted."""

import re
from pathlib import Path

import pytest

from tests.slurm.daemons import DEADLINE_S, wait_for_slurm
from tests.slurm.dispatcher import DISPATCH, batch_of, notes
from tests.support.replay import PROJECT

TORCH = PROJECT / ".venv/torch"
PAYLOAD = f"""#SBATCH --nodes=2 --ntasks-per-node=1
cd "$RAFTKV_JOB_ID"
export PYTHONPATH="$PYTHONPATH:{TORCH}" GLOO_SOCKET_IFNAME=lo OMP_NUM_THREADS=1 SAVE_S=3
srun python -m torch.distributed.run --rdzv-backend=raftkv --rdzv-id="$SLURM_JOB_ID" --local-addr=127.0.0.1 \\
    --nnodes=2 {PROJECT}/tests/pytorch/scripts/preempted.py >> log 2>&1
"""
EVENTS = {"limit": "scontrol update JobId={} EndTime=now+2", "warning": "scancel --batch --signal=USR1 {}"}


@pytest.mark.skipif(not TORCH.exists(), reason="torch is not installed: make torch")
@pytest.mark.parametrize("slurm", ["22.05"], indirect=True)
def test_either_signal_leaves_the_weights_of_an_undisturbed_run(slurm, shell, jobs, tmp_path):
    def log(name):
        return Path(tmp_path, name, "log").read_text()

    shell(DISPATCH)
    weights = {}
    for name in ("undisturbed", *EVENTS):
        (tmp_path / name).mkdir()
        (tmp_path / name / "log").touch()
        if name in EVENTS:
            (tmp_path / name / "hold").touch()
        jobs.submit(PAYLOAD, job_id=name, attempts=1)
        if name in EVENTS:
            wait_for_slurm(lambda name=name: log(name).count("holds") == 2, "both ranks")
            (tmp_path / name / "hold").unlink()
            slurm(*EVENTS[name].format(batch_of(jobs.show(name))).split())
        job = jobs.wait(name, 2 * DEADLINE_S)
        assert (job.state, log(name).count("has saved step 3;")) == ("succeeded", 2 * (name in EVENTS)), (
            notes(job),
            log(name),
        )
        weights[name] = set(re.findall(r"weights (\w+) after step 12;", log(name)))
    assert len(weights["undisturbed"]) == 1 and weights["limit"] == weights["warning"] == weights["undisturbed"]
