"""Ranges by creation with a limit: the kept order gives the same answers as reading and sorting everything."""

import random
from typing import Any

import pytest

from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.mvcc import creation_order, creation_ranges
from raftkv.server.store.mvcc.ranges import RangeCursor
from raftkv.server.store.store import Store
from raftkv.wire.commands import KEYS_ONLY, SORT_ASCEND, SORT_CREATE, SORT_DESCEND, UNCOUNTED, Answer
from tests.support.seeds import seeds
from tests.unit.server.store.stores import LIMITS, Driver, delete, put, ranged, txn

PREFIXES = ((b"a/", b"a0"), (b"b/", b"b0"), (b"b/1", b"b/2"), (b"a", b"\0"), (b"\0", b"\0"))


def plainly(store: Store, command: list[Any], bytes_max: int) -> Answer:
    cursor = RangeCursor(store._mvcc, command, bytes_max)
    while not cursor.step():
        pass
    return cursor.answer()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*seeds(2, 4)])
def test_the_answer_is_that_of_reading_and_sorting_everything(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    draw = random.Random(seed)
    monkeypatch.setattr(creation_ranges, "SHORT_KEYS", 3)
    monkeypatch.setattr(creation_order, "RANGES_MAX", draw.choice((1, 2, 100)))
    monkeypatch.setattr(creation_order, "KEYS_MAX", draw.choice((20, 10_000)))
    driver = Driver(MemoryKeyspace())
    driver.store = Store.open(MemoryKeyspace(), LIMITS, keys_per_step=5)
    running: list[tuple[Any, list[Any], int]] = []
    answered = 0
    for _ in range(1_500):
        name = draw.choice((b"a/", b"b/")) + b"%02d" % draw.randrange(60)
        action = draw.random()
        if action < 0.5:
            driver.apply(put(name, b"v" * draw.randrange(50)))
        elif action < 0.6:
            driver.apply(txn([], [put(b"b/%02d" % number) for number in draw.sample(range(60), 3)], []))
        elif action < 0.8:
            driver.apply(delete(name))
        elif action < 0.81:
            driver.apply(delete(name, name[:3] + b"\xff"))
        elif action < 0.85:
            driver.apply(put(name))
            driver.commit()
        else:
            newest = draw.choice((0, 0, draw.randrange(1, driver.store.revision + 2)))
            oldest = draw.choice((0, 0, 0, draw.randrange(1, driver.store.revision + 2)))
            command = ranged(
                *draw.choice(PREFIXES),
                flags=draw.choice((0, KEYS_ONLY | UNCOUNTED)),
                limit=draw.choice((1, 2, 10)),
                order=draw.choice((SORT_ASCEND, SORT_DESCEND)),
                target=SORT_CREATE,
                bounds=(0, 0, oldest, newest),
            )
            bytes_max = draw.choice((200, 100_000))
            running.append((creation_ranges.open_range(driver.store._mvcc, command, bytes_max), command, bytes_max))
            # Members answer a range in the log without other changes in between, whatever they have kept.
            (found,) = driver.apply(txn([], [command], []))
            assert found[3][0][1:] == plainly(driver.store, command, LIMITS.range_reply_bytes_max)[1:]
        for cursor in draw.sample(running, k=min(len(running), 2)):
            if cursor[0].step():
                running.remove(cursor)
                answer = cursor[0].answer()
                if answer[1] == driver.store.revision:
                    assert answer == plainly(driver.store, *cursor[1:])
                    answered += 1
    assert answered > 100


def test_a_waiter_of_a_long_queue_reads_only_the_key_before_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    driver = Driver(MemoryKeyspace())
    driver.apply(*(put(b"q/%04d" % (number * 7 % 1000)) for number in range(1000)))
    before = ranged(b"q/", b"q0", limit=1, order=SORT_DESCEND, target=SORT_CREATE, bounds=(0, 0, 0, 501))
    driver.store.read(before)
    monkeypatch.setattr(type(driver.store._mvcc), "scan", None)
    assert [items[:2] for items in driver.store.read(before)[2]] == [[b"q/%04d" % (499 * 7 % 1000), 501]]
    driver.apply(delete(b"q/%04d" % (499 * 7 % 1000)), put(b"q/new"))
    assert [items[1] for items in driver.store.read(before)[2]] == [500]


@pytest.mark.plain_build
def test_the_longest_range_is_not_read_again_because_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(creation_order, "KEYS_MAX", 150)
    driver = Driver(MemoryKeyspace())
    firsts = []
    for name, count in ((b"jobs", 200), (b"a", 80), (b"b", 80), (b"c", 80)):
        driver.apply(*(put(b"%s/%03d" % (name, number)) for number in range(count)))
        firsts.append(ranged(name + b"/", name + b"0", limit=1, order=SORT_ASCEND, target=SORT_CREATE))
        driver.store.read(firsts[-1])
    monkeypatch.setattr(type(driver.store._mvcc), "scan", None)
    assert driver.store.read(firsts[0])[2][0][0] == b"jobs/000"
    with pytest.raises(TypeError):  # the oldest of the others was forgotten
        driver.store.read(firsts[1])
