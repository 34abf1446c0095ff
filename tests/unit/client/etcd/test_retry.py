"""The error of a call on etcd whose deadline passes, with the time given."""

import pytest

from raftkv.client.etcd.endpoints import EndpointRotation
from raftkv.client.etcd.retry import DEADLINE_EXCEEDED, UNAVAILABLE, UNKNOWN, EtcdRetry, Send, Sleep, Uncertain
from raftkv.client.etcd.rpcs import RANGE, TXN, Rpc
from raftkv.errors import DeadlineExceeded, NoQuorum, OutcomeUnknown, Unreachable

A = "a:1"
DEADLINE = 105.0
# Either gRPC in the client or the member notices first that the time of the attempt is over.
TIME_IS_OVER = [(DEADLINE_EXCEEDED, "Deadline Exceeded"), (UNKNOWN, "context deadline exceeded")]


def read():
    yield Rpc(RANGE, None, safe=True)


def write():
    yield Rpc(TXN, None, safe=False)


def write_in_a_session():
    try:
        yield from write()
    except Uncertain:
        yield from read()


def after_no_leader(program, now, login=None):
    """A call whose only member has had no leader, and is asked again at `now`."""
    call = EtcdRetry(program(), EndpointRotation([A], login), 100.0, DEADLINE - 100.0, 1.0, lambda: 0.0)
    call.start(100.0)
    assert type(call.on_failure(100.0, UNAVAILABLE, "etcdserver: no leader")) is Sleep
    assert type(call.on_pause_over(now)) is Send
    return call


@pytest.mark.parametrize("status", TIME_IS_OVER)
@pytest.mark.parametrize("early_s", [0.0, 0.001])
@pytest.mark.parametrize(
    ("program", "login", "raised", "may_have_happened"),
    [
        (read, None, NoQuorum, False),
        (write, ("ann", "secret"), NoQuorum, False),  # only the login was sent
        (write_in_a_session, None, DeadlineExceeded, True),
    ],
)
def test_an_attempt_that_the_deadline_cuts_short_keeps_the_earlier_answer(
    program, login, raised, may_have_happened, early_s, status
):
    call = after_no_leader(program, DEADLINE - 0.02, login)
    with pytest.raises(raised, match=rf"{A} \(no quorum\)") as ended:
        call.on_failure(DEADLINE - early_s, *status)
    assert ended.value.may_have_happened is may_have_happened


def test_a_write_without_a_session_that_is_cut_short_may_have_happened():
    with pytest.raises(OutcomeUnknown):
        after_no_leader(write, DEADLINE - 0.02).on_failure(DEADLINE, *TIME_IS_OVER[0])


def test_an_attempt_that_had_its_time_replaces_the_earlier_answer():
    call = after_no_leader(read, 101.0)
    call.on_failure(102.0, *TIME_IS_OVER[0])
    with pytest.raises(DeadlineExceeded, match="no answer in time"):
        call.on_pause_over(DEADLINE)


def test_a_member_whose_only_attempt_is_cut_short_is_named():
    call = EtcdRetry(read(), EndpointRotation([A], None), 100.0, 0.5, 1.0, lambda: 0.0)
    call.start(100.0)
    with pytest.raises(Unreachable, match=rf"{A} \(no answer in time\)"):
        call.on_failure(100.5, *TIME_IS_OVER[0])
