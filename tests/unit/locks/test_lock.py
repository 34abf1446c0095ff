"""The queue of a lock, from the keys that a range returns: the holders, the waiters,
and the entry that each waits for.
"""

import pytest

from raftkv.client.results import KeyValue
from raftkv.errors import NotAcquired
from raftkv.locks.lock import AsyncLock, queue_entries, queue_order


def entry(key, created):
    return KeyValue(key, created, created, 1, 7, b"")


WRITERS = [entry(b"l/c", 9), entry(b"l/a", 3), entry(b"l/b", 5)]  # not in key order, nor in queue order
READERS = [entry(b"l/a-r", 3), entry(b"l/b-r", 5), entry(b"l/c", 7), entry(b"l/d-r", 9)]


def test_other_data_under_the_name_is_not_in_the_queue():
    ours = entry(b"l/7", 3)
    others = [entry(b"l/7-00ff-r", 4), entry(b"l/8", 4), entry(b"l/model", 1), ours._replace(lease=0)]
    assert queue_entries([ours, *others], b"l/") == [ours, others[0]]


def test_the_oldest_writer_or_all_first_readers_hold_the_lock():
    assert [holder.holds for holder in queue_order(WRITERS)] == [True, False, False]
    assert [holder.token for holder in queue_order(WRITERS)] == [3, 5, 9]
    assert [holder.holds for holder in queue_order(READERS)] == [True, True, False, False]
    assert queue_order([]) == []


async def test_the_error_says_who_holds_it(kv):
    await AsyncLock(kv, "merge", owner="nightly").acquire()
    with pytest.raises(NotAcquired, match="not free within 0 s: nightly holds it"):
        await AsyncLock(kv, "merge").acquire(0)
