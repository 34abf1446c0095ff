"""Counts of long ranges: right at the revision of the range, whatever is written between their steps."""

import random
from pathlib import Path
from typing import Any

import pytest

from raftkv.server.store.mvcc import key_counts, mvcc, ranges
from raftkv.wire.commands import COUNT_ONLY
from tests.support.seeds import seeds
from tests.unit.server.store.stores import TWINS, Driver, delete, keyspace_of, put, ranged, txn


def key(draw: random.Random) -> bytes:
    name = b"%03d" % draw.randrange(200)
    return name + b"x" * 490 if draw.random() < 0.05 else name  # some share a record of LMDB


@pytest.mark.slow
@pytest.mark.parametrize("twin", TWINS)
@pytest.mark.parametrize("seed", seeds(1, 3))
def test_a_count_is_right_whatever_is_written_meanwhile(
    twin: str, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    draw = random.Random(seed)
    monkeypatch.setattr(ranges, "KEYS_PER_STEP", 3)
    monkeypatch.setattr(ranges, "EVENTS_PER_STEP", 2)
    monkeypatch.setattr(ranges, "COUNTED_REVISIONS_MAX", draw.choice((30, 1_000)))
    monkeypatch.setattr(mvcc, "KEYS_PER_BLOCK", 4)
    monkeypatch.setattr(key_counts, "BOUNDS_MAX", draw.choice((10, 1_000)))
    driver = Driver(keyspace_of(twin, tmp_path))
    states: dict[int, set[bytes]] = {1: set()}  # the keys at each revision
    running: list[tuple[Any, set[bytes], int]] = []
    counted = 0
    for _ in range(1_500):
        keys = set(states[driver.store.revision])
        action = draw.random()
        if action < 0.45:
            name = key(draw)
            driver.apply(put(name))
            keys.add(name)
            if action < 0.05:
                driver.commit()
        elif action < 0.5:
            start = key(draw)
            driver.apply(delete(start, start[:2] + b"\xff"))
            keys = {name for name in keys if not start <= name < start[:2] + b"\xff"}
        elif action < 0.55:
            gone, new = b"%03d" % draw.randrange(100), b"%03d" % draw.randrange(100, 200)
            driver.apply(txn([], [delete(gone), put(new)], []))
            keys = (keys - {gone}) | {new}
        elif action < 0.65:
            revision = draw.choice((0, 0, max(1, driver.store.revision - draw.randrange(50))))
            start, end = sorted((b"%03d" % draw.randrange(200), draw.choice((b"0", b"1", b"2", b"0505"))))
            limit, flags = draw.choice(((0, COUNT_ONLY), (1, 0), (5, 0)))
            command = ranged(start, end, revision=revision, limit=limit, flags=flags)
            wanted = {name for name in states[revision or driver.store.revision] if start <= name < end}
            running.append((driver.store.range_cursor(command), wanted, limit))
        states[driver.store.revision] = keys
        for cursor in draw.sample(running, k=min(len(running), 2)):
            if cursor[0].step():
                running.remove(cursor)
                _, _, key_values, more, count = cursor[0].answer()
                assert count == len(cursor[1])
                assert [items[0] for items in key_values] == sorted(cursor[1])[: cursor[2]]
                assert more == (0 < cursor[2] < count)
                counted += count > 10
    assert counted > 20, "long ranges were counted"
    driver.store.close()


def test_a_repeated_count_reads_no_keys(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(ranges, "KEYS_PER_STEP", 10)
    driver = Driver(keyspace_of("lmdb", tmp_path))
    driver.apply(*(put(b"k/%04d" % number) for number in range(900)), put(b"z"))
    driver.commit()
    count = ranged(b"k/", b"k0", flags=COUNT_ONLY)
    assert driver.store.read(count)[4] == 900
    driver.apply(put(b"k/new"), put(b"k/0001", b"again"), delete(b"k/0002"), delete(b"k/01", b"k/02"))
    scanned = 0
    scan_keys = mvcc.Mvcc.scan_keys

    def scan(self: mvcc.Mvcc, start: bytes, end: bytes | None, items_max: int) -> tuple[int, bytes | None]:
        nonlocal scanned
        found = scan_keys(self, start, end, items_max)
        scanned += found[0]
        return found

    monkeypatch.setattr(mvcc.Mvcc, "scan_keys", scan)
    assert driver.store.read(count)[4] == 800
    assert scanned <= 10, "only the first step, which would have been enough for a short range"
    driver.store.close()
