"""The error of a call that has lost its time in the client, and the outages that must still raise Unreachable."""

import pytest

from raftkv.client.recipes.base.outages import is_temporary
from raftkv.client.sansio.call_errors import connect_error
from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.sansio.requests import has_run_out
from raftkv.client.sansio.retry import LEADER_READ, LONG_READ, READ, WRITE, PinnedRetry, Send, Stop
from raftkv.errors import DeadlineExceeded, Overloaded, Unreachable
from raftkv.wire import causes
from tests.unit.client.sansio.views import DEADLINE, PEERS, A, B, C, greet, known_cluster, retry

STARTED_AT = 100.0
REFUSED = connect_error(ConnectionRefusedError(111, "Connection refused"))
TIMED_OUT = connect_error(TimeoutError())


def behind_a_full_buffer(call):
    call.start(STARTED_AT)
    call.on_buffer_full()
    return call.on_expired(DEADLINE).error


def late_from_the_window(call):
    call.start(DEADLINE - 0.1)
    return call.on_expired(DEADLINE).error


def late_from_the_pool(call):
    call.start(STARTED_AT)
    call.on_waited(DEADLINE - STARTED_AT - 0.001)
    return call.on_unreachable(DEADLINE, TIMED_OUT).error


def in_a_stalled_process(call):
    return call.start(DEADLINE + 0.1).error


WAITS = [late_from_the_window, late_from_the_pool, in_a_stalled_process]
DELAYS = pytest.mark.parametrize("delay", [behind_a_full_buffer, *WAITS])


def fail_until_stop(call, now, decision, error):
    while type(decision) is not Stop:
        if type(decision) is Send:
            now = min(DEADLINE, now + decision.connect_timeout_s) if error is TIMED_OUT else now
            decision = call.on_unreachable(now, error)
        else:
            now = decision.until
            decision = call.on_wait_over(now)
    return decision.error


@DELAYS
@pytest.mark.parametrize("kind", [READ, LONG_READ, LEADER_READ, WRITE])
def test_a_delayed_call_says_that_it_was_not_sent(delay, kind):
    error = delay(retry(known_cluster(), kind))
    assert type(error) is DeadlineExceeded
    assert causes.cause_of(error) == causes.NOT_SENT
    assert error.message.startswith("not sent within 5 s")
    assert ("nothing was changed" in error.message) == (kind == WRITE)
    assert not error.may_have_happened
    assert is_temporary(error)
    assert not has_run_out(error), "no member has checked the condition of a wait"


@DELAYS
@pytest.mark.parametrize("failure", [REFUSED, TIMED_OUT], ids=["refused", "timed out"])
def test_a_delayed_call_raises_unreachable_while_every_address_has_failed(delay, failure):
    view = known_cluster()
    for address in (A, B, C):
        view.on_unreachable(address, STARTED_AT - 60, causes.cause_of(failure))
    assert type(delay(retry(view, WRITE))) is Unreachable
    greet(view, B, 2, PEERS[1])
    assert type(delay(retry(view, WRITE))) is DeadlineExceeded


@pytest.mark.parametrize("failure", [REFUSED, TIMED_OUT], ids=["refused", "timed out"])
@pytest.mark.parametrize("begins_at", [STARTED_AT, STARTED_AT + 3], ids=["at once", "delayed"])
def test_a_cluster_that_goes_down_after_an_overloaded_answer_is_unreachable(begins_at, failure):
    view = known_cluster()
    earlier = retry(view, WRITE)
    earlier.start(STARTED_AT)
    earlier.on_refused(STARTED_AT, Overloaded())
    call = retry(view, WRITE)
    assert type(fail_until_stop(call, begins_at, call.start(begins_at), failure)) is Unreachable


@pytest.mark.parametrize("delay", WAITS)
def test_a_delay_does_not_hide_endpoints_that_have_never_answered(delay):
    assert type(delay(retry(ClusterView([A, B, C]), WRITE))) is Unreachable


def test_a_call_that_has_spent_its_time_on_connecting_raises_unreachable():
    call = retry(known_cluster(), READ)
    call.start(STARTED_AT + 0.1)
    assert type(call.on_expired(DEADLINE).error) is Unreachable


def test_a_timeout_of_zero_keeps_its_own_advice():
    error = retry(known_cluster(), READ, deadline=STARTED_AT).start(STARTED_AT + 0.001).error
    assert "a timeout of 0 leaves no time" in error.message
    assert type(error) is Unreachable


def test_a_delayed_write_that_was_sent_before_keeps_its_unknown_outcome():
    call = retry(known_cluster(), WRITE)
    call.start(STARTED_AT)
    call.on_lost(STARTED_AT + 1, Unreachable("connection closed by the member"))
    call.on_buffer_full()
    error = call.on_expired(DEADLINE).error
    assert error.may_have_happened
    assert causes.cause_of(error) != causes.NOT_SENT


def test_later_calls_do_not_avoid_a_leader_for_which_a_delayed_call_had_no_time():
    view = known_cluster()
    late_from_the_pool(retry(view, WRITE))
    assert view.leader_id == 1
    assert retry(view, WRITE).start(STARTED_AT).address == A


@pytest.mark.parametrize(("failed", "expected"), [(A, Unreachable), (B, DeadlineExceeded)])
def test_only_its_own_member_counts_for_a_pinned_call(failed, expected):
    view = known_cluster()
    view.on_unreachable(failed, STARTED_AT, causes.CONNECTION_REFUSED)
    assert type(behind_a_full_buffer(PinnedRetry(view, A, STARTED_AT, DEADLINE, 1.0))) is expected
