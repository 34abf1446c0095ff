"""The dispatcher meets a site's limits and a broken node, and scripts that would repeat their work for ever."""

import pytest

from tests.slurm.daemons import CPUS, DEADLINE_S, wait_for_slurm
from tests.slurm.dispatcher import DISPATCH, batch_of, notes

pytestmark = pytest.mark.parametrize("slurm", ["22.05", "24.11"], indirect=True)

RESULT = ' > "$RAFTKV_JOB_RESULT_FILE"'
TIME = 'squeue -h -j "$SLURM_JOB_ID" -o%l' + RESULT


def test_a_run_limit_gets_the_time_that_the_partition_allows(slurm, shell, jobs):
    slurm("scontrol", "update", "PartitionName=all", "MaxTime=12:00:00")
    times = {1: "4:00:00", 8: "8:06:00", 12: "12:00:00", 48: "12:00:00"}
    for hours in times:
        jobs.submit(TIME, job_id=str(hours), run_limit=hours * 3600, attempts=1)
    jobs.submit(f"#SBATCH --clusters=test --time=7\n{TIME}", job_id="own", run_limit=8 * 3600)
    shell(DISPATCH)
    assert {hours: jobs.wait(str(hours), DEADLINE_S).result for hours in times} == times
    assert jobs.wait("own", DEADLINE_S).result == "7:00"
    (reader := shell("raftkv job logs 48 --queue train")).wait_exit(DEADLINE_S)
    assert "Slurm does not allow the 2880 minutes" in reader.log_text()


def test_retries_and_drains_keep_jobs_from_a_node(slurm, shell, jobs):
    def excluded(job_id):
        return slurm("squeue", "-h", f"--name={job_id}", "-o%i:%x")

    slurm("scontrol", "create", "PartitionName=small", "Nodes=n0")
    slurm("sbatch", "-w", "n1", "-c", str(CPUS), "-J", "busy", "-o", "/dev/null", "--wrap", "sleep 999")
    sweep = [jobs.submit('test "$SLURMD_NODENAME" = n1', attempts=2).id for _ in range(3)]
    for name, place in {"partition": "-p small", "named": "-w n0"}.items():
        jobs.submit(f"#SBATCH {place}\ntest $RAFTKV_JOB_ATTEMPT = 2", job_id=name)
    wait_for_slurm(lambda: slurm("squeue", "-h", "--name=busy", "-tR"), "the busy node")
    shell(DISPATCH)
    assert [jobs.wait(name, DEADLINE_S).state for name in ("partition", "named")] == ["succeeded"] * 2
    wait_for_slurm(lambda: all("avoids n0" in jobs.explain(job_id) for job_id in sweep), "the retries")
    slurm("scancel", "--name=busy")
    assert [jobs.wait(job_id, DEADLINE_S).state for job_id in sweep] == ["succeeded"] * 3

    # A pending batch job follows the drains, even if they leave it no node for a while.
    slurm("scontrol", "update", "PartitionName=all", "State=DOWN")
    jobs.submit("echo $SLURMD_NODENAME $SLURM_JOB_ID" + RESULT, job_id="pending")
    batch = wait_for_slurm(lambda: excluded("pending"), "the batch job")[0].partition(":")[0]
    for node in ("n0", "n1"):
        assert jobs.drain(node)
    wait_for_slurm(lambda: excluded("pending") == [f"{batch}:n[0-1]"] or "n0,n1" in str(excluded("pending")), "drains")
    slurm("scontrol", "update", "PartitionName=all", "State=UP")
    wait_for_slurm(lambda: "PartitionDown" not in jobs.explain("pending"), "another reason")
    assert "drained: n0, n1" in jobs.explain("pending")
    jobs.reinstate("n1")
    assert jobs.wait("pending", DEADLINE_S).result == f"n1 {batch}"


def test_no_script_repeats_its_work_for_ever(slurm, shell, jobs, tmp_path):
    def starts(name):
        return len(path.read_text()) if (path := tmp_path / f"{name}.runs").exists() else 0

    once = "#SBATCH --no-requeue -p low -w n1"
    # The lines of the script, the signal that it gets, and then its attempts, its starts and its note.
    table = {
        "cancels-itself": ("", "scancel $SLURM_JOB_ID", "", 2, 4, "4 times in a row"),
        "has-one-attempt": ("", "scancel $SLURM_JOB_ID", "", 1, 1, "starts only once"),
        "warned": ("", "sleep 999", "TERM", 1, 1, "out of time"),
        "traps-warning": ("", "trap 'kill $!' USR1; sleep 999 & wait", "USR1", 1, 1, "out of time"),
        "preempted": (once, "sleep 999", "", 3, 1, "--no-requeue"),
        "killed": ("#SBATCH --no-requeue", "sleep 999", "KILL", 3, 1, "--no-requeue"),
    }
    for name, (lines, command, _, attempts, *_) in table.items():
        script = f"#!/bin/bash\n#SBATCH -w n0\n{lines}\nprintf x >> {name}.runs\n{command}"
        jobs.submit(script, job_id=name, attempts=attempts)
    shell(DISPATCH)
    wait_for_slurm(lambda: all(map(starts, table)), "the scripts")
    shell(f"sbatch -p urgent -w n1 -c {CPUS} --wrap true")
    for name, (_, _, signal, *_) in table.items():
        if signal:
            slurm("scancel", "--batch", f"--signal={signal}", batch_of(jobs.show(name)))
    for name, (*_, count, note) in table.items():
        job = jobs.wait(name, DEADLINE_S)
        assert (job.state, starts(name), note in notes(job)) == ("failed", count, True), notes(job)
