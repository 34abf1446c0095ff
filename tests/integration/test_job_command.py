"""`raftkv job`: one call for many jobs, why one waits, and waits that end."""

import json

import pytest

import raftkv

from .in_process import raftkv_

pytestmark = pytest.mark.integration


@pytest.fixture
def job(healthy, request):
    """Runs `raftkv job`, with a queue for each test."""
    queue = request.node.name

    def run(*words, stdin=b""):
        return raftkv_(healthy, "job", *words, "--queue", queue, stdin=stdin)

    run.queue = queue
    return run


def test_one_call_for_many(job):
    lines = b"train --seed 1\r\n\ntrain --seed 2\ntrain --seed 3"
    assert job("submit", "--lines", "--label", "run=7", "--id", "n", stdin=lines) == (0, "n.1\nn.2\nn.3\n", "")
    assert job("submit", "--lines", "--label", "run=7", "--id", "n", stdin=lines)[0] == 0, "the same jobs"
    job("submit", "other", "--id", "other")
    rows = json.loads(job("list", "--label", "run=7", "-o", "json")[1])
    assert [row["payload"] for row in rows] == ["train --seed 1", "train --seed 2", "train --seed 3"]

    assert job("cancel", "n.2") == (0, "cancelled\n", "")
    assert job("cancel", "--label", "run=7") == (0, "n.1\nn.3\n", ""), "n.2 has ended"
    assert job("cancel", "--label", "run=7") == (3, "", "")
    assert json.loads(job("retry", "--state", "cancelled", "-o", "json")[1]) == ["n.1", "n.2", "n.3"]
    assert job("remove", "--state", "queued")[0] == 3, "they have not ended"
    assert job("cancel", "--state", "queued")[1] == "n.1\nn.2\nn.3\nother\n"
    assert job("remove", "--label", "run=7")[1] == "n.1\nn.2\nn.3\n"
    assert job("show", "other")[0] == 0


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("cancel", "either ID, or --state or --label"),
        ("remove a --state failed", "either ID, or --state or --label"),
        ("submit x --lines", "takes no PAYLOAD"),
        ("wait a --state failed", "--state is not an option of wait"),
    ],
)
def test_nothing_is_changed_by_mistake(job, words, error):
    code, _, message = job(*words.split())
    assert (code, error in message) == (2, True), message


def test_why_a_job_does_not_run(job):
    job("submit", "x", "--id", "a")
    job("submit", "x", "--id", "merge", "--needs", "a")
    assert "why: It is the next one, but this queue has no worker.\n" in job("show", "a")[1]
    assert json.loads(job("show", "merge", "-o", "json")[1])["why"] == "It waits until a has succeeded."
    job("cancel", "a")
    again = f"`raftkv job retry a --queue {job.queue}` runs it again"
    assert f"why: It was cancelled. {again}.\n" in job("show", "a")[1]
    assert job("wait", "merge")[::2] == (1, f"raftkv job: job merge waits for a, which is cancelled: {again}\n")


def test_the_wait_for_a_job_whose_needed_job_was_removed(job):
    job("submit", "x", "--id", "a")
    job("submit", "x", "--id", "merge", "--needs", "a")
    job("cancel", "a")
    job("remove", "a")
    code, _, error = job("wait", "merge")
    assert (code, "merge is failed: job a, which it needs, was removed" in error) == (1, True), error


@pytest.mark.parametrize(("result", "shown"), [(42, "42\n"), (None, ""), ({"loss": 0.5}, '{"loss": 0.5}\n')])
def test_results_of_earlier_versions_need_not_be_text(healthy, job, result, shown):
    job("submit", "x", "--id", "a")
    with raftkv.Client(healthy.endpoints) as kv:
        kv.jobs(job.queue).claim(5).complete("x")
        key = f"{job.queue}/j/a"
        kv.put(key, json.dumps(json.loads(kv.get(key)) | {"result": result}))
    assert job("wait", "a") == (0, shown, "")
