"""Jobs whose workers are lost, late or not there, while no other worker is free to notice: the leader does, whoever
leads.
"""

import pytest

import raftkv
from tests.contract.processes.untended_jobs import LATE_S, done, leave_work
from tests.contract.support import ANN, guarded, shared_guarded, wait_until

__all__ = ["guarded", "shared_guarded"]

pytestmark = pytest.mark.integration


def test_upkeep_needs_no_idle_worker(healthy):
    with raftkv.Client(healthy.endpoints, timeout=20) as kv:
        leave_work(kv, "untended").close()
        wait_until(lambda: done(kv, "untended"), "the leader to see to it", deadline_s=LATE_S)
        changes = [line["who"] for line in kv.jobs("untended").show("later").history]
        assert changes[1:] == ["-"]


def test_upkeep_needs_no_login(guarded):
    with raftkv.Client(guarded.endpoints, timeout=20, user=ANN[0], password=ANN[1]) as kv:
        leave_work(kv, "a/untended").close()
        wait_until(lambda: done(kv, "a/untended"), "the leader to see to it", deadline_s=LATE_S)


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_the_next_leader_goes_on(healthy, fault):
    with raftkv.Client(healthy.endpoints, timeout=20) as kv:
        leave_work(kv, fault).close()
        getattr(healthy.leader(), fault)()
        wait_until(lambda: done(kv, fault), "the next leader to see to it", deadline_s=LATE_S)
