"""What a member does about a damaged store, decided on a data directory alone."""

import mmap
import random
from functools import partial

import pytest

from raftkv.errors import Corruption, Diverged
from raftkv.server.storage import self_repair
from raftkv.server.storage.data_directory import DataDirectory
from raftkv.server.storage.self_repair import DIVERGENCES_PER_DAY_MAX, can_redo, on_whole, repair, take_store_damage
from raftkv.server.store.keyspace.keyspace import HEAD, META, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.store.keyspace.lmdb_pages import META_BYTES, read_meta
from raftkv.server.store.keyspace.page_sums import SUMS_SUFFIX, damage
from raftkv.server.store.meta import STATE_KEY, StoredState, load_state
from raftkv.server.wal.disk import RealDisk
from raftkv.server.wal.wal import Wal
from tests.unit.server.wal.logs import IDENTITY, LIMITS, entries, save


@pytest.fixture
def directory(tmp_path):
    """With an intact store, and a log that begins with entry 1."""
    with DataDirectory(tmp_path) as made:
        wal = Wal.create(RealDisk(), str(made.wal_path), IDENTITY, LIMITS)
        save(wal, entries(1, 3))
        wal.close()
        LmdbKeyspace.open(str(made.store_file), LIMITS).close()
        yield made
    take_store_damage()


def compact(directory):
    wal, _ = Wal.open(RealDisk(), str(directory.wal_path), LIMITS)
    wal.compact(2, 1)
    wal.close()


def damage_store(directory):
    with directory.store_file.open("r+b") as file:
        file.write(b"\xa5" * 64)
    return damage(str(directory.store_file), "page 0 does not have its checksum", 0)


def files_of(directory):
    return {file: file.read_bytes() for file in (*directory.store_path.iterdir(), *directory.wal_path.iterdir())}


def test_a_store_that_only_others_can_replace_stays_however_often_the_member_starts(directory):
    compact(directory)
    error = damage_store(directory)
    before = files_of(directory)
    for _ in range(2 * self_repair.ATTEMPTS_MAX):
        assert repair(error, directory, allowed=True)
        assert "page 0" in take_store_damage() and not take_store_damage()
    self_repair.free_space(directory.path)
    assert files_of(directory) == before
    assert len((directory.path / "damaged" / "found").read_text().splitlines()) == 1


def test_a_store_that_the_log_can_rebuild_is_put_aside(directory):
    error = damage_store(directory)
    damaged = directory.store_file.read_bytes()
    assert repair(error, directory, allowed=True)
    assert not take_store_damage() and not directory.store_file.exists()
    assert (directory.path / "damaged" / "store.lmdb").read_bytes() == damaged


def test_a_store_that_a_second_check_finds_intact_is_used_again_once(directory):
    compact(directory)
    error = damage(str(directory.store_file), "page 2 does not have its checksum", 8192)
    assert repair(error, directory, allowed=True) and not take_store_damage()
    on_whole(directory.path)
    assert repair(error, directory, allowed=True) and take_store_damage()


def test_a_disk_that_damages_each_new_store_stops_the_member(directory):
    for _ in range(self_repair.ATTEMPTS_MAX):
        assert repair(damage_store(directory), directory, allowed=True)
        LmdbKeyspace.open(str(directory.store_file), LIMITS).close()
    assert not repair(damage_store(directory), directory, allowed=True)


def test_a_member_that_diverges_again_and_again_stops(directory):
    """Each time it has got a whole store in between."""
    for _ in range(DIVERGENCES_PER_DAY_MAX):
        assert repair(Diverged("x"), directory, allowed=True)
        on_whole(directory.path)
    assert not repair(Diverged("x"), directory, allowed=True)
    found = directory.path / "damaged" / "found"
    found.write_text("2020-01-01T00:00:00Z it has diverged\n" * 5)
    assert repair(Diverged("x"), directory, allowed=True), "a long time ago"


def commit_without_checksums(directory, before, after, torn_bytes=0):
    """Commits at two applied indexes. The process ends before it has saved the checksums of the second one."""
    sums = directory.store_file.with_name(directory.store_file.name + SUMS_SUFFIX)
    keyspace = LmdbKeyspace.open(str(directory.store_file), LIMITS)
    for index, value in ((before, b"older value"), (after, b"newer value")):
        saved_bytes = sums.stat().st_size
        state = TableChange(META, [(STATE_KEY, StoredState(applied_index=index).pack())])
        keyspace.commit([TableChange(HEAD, [(b"key", value)]), state])
    keyspace.close()
    sums.write_bytes(sums.read_bytes()[: saved_bytes + torn_bytes])


def state_after_start(directory):
    files = Wal.read(RealDisk(), str(directory.wal_path))
    keyspace = LmdbKeyspace(str(directory.store_file), LIMITS.map_bytes, can_redo=partial(can_redo, files))
    state = load_state(keyspace).applied_index, keyspace.get(HEAD, b"key")
    keyspace.commit([TableChange(HEAD, [(b"other", b"")])])
    keyspace.close()
    return state


def test_a_commit_without_checksums_is_left_to_the_log_because_it_may_be_damaged(directory):
    compact(directory)
    commit_without_checksums(directory, 2, 3)
    directory.store_file.write_bytes(directory.store_file.read_bytes().replace(b"newer value", b"newer valud"))
    assert [state_after_start(directory) for _ in range(2)] == 2 * [(2, b"older value")]


@pytest.mark.parametrize(
    ("before", "after", "torn_bytes"),
    [(1, 3, 0), (2, 4, 0), (2, 2, 0), (2, 3, 20)],
    ids=["the log begins later", "the log ends earlier", "it has no entries", "its checksums are damaged"],
)
def test_a_commit_without_checksums_stays_if_the_log_may_not_repeat_it(directory, before, after, torn_bytes):
    compact(directory)
    commit_without_checksums(directory, before, after, torn_bytes)
    assert state_after_start(directory) == (after, b"newer value")


FREE_FLAGS_AT, MAIN_DEPTH_AT, MAIN_ROOT_AT = 44, 94, 128  # in a meta page


@pytest.mark.parametrize(
    "changes_of",
    [
        lambda meta, pages: [(MAIN_DEPTH_AT, number) for number in range(pages)],
        lambda meta, pages: [(MAIN_ROOT_AT, number) for number in range(pages)],
        lambda meta, pages: [(FREE_FLAGS_AT, meta[FREE_FLAGS_AT] ^ 1 << bit) for bit in range(8)],
        lambda meta, pages: [(offset, byte ^ 1 << offset % 8) for offset, byte in enumerate(meta)],
    ],
    ids=["any depth", "every page as the root", "any flag", "a bit of every byte"],
)
@pytest.mark.parametrize(("applied", "value"), [(3, b"older value"), (2, b"newer value")], ids=["undone", "kept"])
def test_damage_in_the_meta_page_of_a_commit_without_checksums_is_harmless_or_reported(
    directory, changes_of, applied, value
):
    """After any other error the member would end instead of repairing itself."""
    keyspace, draw = LmdbKeyspace.open(str(directory.store_file), LIMITS), random.Random(1)
    for _ in range(4):
        items = [(b"%02d" % number, draw.randbytes(100 if number % 20 else 6000)) for number in range(40)]
        keyspace.commit([TableChange(HEAD, items), TableChange(META, [(STATE_KEY, StoredState().pack())])])
    keyspace.close()
    commit_without_checksums(directory, 2, applied)
    files = files_of(directory)
    data = files[directory.store_file]
    newest = max((0, mmap.PAGESIZE), key=lambda start: read_meta(data[start:]).transaction)
    for offset, byte in changes_of(data[newest : newest + META_BYTES], len(data) // mmap.PAGESIZE):
        files[directory.store_file] = data[: newest + offset] + bytes([byte]) + data[newest + offset + 1 :]
        for file in directory.store_path.iterdir():
            file.write_bytes(files[file])
        try:
            outcome = state_after_start(directory)
        except Corruption as error:
            outcome = error.details["file"]
        assert outcome in ((2, value), str(directory.store_file)), (offset, byte)


def test_a_commit_without_checksums_that_frees_many_pages_is_not_taken_for_damage(directory):
    """The list of those pages does not fit into one."""
    keyspace = LmdbKeyspace.open(str(directory.store_file), LIMITS)
    for value in (bytes(5 << 20), b""):
        keyspace.commit([TableChange(HEAD, [(b"large", value)])])
    keyspace.close()
    commit_without_checksums(directory, 2, 2)
    assert state_after_start(directory) == (2, b"newer value")
