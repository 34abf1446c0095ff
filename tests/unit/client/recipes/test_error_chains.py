"""Programs walk from an error to its cause, for example to log the first one: the walk ends, and soon."""

import pytest

import raftkv
from raftkv.client.recipes.base.holding import fail_acquisition
from raftkv.errors import ClientClosed, DeadlineExceeded, OutcomeUnknown, Unreachable

CALLS = {
    "lock": lambda kv: kv.lock("x").acquire(),
    "semaphore": lambda kv: kv.semaphore("x", 1).acquire(),
    "election": lambda kv: kv.election("x").campaign(),
    "barrier": lambda kv: kv.double_barrier("x", 1).enter(),
    "group": lambda kv: kv.group("x").join(),
    "pool": lambda kv: kv.pool("x").acquire({"gpu": 1}),
    "queue": lambda kv: kv.queue("x").claim(1),
    "jobs": lambda kv: kv.jobs("x").claim(1),
    "rendezvous": lambda kv: kv.rendezvous("x", 0).add("n", 1),
}


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_without_a_member(closed_address, call):
    with raftkv.Client(closed_address, timeout=0.2) as kv, pytest.raises(raftkv.RaftKVError) as caught:
        call(kv)
    error, chain = caught.value, []
    while error is not None:
        assert error not in chain, "its own cause"
        chain.append(error)
        error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
    assert len(chain) <= 2


@pytest.mark.parametrize(
    "error", [DeadlineExceeded(may_have_happened=True), OutcomeUnknown(), ClientClosed(may_have_happened=True)]
)
def test_an_outage_does_not_look_like_another_owner(error):
    with pytest.raises((Unreachable, ClientClosed)) as caught:
        fail_acquisition(error, "lock 'x'")
    assert not caught.value.may_have_happened, "the entry that may exist is deleted with its lease"
