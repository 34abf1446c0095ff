"""Why a held command has exited, and what becomes of its work, as one table."""

from signal import SIGTERM, SIGUSR1, SIGUSR2

import pytest

from raftkv_cli.supervision.exit_cause import Cause, Facts, Work, cause_of, outcome_of

NEXT, BY_ID, REQUEUES = Work(), Work(is_assigned=True), Work(requeue_code=75)
TERM, USR1, USR2 = 128 + SIGTERM, 128 + SIGUSR1, 128 + SIGUSR2

# The facts, the seconds for which the cause is undecided, the cause, and the outcome.
TABLE = {
    "a short job": (Facts(0, NEXT, 0.1), 0.001, Cause.OWN_EXIT, (0, 0)),
    "a short job fails": (Facts(1, NEXT, 0.1), 0.001, Cause.OWN_EXIT, (1, 0)),
    "a short job by id": (Facts(0, BY_ID, 0.1), 0.001, Cause.OWN_EXIT, (0, 0)),
    "a job of seconds": (Facts(0, NEXT, 2), 0.02, Cause.OWN_EXIT, (0, 0)),
    "a job of seconds by id": (Facts(0, BY_ID, 2), 1, Cause.OWN_EXIT, (0, 0)),
    "a job of a day": (Facts(0, NEXT, 86400), 1, Cause.OWN_EXIT, (0, 0)),
    "only the group is signalled": (Facts(0, NEXT, is_stop_likely=True), 2, Cause.OWN_EXIT, (0, 0)),
    "only the command gets SIGTERM": (Facts(TERM, NEXT), 2, Cause.OWN_EXIT, (TERM, 0)),
    "only the command gets SIGUSR1": (Facts(USR1, NEXT), 2, Cause.OWN_EXIT, (USR1, 0)),
    "out of memory": (Facts(137, NEXT), 0, Cause.OWN_EXIT, (137, 0)),
    "stopped, exits with 0": (Facts(0, BY_ID, 60, stop_signal=SIGTERM), 0, Cause.STOPPED, (0, SIGTERM)),
    "stopped, exits with 1": (Facts(1, BY_ID, 60, stop_signal=SIGTERM), 0, Cause.STOPPED, (1, SIGTERM)),
    "dies of SIGUSR1": (Facts(USR1, NEXT, warning_signal=SIGUSR1), 0, Cause.WARNED, (USR1, SIGUSR1)),
    "dies of SIGUSR2": (Facts(USR2, NEXT, warning_signal=SIGUSR2), 0, Cause.WARNED, (USR2, SIGUSR2)),
    "warned, has saved": (Facts(75, NEXT, warning_signal=SIGUSR1), 0, Cause.WARNED, (75, SIGUSR1)),
    "warned, asks for a rerun": (Facts(75, REQUEUES, warning_signal=SIGUSR1), 0, Cause.WARNED, (75, SIGUSR1)),
    "warned, goes on": (Facts(0, REQUEUES, warning_signal=SIGUSR1), 0, Cause.OWN_EXIT, (0, 0)),
    "warned, fails later": (Facts(1, REQUEUES, warning_signal=SIGUSR1), 0, Cause.OWN_EXIT, (1, 0)),
    "lost": (Facts(0, BY_ID, 60, is_lost=True), 0, Cause.LOST, (1, 0)),
    "lost and stopped": (Facts(0, NEXT, stop_signal=SIGTERM, is_lost=True), 0, Cause.LOST, (1, SIGTERM)),
    "overdue": (Facts(0, NEXT, is_overdue=True), 0, Cause.LOST, (1, SIGTERM)),
    "a lock of a day": (Facts(0, None, 86400), 0, Cause.OWN_EXIT, (0, 0)),
    "a lock's command is killed": (Facts(TERM), 0, Cause.OWN_EXIT, (TERM, 0)),
    "a lock's shell is killed": (Facts(TERM, has_leftovers=True), 2, Cause.OWN_EXIT, (TERM, 0)),
    "a lock's command dies of SIGUSR1": (Facts(USR1, warning_signal=SIGUSR1), 0, Cause.OWN_EXIT, (USR1, 0)),
    "within the notice": (Facts(0, is_limit_announced=True), 0, Cause.TIME_LIMIT, (0, 0)),
    "beyond the notice": (Facts(137, is_limit_announced=True, is_limit_exceeded=True), 0, Cause.TIME_LIMIT, (1, 0)),
}


@pytest.mark.parametrize(("facts", "seconds", "cause", "outcome"), TABLE.values(), ids=TABLE)
def test_the_cause_of_an_exit(facts, seconds, cause, outcome):
    if seconds:
        early = facts._replace(seconds_since_exit=0.99 * seconds)
        assert cause_of(early) is Cause.UNDECIDED
        assert cause_of(early._replace(stop_signal=SIGTERM)) is Cause.STOPPED
    assert cause_of(facts._replace(seconds_since_exit=1.01 * seconds)) is cause
    assert outcome_of(cause, facts, has_awaited_leftovers=False) == outcome


@pytest.mark.parametrize(
    ("code", "awaits", "outcome"), [(0, False, (0, 0)), (0, True, (143, SIGTERM)), (1, False, (1, SIGTERM))]
)
def test_a_signal_after_the_decision_counts_unless_the_work_had_succeeded(code, awaits, outcome):
    facts = Facts(code, NEXT, stop_signal=SIGTERM)
    assert outcome_of(Cause.OWN_EXIT, facts, has_awaited_leftovers=awaits) == outcome
