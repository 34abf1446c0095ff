"""A copy of 0.8's examples/slurm keeps working, on real Slurm and three real members."""

import os
import re
from functools import partial

import raftkv
from tests.slurm.daemons import DEADLINE_S, wait_for_slurm
from tests.support.replay import PROJECT
from tests.support.waiting import holds_for

DISPATCH = "exec python examples/slurm/dispatcher.py q --interval 1"
OUTAGE_S = float(os.environ.get("TEST_SLURM_OUTAGE_S", 15))
PHASE_S_MAX = 600 + int(OUTAGE_S)
TTL_S = 15
# Each run notes its batch job, and lasts until the test creates the file `finish`. A run that overlaps leaves a file.
PAYLOAD = """\
exec 9> $RAFTKV_JOB_ID.lock
flock -n 9 || touch overlap
echo $SLURM_JOB_ID >> $RAFTKV_JOB_ID.runs
until test -e finish; do sleep 0.5; done
"""


def runs_in(folder, job_id):
    path = folder / f"{job_id}.runs"
    return path.read_text().split() if path.exists() else []


def test_the_commands_of_the_page(shell):
    (commands,) = re.findall(
        r"```sh\n(.*?)```", (PROJECT / "tests/slurm/copied_example/page.md").read_text(), re.DOTALL
    )
    process = shell(f"trap 'kill $!' EXIT\n{commands}")
    assert process.wait_exit(DEADLINE_S) == 0
    assert process.log_text().endswith("\n42\n")


def test_jobs_finish_through_failures(slurm, shell, healthy, tmp_path):
    runs, batches = partial(runs_in, tmp_path), slurm.batches
    dispatch = f"{DISPATCH} --ttl {TTL_S}"
    first = ("steady", "cancelled", "scancelled", "requeued", "killed")
    with raftkv.Client(healthy.endpoints, timeout=30) as kv, kv.jobs("q") as jobs:
        # While nothing can start, one pending job is cancelled in Slurm, and one in raftkv.
        slurm("scontrol", "update", "PartitionName=all", "State=DOWN")
        jobs.submit_all(raftkv.NewJob(PAYLOAD, job_id=job_id) for job_id in (*first, "unwanted"))
        jobs.submit(PAYLOAD, job_id="dependent", needs=["steady", "killed"])
        dispatcher = shell(dispatch)
        wait_for_slurm(lambda: batches("unwanted"), "the batch jobs")
        slurm("scancel", *batches("steady"))
        jobs.cancel("unwanted")
        slurm("scontrol", "update", "PartitionName=all", "State=UP")
        wait_for_slurm(lambda: all(map(runs, first)), "the first runs")

        dispatcher.kill()
        jobs.submit(PAYLOAD, job_id="late")
        assert shell("sbatch --wait -o twin.out examples/slurm/batch.sh q steady 60").wait_exit(DEADLINE_S) == 0
        assert "running" in (tmp_path / "twin.out").read_text()
        slurm("scancel", *runs("scancelled"))
        slurm("scontrol", "requeue", *runs("requeued"))
        slurm("scancel", "--batch", "--signal=KILL", *runs("killed"))
        jobs.cancel("cancelled")
        wait_for_slurm(lambda: jobs.show("killed").state == "queued", "the expiry of the killed job's claim")
        wait_for_slurm(lambda: not batches("cancelled"), "the exit of the cancelled job")
        wait_for_slurm(lambda: len(runs("requeued")) == 2, "Slurm's own second run")

        dispatcher = shell(dispatch)
        wait_for_slurm(
            lambda: runs("late") and len(runs("killed")) == len(runs("scancelled")) == 2, "the second dispatcher"
        )
        healthy.leader().kill()
        holds_for(lambda: not runs("dependent"), "the dependency, while all claims need a renewal", seconds=TTL_S)
        (tmp_path / "finish").touch()
        finished = [jobs.wait(job.id, DEADLINE_S) for job in jobs.list()]

    wait_for_slurm(lambda: not slurm("squeue", "-h"), "the exit of all batch jobs")
    assert {job.id: (job.state, len(runs(job.id))) for job in finished} == {
        **dict.fromkeys(("steady", "late", "dependent"), ("succeeded", 1)),
        **dict.fromkeys(("scancelled", "requeued", "killed"), ("succeeded", 2)),
        "cancelled": ("cancelled", 1),
        "unwanted": ("cancelled", 0),
    }
    assert dispatcher.exit_code is None and not (tmp_path / "overlap").exists()
    assert {job.id for job in finished if job.attempt > 1} == {"killed"}


def test_resources_are_requested_and_counted(shell, healthy):
    payload = 'echo $SLURM_CPUS_PER_TASK $SLURM_MEM_PER_NODE > "$RAFTKV_JOB_RESULT_FILE"'
    with raftkv.Client(healthy.endpoints, timeout=30) as kv, kv.jobs("q") as jobs:
        skipped = jobs.submit(payload, resources={"licence": 1})
        job = jobs.submit(payload, resources={"cpu": 2, "mem_gb": 0.5})
        shell(DISPATCH)
        assert jobs.wait(job.id, DEADLINE_S).result == "2 1024"
        assert {row.resource for row in jobs.usage()} >= {"cpu", "mem_gb"}
        assert "the dispatcher runs only" in jobs.explain(skipped.id)
        jobs.cancel(skipped.id)


def test_a_broken_launch_uses_up_the_attempts(slurm, shell, healthy, tmp_path):
    (tmp_path / "bin/raftkv").write_text("#!/bin/sh\nexec not-installed\n")
    causes = {"": "exit code 127", "export SBATCH_OUTPUT=missing/log": "JobLaunchFailure"}
    with raftkv.Client(healthy.endpoints, timeout=30) as kv, kv.jobs("q") as jobs:
        for setting, cause in causes.items():
            dispatcher = shell(f"{setting}\n{DISPATCH}")
            job = jobs.wait(jobs.submit("true", attempts=2).id, DEADLINE_S)
            dispatcher.kill()
            _, last = slurm.batches(job.id, "--states=all", "--sort=i")
            assert job.state == "failed" and f"Slurm job {last} ended as FAILED" in job.error and cause in job.error

        dispatcher = shell(f"export SBATCH_PARTITION=missing\n{DISPATCH}")
        jobs.retry(job.id)
        wait_for_slurm(lambda: "invalid partition" in jobs.explain(job.id), "the refusal of sbatch")
        assert jobs.cancel(job.id).attempt == 0


def test_a_killed_job_runs_again_long_before_its_ttl(slurm, shell, healthy, tmp_path):
    runs = partial(runs_in, tmp_path, "shot")
    with raftkv.Client(healthy.endpoints, timeout=30) as kv, kv.jobs("q", ttl=600) as jobs:
        jobs.submit("", job_id="elsewhere")
        outside_slurm = jobs.claim(job_id="elsewhere")
        slurm("scontrol", "update", "PartitionName=all", "State=DOWN")
        jobs.submit(f"trap '' TERM\n{PAYLOAD}", job_id="shot")
        jobs.submit(f"trap '' TERM\n{PAYLOAD}", job_id="slow", attempts=1)
        jobs.submit("source /dev/null && exit 3", job_id="broken", attempts=1)
        shell(DISPATCH)
        wait_for_slurm(lambda: "Slurm job 1 is PENDING (PartitionDown)" in jobs.explain("shot"), "the reason of Slurm")
        slurm("scontrol", "update", "PartitionName=all", "State=UP")
        wait_for_slurm(runs, "the first run")
        slurm("scancel", *wait_for_slurm(partial(runs_in, tmp_path, "slow"), "the run that outlasts KillWait"))
        slurm("scancel", "--full", "--signal=KILL", "1")
        wait_for_slurm(lambda: len(runs()) == 2, "the second run")
        slurm("scontrol", "requeue", runs()[1])  # the payload ignores SIGTERM, so Slurm kills it after KillWait
        wait_for_slurm(lambda: len(runs()) == 3, "the third run")
        assert "ended as CANCELLED" in jobs.wait("slow", DEADLINE_S).error
        (tmp_path / "finish").touch()
        job = jobs.wait("shot", DEADLINE_S)
        assert (job.state, job.attempt) == ("succeeded", 3) and not (tmp_path / "overlap").exists()
        assert "Slurm job 1 ended as" in str(job.history) and "was killed and requeued" in str(job.history)
        assert jobs.show("broken").error.startswith("exit code 3")
        assert outside_slurm.complete().attempt == 1


def test_an_outage_costs_no_attempt(slurm, shell, healthy, tmp_path):
    payloads = {"continues": PAYLOAD, "finishes": PAYLOAD.replace("finish", "outage"), "starts": PAYLOAD}
    with raftkv.Client(healthy.endpoints, timeout=30) as kv, kv.jobs("q") as jobs:
        dispatcher = shell(DISPATCH)
        for job_id in ("continues", "finishes"):
            jobs.submit(payloads[job_id], job_id=job_id, attempts=1)
            wait_for_slurm(partial(runs_in, tmp_path, job_id), "the first run")
        slurm("scontrol", "update", "PartitionName=all", "State=DOWN")
        jobs.submit(payloads["starts"], job_id="starts", attempts=1)
        wait_for_slurm(lambda: slurm.batches("starts"), "the pending batch job")

        for node in healthy.nodes:
            node.kill()
        (tmp_path / "outage").touch()
        slurm("scontrol", "update", "PartitionName=all", "State=UP")
        wait_for_slurm(lambda: slurm.batches("starts", "--states=FAILED"), "the failed launch")
        holds_for(lambda: dispatcher.exit_code is None, "the dispatcher", seconds=OUTAGE_S)
        healthy.start()

        wait_for_slurm(partial(runs_in, tmp_path, "starts"), "the next launch")
        (tmp_path / "finish").touch()
        for job_id in payloads:
            assert (jobs.wait(job_id, DEADLINE_S).state, len(runs_in(tmp_path, job_id))) == ("succeeded", 1)
