"""The history of one key: every version and deletion that is not compacted, wherever it is stored."""

from pathlib import Path

import pytest

from raftkv.server.store.mvcc.records import value_of
from raftkv.wire.commands import COMPACT
from tests.unit.server.store.compacting import remove_all
from tests.unit.server.store.stores import TWINS, Driver, delete, keyspace_of, put

LONG = b"long" * 200
"""Shares a record with other keys."""


def events(driver: Driver, key: bytes, count: int = 1_000) -> list[tuple[int, bytes | None]]:
    found = driver.store.events_of(key, count)
    return [(revision, None if record is None else value_of(record)) for revision, record in found]


@pytest.fixture(params=TWINS)
def driver(request: pytest.FixtureRequest, tmp_path: Path) -> Driver:
    return Driver(keyspace_of(request.param, tmp_path))


@pytest.mark.parametrize("key", [b"k", b"k\0", LONG], ids=["short", "with a zero", "long"])
def test_versions_and_deletions_newest_first(driver: Driver, key: bytes) -> None:
    expected: list[tuple[int, bytes | None]] = []
    for number in range(250):  # several records of the index
        if number % 7 == 3:
            driver.apply(delete(key))
            expected.insert(0, (number + 2, None))
        else:
            driver.apply(put(key, b"%d" % number))
            expected.insert(0, (number + 2, b"%d" % number))
        if number in (100, 200):
            driver.commit()
    assert events(driver, key) == expected
    assert events(driver, key, 3) == expected[:3]
    driver.commit()
    assert events(driver, key) == expected
    assert events(driver, key + b"x") == events(driver, b"j") == []


def test_compacted_versions_are_left_out(driver: Driver) -> None:
    for number in range(6):
        driver.apply(put(b"k", b"%d" % number), put(b"gone"), delete(b"gone"))  # `k` at revisions 2, 5, ... 17
    driver.commit()
    driver.apply([COMPACT, 0, 12])
    for _ in range(2):
        assert events(driver, b"k") == [(17, b"5"), (14, b"4"), (11, b"3")], "the last one was current at revision 12"
        assert events(driver, b"gone")[:2] == [(19, None), (18, b"v")]
        remove_all(driver)
