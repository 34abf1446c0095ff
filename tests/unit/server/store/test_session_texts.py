"""Members of two versions may word an error differently. Both must keep the same answers for retries."""

import pytest

from raftkv.common.limits import MIB, Limits
from raftkv.errors import NotANumber
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from tests.unit.server.store.stores import SESSION, Driver, increment, put

LIMITS = Limits(map_bytes=64 * MIB, session_window=64, session_answer_bytes_max=1000)


@pytest.fixture(params=["x", "x" * 300], ids=["short", "long"])
def build(request, monkeypatch):
    """Opens the store with a version that words the error for a value that is not a number like this."""
    monkeypatch.setattr(NotANumber, "default_message", request.param)
    keyspace = MemoryKeyspace()
    return lambda: Driver(keyspace, LIMITS)


def dropped(store):
    """The writes whose answers are no longer kept."""
    retried = store.apply(*(increment(b"n", seq=sequence) for sequence in range(1, 9)), session=SESSION)
    return [sequence for sequence, answer in enumerate(retried, 1) if answer[1] == "answer_dropped"]


def test_the_wording_of_an_error_does_not_decide_which_answers_are_dropped(build):
    store = build()
    store.apply(put(b"n", b"text"))
    store.apply(*(increment(b"n", seq=sequence) for sequence in range(1, 9)), session=SESSION)
    assert dropped(store) == [1, 2, 3, 4, 5]
    store.commit()
    restarted = build()
    restarted.apply(increment(b"n", seq=9), session=SESSION)
    assert dropped(restarted) == [1, 2, 3, 4, 5, 6]
