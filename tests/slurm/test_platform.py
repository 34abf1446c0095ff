"""The parts together, as a platform uses them: an installed wheel, three members with TLS and users, and Slurm.

`job dispatch` runs trainings, and a dependent job merges each result with `once`.
"""

import re
import time
from itertools import pairwise

import pytest

from tests.slurm.daemons import CPUS, wait_for_slurm
from tests.slurm.dispatcher import DISPATCH, batch_of
from tests.slurm.installed_site import OUTAGE_S, TORCH

# For each training: its script and its nodes. An urgent job preempts what runs on n1.
# All jobs are in the partition `low`, because a job of a higher tier can preempt another even while CPUs are free.
TRAININGS = {
    "plain": ("plain", "n0"),
    "ddp": ("ddp", "n0,n1"),
    "plain-warned": ("plain", "n0"),
    "plain-preempted": ("plain", "n1"),
    "ddp-preempted": ("ddp", "n0,n1"),
}
PREEMPTED = ("plain-preempted", "ddp-preempted")
DISTURBED = ("plain-warned", *PREEMPTED)
HOLDS = {
    **dict.fromkeys(DISTURBED, (3, 6)),
    "merge-plain": ("published",),
    "merge-plain-warned": ("written",),
    "merge-ddp": ("began", "written"),
}


def submit_all(site):
    for name, (script, nodes) in TRAININGS.items():
        for job_id in (name, f"merge-{name}"):
            (site.folder / job_id).mkdir()
            for file in ("steps", *(f"hold-{step}" for step in HOLDS.get(job_id, ()))):
                (site.folder / job_id / file).touch()
        # With one attempt, a training fails if an interruption is counted.
        site.run(f"""
            . ./ann.env
            (echo '#SBATCH --partition=low --nodelist={nodes}'; cat {script}.sbatch) |
                raftkv job submit --queue train --id {name} --attempts 1 -
            raftkv job submit --queue train --id merge-{name} --needs {name} - < merge.sbatch
        """)


def ends_of_runs(job):
    """For each run of a job: the state in which it has left the job, and the cause without its details."""
    ends = [after for before, after in pairwise(job.history) if before["state"] == "running"]
    return [(end["state"], re.sub(r"; see .*|Slurm job \d+ |\w+, (?=signal)", "", end.get("note", ""))) for end in ends]


def given_back(cause):
    return "queued", f"given back: {cause}"


@pytest.mark.skipif(not TORCH.exists(), reason="torch is not installed: make torch")
@pytest.mark.parametrize("slurm", ["22.05"], indirect=True)
def test_each_result_is_merged_once_and_each_record_is_true(slurm, site):
    def preempt():
        slurm("sbatch", "-p", "urgent", "-w", "n1", "-c", str(CPUS), "-o", "/dev/null", "--wrap", "true")
        site.wait_step("saved", *PREEMPTED)

    def ranking():
        return (site.folder / "ranking" / merger.get_text("speech/ranking")).read_text().splitlines()

    jobs = site.client("ann").jobs("train")
    merger = site.client("merger")
    submit_all(site)
    dispatcher = site.start_runner(DISPATCH)
    site.wait_step("published", "merge-plain")
    site.release("merge-ddp", "began")  # It keeps the lock until the outage, so it must not be the first.
    site.wait_step(3, *DISTURBED)
    site.wait_step("written", "merge-ddp")

    # While no dispatcher runs, the leader and a merge that has published are killed, and the trainings are stopped.
    dispatcher.kill()
    wait_for_slurm(site.leader, "a leader").kill()
    slurm("scancel", "--batch", "--signal=USR1", batch_of(jobs.show("plain-warned")))
    slurm("scancel", "--batch", "--signal=KILL", batch_of(jobs.show("merge-plain")))
    preempt()
    wait_for_slurm(lambda: all(jobs.show(name).returns for name in DISTURBED), "the reports of the trainings")
    assert (jobs.show("merge-plain").state, len(ranking())) == ("running", 1)
    site.release("merge-plain", "published")
    site.start_members()
    dispatcher = site.start_runner(DISPATCH)
    site.wait_step(6, *DISTURBED)
    wait_for_slurm(lambda: len(merger.get_prefix("speech/lock/")) == 2, "the killed merge to wait for the lock again")

    # During the outage, a training and a merge finish their work, and two trainings are preempted again.
    for node in site.cluster.nodes:
        node.kill()
    returns_at = time.monotonic() + OUTAGE_S
    site.release("plain-warned", 6)
    site.release("merge-ddp", "written")
    preempt()
    site.wait_step(9, "plain-warned")
    dispatcher.wait_logged("trying again")
    time.sleep(max(0, returns_at - time.monotonic()))
    site.start_members()

    # A merge is cancelled in Slurm after it has written its file, and before it has published.
    site.wait_step("written", "merge-plain-warned")
    slurm("scancel", batch_of(jobs.show("merge-plain-warned")))
    site.wait_step("written began written", "merge-plain-warned")
    site.release("merge-plain-warned", "written")

    wait_for_slurm(lambda: all(job.has_ended for job in jobs.list()) and not slurm("squeue", "-h"), "all jobs")
    found = {job.id: job for job in jobs.list()}
    done = ("succeeded", "")
    preempted = (1, "1 2 3 saved 4 5 6 saved 7 8 9", [given_back("preempted"), given_back("preempted"), done])
    assert {name: (job.attempt, site.steps(name), ends_of_runs(job)) for name, job in found.items()} == {
        **dict.fromkeys(("plain", "ddp"), (1, "1 2 3 4 5 6 7 8 9", [done])),
        **dict.fromkeys(PREEMPTED, preempted),
        "plain-warned": (1, "1 2 3 saved 4 5 6 7 8 9", [given_back("stopped by SIGUSR1"), done]),
        **{f"merge-{name}": (1, "began written published", [done]) for name in ("ddp", *PREEMPTED)},
        "merge-plain": (2, "began written published began published", [("queued", "ended as FAILED (signal 9)"), done]),
        "merge-plain-warned": (1, "began written began written published", [given_back("cancelled in Slurm"), done]),
    }
    undisturbed = {script: (site.folder / script / "result").read_text() for script in ("plain", "ddp")}
    results = {name: undisturbed[script] for name, (script, _) in TRAININGS.items()}
    assert sorted(ranking()) == sorted(f"{name} {result}" for name, result in results.items())
    results |= {f"merge-{name}": f"merged {name}" for name in TRAININGS}
    assert {name: (job.state, job.result) for name, job in found.items()} == {
        name: ("succeeded", result) for name, result in results.items()
    }
    assert {name: job.failed_on for name, job in found.items() if job.failed_on} == {"merge-plain": ["n0"]}
    assert dispatcher.exit_code is None
