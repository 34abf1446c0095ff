"""HashKV: equal for equal data, however far compaction has come, and different for different data."""

import struct
from pathlib import Path

import pytest

from raftkv.errors import Compacted, FutureRevision, Overloaded
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.mvcc.hashing import ContentHash
from raftkv.wire.commands import COMPACT, LEASE_GRANT, LEASE_REVOKE
from tests.unit.server.store.stores import TWINS, Driver, delete, keyspace_of, put


def fill(driver: Driver, *, last: bytes = b"v") -> None:
    driver.apply([LEASE_GRANT, 0, 9, 60_000])
    for number in range(600):
        driver.apply(put(b"k%03d" % (number % 200), b"value %d" % number))
    driver.apply(delete(b"k050", b"k060"))
    driver.apply(put(b"k055", last, lease=9))


def hash_of(driver: Driver, revision: int = 0) -> tuple[int, int, int]:
    hashing = driver.store.content_hash(revision)
    while not hashing.step():
        pass
    return hashing.checksum, hashing.compact_revision, hashing.revision


def compact_whole(driver: Driver) -> None:
    while driver.store.compaction.has_work:
        driver.store.compaction.step()
        if driver.store.compaction.wants_commit:
            driver.commit()


@pytest.mark.parametrize("twin", TWINS)
def test_members_with_equal_data_have_equal_hashes_whatever_their_files_contain(twin: str, tmp_path: Path) -> None:
    one, other = Driver(keyspace_of(twin, tmp_path)), Driver(MemoryKeyspace())
    for driver in (one, other):
        fill(driver)
    one.commit()
    assert hash_of(one) == hash_of(other)
    assert hash_of(one)[1:] == (-1, 603)
    for driver in (one, other):
        driver.apply([COMPACT, 0, 500])
    one.commit()
    assert hash_of(one) == hash_of(other), "only one has removed compacted versions"
    compact_whole(one)
    assert hash_of(one) == hash_of(other)
    assert hash_of(one)[1] == 500
    assert hash_of(one, 550) == hash_of(other, 550)
    assert hash_of(one, 550)[0] != hash_of(one)[0]


def test_other_data_has_another_hash() -> None:
    one, other, third = (Driver(MemoryKeyspace()) for _ in range(3))
    fill(one)
    fill(other, last=b"w")
    fill(third)
    third.apply([COMPACT, 0, 400])
    assert hash_of(one)[0] != hash_of(other)[0]
    assert hash_of(one, 602) == hash_of(other, 602), "they differ in the last write only"
    assert hash_of(one)[0] != hash_of(third)[0], "what was compacted is not part of it"


def test_a_revision_that_cannot_be_read_has_no_hash() -> None:
    driver = Driver(MemoryKeyspace())
    fill(driver)
    driver.apply([COMPACT, 0, 300])
    assert hash_of(driver, 300)[2] == 300
    with pytest.raises(Compacted):
        driver.store.content_hash(299)
    with pytest.raises(FutureRevision):
        driver.store.content_hash(604)


def test_the_hash_is_computed_in_steps_and_restarts_after_a_compaction() -> None:
    driver, same = Driver(MemoryKeyspace()), Driver(MemoryKeyspace())
    fill(driver)
    fill(same)
    hashing = driver.store.content_hash(0)
    assert not hashing.step(), "600 events are more than one step"
    driver.apply([COMPACT, 0, 300], put(b"later"))
    same.apply([COMPACT, 0, 300])
    while not hashing.step():
        pass
    assert (hashing.checksum, hashing.compact_revision, hashing.revision) == hash_of(same)
    late: ContentHash = driver.store.content_hash(400)
    late.step()
    driver.apply([COMPACT, 0, 500])
    with pytest.raises(Compacted):
        late.step()


def pieces(driver: Driver, revision: int) -> list[tuple[int, bytes]]:
    found = [driver.store.hash_piece(revision, b"")]
    while found[-1][1]:
        found.append(driver.store.hash_piece(revision, found[-1][1]))
    return found


@pytest.mark.slow
def test_pieces_are_those_of_version_0_3_whatever_was_deleted_since() -> None:
    """A member with other pieces than a quorum of older ones would give up its store."""
    events = [b"e" + struct.pack(">QI", *position) for position in ((0, 0), (513, 1), (1002, 1), (1003, 100))]
    checksums = (0x936BE013, 0xFA559AB9, 0x328BE53E, 0x7A8AE21D, 0xA42298D7, 0xA46065A5, 0x51306238, 0)
    expected = list(zip(checksums, (b"kk0499\0", b"kk0500\0", b"kk0922\0", *events, b""), strict=True))
    driver = Driver(MemoryKeyspace())
    driver.apply(*(put(b"k%04d" % number, b"v" * (number % 90)) for number in range(1000)))
    driver.apply(put(b"k0500", b"x" * 70_000), delete(b"k0100", b"k0200"))
    revision = driver.store.revision
    assert pieces(driver, revision) == expected
    for command in (delete(b"k0000"), put(b"k0150"), delete(b"k0140", b"k0923"), put(b"k0600"), delete(b"k", b"l")):
        driver.apply(command)
        assert pieces(driver, revision) == expected
        driver.commit()
        assert pieces(driver, revision) == expected


def test_a_piece_is_refused_if_too_much_was_deleted_since(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.server.store.mvcc.hashing.LATER_EVENTS_MAX", 100)
    driver = Driver(MemoryKeyspace())
    fill(driver)
    revision = driver.store.revision
    driver.apply(delete(b"k", b"l"))
    driver.commit()
    with pytest.raises(Overloaded):
        driver.store.hash_piece(revision, b"")


@pytest.mark.slow
@pytest.mark.parametrize(("count", "value_bytes"), [(40, 600_000), (5_000, 0)], ids=["large", "many"])
@pytest.mark.parametrize("hidden", ["deleted", "deleted before another write", "created later"])
def test_a_piece_reads_few_keys_that_it_does_not_hash(
    monkeypatch: pytest.MonkeyPatch, hidden: str, count: int, value_bytes: int
) -> None:
    """The keyspace keeps the keys of a revoked lease until the next commit, and a piece is hashed without a pause."""
    monkeypatch.setattr("raftkv.server.store.mvcc.hashing.PIECE_SCANS_MAX", 10)
    keyspace, read = MemoryKeyspace(), []
    driver, window = Driver(keyspace), keyspace.window
    driver.apply([LEASE_GRANT, 0, 9, 60_000], put(b"z"))
    revision = driver.store.revision
    expected = driver.store.hash_piece(revision, b"")
    driver.apply(*(put(b"k%04d" % number, bytes(value_bytes), lease=9) for number in range(count)))
    driver.commit()
    if hidden != "created later":
        revision = driver.apply([LEASE_REVOKE, 0, 9])[0][1]
    if hidden == "deleted before another write":
        driver.apply(put(b"a"), delete(b"a"))

    def counting_window(*arguments):
        found = window(*arguments)
        read.extend(found.items)
        return found

    monkeypatch.setattr(keyspace, "window", counting_window)
    with pytest.raises(Overloaded):
        driver.store.hash_piece(revision, b"")
    assert 0 < len(read) <= count // 5
    if hidden == "created later":
        assert driver.store.hash_piece(driver.store.revision, b"") != expected
    else:
        driver.commit()
        assert driver.store.hash_piece(driver.store.revision, b"") == expected


def test_large_values_do_not_keep_a_piece_from_being_hashed() -> None:
    """Each scan over the short-lived keys reads the first large value again, but does not skip it."""
    driver = Driver(MemoryKeyspace())
    driver.apply(*(put(b"large%d" % number, bytes(1024 * 1024)) for number in range(5)))
    driver.commit()
    driver.apply(*(put(b"k%04d" % number) for number in range(1_000)), delete(b"k", b"l"))
    found = pieces(driver, driver.store.revision)
    driver.commit()
    assert found == pieces(driver, driver.store.revision)
