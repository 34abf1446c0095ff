"""A range with `min_mod` has the same keys whether it is answered from the history or from the range."""

from random import Random

import pytest

from raftkv.server.store.mvcc import changed_ranges, ranges
from raftkv.server.store.mvcc.creation_ranges import open_range
from raftkv.server.store.mvcc.history import position_of, read_events, read_puts
from raftkv.server.store.mvcc.records import POSITION_BYTES, PUT_EVENT
from raftkv.wire.commands import COMPACT, KEYS_ONLY, SORT_DESCEND, SORT_VALUE, UNCOUNTED
from tests.unit.server.store.stores import TWINS, Driver, delete, keyspace_of, put, ranged


def finish(cursor, between=lambda: None):
    """The keys and `more` of its answer, and the number of its steps."""
    steps = 1
    while not cursor.step():
        steps += 1
        between()
    return cursor.answer()[2:4], steps


@pytest.mark.slow
@pytest.mark.parametrize("twin", TWINS)
def test_the_answer_is_that_of_the_plain_range(twin, tmp_path, monkeypatch):
    for name in ("HEAD_ITEMS_PER_STEP", "RECENT_ITEMS_PER_STEP", "PAST_ITEMS_PER_STEP"):
        monkeypatch.setattr(ranges, name, 6)
    for name, value in (("EVENTS_PER_STEP", 7), ("RECENT_ITEMS_PER_STEP", 3), ("CHANGED_KEYS_MAX", 20)):
        monkeypatch.setattr(changed_ranges, name, value)
    chance, driver = Random(1), Driver(keyspace_of(twin, tmp_path))

    def write():
        key = b"%c/%d" % (chance.choice(b"abbbc"), chance.randrange(90))
        driver.apply(delete(key) if chance.random() < 0.2 else put(key, b"%d" % chance.randrange(30)))

    for number in range(150):
        write()
        mvcc = driver.store._mvcc
        if number % 10 == 9:
            driver.apply([COMPACT, 0, mvcc.revision - 5])
            driver.commit()
        order, target = chance.choice([(0, 0), (SORT_DESCEND, SORT_VALUE)])
        command = ranged(
            b"b/",
            b"b0",
            flags=UNCOUNTED | chance.choice([0, KEYS_ONLY]),
            limit=chance.choice([0, 1, 4]),
            revision=max(mvcc.compact_revision, mvcc.revision - chance.randrange(4)),
            order=order,
            target=target,
            bounds=(max(1, chance.choice([mvcc.compact_revision, mvcc.revision - chance.randrange(60)])), 0, 0, 0),
        )
        expected, _ = finish(ranges.RangeCursor(mvcc, command, 10_000))
        assert finish(open_range(mvcc, command, 10_000), write)[0] == expected


def test_few_changes_of_a_long_range_take_one_step(tmp_path):
    driver = Driver(keyspace_of("memory", tmp_path))
    for first in range(0, 5_000, 500):
        driver.apply(*(put(b"b/%d" % number) for number in range(first, first + 500)))
    driver.apply(put(b"b/77"))
    mvcc = driver.store._mvcc
    command = ranged(b"b/", b"b0", flags=UNCOUNTED, bounds=(mvcc.revision, 0, 0, 0))
    (found, _), steps = finish(open_range(mvcc, command, 10_000))
    assert ([key for key, *_ in found], steps) == ([b"b/77"], 1)


def test_many_deletions_do_not_make_it_read_the_range(tmp_path, monkeypatch):
    monkeypatch.setattr(changed_ranges, "CHANGED_KEYS_MAX", 20)
    monkeypatch.setattr(changed_ranges, "EVENTS_PER_STEP", 50)
    monkeypatch.setattr(ranges, "HEAD_ITEMS_PER_STEP", 10)
    driver = Driver(keyspace_of("memory", tmp_path))
    driver.apply(*(put(b"b/%03d" % number) for number in range(1_000)))
    driver.apply(delete(b"b/9", b"b0"), put(b"b/777"))
    mvcc = driver.store._mvcc
    command = ranged(b"b/", b"b0", flags=UNCOUNTED, bounds=(mvcc.revision - 1, 0, 0, 0))
    (found, _), steps = finish(open_range(mvcc, command, 10_000))
    assert [key for key, *_ in found] == [b"b/777"] and steps < 10


@pytest.mark.parametrize("commits", [(), (0,), (0, 1, 2)])
def test_the_puts_of_the_history_are_found_in_few_steps_between_many_deletes(tmp_path, commits):
    driver = Driver(keyspace_of("memory", tmp_path))
    for number in range(3):
        driver.apply(*(put(b"b/%d" % key, b"x" * 100) for key in range(600)))
        driver.apply(delete(b"b/", b"b0"))
        if number in commits:
            driver.commit()
    mvcc = driver.store._mvcc

    def read(since, puts_max, bytes_max):
        position, calls = position_of(since), []
        while position is not None:
            puts, position = read_puts(mvcc, position, puts_max, bytes_max)
            calls.append(puts)
        return [event for puts in calls for event in puts], len(calls)

    for since in (1, 300, 602, 603, 1_300, mvcc.revision, mvcc.revision + 1):
        events, _ = read_events(mvcc, position_of(since), 10**6, 10**9)
        expected = [event for event in events if event[POSITION_BYTES] == PUT_EVENT]
        assert read(since, 7, 10**6)[0] == read(since, 200, 1)[0] == read(since, 10**6, 10**9)[0] == expected
    assert read(mvcc.revision, 100, 10**6) == ([], 1)
