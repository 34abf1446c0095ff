"""`raftkv job dispatch slurm` on two nodes with four GPUs each, and three real members."""

import os
import re
import signal
from pathlib import Path

import pytest

from tests.slurm.daemons import CPUS, DEADLINE_S, wait_for_slurm
from tests.slurm.dispatcher import DISPATCH, KEEP_RUNNING, SESSION, START, batch_of, notes

pytestmark = pytest.mark.parametrize("slurm", ["22.05", "24.11"], indirect=True)

RESULT = ' > "$RAFTKV_JOB_RESULT_FILE"'
SAVED = ["began", "saved", "resumed"]


@pytest.fixture
def steps(tmp_path):
    return lambda job_id: path.read_text().split() if (path := tmp_path / f"{job_id}.steps").exists() else []


def test_the_page(slurm, shell, jobs, tmp_path):
    commands = "\n".join(re.findall(r"^\$ (.*)", SESSION, re.MULTILINE))
    page = shell(f"trap 'kill $!' EXIT\nexec 2>/dev/null\n{START}{commands}")
    assert page.wait_exit(DEADLINE_S) == 0 and page.log_text() == re.sub(r"\$ .*\n", "", SESSION)

    # cron calls the script again and again.
    (tmp_path / "dispatch.sh").write_text(KEEP_RUNNING)
    (tmp_path / "raftkv.env").write_text(f"export RAFTKV_QUEUE=train PATH={tmp_path}/bin:$PATH")
    wait_for_slurm(lambda: not jobs.workers(dispatchers=True), "the exit of the first dispatcher")
    first = shell("chmod +x dispatch.sh; exec ./dispatch.sh")
    try:
        assert jobs.wait(jobs.submit("true").id, DEADLINE_S).state == "succeeded"
        assert shell("./dispatch.sh").wait_exit(DEADLINE_S) == 1 and first.exit_code is None
    finally:
        os.kill(int(Path(f"/proc/{first.pid}/task/{first.pid}/children").read_text()), signal.SIGTERM)


def test_payloads(slurm, shell, jobs, tmp_path):
    where = "srun sh -c 'echo $SLURMD_NODENAME:$SLURM_GPUS_ON_NODE' | sort | xargs" + RESULT
    two_nodes = "#!/bin/bash\n#SBATCH -N 2 --gres=gpu:2 # two\n#SBATCH -J 'my run' --comment=mine -o %x-%j.out\n"
    results = {
        "two-nodes": (two_nodes + where, {"gpu": 4}, "n0:2 n1:2"),
        "amounts": (
            "srun printenv SLURM_CPUS_PER_TASK SLURM_MEM_PER_NODE" + RESULT,
            {"cpu": 2, "mem_gb": 0.5},
            "2\n512",
        ),
        "as-written": ("#!/bin/sh\nfalse\necho $OMP_NUM_THREADS" + RESULT, {}, "1"),
        "no-export": ("#SBATCH --export=NONE\necho ${MINE:-unset}" + RESULT, {}, "unset"),
        **{name: ("printenv RAFTKV_JOB_ID" + RESULT, {}, name) for name in ("-lr", "$(touch x) '\"|%j 模", "x" * 200)},
    }
    reasons = {
        "array": ("#SBATCH -a 1-4", {}, "submit a sweep"),
        "contradiction": ("#SBATCH --gpus=1", {"gpu": 2}, "gpu=2"),
        "memory": ("", {"mem_gb": 512}, "Memory specification"),
        "spread": (where, {"gpu": 6}, "configuration is not available|BadConstraints|PartitionConfig"),
        "no-log": ("#SBATCH --output=/dev/null/log", {}, "/dev/null/log"),
        "licence": ("", {"licence": 1}, "cannot run it"),
    }
    for name, (payload, resources, _) in (reasons | results).items():
        jobs.submit(payload or "true", job_id=name, resources=resources, attempts=1)
    jobs.submit("echo no data; false | cat; true", job_id="pipeline", attempts=1)
    for _ in range(2):
        shell(f"export MINE=1 SLURM_JOB_ID=999 SLURM_MEM_PER_CPU=1 SQUEUE_PARTITION=low\n{DISPATCH}")
    assert {name: jobs.wait(name, DEADLINE_S).result for name in results} == {n: row[2] for n, row in results.items()}
    assert (tmp_path / jobs.show("two-nodes").link).exists() and "my run-" in jobs.show("two-nodes").link
    assert re.match(r"exit code 1; see /.*slurm-\d+.out.*no data", jobs.wait("pipeline", DEADLINE_S).error)
    for name, (_, _, reason) in reasons.items():
        wait_for_slurm(lambda name=name, reason=reason: re.search(reason, jobs.explain(name)), reason)
        assert jobs.show(name).attempt == 0
    for line in ("#SBATCH --partition=none", "#SBATCH --tiem=1", "#SBATCH --array=1-2", "if true", "#!/usr/bin/python"):
        (tmp_path / "header.sh").write_text(line)
        assert shell(DISPATCH).wait_exit(DEADLINE_S) == 1


def test_interruptions(slurm, shell, jobs, steps):
    limit = "scontrol update JobId={} EndTime=now+2"
    warning = "scancel --batch --signal=USR1 {}"
    train = "python trainer.py"
    # The payload, what happens to it, and then the job's state, its steps and its note.
    events = {
        "scancel": (f"{train} 12 0", "scancel {}", "succeeded", SAVED, "cancelled in Slurm"),
        "requeue": (f"{train} 12 1", "scontrol requeue {}", "succeeded", SAVED, "requeued by Slurm"),
        "limit": (train, limit, "succeeded", SAVED, "out of time"),
        "limit-quick": (f"{train} 0", limit, "succeeded", SAVED, "out of time"),
        "limit-0": (f"{train} 1 0", limit, "failed", SAVED[:2], "out of time"),
        "limit-hung": (f"{train} 999", limit, "failed", SAVED[:1], "out of time"),
        "warning": (f"{train} 12 0", warning, "succeeded", SAVED, "SIGUSR1"),
        "unhandled": (
            "sh -c 'echo began > $RAFTKV_JOB_ID.steps; exec sleep 999'",
            warning,
            "failed",
            SAVED[:1],
            "warning",
        ),
        "preemption": (train, "", "succeeded", SAVED, "preempted"),
        "cancel": (train, "", "cancelled", SAVED[:2], ""),
        "kill": (f"{train} 999", "scancel --batch --signal=KILL {}", "failed", SAVED[:1], "ended as"),
    }
    table = {f"{name}{srun}": row for name, row in events.items() for srun in ("", "-srun")}
    forward = f"trap 'kill -USR1 $!; wait $!' USR1; {train} & wait $!; exit"
    note = "trap 'touch noted' USR1; sh -c 'echo began; sleep 45; echo finished' > own-trap.steps"
    table["forwarding-trap"] = (f"set +e; {forward}", warning, "succeeded", SAVED, "SIGUSR1")
    table["own-trap"] = (note, warning, "succeeded", ["began", "finished"], "")
    table["lost-75"] = (
        f"set +e; trap 'kill -USR1 $!' USR1; {train} 1 & wait; wait",
        warning,
        "succeeded",
        SAVED,
        "USR1",
    )
    only_steps = f"\n#SBATCH --signal=USR1@1\nset +e; srun {train} 1"
    table["only-steps"] = (only_steps, "scancel --signal=USR1 {}", "succeeded", SAVED, "USR1")
    table["exit-trap"] = (f"trap true EXIT; {train}", warning, "succeeded", SAVED, "SIGUSR1")
    for name, (command, *_) in table.items():
        place = "-p low -w n1" if name.startswith("preemption") else "-w n0"
        # These trainers do not say that they have saved, so one attempt would forbid their second start.
        attempts = 2 if name.startswith(("scancel", "requeue", "warning")) else 1
        jobs.submit(
            f"#SBATCH {place}\n{'srun' * name.endswith('srun')} {command}\ntrue", job_id=name, attempts=attempts
        )
    shell(DISPATCH)
    wait_for_slurm(lambda: all(map(steps, table)), "the trainers")
    shell(f"sbatch -p urgent -w n1 -c {CPUS} --wrap true")
    for name, (_, event, *_) in table.items():
        if name.startswith("cancel"):
            jobs.cancel(name)
        elif event:
            slurm(*event.format(batch_of(jobs.show(name))).split())
    wait_for_slurm(lambda: all(job.has_ended for job in jobs.list()) and not slurm("squeue", "-h"), "all jobs")
    found = {job.id: (job.state, steps(job.id), notes(job)) for job in jobs.list()}
    wrong = [(name, row) for name, row in found.items() if row[:2] != table[name][2:4] or table[name][4] not in row[2]]
    assert not wrong, "\n".join(map(str, wrong))
    assert {job.attempt for job in jobs.list()} == {1}


def test_a_restart_during_an_outage_and_a_lost_node(slurm, shell, jobs, steps, healthy):
    first = shell(DISPATCH)
    jobs.submit("python trainer.py 1", job_id="old", resources={"gpu": 4}, attempts=1)
    wait_for_slurm(lambda: steps("old"), "the first dispatcher's run")
    slurm("scontrol", "update", "PartitionName=all", "State=DOWN")
    jobs.submit("echo ran >> pending.steps", job_id="pending")
    wait_for_slurm(lambda: "PENDING" in jobs.explain("pending"), "the first dispatcher's pending batch job")
    first.kill()
    jobs.submit("python trainer.py", job_id="lost", resources={"gpu": 4})

    for node in healthy.nodes:
        node.kill()
    shell(f"{DISPATCH} --timeout 2").wait_logged("trying again")
    healthy.start()
    wait_for_slurm(lambda: "PENDING" in jobs.explain("lost"), "the new batch jobs")
    slurm("scontrol", "update", "PartitionName=all", "State=UP")
    wait_for_slurm(lambda: steps("lost") and jobs.show("pending").has_ended, "the new runs")
    node = jobs.show("lost").owners[0].partition(":")[0]
    slurm.nodes[node].kill()
    slurm("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=off")
    assert steps("old") == ["began"]
    slurm("scancel", batch_of(jobs.show("old")))
    assert [jobs.wait(name, DEADLINE_S).attempt for name in ("old", "lost")] == [1, 2]
    assert [steps(name) for name in ("old", "lost", "pending")] == [SAVED, ["began", "resumed"], ["ran"]]
    assert "lost its node" in notes(jobs.show("lost")) and jobs.show("lost").failed_on == [node]
