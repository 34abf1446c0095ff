"""A job's states: which follows which, what an attempt costs, and what a document is."""

import json
import pickle
from dataclasses import FrozenInstanceError

import pytest

from raftkv.client.results import KeyValue
from raftkv.errors import InvalidRequest, JobState
from raftkv.jobs.model.job import (
    CANCELLED,
    ENDED,
    FAILED,
    QUEUED,
    RUNNING,
    STATES,
    SUCCEEDED,
    TIMED_OUT,
    Job,
    id_of_queue_name,
    is_excluded,
    queue_name,
    unpack_job,
)
from raftkv.jobs.model.options import NewJob


def job(**changes: object) -> Job:
    fields: dict[str, object] = {"attempts": 2, **changes}
    return NewJob("text", **fields).made("a")


def test_the_way_of_a_job():
    queued = job().moved(QUEUED, "me")
    running = queued.begun(["w1"], "w1")
    assert (running.state, running.attempt, running.owners) == (RUNNING, 1, ["w1"])
    again = running.given_up("other", "its worker was lost")
    assert (again.state, again.attempt, again.owners, again.error) == (QUEUED, 1, [], "its worker was lost")
    last = again.begun(["w2"], "w2").given_up("other", "its worker was lost")
    assert (last.state, last.dead, last.attempt) == (FAILED, True, 2)
    assert last.error == "its worker was lost (attempt 2 of 2)"
    assert [line["state"] for line in last.history] == [QUEUED, RUNNING, QUEUED, RUNNING, FAILED]
    assert [line["attempt"] for line in last.history] == [0, 1, 1, 2, 2]


def test_giving_back_costs_no_attempt():
    running = job().moved(QUEUED, "me").begun(["w"], "w")
    back = running.given_back("w")
    assert (back.state, back.attempt, back.error) == (QUEUED, 0, "")


@pytest.mark.parametrize("state", sorted(ENDED))
@pytest.mark.parametrize("wanted", STATES)
def test_a_job_cannot_leave_a_final_state(state, wanted):
    ended = Job("a", "", state=state)
    with pytest.raises(JobState):
        ended.moved(wanted, "me")


@pytest.mark.parametrize(
    ("state", "wanted"), [("submitted", RUNNING), (QUEUED, SUCCEEDED), (QUEUED, TIMED_OUT), (RUNNING, RUNNING)]
)
def test_no_step_is_skipped(state, wanted):
    with pytest.raises(JobState):
        Job("a", "", state=state).moved(wanted, "me")
    assert Job("a", "", state=state).moved(CANCELLED, "me").has_ended


@pytest.mark.parametrize(
    "bad",
    [{"attempts": 0}, {"workers": 0}, {"run_limit": -1.0}, {"run_limit": float("nan")}, {"priority": 10**10}],
    ids=str,
)
def test_bad_jobs(bad):
    with pytest.raises(InvalidRequest):
        job(**bad)
    with pytest.raises(InvalidRequest):
        NewJob("").made("a/b")


def test_a_document_comes_back_as_it_was():
    one = job(labels={"team": "ä"}, run_limit=1.5).moved(QUEUED, "me", "why")
    back = unpack_job(KeyValue(b"k", 1, 7, 1, 0, one.pack()))
    assert back.revision == 7
    assert back.pack() == one.pack()
    assert back.is_same(one)
    assert not back.is_same(job(workers=2))


def test_the_order_of_the_queue():
    names = [queue_name(Job(name, "", priority=p, order=o)) for name, p, o in (("c", 0, 2), ("a", 0, 10), ("b", 7, 30))]
    assert [id_of_queue_name(name) for name in sorted(names)] == ["b", "c", "a"]


def test_filters():
    one = job(labels={"team": "x", "kind": "y"})
    assert not is_excluded(one, None, None)
    assert not is_excluded(one, "submitted", {"team": "x"})
    assert is_excluded(one, QUEUED, None)
    assert is_excluded(one, None, {"team": "z"})


def test_a_job_without_new_features_has_no_labels_that_old_clients_would_show():
    assert json.loads(job().pack())["labels"] == {}


def test_a_changed_or_decoded_job_is_a_frozen_job_like_any_other():
    begun = Job("a", "x", state="queued").begun(["w"], "w").at_revision(7)
    decoded = unpack_job(KeyValue(b"j/a", 1, 7, 1, 0, begun.pack()))
    for job in (begun, decoded):
        assert type(job) is Job
        assert job == begun == pickle.loads(pickle.dumps(job))
        with pytest.raises(FrozenInstanceError):
            job.state = "failed"
