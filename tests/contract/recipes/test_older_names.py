"""The older names of arguments, methods and options of jobs and pools do the same as the new ones."""

import json
import pickle
from dataclasses import asdict, dataclass, replace

import pytest

import raftkv
from raftkv import NewJob
from raftkv.errors import InvalidRequest, JobState
from raftkv.testing import raftkv_cluster  # noqa: F401
from tests.contract.messages import mentions
from tests.contract.support import main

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
def test_the_new_name_counts_if_both_are_given(new, old):
    assert getattr(NewJob("x", **{new: 1, old: 2}), old) == 1


def test_a_subclass_with_fields_of_its_own_still_works():
    @dataclass(frozen=True)
    class Ours(NewJob):
        team: str = ""

        def __post_init__(self):
            super().__post_init__()

    job = Ours({"model": 7}, after=5, team="speech")
    assert (job.payload, job.delay, job.team) == ('{"model": 7}', 5, "speech")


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
    pool.create({"gpu": 1}, **{name: 60})
    settings = pool.info().settings
    assert settings["grace"] == 60
    pool.set(**{"grace": settings["grace"]} | {name: 5})
    assert pool.info().settings["grace"] == 5, "a program can edit the settings that it has read"
    pool.set(**{name: 0})
    assert pool.info().settings["grace"] == 0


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
    assert mentions(capfd.readouterr().err, new, old, "exclude")
