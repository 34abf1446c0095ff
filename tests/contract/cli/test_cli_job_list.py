"""Lists of what runs and waits, changes of several jobs, the limit of a wait, and the choice of the queue."""

import re

import pytest

from tests.contract.messages import mentions


def rows_of(stdout):
    head, *lines = stdout.decode().splitlines()
    starts = [found.start() for found in re.finditer(r"\S+", head)]
    cells = (
        [line[start:end].strip() for start, end in zip(starts, [*starts[1:], None], strict=True)] for line in lines
    )
    return [dict(zip(head.lower().split(), row, strict=True)) for row in cells]


@pytest.mark.slow
def test_the_active_jobs_of_all_queues_are_listed_with_their_reasons(cli, recording_cluster, monkeypatch):
    monkeypatch.setenv("LOGNAME", "ann")
    for line in (
        "train --id runs --resources gpu=1 --queue a",
        "train --id next --resources gpu=1 --queue a --tenant vision",
        "train --id large --resources gpu=9 --workers 2 --queue a --priority 1",
        "merge --id later --needs runs --queue a",
        "x --id alone --queue b",
        "x --id ended --queue b",
        "x --id paused --queue c",
    ):
        cli("job", "submit", *line.split())
    cli("job", "cancel", "ended", "--queue", "b")
    cli("job", "pause", "--queue", "c")
    recording_cluster.kv.queue("items").put("not a job")
    with recording_cluster.kv.jobs("a", worker="m1:7", resources={"gpu": 8}) as jobs, jobs.claim(0):
        rows = rows_of(cli("job", "list", "--active").stdout)
        documents = cli("job", "list", "--active", "--queue", "a", "--limit", "2", "-o", "json").document
    for owner, ids in {"ann": ["large", "later"], "vision": ["next"], "bob": []}.items():
        listed = cli("job", "list", "--active", "--state", "queued", "--owner", owner, "--limit", "2", "-o", "json")
        assert [one["id"] for one in listed.document] == ids
    assert "--active" in cli("job", "list", "--queue", "a", "--owner", "ann").stderr
    assert all(re.fullmatch(r"0:\d\d", row.pop("time")) for row in rows)
    reasons = [row.pop("why") for row in rows]
    assert reasons[0] == ""
    facts = [("no worker", "needs"), ("turn",), ("queue", "no worker"), ("paused",), ("needs", "runs")]
    assert all(mentions(reason, *each) for reason, each in zip(reasons[1:], facts, strict=True)), reasons
    assert [[*row.values()] for row in rows] == [
        ["a", "runs", "running", "ann", "m1", "gpu=1", "train"],
        ["a", "large", "queued", "ann", "", "2 x gpu=9", "train"],
        ["a", "next", "queued", "vision", "", "gpu=1", "train"],
        ["b", "alone", "queued", "ann", "", "", "x"],
        ["c", "paused", "queued", "ann", "", "", "x"],
        ["a", "later", "submitted", "ann", "", "", "merge"],
    ]
    assert [(one["queue"], one["id"], one["since"] > 0) for one in documents] == [
        ("a", "runs", True),
        ("a", "large", True),
    ]


def test_several_jobs_are_changed_although_one_cannot_be(cli, recording_cluster):
    for job_id in "abc":
        cli("job", "submit", "x", "--id", job_id)
    code, stdout, stderr = cli("job", "cancel", "a", "none", "b", "a")
    assert (code, stdout, "'none'" in stderr) == (3, b"a cancelled\nb cancelled\n", True)
    assert [job["state"] for job in cli("job", "retry", "a", "b", "-o", "json").document] == ["queued", "queued"]
    assert cli("job", "cancel", "a")[:2] == (0, b"cancelled\n")
    assert cli("job", "remove", "c", "a")[:2] == (1, b"a removed\n")


@pytest.mark.parametrize("which", [["a"], ["--label", "run=7"]])
def test_a_wait_can_have_a_limit(cli, recording_cluster, which):
    cli("job", "submit", "x", "--id", "a", "--label", "run=7")
    assert cli("job", "wait", *which, "--wait", "0.05", "-E", "9").code == 9
    code, _, stderr = cli("job", "wait", *which, "--wait", "0")
    assert (code, "queued after 0 s" in stderr) == (4, True)
    with recording_cluster.kv.jobs("jobs") as jobs, jobs.claim(0):
        pass
    assert cli("job", "wait", *which, "--wait", "0").code == 0
    assert cli("job", "wait", *which, "--queue", "other", "--wait", "0").code == 3


def test_a_variable_names_the_queue_and_a_job_reports_to_its_own(cli, recording_cluster, monkeypatch):
    monkeypatch.setenv("RAFTKV_QUEUE", "default")
    cli("job", "submit", "x", "--id", "a")
    cli("job", "submit", "x", "--id", "b", "--queue", "own")
    with recording_cluster.kv.jobs("default") as first, recording_cluster.kv.jobs("own") as second:
        other, own = first.claim(0), second.claim(0)
        monkeypatch.setenv("RAFTKV_JOB_ID", "b")
        monkeypatch.setenv("RAFTKV_JOB_QUEUE", "own")
        assert cli("job", "heartbeat", "b", str(own.token), "half").code == 0
        assert cli("job", "heartbeat", "b", str(own.token), "--queue", "default").code == 3
        assert cli("job", "complete", "a", str(other.token)).code == 0
        assert cli("job", "fail", "b", str(own.token), "--no-retry").stdout == b"failed\n"


def test_jobs_are_listed_from_the_newest_and_since_a_time(cli, recording_cluster):
    def ids(line):
        return "".join(job["id"] for job in cli("job", "list", *line.split(), "-o", "json").document)

    for name in "bca":
        cli("job", "submit", "x", "--id", name)
    assert ids("") == ids("--since 1h") == ids("--active --since 2001-01-31") == "bca"
    assert ids("--newest-first --limit 2") == "ac"
    assert ids("--since 2999-01-31T23:30") == ids("--active --since 2999-01-31T23:30Z") == ""
    for line in ("--since yesterday", "--since 2026-13-01", "--summary --since 1h", "--active --newest-first"):
        assert cli("job", "list", *line.split()).code == 2


def test_a_wait_says_what_to_do_about_a_failure_that_is_no_longer_kept(cli, recording_cluster):
    cli("job", "submit", "--sweep", "lr", "--attempts", "1", "--keep-failed", "1h", stdin=b"true\nfalse\n")
    kv = recording_cluster.kv
    with kv.jobs("jobs") as jobs:
        jobs.claim(0).complete()
        failed = jobs.claim(0).fail("no")
    assert mentions(cli("job", "wait", "--sweep", "lr").stderr, "raftkv job retry --sweep lr")
    kv.lease_revoke(kv.get_kv(f"jobs/j/{failed.id}").lease)
    code, _, said = cli("job", "wait", "--sweep", "lr")
    assert code == 1 and "job retry" not in said
    assert mentions(said, "submit the sweep again", "raftkv job remove --sweep lr --state failed")
    assert cli("job", "remove", "--sweep", "lr", "--state", "failed").stdout.decode() == f"{failed.id}\n"
    assert cli("job", "wait", "--sweep", "lr").code == 0


@pytest.fixture
def three_queues(recording_cluster):
    """Queue a has a failed job, b a queued one, and team/c one on hold. None has a worker."""
    kv = recording_cluster.kv
    kv.queue("items").put("not a job")
    with kv.jobs("a") as jobs:
        jobs.submit("x", job_id="broken")
        jobs.claim(0).fail("no", retry=False)
    kv.jobs("b").submit("x", job_id="next")
    kv.jobs("team/c").submit("x", job_id="held", hold=True)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--queue a,b", ["a broken", "b next"]),
        ("--queue a --queue b --state failed", ["a broken"]),
        ("--queue b,a --newest-first --limit 1", ["b next"]),
        ("--queue a,b --active", ["b next"]),
        ("--all-queues", ["a broken", "b next", "team/c held"]),
        ("--all-queues --state failed", ["a broken"]),
        ("--all-queues --active", ["b next", "team/c held"]),
    ],
)
def test_several_queues_are_listed(cli, three_queues, line, expected):
    documents = cli("job", "list", *line.split(), "-o", "json").document
    for listed in (documents, rows_of(cli("job", "list", *line.split()).stdout)):
        assert [f"{one['queue']} {one['id']}" for one in listed] == expected


def test_several_queues_have_a_summary_each(cli, three_queues):
    summaries = cli("job", "list", "--queue", "a,b", "--summary", "-o", "json").document
    assert [(one["queue"], one["failed"], one["queued"]) for one in summaries] == [("a", 1, 0), ("b", 0, 1)]
    assert [row["queue"] for row in rows_of(cli("job", "list", "--all-queues", "--summary").stdout)][-1] == "team/c"
    assert "queue" not in cli("job", "list", "--queue", "a", "--summary", "-o", "json").document


def test_a_list_names_an_unknown_queue_and_has_pages_only_for_one(cli, three_queues):
    assert mentions(cli("job", "list", "--queue", "a,tpyo").stderr, "tpyo")
    for line in ("--queue a,b --after next", "--all-queues --after next", "--all-queues --queue a", "--queue a,"):
        assert cli("job", "list", *line.split()).code == 2


@pytest.mark.parametrize("line", ["submit x", "show next", "cancel --state queued", "pause", "workers", "watch"])
def test_an_action_for_one_queue_refuses_a_list(cli, recording_cluster, monkeypatch, line):
    code, _, said = cli("job", *line.split(), "--queue", "a,b")
    assert code == 2 and mentions(said, "one queue", "a,b")
    monkeypatch.setenv("RAFTKV_QUEUE", "a,b")
    assert mentions(cli("job", *line.split()).stderr, "one queue", "RAFTKV_QUEUE")


def test_an_existing_queue_can_have_a_comma_in_its_name(cli, recording_cluster):
    recording_cluster.kv.jobs("a,b").submit("x", job_id="held", hold=True)
    (listed,) = cli("job", "list", "--queue", "a,b", "-o", "json").document
    assert listed["id"] == "held" and "queue" not in listed
    assert cli("job", "cancel", "held", "--queue", "a,b").code == 0
