"""`raftkv job`: one call for many jobs, why one waits, and waits that end."""

import json

import pytest

import raftkv
from tests.contract.messages import mentions
from tests.contract.support import raftkv_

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
    code, out, error = job("cancel", "--label", "run=7")
    assert (code, out) == (3, "") and mentions(error, job.queue, "run=7")
    assert json.loads(job("retry", "--state", "cancelled", "-o", "json")[1]) == ["n.1", "n.2", "n.3"]
    assert job("remove", "--state", "queued")[0] == 3, "they have not ended"
    assert job("cancel", "--state", "queued")[1] == "n.1\nn.2\nn.3\nother\n"
    assert job("remove", "--label", "run=7")[1] == "n.1\nn.2\nn.3\n"
    assert job("show", "other")[0] == 0


@pytest.mark.parametrize(
    ("words", "facts"),
    [
        ("cancel", ["ID", "--state", "--label"]),
        ("remove a --state failed", ["ID", "--state", "--label"]),
        ("submit x --lines", ["--lines", "PAYLOAD"]),
        ("wait a --state failed", ["--state", "wait"]),
    ],
)
def test_a_mistaken_job_command_is_a_usage_error(job, words, facts):
    code, _, message = job(*words.split())
    assert code == 2 and mentions(message, *facts)


def test_why_a_job_does_not_run(job):
    job("submit", "x", "--id", "a")
    job("submit", "x", "--id", "merge", "--needs", "a")
    assert mentions(job("show", "a")[1].partition("why: ")[2], "next", "no worker")
    assert mentions(json.loads(job("show", "merge", "-o", "json")[1])["why"], "waits", "a", "succeeded")
    job("cancel", "a")
    again = f"raftkv job retry a --queue {job.queue}"
    assert mentions(job("show", "a")[1].partition("why: ")[2], "cancelled", again)
    code, _, error = job("wait", "merge")
    assert code == 1 and mentions(error, "merge", "cancelled", again)


def test_the_wait_for_a_job_whose_needed_job_was_removed(job):
    job("submit", "x", "--id", "a")
    job("submit", "x", "--id", "merge", "--needs", "a")
    job("cancel", "a")
    job("remove", "a")
    code, _, error = job("wait", "merge")
    assert code == 1 and mentions(error, "merge", "failed", "job a", "removed")


@pytest.mark.parametrize(("result", "shown"), [(42, "42\n"), (None, ""), ({"loss": 0.5}, '{"loss": 0.5}\n')])
def test_results_of_earlier_versions_need_not_be_text(healthy, job, result, shown):
    job("submit", "x", "--id", "a")
    with raftkv.Client(healthy.endpoints) as kv:
        kv.jobs(job.queue).claim(5).complete("x")
        key = f"{job.queue}/j/a"
        kv.put(key, json.dumps(json.loads(kv.get(key)) | {"result": result}))
    assert job("wait", "a") == (0, shown, "")


def test_a_sweep_says_what_it_cannot_do(job):
    first = job("submit", "--sweep", "lr", stdin=b"train 1")[1].strip()
    error = job("submit", "--sweep", "lr", "--priority", "1", stdin=b"train 1")[2]
    assert mentions(error, "'train 1'", "sweep", "--priority") and "another id" not in error
    for action, name in (("cancel", "typo"), ("retry", "lr")):
        code, out, error = job(action, "--sweep", name)
        assert (code, out) == (3, "") and f"nothing to {action}" in error and f"matches sweep={name}" in error
    job("submit", "best", "--id", "best", "--needs-label", "sweep=lr")
    job("cancel", first)
    job("remove", first)
    assert "exists again" in job("show", "best")[1]
    assert job("retry", "best")[0] == 3


def test_a_sweep_from_a_file(job, tmp_path):
    file = tmp_path / "commands.txt"
    file.write_bytes(b"\xef\xbb\xbftrain 1\r\n# later\r\n\r\n  train 2\r\ntrain 2\r\n")
    submit = ("submit", "--sweep", "lr", "--attempts", "1", "--max-failures", "1")
    ids = job(*submit, str(file))[1].split()
    again = job(*submit, stdin=b"train 0\ntrain 1\ntrain 2\ntrain 2")[1].split()
    assert again[1:] == ids and len({*again}) == 4
    job("submit", "best", "--id", "best", "--needs-label", "sweep=lr")
    assert job("list", "--summary", "--sweep", "lr") == (0, "0 of 4 ended: 4 queued\n", "")

    job_id, token, payload = job("claim")[1].split(maxsplit=2)
    assert payload == "train 1\n"
    job("fail", job_id, token)
    code, out, error = job("wait", "--sweep", "lr")
    assert (code, out) == (1, "4 of 4 ended: 1 failed, 3 cancelled\n")
    assert "raftkv job retry --sweep lr" in error
    assert "max_failures is reached" in job("show", ids[1])[1]
    assert job("wait", "best")[0] == 1

    assert len(job("retry", "--sweep", "lr")[1].split()) == 4
    for _ in again:
        job("complete", *job("claim")[1].split()[:2])
    code, out, _ = job("wait", "--label", "sweep=lr", "-o", "json")
    assert (code, json.loads(out)["succeeded"], json.loads(out)["total"]) == (0, 4, 4)
    assert job("show", "best")[1].startswith("best queued")
    assert job("wait", "--sweep", "other")[0] == 3
    assert job("wait")[0] == job("wait", "best", "--sweep", "lr")[0] == 2
