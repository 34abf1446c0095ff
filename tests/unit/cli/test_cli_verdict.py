"""What the exit of a command means for its job, under each runner."""

import re
import signal
from types import SimpleNamespace

import pytest

from raftkv.common.exit_codes import SAVE_DONE, SAVE_SKIPPED
from raftkv.jobs.model.job import UNSAVED, Job
from raftkv.jobs.model.run_ends import marked, marked_in_a_row, with_cause
from raftkv.jobs.model.verdict import verdict_of
from raftkv_cli.jobs.claim import event_of_claim
from raftkv_cli.jobs.dispatch import squeue
from raftkv_cli.jobs.dispatch.executor import ExecutorError
from raftkv_cli.jobs.dispatch.surroundings import OwnBatchJob, event_of
from raftkv_cli.jobs.job_command import Run
from raftkv_cli.supervision.exit_cause import KilledByWarning, Outcome
from tests.support.replay import PROJECT

TERM, USR1 = signal.SIGTERM, signal.SIGUSR1
ONCE = "#!/bin/bash\n#SBATCH --no-requeue\ntrue"


def verdict(run, job=None, *, is_in_slurm=True):
    """With `is_in_slurm=None`, it is that of `job claim`."""
    job = job or Job("a", "true")
    return verdict_of(event_of_claim(run) if is_in_slurm is None else event_of(run, job, is_in_slurm=is_in_slurm), job)


def life_of(runs, job=None, *, is_in_slurm=True):
    """Ends one run after the other, until the job has finished. Returns the job and how often it has started."""
    job, starts = job or Job("a", "true", state="queued"), 0
    for run in runs:
        if job.has_ended:
            break
        job, starts = (job.moved("queued", "-") if job.state == "submitted" else job).begun(["n0"], "n0"), starts + 1
        kind, why, mark = verdict(run, job, is_in_slurm=is_in_slurm)
        job = {
            "complete": lambda job, why: job.succeeded("n0", ""),
            "give back": lambda job, why: job.given_back("n0", why=why),
            "fail": lambda job, why: job.given_up("n0", why),
            "fail finally": lambda job, why: job.failed("n0", why),
        }[kind](job, why)
        job = marked(job, mark) if mark else job
    return job, starts


@pytest.mark.parametrize(
    ("run", "in_slurm", "in_pod"),
    [
        (Run(Outcome(0), "", [75]), "complete", "complete"),
        (Run(Outcome(1)), "fail", "fail"),
        (Run(Outcome(75)), "give back", "give back"),
        (Run(Outcome(0), "preempted"), "give back", None),
        (Run(Outcome(1, TERM)), "fail", "give back"),
        (Run(Outcome(0, TERM), "out of time"), "fail", "fail"),
        (Run(Outcome(143, TERM), "out of time", [143]), "fail", "fail"),
        (Run(Outcome(143, TERM), "out of time", [143, 75]), "give back", "give back"),
        (Run(Outcome(75, TERM), "lost its node"), "fail", None),
        (Run(KilledByWarning(128 + USR1, USR1)), "fail", "fail"),
        (Run(KilledByWarning(128 + USR1, USR1), "", [0]), "give back", "give back"),
        (Run(Outcome(128 + USR1, USR1)), "fail", "give back"),
        # A script has lost the 75 of its program, and may even have exited with 0.
        (Run(Outcome(128 + USR1, USR1), marks=SAVE_DONE), "give back", "give back"),
        (Run(Outcome(0), warning=USR1, marks=SAVE_DONE), "give back", "give back"),
        # A script has trapped the warning and finished, or has stopped its own program with `timeout` and gone on.
        (Run(Outcome(0), warning=USR1), "complete", "complete"),
        (Run(Outcome(0), marks=SAVE_DONE), "complete", "complete"),
        (Run(Outcome(75, TERM), "out of time", marks=SAVE_SKIPPED + SAVE_DONE), "fail", "fail"),
    ],
)
def test_the_verdict_of_a_launch(run, in_slurm, in_pod):
    assert verdict(run).kind == in_slurm
    assert in_pod is None or verdict(run, is_in_slurm=False).kind == in_pod


@pytest.mark.parametrize(
    ("run", "starts"),
    [
        (Run(Outcome(75, TERM), "out of time"), 200),
        (Run(Outcome(75, USR1)), 200),
        (Run(Outcome(75, TERM), "requeued by Slurm"), 200),
        (Run(Outcome(143, TERM), "requeued by Slurm"), 200),
        (Run(Outcome(0), "requeued by Slurm", seconds=3), 13),
        (Run(Outcome(75), seconds=3), 13),
        (Run(Outcome(75, TERM), "out of time", seconds=3), 200),
        (Run(Outcome(143, TERM), "preempted"), 200),
        (Run(Outcome(75, TERM), "preempted", marks=SAVE_SKIPPED), 200),
        (Run(Outcome(0), "cancelled in Slurm"), 5),
        (Run(KilledByWarning(128 + USR1, USR1), "", [0]), 5),
        (Run(Outcome(75), marks=SAVE_SKIPPED), 5),
        (Run(Outcome(143, TERM)), 3),
        (Run(Outcome(75, TERM), "lost its node"), 3),
    ],
)
def test_only_a_save_or_a_preemption_repeats_without_end(run, starts):
    assert life_of([run] * 200)[1] == starts


def test_quick_returns_and_unexplained_stops_do_not_excuse_each_other():
    job, starts = life_of([Run(Outcome(75), seconds=1), Run(Outcome(0), "cancelled in Slurm")] * 100)
    assert (job.state, starts) == ("failed", 10)


@pytest.mark.parametrize("attempts", [1, 2])
def test_a_training_that_saves_goes_on_through_200_stops(attempts):
    saved, unsaved = Run(Outcome(75, TERM), "out of time"), Run(Outcome(143, TERM), "cancelled in Slurm")
    others = [unsaved] * 2 if attempts > 1 else [Run(Outcome(75), seconds=1)] * 2
    stops = [Run(Outcome(143, TERM), "preempted", [75]), *others, saved] * 50
    job, starts = life_of([*stops, Run(Outcome(0))], Job("a", "true", state="queued", attempts_max=attempts))
    assert (job.state, job.attempt, starts) == ("succeeded", 1, 201)


@pytest.mark.parametrize("is_in_slurm", [True, False, None], ids=["slurm", "pod", "claim"])
@pytest.mark.parametrize("why", ["", "preempted", "out of time", "cancelled in Slurm", "requeued by Slurm"])
@pytest.mark.parametrize(("code", "marks"), [(0, b""), (143, b""), (75, SAVE_SKIPPED)])
def test_one_attempt_starts_once_without_a_save(is_in_slurm, why, code, marks):
    runs = [Run(Outcome(code, TERM), why, marks=marks)] * 2
    job, starts = life_of(runs, Job("a", "true", state="queued", attempts_max=1), is_in_slurm=is_in_slurm)
    assert (job.state, starts) == ("failed", 1)


def test_the_history_says_why_an_interruption_counts_and_a_retry_starts_anew():
    cancels = [Run(Outcome(0), "cancelled in Slurm")] * 9
    job, starts = life_of(cancels, Job("a", "true", state="queued", attempts_max=2))
    assert starts == 4
    assert re.match("cancelled in Slurm, .* not reported a save .* 4 times in a row", job.history[-1]["note"])
    assert life_of(cancels, job.retried("ann"))[1] == 4


@pytest.mark.parametrize(("blame", "count"), [("outside", 0), ("unknown", 9)])
def test_only_an_outside_cause_that_the_dispatcher_adds_ends_the_row_of_a_pod(blame, count):
    job = life_of([Run(Outcome(143, TERM))] * 8, is_in_slurm=False)[0].moved("queued", "-").begun(["n0:x"], "n0:x")
    job = with_cause(marked(job.given_back("n0:x", why="stopped"), UNSAVED), ":x", "evicted", blame)
    assert marked_in_a_row(job, UNSAVED) == count


@pytest.mark.parametrize(
    ("payload", "run", "starts"),
    [
        (ONCE, Run(Outcome(143, TERM), "preempted"), 1),
        (ONCE, Run(Outcome(143, TERM), "out of time"), 1),
        (ONCE, Run(Outcome(75, TERM), "preempted"), 9),
        (ONCE, Run(Outcome(1)), 3),
        (ONCE.replace("\ntrue", "\n#SBATCH --requeue\ntrue"), Run(Outcome(143, TERM), "preempted"), 9),
    ],
)
def test_no_requeue_forbids_a_start_after_an_interruption(payload, run, starts):
    assert life_of([run] * 9, Job("a", payload, state="queued"))[1] == starts


NEVER = "-"
EXAMPLES = {
    "exits with 0": Run(Outcome(0)),
    "exits with 0, but leaves its work in the background": Run(Outcome(0), cut_off="python"),
    "exits with 75": Run(Outcome(75)),
    "exits with 75 within two minutes of its start": Run(Outcome(75), seconds=119),
    "is requeued within two minutes of its start": Run(Outcome(143, TERM), "requeued by Slurm", seconds=119),
    "is requeued, as by its own `scontrol requeue`": Run(Outcome(143, TERM), "requeued by Slurm", seconds=120),
    "exits with another code": Run(Outcome(1)),
    "is stopped by a signal to its runner or launch": Run(Outcome(143, TERM)),
    "is stopped, and saves": Run(Outcome(75, TERM)),
    "is preempted, or its pod is drained or deleted": Run(Outcome(143, TERM), "preempted"),
    "reaches the executor's time limit": Run(Outcome(143, TERM), "out of time"),
    "gets `scancel`": Run(Outcome(143, TERM), "cancelled in Slurm"),
}


@pytest.mark.parametrize("event", EXAMPLES)
def test_the_table_of_the_reference(event):
    (row,) = re.findall(rf"^\| {re.escape(event)} \|(.*)\|$", (PROJECT / "docs/reference/jobs.md").read_text(), re.M)
    _, *cells = (cell.strip().partition(",")[0] for cell in row.split("|"))
    for cell, is_in_slurm in zip(cells, (None, True, False), strict=True):
        job, starts = life_of([EXAMPLES[event]] * 20, with_two_attempts(), is_in_slurm=is_in_slurm)
        assert cell in (NEVER, "succeeds" if job.state == "succeeded" else in_words(starts))


def with_two_attempts():
    return Job("a", "true", state="queued", attempts_max=2)


def in_words(starts):
    return {1: "fails", 2: "attempt", 20: "free"}.get(starts, f"{starts - 2} free")


@pytest.mark.parametrize("code", [75, 143], ids=["saved", "unsaved"])
@pytest.mark.parametrize(
    ("event", "blame"),
    [
        ("is over a disk limit of its pod", "the job"),
        ("fails a probe, or is evicted because its node is short of memory or disk", "perhaps the job"),
        ("is preempted, or its pod is drained or deleted", "outside"),
    ],
)
def test_the_rows_that_the_dispatcher_decides_for_a_pod(event, blame, code):
    job, starts = with_two_attempts(), 0
    while starts < 20 and not job.has_ended:
        job, starts = life_of([Run(Outcome(code, TERM))], job, is_in_slurm=False)[0], starts + 1
        job.history[-2]["who"] = f"n0:{starts}"
        job = with_cause(job, f":{starts}", "the cause", blame, "dispatcher")
        assert with_cause(job, f":{starts}", "the cause", blame, "another dispatcher") is job
    assert re.search(
        rf"^\| {event} \|.* {in_words(starts)} \|$", (PROJECT / "docs/reference/jobs.md").read_text(), re.M
    )
    assert not job.has_ended or "the cause" in job.error


def test_a_launch_asks_slurm_again_if_the_signal_of_a_requeue_has_killed_squeue(monkeypatch):
    signals, runs = SimpleNamespace(received=[]), ["0", None, "1"]

    def batch_jobs(_):
        if (run := runs.pop(0)) is None:
            signals.received.append(TERM)
            raise ExecutorError("squeue has exited with -15")
        return [squeue.BatchJob("7", run, "COMPLETING", *[""] * 9)]

    monkeypatch.setattr("os.environ", {"SLURM_JOB_ID": "7", "SLURMD_NODENAME": "n0"})
    monkeypatch.setattr(squeue, "batch_jobs", batch_jobs)
    monkeypatch.setattr(squeue, "is_any_down", lambda _: False)
    assert OwnBatchJob("scope").interruption(signals) == "requeued by Slurm"
