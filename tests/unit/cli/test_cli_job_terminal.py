"""What `job list` and `job wait` add on a terminal, and leave out for programs."""

import pytest

from raftkv.jobs.model.job import Job
from raftkv.jobs.model.run_time import run_seconds
from raftkv_cli import output
from raftkv_cli.jobs import listing, watching

COMMAND = "python train.py --config configs/speech/conformer-large.yaml --batch-size 32 --lr "


@pytest.fixture
def listed(cli, recording_cluster, monkeypatch):
    """Returns the lines of `job list` on a terminal of some width. The width 0 stands for a pipe."""
    jobs = recording_cluster.kv.jobs("jobs", worker="gpu-7:1")
    for job_id, rate in (("lr.8af88c219c13", "0.1"), ("lr.d8f49138e177", "0.003"), ("lr.02df5c4870b3", "1e-4")):
        jobs.submit(COMMAND + rate, job_id=job_id, labels={"sweep": "lr"})
    for result in ("0.9312\n", "\x1b[2Jnan"):
        jobs.claim(0).complete(result)

    def lines(width, *words):
        for module in (output, listing):
            monkeypatch.setattr(module, "terminal_width", lambda: width)
        monkeypatch.setenv("NO_COLOR", "1")
        return cli("job", "list", *words).stdout.decode().splitlines()

    return lines


@pytest.mark.parametrize(
    ("width", "headings"),
    [
        (0, "ID STATE ATTEMPT WORKER PROGRESS PAYLOAD"),
        (200, "ID STATE ATTEMPT TIME RESULT PAYLOAD"),
        (80, "ID STATE ATTEMPT TIME RESULT PAYLOAD"),
        (70, "ID STATE ATTEMPT RESULT PAYLOAD"),
        (60, "ID STATE ATTEMPT PAYLOAD"),
    ],
)
def test_time_and_result_are_shown_where_they_fit(listed, width, headings):
    head, first, *others = listed(width)
    assert " ".join(head.split()) == headings
    assert (first.split()[0], "0:00" in first, "0.9312" in first) == (
        "lr.8af88c219c13",
        "TIME" in head,
        "RESULT" in head,
    )
    assert not any("\x1b" in line or 0 < width < len(line) for line in (head, first, *others))


@pytest.mark.parametrize(
    ("history", "seconds"),
    [
        ("submitted:0 queued:1", None),
        ("queued:0 running:10", 90),
        ("queued:0 running:10 queued:20 running:50 succeeded:55", 15),
        ("queued:0 running:10 failed:20 queued:30", None),
        ("queued:0 running:10 failed:20 queued:30 running:40 cancelled:42", 2),
        ("queued:0 running:10 succeeded:9", 0),
    ],
)
def test_the_time_is_that_of_all_runs_since_the_last_retry(history, seconds):
    lines = [{"state": state, "when": int(when)} for state, when in (line.split(":") for line in history.split())]
    assert run_seconds(Job("a", "", history=lines), now=100) == seconds


def test_wait_says_each_new_reason_once_and_only_on_a_terminal(cli, recording_cluster, monkeypatch):
    jobs, said = recording_cluster.kv.jobs("jobs"), []
    jobs.submit("x", job_id="a", hold=True)
    claims = []
    steps = [lambda: jobs.unblock("a"), lambda: claims.append(jobs.claim(0)), lambda: claims[0].complete("done")]

    def write_message(verb, text):
        said.append(text)
        steps.pop(0)()

    monkeypatch.setattr(watching, "FIRST_PAUSE_S", 0.001)
    monkeypatch.setattr(watching, "write_message", write_message)
    assert (cli("job", "wait", "a", "--wait", "0.05").code, said) == (4, [])
    monkeypatch.setattr(watching, "is_terminal", lambda: True)
    assert cli("job", "wait", "a", "--wait", "30")[:2] == (0, b"done\n")
    first, second, third = said
    assert ("a waits: " in first, "hold" in first, "worker" in second, third) == (True, True, True, "a is running")


def test_a_sweep_shows_where_its_commands_differ(listed):
    common, _, *rows = listed(80, "--sweep", "lr")
    assert (common, [row.split()[-1] for row in rows]) == (f"each payload is: {COMMAND}…", ["0.1", "0.003", "1e-4"])
    assert listed(0, "--sweep", "lr") == listed(0)


def test_a_script_is_listed_from_its_first_command_on(listed, recording_cluster):
    recording_cluster.kv.jobs("jobs").submit("#!/bin/sh\n#SBATCH -p gpu\n\n# fits\n./fit", job_id="script")
    assert [listed(200, *words)[-1].split()[-1] for words in ((), ("--active",))] == ["./fit", "./fit"]
    assert "#SBATCH -p gpu" in listed(0)[-1] and "#SBATCH -p gpu" in listed(0, "--active")[-1]


def test_the_list_says_on_a_terminal_what_holds_its_jobs_up(listed, cli, recording_cluster):
    def said(width):
        listed(width)
        return cli("job", "list").stderr

    jobs = recording_cluster.kv.jobs("jobs")
    jobs.submit("x", job_id="second")
    jobs.pause()
    assert (said(0), said(80)) == ("", "raftkv job: lr.02df5c4870b3 and others: the queue is paused\n")


@pytest.mark.parametrize("dependency", [{"needs": ["lr.02df5c4870b3"]}, {"needs_labels": {"sweep": "lr"}}])
def test_the_lists_name_a_dependency_that_has_failed(listed, cli, recording_cluster, dependency):
    jobs, why = recording_cluster.kv.jobs("jobs"), "needs lr.02df5c4870b3, which is cancelled"
    jobs.submit("x", job_id="fold", **dependency)
    jobs.submit("x", job_id="follower", follows=["lr.02df5c4870b3", "fold"])
    assert "which is" not in "".join(listed(0, "--active"))
    jobs.cancel("lr.02df5c4870b3")
    assert [why in line for line in listed(0, "--active")[1:]] == [True, False]
    listed(80)
    assert cli("job", "list").stderr == f"raftkv job: fold: {why}\n"


def test_an_empty_list_names_its_queue_and_the_option_for_all(cli, listed):
    assert listed(200, "--all-queues")[0].split()[:2] == ["QUEUE", "ID"]
    said = cli("job", "list", "--state", "failed").stderr
    assert "'jobs'" in said and "--all-queues" in said
    assert cli("job", "list", "--state", "failed", "--all-queues").stderr == ""
    listed(0)
    assert cli("job", "list", "--state", "failed").stderr == ""


def test_all_queues_prints_nothing_if_it_cannot_search(cli, listed, monkeypatch):
    async def refuse(kv):
        raise listing.PermissionDenied("no")

    monkeypatch.setattr(listing, "queues_with_jobs", refuse)
    for options in ((), ("--active",), ("--summary",)):
        code, printed, said = cli("job", "list", "--all-queues", *options)
        assert (code, printed, "--queue A,B" in said) == (1, b"", True)
