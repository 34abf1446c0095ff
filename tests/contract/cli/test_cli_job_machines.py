"""`raftkv job`: owners, and draining machines."""

import pytest

from tests.contract.messages import mentions


def test_the_owner_is_shown_and_chooses_jobs(cli, recording_cluster):
    cli("job", "submit", "x", "--id", "a")
    assert b"owner" not in cli("job", "list", "-o", "table").stdout.lower()
    cli("job", "submit", "x", "--id", "b", "--tenant", "speech", "--class", "batch")
    assert b"owner: speech\nclass: batch\n" in cli("job", "show", "b").stdout
    assert cli("job", "list").stdout.split()[-1] == b"speech"
    listed = cli("job", "list", "--owner", "speech", "-o", "json").document
    assert [(job["id"], job["owner"]) for job in listed] == [("b", "speech")]
    assert cli("job", "cancel", "--owner", "speech").stdout == b"b\n"


@pytest.mark.parametrize(
    "words", [("cancel", "--owner", ""), ("claim", "--wait"), ("drain", "a", "--wait", "soon"), ("drain", "--wait")]
)
def test_invalid_job_arguments_are_usage_errors(bad_usage, words):
    assert bad_usage("job", *words)


@pytest.mark.slow
def test_drain_waits_for_the_jobs_of_all_its_queues(cli, recording_cluster):
    first, second = (recording_cluster.kv.jobs(name, worker="gpu-1:7", ttl=300) for name in "AB")
    for jobs in (first, second):
        jobs.submit("x", job_id="a")
    first.claim(0).complete()
    claim = second.claim(0)
    late = cli("job", "drain", "gpu-1", "--queue", "A,B", "--reason", "new driver", "--wait", "0")
    assert late.code == 4 and "job 'a'" in late.stderr
    shown = cli("job", "workers", "--queue", "B").stdout
    assert b"draining" in shown and b"new driver" in shown
    claim.complete()
    for words in (("gpu-1", "--wait"), ("--wait", "gpu-1")):
        assert cli("job", "drain", *words, "--queue", "A,B") == (0, b"OK\n", "")
    assert len(first.drained()) == len(second.drained()) == 1
    assert cli("job", "reinstate", "gpu-1", "--queue", "A,B").code == 0
    assert first.drained() == second.drained() == []


def test_a_machine_that_is_down_is_drained_and_listed(cli, recording_cluster):
    jobs = recording_cluster.kv.jobs("a,b")
    jobs.submit("x")
    drained = cli("job", "drain", "gpu-1", "--queue", "a,b", "--force")
    assert drained.code == 0 and mentions(drained.stderr, "'a,b'", "no worker", "'gpu-1'")
    (listed,) = cli("job", "workers", "--queue", "a,b", "-o", "json").document
    assert (listed["machine"], listed["is_absent"], listed["drained"]["reason"]) == ("gpu-1", True, "")


@pytest.fixture
def training(recording_cluster):
    """gpu-1 runs a job of `train` and is idle in `team/eval`, which has never had a job. `other` has gpu-2."""
    for name, worker in (("train", "gpu-1:7"), ("other", "gpu-2:7")):
        jobs = recording_cluster.kv.jobs(name, worker=worker, ttl=300)
        jobs.submit("x", job_id="a")
        jobs.claim(0)
    recording_cluster.kv.put(
        "team/eval/v/w7",
        '{"name": "gpu-1:7", "resources": {}}',
        lease=recording_cluster.kv.lease_grant(300, lease_id=7).id,
    )
    return lambda: [
        name for name in ("jobs", "other", "team/eval", "train", "trian") if recording_cluster.kv.jobs(name).drained()
    ]


def test_without_a_queue_all_queues_of_the_machine_are_meant(cli, training):
    assert cli("job", "drain", "gpu-1", "--wait", "0").code == 4
    assert training() == ["team/eval", "train"]
    assert cli("job", "drain", "gpu-1", "--queue", "team/eval", "--wait", "0").code == 4
    assert cli("job", "reinstate", "gpu-1") == (0, b"OK\n", "")
    assert training() == []


@pytest.mark.parametrize(
    ("words", "fact"),
    [
        (("gpu-1", "--queue", "trian"), "--queue team/eval,train"),
        (("gpu-1.example",), "'gpu-1'"),
        (("x",), "gpu-1, gpu-2"),
        (("gpu-1", "--queue", "team/eval,trian", "--wait"), "train"),
        (("gpu-1", "--queue", "trian", "--wait", "--force"), "team/eval,train"),
    ],
)
def test_a_drain_that_would_miss_jobs_is_refused(cli, training, words, fact):
    refused = cli("job", "drain", *words)
    assert (refused.code, refused.stdout, training()) == (1, b"", [])
    assert mentions(refused.stderr, fact)


def test_a_drain_of_some_queues_names_the_others(cli, training):
    done = cli("job", "drain", "gpu-1", "--queue", "team/eval")
    assert (done.code, training()) == (0, ["team/eval"])
    assert mentions(done.stderr, "train")


def test_an_unknown_machine_is_drained_everywhere_by_force(cli, training):
    assert cli("job", "drain", "m9", "--force").code == 0
    assert training() == ["other", "team/eval", "train"]
    assert cli("job", "reinstate", "m9") == (0, b"OK\n", "")
    again = cli("job", "reinstate", "m9")
    assert (again.code, again.stdout, training()) == (0, b"OK\n", [])
    assert "nothing to reinstate" in again.stderr
