"""The decisions of a finished node, as tables."""

from math import inf

import pytest

from raftkv.rendezvous.torchrun.finishing import Facts, Finishing, Phase, Verdict

BEGUN = Finishing(finished_at=0, barrier_s=300, settle_s=17, join_s=600, leave_at=300, stay_until=inf)
LIMITED = BEGUN._replace(stay_until=400)
ALONE = BEGUN._replace(must_confirm=False)
PREEMPTED = BEGUN.on_preemption(100, stop_s=30)

QUIET, USED, OUTAGE = Facts(), Facts(is_listener_used=True), Facts(is_out_of_touch=True)
STOPPED, OVER = Facts(has_round_stopped=True), Facts(is_run_over=True)

# Each story has its first state, and then steps: the time, what the node learns, and the resulting phase.
STORIES = {
    "not needed": (BEGUN, (299, QUIET, "WAITING"), (300, QUIET, "CHECKING"), (300, Verdict.FREE, "RELEASED")),
    "needed": (BEGUN, (300, Verdict.NEEDED, "STAYING"), (599, QUIET, "STAYING"), (600, QUIET, "CHECKING")),
    "needed, limit": (LIMITED, (300, Verdict.NEEDED, "STAYING"), (400, QUIET, "CHECKING")),
    "not intact": (BEGUN, (300, Verdict.UNKNOWN, "UNSURE"), (304, QUIET, "UNSURE"), (305, QUIET, "CHECKING")),
    "never intact": (BEGUN, (900, Verdict.UNKNOWN, "UNSURE"), (900, QUIET, "UNCONFIRMED")),
    "round stops": (BEGUN, (10, STOPPED, "WAITING"), (13, STOPPED, "REJOINING")),
    "round stops, but all finish": (BEGUN, (10, STOPPED, "WAITING"), (13, OVER, "RUN_OVER")),
    "later round": (BEGUN, (400, USED._replace(has_later_round=True), "REJOINING")),
    "short outage": (BEGUN, (299, OUTAGE, "WAITING"), (315, QUIET, "UNSURE"), (316, QUIET, "CHECKING")),
    "long outage": (BEGUN, (899, OUTAGE, "UNSURE"), (900, OUTAGE, "UNCONFIRMED")),
    "refused": (BEGUN, (300, OUTAGE._replace(is_refused=True), "UNCONFIRMED")),
    "alone": (ALONE, (299, OUTAGE, "WAITING"), (300, OUTAGE, "RELEASED")),
    "another node leaves": (BEGUN.on_leaving_nodes(290), (589, QUIET, "WAITING"), (590, QUIET, "CHECKING")),
    "listener": (BEGUN, (300, USED, "SERVING"), (9000, USED, "SERVING"), (9001, QUIET, "CHECKING")),
    "listener, limit": (LIMITED, (399, USED, "SERVING"), (400, USED, "CHECKING")),
    "listener, outage": (BEGUN, (9000, USED._replace(is_out_of_touch=True), "SERVING"), (9001, OUTAGE, "UNSURE")),
    "preempted": (PREEMPTED, (101, QUIET, "WAITING"), (102, QUIET, "CHECKING"), (102, Verdict.FREE, "RELEASED")),
    "preempted, needed": (PREEMPTED, (102, Verdict.NEEDED, "PREEMPTED")),
    "preempted, not intact": (PREEMPTED, (102, Verdict.UNKNOWN, "PREEMPTED")),
    "preempted, outage": (PREEMPTED, (101, OUTAGE, "WAITING"), (102, QUIET, "PREEMPTED")),
    "preempted, alone": (ALONE.on_preemption(100, 30), (102, OUTAGE, "PREEMPTED")),
    "preempted at once": (BEGUN.on_preemption(16, 30), (16, QUIET, "PREEMPTED")),
    "preempted, listener": (PREEMPTED, (129, USED, "SERVING"), (130, USED, "PREEMPTED")),
    "preempted, run finishes": (PREEMPTED, (110, USED, "SERVING"), (111, QUIET, "WAITING"), (112, OVER, "RUN_OVER")),
    "preempted, later round": (PREEMPTED, (101, Facts(has_later_round=True), "PREEMPTED")),
    "preempted, another node leaves": (PREEMPTED.on_leaving_nodes(101), (102, QUIET, "CHECKING")),
}


@pytest.mark.parametrize("story", STORIES)
def test_the_phases_of_a_finished_node(story):
    state, *steps = STORIES[story]
    for now, event, phase in steps:
        state = state.on_verdict(now, event) if isinstance(event, Verdict) else state.step(now, event)
        assert state.phase == Phase[phase], now
