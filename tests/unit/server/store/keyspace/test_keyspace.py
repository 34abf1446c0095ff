"""Both keyspaces are an ordered map with atomic commits."""

import errno
import os
import resource
import threading
import time
from contextlib import closing
from mmap import PAGESIZE
from pathlib import Path
from typing import Any
from unittest.mock import ANY, Mock

import lmdb
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftkv.common.limits import MIB, Limits
from raftkv.errors import Corruption, DiskFailure, NoSpace
from raftkv.server.store.keyspace.keyspace import HEAD, LOG, META, PAST, Keyspace, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace, check_whole, disk_error, open_keyspace
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.snapshot import replace
from raftkv.server.support import system_calls
from tests.support.systems import needs_linux
from tests.unit.server.store.stores import LIMITS, TWINS, keyspace_of

LONG = b"p" * 478
KEYS = [b"a", b"b", b"\xff", *(LONG + tail for tail in (b"1", b"12", b"123", b"12" + b"\0", b"12" + b"x" * 33, b"13"))]
KEYS += [b"\0" * 480, b"\0" * 600, LONG + b"12" + b"y" * 1600]
BIG = 2**40

keys = st.integers(0, len(KEYS) - 1).map(lambda position: KEYS[position])
groups = st.lists(
    st.tuples(st.dictionaries(keys, st.binary(max_size=5), max_size=4), st.lists(keys, max_size=3)), max_size=3
)


def changes(group: list[tuple[dict[bytes, bytes], list[bytes]]]) -> list[TableChange]:
    made = []
    for puts, deletes in group:
        made.append(TableChange(HEAD, deletes=[key for key in deletes if key not in puts]))
        made.append(TableChange(HEAD, sorted(puts.items())))
    return made


def everything(keyspace: Keyspace, table: int = HEAD) -> list[tuple[bytes, bytes]]:
    return keyspace.window(table, b"\0", None, 1000, BIG).items


@pytest.fixture(params=TWINS)
def keyspace(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    opened = keyspace_of(request.param, tmp_path)
    yield opened
    opened.close()


@settings(max_examples=60, suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture])
@given(story=st.lists(groups, max_size=5), start=keys, end=keys | st.none(), items_max=st.integers(1, 5))
def test_both_keyspaces_behave_like_one_map(
    story: list[Any], start: bytes, end: bytes | None, items_max: int, tmp_path_factory: pytest.TempPathFactory
) -> None:
    twins = [keyspace_of("lmdb", tmp_path_factory.mktemp("twin")), MemoryKeyspace()]
    model: dict[bytes, bytes] = {}
    for group in story:
        for twin in twins:
            twin.commit(changes(group))
            assert everything(twin) == sorted(model.items()), "not visible before renew"
            twin.renew()
        for puts, deletes in group:
            for key in deletes:
                model.pop(key, None)
            model.update(puts)
    inside = [item for item in sorted(model.items()) if item[0] >= start and (end is None or item[0] < end)]
    resume = inside[items_max][0] if len(inside) > items_max else None
    for twin in twins:
        assert everything(twin) == sorted(model.items())
        assert [twin.get(HEAD, key) for key in KEYS] == [model.get(key) for key in KEYS]
        window = twin.window(HEAD, start, end, items_max, BIG)
        assert (window.items, window.resume) == (inside[:items_max], resume)
        assert twin.keys(HEAD, start, end, items_max) == ([key for key, _ in inside[:items_max]], resume)
        assert twin.is_empty(HEAD, start, end) == (not inside)
        twin.close()


def test_a_window_ends_at_its_bytes_but_holds_an_item(keyspace: Keyspace) -> None:
    keyspace.commit([TableChange(HEAD, [(b"a", b"x" * 100), (b"b", b"y" * 100), (b"c", b"z")])])
    keyspace.renew()
    window = keyspace.window(HEAD, b"a", None, 10, 1)
    assert (window.items, window.resume) == ([(b"a", b"x" * 100)], b"b")
    window = keyspace.window(HEAD, b"a", None, 10, 101)
    assert (len(window.items), window.resume) == (2, b"c")


def test_floor_finds_the_greatest_key_that_is_not_above(keyspace: Keyspace) -> None:
    assert keyspace.floor(PAST, b"a") is None
    keyspace.commit([TableChange(PAST, [(b"b", b"1"), (b"d", b"2")])])
    keyspace.renew()
    found = [keyspace.floor(PAST, key) for key in (b"a", b"b", b"c", b"d", b"e")]
    assert found == [None, (b"b", b"1"), (b"b", b"1"), (b"d", b"2"), (b"d", b"2")]


def test_tables_are_apart_and_appended_ones_grow_at_their_end(keyspace: Keyspace) -> None:
    keyspace.commit([TableChange(LOG, [(b"1", b"x"), (b"2", b"y")], append=True), TableChange(META, [(b"1", b"z")])])
    keyspace.commit([TableChange(LOG, [(b"3", b"z")], append=True)])
    keyspace.renew()
    assert [key for key, _ in everything(keyspace, LOG)] == [b"1", b"2", b"3"]
    assert keyspace.get(META, b"1") == b"z"
    assert keyspace.get(HEAD, b"1") is None


def test_sizes_grow_with_the_data(keyspace: Keyspace) -> None:
    before = keyspace.used_bytes()
    keyspace.commit([TableChange(HEAD, [(b"a", b"x" * 100_000)])])
    keyspace.renew()
    assert before + 100_000 < keyspace.used_bytes() <= keyspace.allocated_bytes()


def test_a_memory_keyspace_is_its_dump() -> None:
    keyspace = MemoryKeyspace()
    keyspace.commit([TableChange(HEAD, [(LONG + b"123", b"x"), (b"a", b"y")])])
    dumped = keyspace.dump()
    keyspace.renew()
    assert keyspace.dump() == dumped, "what is committed is in it, visible or not"
    assert everything(MemoryKeyspace(dumped)) == everything(keyspace)
    for bad in (b"", b"\x93\1\2\3", dumped[:-1]):
        with pytest.raises(Corruption):
            MemoryKeyspace(bad)


def test_committed_data_survives_and_a_second_opening_is_refused(tmp_path: Path) -> None:
    path = str(tmp_path / "store.mdb")
    keyspace = LmdbKeyspace.open(path, LIMITS)
    keyspace.commit([TableChange(HEAD, [(b"a", b"1"), (LONG + b"123", b"2")])])
    assert open_keyspace(path) is keyspace
    with pytest.raises(DiskFailure, match="already open"):
        LmdbKeyspace.open(path, LIMITS)
    keyspace.close()
    assert open_keyspace(path) is None
    again = LmdbKeyspace.open(path, LIMITS)
    assert everything(again) == [(b"a", b"1"), (LONG + b"123", b"2")]
    again.close()


def test_a_full_map_refuses_the_whole_commit(tmp_path: Path) -> None:
    keyspace = LmdbKeyspace.open(str(tmp_path / "store.mdb"), Limits(map_bytes=1 * MIB))
    keyspace.commit([TableChange(HEAD, [(b"a", b"1")])])
    with pytest.raises(NoSpace):
        keyspace.commit(TableChange(HEAD, [(b"%d" % number, b"x" * 10_000)]) for number in range(1000))
    keyspace.renew()
    assert everything(keyspace) == [(b"a", b"1")]
    keyspace.commit([TableChange(HEAD, [(b"b", b"2")])])
    keyspace.renew()
    assert everything(keyspace) == [(b"a", b"1"), (b"b", b"2")]
    keyspace.close()


def test_a_file_at_the_size_limit_of_the_process_can_be_used_again_above_it(tmp_path: Path) -> None:
    keyspace = LmdbKeyspace.open(str(tmp_path / "store.mdb"), LIMITS)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    changes = [TableChange(HEAD, [(b"%d" % number, b"x" * 10_000) for number in range(1000)])]
    resource.setrlimit(resource.RLIMIT_FSIZE, (4 * MIB, hard))
    try:
        with pytest.raises(NoSpace, match="ulimit -f"):
            keyspace.commit(changes)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    keyspace.commit(changes)
    keyspace.renew()
    assert keyspace.get(HEAD, b"999") == b"x" * 10_000
    keyspace.close()


def test_a_commit_that_fails_in_the_middle_changes_nothing(tmp_path: Path) -> None:
    keyspace = LmdbKeyspace.open(str(tmp_path / "store.mdb"), LIMITS)

    def broken() -> Any:
        yield TableChange(HEAD, [(b"a", b"1")])
        raise KeyError

    with pytest.raises(KeyError):
        keyspace.commit(broken())
    keyspace.renew()
    assert everything(keyspace) == []
    keyspace.close()


def test_a_damaged_file_is_refused_with_advice(tmp_path: Path) -> None:
    path = tmp_path / "store.mdb"
    path.write_bytes(b"no database at all" * 1000)
    with pytest.raises(Corruption, match="raftkv member remove") as caught:
        LmdbKeyspace.open(str(path), LIMITS)
    assert caught.value.details == {
        "file": str(path),
        "found": f"{path} is damaged (it has no meta page)",
        "repair": ANY,
    }


@pytest.mark.parametrize("kept_share", [0.01, 0.5, 0.99])
def test_a_truncated_file_is_refused_with_advice(tmp_path: Path, kept_share: float) -> None:
    """Reading a missing page would end the process with SIGBUS, without a message."""
    path = tmp_path / "store.mdb"
    keyspace = LmdbKeyspace.open(str(path), LIMITS)
    keyspace.commit([TableChange(HEAD, [(b"%d" % number, bytes(100_000)) for number in range(30)])])
    keyspace.close()
    size_bytes = int(path.stat().st_size * kept_share)
    os.truncate(path, size_bytes)
    for _ in range(2):
        with pytest.raises(Corruption, match=r"is damaged.*raftkv member remove"):
            LmdbKeyspace.open(str(path), LIMITS)
        assert path.stat().st_size == size_bytes


def test_free_pages_at_the_end_may_be_unwritten(tmp_path: Path) -> None:
    """A commit that adds and deletes much leaves the file far shorter than LMDB's number of pages."""
    path = tmp_path / "store.mdb"
    keyspace = LmdbKeyspace.open(str(path), LIMITS)
    keyspace.commit([TableChange(HEAD, [(b"kept", b"1")])])
    items = [(b"%06d" % number, bytes(50_000)) for number in range(200)]
    names = [name for name, _ in items]
    small = [(name, bytes(1_000)) for name in names]
    for values in (small, small, items):  # only with older free pages are new ones left out
        keyspace.commit([TableChange(HEAD, values), TableChange(HEAD, deletes=names)])
        keyspace.renew()
    pages, size_bytes = keyspace._env.info()["last_pgno"] + 1, path.stat().st_size
    keyspace.close()
    assert size_bytes < pages * PAGESIZE / 2
    for _ in range(2):
        keyspace = LmdbKeyspace.open(str(path), LIMITS)
        assert everything(keyspace) == [(b"kept", b"1")]
        keyspace.commit([TableChange(HEAD, items)])
        keyspace.commit([TableChange(HEAD, deletes=names)])
        keyspace.close()


def test_a_damaged_page_is_found_without_ending_this_process(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("lmdb.py").write_text("raise SystemExit")  # the reading process must not import it
    path = tmp_path / "store.mdb"
    keyspace = LmdbKeyspace.open(str(path), LIMITS)
    check_whole(str(path), LIMITS.map_bytes)
    keyspace.commit([TableChange(HEAD, [(b"%03d" % number, bytes(1_000)) for number in range(100)])])
    keyspace.close()
    check_whole(str(path), LIMITS.map_bytes)
    whole = path.read_bytes()
    path.write_bytes(whole[:8192] + bytes(len(whole) - 8192))
    with pytest.raises(Corruption, match="raftkv member remove"):
        check_whole(str(path), LIMITS.map_bytes)


def test_errors_of_the_disk_are_told_apart() -> None:
    assert isinstance(disk_error(lmdb.DiskError("x"), "f"), NoSpace)
    assert isinstance(disk_error(lmdb.MapFullError("x"), "f"), NoSpace)
    assert isinstance(disk_error(lmdb.ReadersFullError("x"), "f"), NoSpace)
    assert isinstance(disk_error(MemoryError(), "f"), NoSpace)
    assert isinstance(
        disk_error(lmdb.Error(f"mdb_env_copyfd3: {os.strerror(errno.EAGAIN)}"), "f"), NoSpace
    )  # no thread
    assert isinstance(disk_error(OSError(28, "x"), "f"), NoSpace)
    assert isinstance(disk_error(OSError(5, "x"), "f"), DiskFailure)
    assert isinstance(disk_error(lmdb.Error("x"), "f"), DiskFailure)


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM])
def test_an_exhausted_resource_does_not_count_as_a_broken_disk(number: int) -> None:
    assert isinstance(disk_error(OSError(number, os.strerror(number)), "f"), NoSpace)
    assert isinstance(disk_error(lmdb.Error(f"mdb_txn_commit: {os.strerror(number)}"), "f"), NoSpace)


@pytest.mark.parametrize(
    ("number", "kind"), [(0, DiskFailure), (errno.ENOSPC, NoSpace), (errno.EDQUOT, NoSpace), (errno.EIO, DiskFailure)]
)
@needs_linux("posix_fallocate")
def test_a_partial_write_means_no_space_only_on_a_full_disk(
    number: int, kind: type[Exception], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LMDB reports a partial write as EIO. On a disk with room that is a real I/O error."""

    def fallocate(file: int, offset: int, size_bytes: int) -> None:
        if number:
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "posix_fallocate", fallocate)
    error = lmdb.Error("mdb_txn_commit: Input/output error")
    assert type(disk_error(error, str(tmp_path / "f"))) is kind
    assert type(disk_error(OSError(errno.EIO, "Input/output error"), str(tmp_path / "f"))) is DiskFailure
    assert not list(tmp_path.iterdir())


def failing_with_eio():
    yield TableChange(HEAD, [(b"lost", b"1")])
    raise lmdb.Error(f"mdb_txn_commit: {os.strerror(errno.EIO)}")


def test_a_disk_with_room_has_failed_when_ten_commits_in_a_row_cannot_write(tmp_path) -> None:
    with closing(LmdbKeyspace.open(str(tmp_path / "store.mdb"), LIMITS)) as keyspace:
        for _ in range(2):
            keyspace.commit([TableChange(HEAD, [(b"kept", b"1")])])
            for _ in range(9):
                with pytest.raises(NoSpace, match=r"Input/output error.*full for a moment.*failing"):
                    keyspace.commit(failing_with_eio())
        with pytest.raises(DiskFailure, match="Input/output error"):
            keyspace.commit(failing_with_eio())
        keyspace.renew()
        assert everything(keyspace) == [(b"kept", b"1")]


@pytest.mark.parametrize("has_room", [True, False])
def test_a_commit_whose_writeback_failed_is_never_repeated(tmp_path, monkeypatch, has_room) -> None:
    with closing(LmdbKeyspace.open(str(tmp_path / "store.mdb"), LIMITS)) as keyspace:
        monkeypatch.setattr(system_calls, "fdatasync", Mock(side_effect=OSError(errno.EIO, os.strerror(errno.EIO))))
        if not has_room:
            monkeypatch.setattr(system_calls, "preallocate", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        with pytest.raises(DiskFailure, match="Input/output error"):
            keyspace.commit(failing_with_eio())


def test_a_full_disk_neither_stops_the_member_nor_hides_an_io_error(tmp_path, monkeypatch) -> None:
    with closing(LmdbKeyspace.open(str(tmp_path / "store.mdb"), LIMITS)) as keyspace:
        monkeypatch.setattr(system_calls, "preallocate", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        for _ in range(11):
            with pytest.raises(NoSpace, match=r"disk is full.*Input/output error"):
                keyspace.commit(failing_with_eio())


def test_a_copy_is_made_of_what_is_committed_and_not_after_the_end(tmp_path: Path) -> None:
    keyspace = LmdbKeyspace.open(str(tmp_path / "store.mdb"), LIMITS)
    keyspace.commit([TableChange(HEAD, [(b"a", b"1")])])
    keyspace.copy(str(tmp_path / "copy"))
    copied = LmdbKeyspace(str(tmp_path / "copy"), 1 * MIB, read_only=True)
    assert everything(copied) == [(b"a", b"1")]
    copied.close()
    with pytest.raises(DiskFailure):
        keyspace.copy(str(tmp_path / "no such directory" / "copy"))
    keyspace.close()
    with pytest.raises(OSError, match="closed"):
        keyspace.copy(str(tmp_path / "copy2"))


def test_a_copy_can_be_cancelled(tmp_path: Path) -> None:
    """A copy of gigabytes takes minutes, which a shutdown must not wait for."""
    keyspace = LmdbKeyspace.open(str(tmp_path / "store.mdb"), Limits(map_bytes=256 * MIB))
    keyspace.commit([TableChange(HEAD, [(b"%08d" % number, b"v" * 16_000) for number in range(4_000)])])
    keyspace.stop_copying()  # no effect without a copy
    errors: list[int | None] = []

    def copy(path: Path) -> None:
        try:
            keyspace.copy(str(path))
        except OSError as error:
            errors.append(error.errno)

    for attempt in range(10):  # on a slow machine the copy may finish before it is cancelled
        path = tmp_path / f"copy{attempt}"
        thread = threading.Thread(target=copy, args=(path,))
        thread.start()
        while not (path.exists() and path.stat().st_size) and thread.is_alive():
            time.sleep(0.0001)
        keyspace.stop_copying()
        thread.join()
        if errors:
            break
    assert errors == [errno.ECANCELED]
    assert path.stat().st_size < 4_000 * 16_000
    keyspace.copy(str(tmp_path / "whole"))
    assert (tmp_path / "whole").stat().st_size > 4_000 * 16_000
    keyspace.close()


def test_an_open_copy_can_replace_an_open_store(tmp_path: Path) -> None:
    old = LmdbKeyspace.open(str(tmp_path / "store.mdb"), LIMITS)
    old.commit([TableChange(HEAD, [(b"a", b"1")])])
    old.copy(str(tmp_path / "copy"))
    new = LmdbKeyspace.open(str(tmp_path / "copy"), LIMITS)
    replace(new, str(tmp_path / "store.mdb"))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["store.mdb", "store.mdb-lock", "store.mdb-sums"]
    assert open_keyspace(str(tmp_path / "store.mdb")) is new
    assert open_keyspace(str(tmp_path / "copy")) is None
    old.commit([TableChange(HEAD, [(b"a", b"old")])])
    new.commit([TableChange(HEAD, [(b"b", b"2")])])
    old.close()
    assert open_keyspace(str(tmp_path / "store.mdb")) is new
    new.close()
    assert open_keyspace(str(tmp_path / "store.mdb")) is None
    again = LmdbKeyspace.open(str(tmp_path / "store.mdb"), LIMITS)
    assert everything(again) == [(b"a", b"1"), (b"b", b"2")]
    again.close()


def test_a_closed_keyspace_still_reports_its_sizes(tmp_path: Path) -> None:
    """The quota and the metrics read the sizes even while a snapshot is being installed."""
    keyspace = LmdbKeyspace.open(str(tmp_path / "store.mdb"), LIMITS)
    keyspace.commit([TableChange(HEAD, [(b"a", b"1" * 10_000)])])
    keyspace.renew()
    sizes = keyspace.allocated_bytes(), keyspace.used_bytes()
    assert min(sizes) > 10_000
    keyspace.close()
    keyspace.close()
    assert (keyspace.allocated_bytes(), keyspace.used_bytes()) == sizes


def test_the_size_of_a_value_is_found_without_reading_it(tmp_path, monkeypatch):
    items = {b"k%04d" % number: bytes(number) for number in range(0, 5000, 7)} | {b"large": bytes(MIB)}
    items |= {key: key for key in KEYS}
    keyspace = LmdbKeyspace.open(str(tmp_path / "store"), LIMITS)
    try:
        assert keyspace.size_of(HEAD, b"large") == 0
        keyspace.commit([TableChange(HEAD, sorted(items.items()))])
        keyspace.renew()
        for key in (*items, b"\0", b"k0001", b"missing"):
            assert keyspace.size_of(HEAD, key) == len(items.get(key, b""))
        sizes, pread = [], os.pread
        monkeypatch.delattr(LmdbKeyspace, "get")
        monkeypatch.setattr(os, "pread", lambda file, size, offset: sizes.append(size) or pread(file, size, offset))
        assert keyspace.size_of(HEAD, b"large") == MIB
        assert 0 < sum(sizes) <= 3 * PAGESIZE
    finally:
        keyspace.close()
