"""Scans pass the deleted keys at the beginning of a queue once, and find every key that is created among them."""

from random import Random

import pytest

from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.wire.commands import TAKE, UNCOUNTED
from tests.support.cases import first_quick
from tests.unit.server.store.stores import Driver, delete, put, ranged


class CountingKeyspace(MemoryKeyspace):
    items_read = 0

    def window(self, *arguments):
        window = super().window(*arguments)
        self.items_read += len(window.items)
        return window


def by_take(driver):
    return driver.apply([TAKE, 0, [], b"q/", 1, b""])[0][2][0][0]


def by_range(driver):
    (key,) = driver.keys(ranged(b"q/", b"q0", limit=1, flags=UNCOUNTED))
    driver.apply(delete(key))
    return key


@pytest.mark.parametrize("first", [by_take, by_range])
def test_emptying_a_queue_reads_each_key_a_few_times(first):
    keyspace, keys = CountingKeyspace(), [b"q/%04d" % number for number in range(500)]
    driver = Driver(keyspace)
    driver.apply(*map(put, keys))
    driver.commit()
    keyspace.items_read = 0
    assert [first(driver) for _ in keys] == keys
    assert keyspace.items_read < 10 * len(keys)


@pytest.mark.parametrize("seed", first_quick(range(10), 2))
def test_keys_that_are_created_in_gaps_are_found(seed):
    chance, driver, held = Random(seed), Driver(MemoryKeyspace()), set()
    names = [bytes([letter]) + tail for letter in b"abcdefgh" for tail in (b"", b"\0", b"x")]
    for step in range(400):
        key, start, limit = chance.choice(names), chance.choice(names), chance.randint(1, 3)
        if chance.random() < 0.3:
            driver.apply(put(key))
            held.add(key)
        else:
            driver.apply(delete(key))
            held.discard(key)
        if step % 100 == 99:
            driver.commit()
        assert driver.keys(ranged(start, limit=limit)) == sorted(key for key in held if key >= start)[:limit]
