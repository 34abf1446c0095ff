"""Which waiter of a semaphore may enter, from the keys that a range returns."""

import json

import pytest

from raftkv.client.results import KeyValue, RangeResult
from raftkv.errors import LockLost
from raftkv.locks.semaphore import blockers, semaphore_status


def status(*entries, limit=5):
    """From (key behind NAME/, create revision, weight, priority)."""
    kvs = [KeyValue(b"s/limit", 1, 1, 1, 7, b"%d" % limit), KeyValue(b"s/bell", 2, 2, 1, 7, b"")]
    for key, created, weight, priority in entries:
        value = json.dumps({"weight": weight, "priority": priority, "owner": ""}).encode()
        kvs.append(KeyValue(b"s/" + key.encode(), created, created, 1, 7, value))
    kvs.append(KeyValue(b"s/data", 3, 3, 1, 7, b""))
    return semaphore_status(b"s/", RangeResult(kvs, len(kvs), False, 20))


def test_only_the_head_of_the_queue_enters_and_only_when_it_fits():
    now = status(("h/7-1", 3, 3, 0), ("q/7-2", 4, 3, 0), ("q/7-3", 5, 1, 0))
    assert (now.capacity, now.used) == (5, 3)
    assert blockers(now, b"s/q/7-2") == (False, [b"s/h/7-1"])
    assert blockers(now, b"s/q/7-3") == (False, [b"s/q/7-2"]), "the small one would fit, but must not overtake"
    assert blockers(status(("q/7-2", 4, 3, 0), ("q/7-3", 5, 1, 0)), b"s/q/7-2") == (True, [])


def test_priority_comes_before_age():
    now = status(("q/7-1", 3, 1, 0), ("q/7-2", 4, 1, 9), ("q/7-3", 5, 1, 9))
    assert [waiting.key for waiting in now.waiting] == [b"s/q/7-2", b"s/q/7-3", b"s/q/7-1"]
    assert blockers(now, b"s/q/7-2") == (True, [])
    assert blockers(now, b"s/q/7-1") == (False, [b"s/q/7-3"])


def test_a_waiter_larger_than_a_reduced_capacity_does_not_enter():
    assert blockers(status(("q/7-1", 3, 3, 0), limit=2), b"s/q/7-1") == (False, [])


def test_a_waiter_whose_entry_was_deleted_has_lost_its_place():
    with pytest.raises(LockLost):
        blockers(status(), b"s/q/7-1")
