"""The keys of a lease stay in order, so that no step of the store goes through all of them."""

import gc
import random
from bisect import bisect_left
from itertools import pairwise

import pytest

from raftkv.server.store import sorted_keys
from raftkv.server.store.auth.access import _keys_in_doubt
from raftkv.server.store.auth.permissions import Coverage
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.mvcc.records import key_of
from raftkv.server.store.sorted_keys import SortedKeys
from raftkv.server.store.store import Store
from raftkv.wire.commands import LEASE_GRANT, LEASE_REVOKE, PUT
from raftkv.wire.pools import KEY_PREFIX
from tests.unit.server.store.stores import LIMITS, Driver


def test_sorted_keys_are_a_set_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_keys, "BLOCK_KEYS_MAX", 4)
    draw, keys, model = random.Random(1), SortedKeys(), set[bytes]()
    for number in range(3_000):
        key, probe = b"%d" % draw.randrange(60), b"%d" % draw.randrange(100)
        is_added = draw.random() < (0.8 if number // 500 % 2 else 0.02)  # it fills up, and runs empty
        for each in (keys, model):
            (each.add if is_added else each.discard)(key)
        ordered = sorted(model)
        position = bisect_left(ordered, probe)
        assert (list(keys), len(keys), probe in keys) == (ordered, len(model), probe in model)
        assert list(keys.starting_at(probe)) == ordered[position:]
        assert keys.last_before(probe) == (ordered[position - 1] if position else None)


def test_the_garbage_collector_visits_no_key() -> None:
    keys = SortedKeys()
    for number in range(5_000):
        keys.add(b"%d" % number)
        assert number % 500 or not any(map(gc.is_tracked, keys._blocks))
    assert len(keys.take_blocks()) > 4


def test_the_keys_to_check_are_those_outside_the_rights_and_those_of_pools() -> None:
    draw = random.Random(1)
    names = [b"a", b"a\0", b"a/1", b"b", b"raftkv", KEY_PREFIX, KEY_PREFIX + b"g/1", KEY_PREFIX + b"r/1", b"s", b"z"]
    for _ in range(1_000):
        coverage = Coverage((draw.choice(names), draw.choice([b"", b"\0", *names])) for _ in range(draw.randrange(4)))
        keys = SortedKeys()
        for key in draw.sample(names, draw.randrange(len(names))):
            keys.add(key)
        expected = [key for key in keys if key.startswith(KEY_PREFIX) or not coverage.covers_key(key)]
        assert list(_keys_in_doubt(keys, coverage)) == expected


def test_each_step_of_a_revocation_deletes_and_reports_the_next_few_keys() -> None:
    driver = Driver(MemoryKeyspace())
    store = driver.store = Store.open(MemoryKeyspace(), LIMITS, keys_per_step=10)
    keys = [b"%03d" % number for number in range(95)]
    driver.apply([LEASE_GRANT, 0, 7, 5_000], *([PUT, 0, key, b"", 7, 0] for key in reversed(keys)))
    revision, lost = store.revision, [0]
    store.on_step = lambda entry, seconds: lost.append(len(store.leases.lost_keys))
    assert driver.apply([LEASE_REVOKE, 0, 7])[0][1:] == [revision + 1, 95]
    assert sorted(set(lost)) == [*range(0, 95, 10), 95]
    assert [key for key, _ in store.leases.lost_keys] == keys
    assert list(map(key_of, store._mvcc.active.log[-95:])) == keys


def test_large_values_shorten_the_steps_of_a_revocation() -> None:
    driver = Driver(MemoryKeyspace())
    store, lost = driver.store, [0]
    driver.apply([LEASE_GRANT, 0, 7, 5_000])
    for number in range(20):
        driver.apply([PUT, 0, b"%02d" % number, bytes(1024 * 1024), 7, 0])
    store.on_step = lambda entry, seconds: lost.append(len(store.leases.lost_keys))
    assert driver.apply([LEASE_REVOKE, 0, 7])[0][2] == lost[-1] == 20
    assert max(after - before for before, after in pairwise(lost)) <= 4


def test_a_scan_from_before_a_revocation_reads_few_large_values_at_a_time() -> None:
    """The members' comparison of their stores makes such scans, and so does a range with a revision."""
    driver, keys = Driver(MemoryKeyspace()), [b"%02d" % number for number in range(20)]
    driver.apply([LEASE_GRANT, 0, 7, 5_000])
    for key in keys:
        driver.apply([PUT, 0, key, bytes(600 * 1024), 7, 0])
    revision, found, start = driver.store.revision, [], b"\0"
    driver.apply([LEASE_REVOKE, 0, 7])
    while start is not None:
        records, start = driver.store._mvcc.scan(start, None, revision, 100)
        assert len(records) <= 2
        found += map(key_of, records)
    assert found == keys
