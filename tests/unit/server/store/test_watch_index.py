"""The index of watched ranges, compared with a check of every range."""

from random import Random

import pytest

from raftkv.server.store.watch import watch_index
from raftkv.server.store.watch.watch_index import WatchIndex
from raftkv.wire.commands import prefix_range_end
from tests.support.line_count import lines_of


def test_every_range_that_has_the_key_is_found_once_and_no_other() -> None:
    random = Random(1)
    letters = [b"\0", b"a", b"b", b"\xff"]

    def name() -> bytes:
        return b"".join(random.choices(letters, k=random.randint(1, 3)))

    for _ in range(300):
        index, ranges = WatchIndex(), {}
        for _ in range(random.randint(0, 12)):
            start = name()
            prefix_end = prefix_range_end(start)
            end = random.choice([start + b"\0", None, name(), None if prefix_end == b"\0" else prefix_end])
            if end is None or start < end:
                ranges[start, end] = index.get_or_create(start, end)
                assert index.get_or_create(start, end) is ranges[start, end]
        for gone in random.sample(list(ranges), len(ranges) // 3):
            index.remove(ranges.pop(gone))
        for _ in range(20):
            key = name()
            expected = {
                id(watched) for (start, end), watched in ranges.items() if start <= key and (end is None or key < end)
            }
            found = [id(watched) for watched in index.match(key)]
            assert len(found) == len(set(found))
            assert set(found) == expected


@pytest.mark.slow
def test_ranges_that_come_and_go_cost_no_more_among_thousands() -> None:
    """An event after each change must not look at all of them, as sorting would."""
    random, index = Random(1), WatchIndex()

    def add() -> None:
        start = random.randrange(10**9)
        ranges.append(index.get_or_create(b"%012d" % start, b"%012d" % (start + random.randrange(2, 10**5))))

    def change() -> None:
        index.remove(ranges.pop(random.randrange(len(ranges))))
        add()
        index.match(b"%012d" % random.randrange(10**9))

    lines, ranges = [], []
    for count in (100, 10_000):
        while len(ranges) < count:
            add()
        lines.append(lines_of(lambda: [change() for _ in range(200)]))
        for _ in range(100):
            key = b"%012d" % random.randrange(10**9)
            expected = {id(watched) for watched in ranges if watched.start <= key < watched.end}
            assert {id(watched) for watched in index.match(key)} == expected
    assert lines[1] < 5 * lines[0]


def test_prefixes_of_too_many_lengths_are_found_all_the_same() -> None:
    index = WatchIndex()
    for length in range(1, 3 * watch_index.PREFIX_LENGTHS_MAX):
        index.get_or_create(b"k" * length, prefix_range_end(b"k" * length))
    assert len(index.match(b"k" * 100)) == 100
    assert index.match(b"x") == []
