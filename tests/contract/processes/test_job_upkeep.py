"""Jobs whose workers are lost, late or not there, while no other worker is free to notice: the leader does, whoever
leads.
"""

import pytest

import raftkv
from tests.contract.support import ANN, guarded, shared_guarded, wait_until

__all__ = ["guarded", "shared_guarded"]

pytestmark = pytest.mark.integration

LATE_S = 60.0  # on a busy machine; without the leader nothing would ever happen


def leave_work(kv, name):
    """Jobs that nobody looks after: two are claimed by workers that are busy with something else."""
    busy, lost = kv.jobs(name, worker="busy"), kv.jobs(name, worker="lost")
    busy.submit("x", job_id="limited", run_limit=2, attempts=1)
    busy.submit("x", job_id="lost")
    busy.submit("x", job_id="hourly", every=2)
    busy.submit("x", job_id="later", after=2)
    assert (busy.claim(5).id, lost.claim(5).id) == ("limited", "lost")
    return lost


def done(kv, name):
    states = {job.id: job.state for job in kv.jobs(name).list()}
    wanted = {"limited": "timed_out", "lost": "queued", "later": "queued", "hourly.1": "queued"}
    return wanted.items() <= states.items()


def test_it_needs_no_idle_worker(healthy):
    with raftkv.Client(healthy.endpoints, timeout=20) as kv:
        leave_work(kv, "untended").close()
        wait_until(lambda: done(kv, "untended"), "the leader to see to it", deadline_s=LATE_S)
        changes = [line["who"] for line in kv.jobs("untended").show("later").history]
        assert changes[1:] == ["-"]


def test_it_needs_no_login(guarded):
    with raftkv.Client(guarded.endpoints, timeout=20, user=ANN[0], password=ANN[1]) as kv:
        leave_work(kv, "a/untended").close()
        wait_until(lambda: done(kv, "a/untended"), "the leader to see to it", deadline_s=LATE_S)


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_the_next_leader_goes_on(healthy, fault):
    with raftkv.Client(healthy.endpoints, timeout=20) as kv:
        leave_work(kv, fault).close()
        getattr(healthy.leader(), fault)()
        wait_until(lambda: done(kv, fault), "the next leader to see to it", deadline_s=LATE_S)
