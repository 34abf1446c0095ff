"""A range with hints has all matching keys, limits its work, and is refused if it is malformed."""

from random import Random

import pytest

from raftkv.errors import InvalidRequest
from raftkv.server.store.mvcc import hinted_ranges
from raftkv.wire.commands import COUNT_ONLY, KEYS_ONLY, READ_TXN, SORT_DESCEND, TXN, UNCOUNTED
from raftkv.wire.hints import may_match
from raftkv.wire.validate import validate
from tests.support.cases import first_quick
from tests.unit.server.store.stores import LIMITS, TWINS, Driver, delete, keyspace_of, put, ranged

PLAIN = ranged(b"b/", b"b0", flags=UNCOUNTED)


@pytest.fixture(params=first_quick(TWINS))
def driver(request, tmp_path):
    return Driver(keyspace_of(request.param, tmp_path))


@pytest.mark.slow
def test_the_pages_have_all_matching_keys_of_their_revision(driver, monkeypatch):
    monkeypatch.setattr(hinted_ranges, "SEARCHED_BYTES_MAX", 1_000)
    monkeypatch.setattr(hinted_ranges, "COMPARISONS_PER_STEP", 1_000)
    chance = Random(1)
    hints = [[b"red", b"tan"], [b"7"]]

    def write():
        key = b"%c/%d" % (chance.choice(b"abbbc"), chance.randrange(90))
        value = b"%s %d" % (chance.choice([b"red", b"tan", b"blue"]), chance.randrange(5, 9))
        driver.apply(delete(key) if chance.random() < 0.2 else put(key, value))

    for limit in (0, 1, 3) * 3:
        for _ in range(30):
            write()
        driver.commit()
        _, revision, stored, _, _ = driver.store.read(PLAIN)
        found, start, more = [], b"b/", True
        while more:
            cursor = driver.store.range_cursor(
                [*ranged(start, b"b0", flags=UNCOUNTED, limit=limit, revision=revision), hints]
            )
            while not cursor.step():
                write()
            _, _, kvs, more, _ = cursor.answer()
            assert not limit or len(kvs) <= limit
            found += kvs
            start = kvs[-1][0] + b"\0" if more else start
        assert all(kv in stored for kv in found)
        assert [kv for kv in found if may_match(kv[5], hints)] == [kv for kv in stored if may_match(kv[5], hints)]


def test_a_request_without_a_match_stops_and_names_its_last_key(driver, monkeypatch):
    monkeypatch.setattr(hinted_ranges, "SEARCHED_BYTES_MAX", 10_000)
    monkeypatch.setattr(hinted_ranges, "COMPARISONS_PER_STEP", 1_000)
    for number in range(30):
        driver.apply(put(b"b/%02d" % number, b"v" * 900))
    _, _, kvs, more, _ = driver.store.read([*PLAIN, [[b"x"]]])
    assert ([kv[0] for kv in kvs], more) == ([b"b/09"], True)


def test_long_hints_get_shorter_steps(driver):
    for number in range(100):
        driver.apply(put(b"b/%d" % number, b"a" * 1_000))

    def steps(hints):
        cursor = driver.store.range_cursor([*PLAIN, hints])
        return 1 + sum(1 for _ in iter(cursor.step, True))

    assert steps([[b"b"]]) == 1
    assert steps([[b"a" * 62 + b"ba"] * 4] * 4) > 5


@pytest.mark.parametrize(
    "command",
    [
        *([*PLAIN, hints] for hints in (None, b"x", [], [[]], [b"x"], [["x"]], [[b""]], [[b"x" * 65]])),
        [*PLAIN, [[b"x"]] * 5],
        [*PLAIN, [[b"x"] * 5]],
        [*PLAIN, [[b"x"]], 0],
        *([*ranged(flags=flags), [[b"x"]]] for flags in (0, UNCOUNTED | KEYS_ONLY, UNCOUNTED | COUNT_ONLY)),
        [*ranged(flags=UNCOUNTED, order=SORT_DESCEND), [[b"x"]]],
        *([kind, 0, [], [[*PLAIN, [[b"x"]]]], []] for kind in (TXN, READ_TXN)),
    ],
)
def test_malformed_hints_and_those_in_a_transaction_are_refused(command):
    with pytest.raises(InvalidRequest):
        validate(command, LIMITS)
