"""Calls to one particular member: no other member is asked, and it may be silent during a long operation."""

import pytest

from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.sansio.retry import (
    LONG_READ,
    SILENT_ATTEMPTS_MAX,
    STALE_READ,
    Decision,
    ExtendAttempt,
    PinnedRetry,
    Send,
    Stop,
)
from raftkv.errors import Unreachable

A, B, C = "a:1", "b:1", "c:1"
DEADLINE = 160.0


def direct(kind: int = STALE_READ) -> PinnedRetry:
    return PinnedRetry(ClusterView([A, B, C]), B, 100.0, DEADLINE, 1.0, kind)


def address_of(decision: Decision) -> str:
    assert type(decision) is Send, decision
    return decision.address


def test_a_pinned_call_asks_one_member_only():
    call = direct()
    assert address_of(call.start(100.0)) == B
    assert address_of(call.on_lost(100.1, Unreachable("lost"))) == B, "an old connection may have been dead"
    decision = call.on_unreachable(100.2, Unreachable("connection refused"))
    assert type(decision) is Stop
    assert decision.error.message == "connection refused"


def test_a_pinned_call_may_use_its_attempt_to_connect():
    """Other calls keep half of it for another member.

    Here, a member with a slow greeting would be reported as unreachable.
    """
    send = direct().start(100.0)
    assert type(send) is Send
    assert 100.0 + send.connect_timeout_s == send.attempt_deadline == 101.0


def test_a_long_pinned_call_tolerates_several_silent_attempts():
    """Longer than a machine stands still now and then, and much shorter than the time that such a call has."""
    call = direct(LONG_READ)
    call.start(100.0)
    now = 101.0
    for _ in range(3):
        for _ in range(SILENT_ATTEMPTS_MAX - 1):
            assert call.on_silence(now, is_alive=False) == ExtendAttempt(now + 1.0)
            now += 1.0
        assert call.on_silence(now, is_alive=True) == ExtendAttempt(now + 1.0)
        now += 1.0
    for _ in range(SILENT_ATTEMPTS_MAX - 1):
        assert type(call.on_silence(now, is_alive=False)) is ExtendAttempt
    gone = call.on_silence(now, is_alive=False)
    assert type(gone) is Stop
    assert gone.error.code == "unreachable"


@pytest.mark.parametrize("is_alive", [True, False])
def test_other_pinned_calls_tolerate_one_silent_attempt(is_alive):
    call = direct()
    call.start(100.0)
    assert (type(call.on_silence(101.0, is_alive=is_alive)) is ExtendAttempt) == is_alive
