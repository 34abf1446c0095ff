"""The older names of arguments, methods and options of jobs and pools do the same as the new ones."""

import json
import pickle
from dataclasses import asdict, replace

import pytest

import raftkv
from raftkv import NewJob
from raftkv.errors import InvalidRequest, JobState
from raftkv.testing import raftkv_cluster  # noqa: F401
from raftkv_cli.main import main

NAMES = pytest.mark.parametrize(("new", "old"), [("delay", "after"), ("retry_delay", "pause")])


@pytest.fixture
def kv(raftkv_cluster):  # noqa: F811
    with raftkv.Client() as client:
        yield client


@NAMES
def test_a_new_job_takes_and_has_both_names(new, old):
    job = NewJob("x", **{new: 5})
    assert job == NewJob("x", **{old: 5}) == NewJob("x", **{new: 5, old: 5}) == NewJob(**asdict(job))
    assert getattr(job, new) == getattr(job, old) == asdict(job)[old] == 5
    assert getattr(replace(job, priority=1), new) == 5
    for name in (new, old):
        for seconds in (0, 7):
            assert replace(job, **{name: seconds}) == NewJob("x", **{new: seconds})


@NAMES
def test_different_values_are_refused(kv, new, old):
    for make in (NewJob, kv.jobs("j").submit, lambda _, **both: replace(NewJob("x", **{old: 5}), **both)):
        with pytest.raises(InvalidRequest, match=f"{old} is the older name of {new}"):
            make("x", **{new: 1, old: 2})


@pytest.mark.parametrize("name", ["delay", "after", "retry_delay", "pause"])
def test_an_error_names_the_argument_that_was_given(kv, name):
    with pytest.raises(InvalidRequest, match=f"^{name} must be"):
        kv.jobs("j").submit("x", **{name: -1})


def test_a_pickle_has_the_fields_of_version_0_3_3():
    job = NewJob("x", delay=5, retry_delay=7)
    assert vars(job) == asdict(job)
    assert not {"delay", "retry_delay"} & vars(job).keys()
    copy = pickle.loads(pickle.dumps(job))
    assert (copy, copy.delay, copy.retry_delay) == (job, 5, 7)


def test_submit(kv):
    jobs = kv.jobs("j")
    old, new = jobs.submit("x", after=600, pause=7), jobs.submit("x", delay=600, retry_delay=7)
    assert old.state == new.state == "submitted"
    assert new.starts == pytest.approx(old.starts, abs=60)
    assert old.retry_delay == new.retry_delay == new.pause == asdict(new)["pause"] == 7


@pytest.mark.parametrize("name", ["unblock", "release"])
def test_unblock(kv, name):
    jobs = kv.jobs("j")
    jobs.submit_all([NewJob("x", job_id="a", hold=True), NewJob("x", job_id="b", delay=600)])
    assert getattr(jobs, name)("a").state == "queued"
    with pytest.raises(JobState):
        getattr(jobs, name)("a")
    assert jobs.change_all(name, state="submitted") == ["b"]
    assert jobs.show("b").state == "queued"


@pytest.mark.parametrize("name", ["notice", "grace"])
def test_the_notice_of_a_pool(kv, name):
    pool = kv.pool("p")

    def both():
        return pool.info().settings["notice"], pool.info().settings["grace"]

    pool.create({"gpu": 1}, **{name: 60})
    assert both() == (60, 60)
    pool.set(**{name: 0})
    assert both() == (0, 0)
    pool.set(**{each: pool.info().settings[each] for each in ("notice", "grace")} | {name: 5})
    assert both() == (5, 5), "a program can edit the settings that it has read"
    for call in (pool.set, kv.pool("other").create):
        with pytest.raises(InvalidRequest, match="grace is the older name of notice"):
            call(capacity={"gpu": 1}, notice=1, grace=2)


@pytest.mark.parametrize("names", [("--delay", "--retry-delay", "unblock"), ("--after", "--pause", "release")])
def test_the_command_line(kv, capfd, names):
    delay, retry_delay, unblock = names
    for job_id in "ab":
        assert main(["job", "submit", "x", "--id", job_id, delay, "10m", retry_delay, "7", "-o", "json"]) == 0
        job = json.loads(capfd.readouterr().out)
        assert (job["state"], job["pause"]) == ("submitted", 7)
    assert main(["job", unblock, "a"]) == 0
    assert [main(["job", unblock, "--state", "submitted"]) for _ in range(2)] == [0, 3]
    assert [job.state for job in kv.jobs("jobs").list()] == ["queued", "queued"]


@pytest.mark.parametrize(("new", "old"), [("--delay", "--after"), ("--retry-delay", "--pause")])
def test_the_command_line_refuses_both_names(kv, capfd, new, old):
    assert main(["job", "submit", "x", new, "1", old, "2"]) == 2
    assert f"{new} and {old} exclude each other" in capfd.readouterr().err
