"""A store is in the format of LMDB 0.9. One of LMDB 1.0 is converted, and no other format is taken for damage."""

import os
import random

import lmdb
import pytest

from raftkv.common.limits import Limits
from raftkv.errors import Corruption, NoSpace, Unsupported
from raftkv.server.store.keyspace import lmdb_keyspace
from raftkv.server.store.keyspace.keyspace import HEAD, TABLE_NAMES, TableChange
from raftkv.server.store.keyspace.lmdb_formats import LMDB_0_9, LMDB_1_0, format_of
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace

LIMITS = Limits()
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
DRAW = random.Random(1)
RECORDS = [(b"%04d" % number, DRAW.randbytes(DRAW.choice((0, 150, 2030, 4075, 9000)))) for number in range(300)]

two_engines = pytest.mark.skipif(int(lmdb.__version__.split(".")[0]) < 3, reason="this py-lmdb has only LMDB 0.9")


@pytest.fixture
def path(tmp_path):
    return tmp_path / "store.lmdb"


def write_as_0_1_did(path, names=TABLE_NAMES, records=RECORDS):
    with lmdb.open(str(path), subdir=False, map_size=2**28, max_dbs=6, lib_version=1) as environment:
        for name in names:
            table = environment.open_db(name)
            with environment.begin(write=True) as transaction:
                transaction.cursor(table).putmulti(records)


def tables(path, **options):
    keyspace = LmdbKeyspace(str(path), LIMITS.map_bytes, **options)
    try:
        return [keyspace.window(table, b"", None, 10**6, 10**9).items for table in range(len(TABLE_NAMES))]
    finally:
        keyspace.close()


def files(path):
    return {each.name: each.read_bytes() for each in path.parent.iterdir()}


def set_version(path, version, pages):
    with path.open("r+b") as file:
        for page in pages:
            file.seek(page * PAGE_BYTES + LMDB_0_9.header_bytes + 4)
            file.write(version.to_bytes(4, "little"))


@two_engines
def test_a_new_store_does_not_follow_the_default_engine(path, monkeypatch):
    real_open = lmdb.open
    monkeypatch.setattr(lmdb, "open", lambda *words, **options: real_open(*words, **{"lib_version": 1, **options}))
    assert tables(path) == [[]] * len(TABLE_NAMES)
    assert format_of(str(path)) == LMDB_0_9


@two_engines
def test_a_store_of_lmdb_1_0_is_converted(path, monkeypatch):
    monkeypatch.setattr(lmdb_keyspace, "_CONVERTED_BYTES", 300_000)
    write_as_0_1_did(path)
    path.with_suffix(".lmdb.tmp").write_bytes(b"left by a crash")
    keyspace = LmdbKeyspace.open(str(path), LIMITS)
    keyspace.commit([TableChange(HEAD, [(b"later", b"value")])])
    keyspace.close()
    assert format_of(str(path)) == LMDB_0_9
    assert tables(path) == [RECORDS + [(b"later", b"value")] * (table == HEAD) for table in range(len(TABLE_NAMES))]
    assert not list(path.parent.glob("*.tmp*"))
    assert path.stat().st_mode & 0o777 == 0o600


@two_engines
def test_a_store_of_lmdb_1_0_without_data_may_lack_tables(path):
    write_as_0_1_did(path, TABLE_NAMES[:2], [])
    assert tables(path) == [[]] * len(TABLE_NAMES)


@two_engines
def test_a_snapshot_or_backup_of_lmdb_1_0_is_read_as_it_is(path):
    write_as_0_1_did(path)
    before = files(path)
    assert tables(path, read_only=True) == [RECORDS] * len(TABLE_NAMES)
    assert files(path) == before


@two_engines
def test_a_conversion_without_room_changes_nothing(path, monkeypatch):
    def fill_disk(cursor, target, name):
        raise lmdb.DiskError("mdb_txn_commit: No space left on device")

    write_as_0_1_did(path)
    before = files(path)
    monkeypatch.setattr(lmdb_keyspace, "_copy_table", fill_disk)
    with pytest.raises(NoSpace):
        tables(path)
    assert files(path) == before


DAMAGE = {
    "cut": lambda data: data[: len(data) // 2],
    "keys out of order": lambda data: data.replace(b"0150" + RECORDS[150][1][:8], b"0010" + RECORDS[150][1][:8]),
    "name of a table": lambda data: data.replace(b"sessions", b"sessionz"),
    "pages of zeros": lambda data: data[: 20 * PAGE_BYTES] + bytes(10 * PAGE_BYTES) + data[30 * PAGE_BYTES :],
    "first meta page": lambda data: bytes(PAGE_BYTES) + data[PAGE_BYTES:],
}


@two_engines
@pytest.mark.parametrize("way", DAMAGE)
def test_a_damaged_store_of_lmdb_1_0_is_not_converted(path, way):
    write_as_0_1_did(path, records=[(key, value[:150]) for key, value in RECORDS])
    path.write_bytes(DAMAGE[way](path.read_bytes()))
    before = files(path)
    with pytest.raises(Corruption, match="is damaged"):
        tables(path)
    assert files(path) == before


@two_engines
@pytest.mark.parametrize(("engine", "needed"), [((0, 9, 33), "1.0"), ((1, 0, 2), "0.9")])
def test_a_missing_engine_is_named(path, monkeypatch, engine, needed):
    write_as_0_1_did(path)
    before = files(path)
    monkeypatch.setattr(lmdb, "version", lambda: engine)
    with pytest.raises(Unsupported, match=f"needs LMDB {needed}.*pip install"):
        tables(path)
    assert files(path) == before
    assert format_of(str(path)) == LMDB_1_0


@pytest.mark.parametrize("read_only", [False, True])
@pytest.mark.parametrize("version", [2, 4])
def test_an_unknown_format_is_named_and_left_alone(path, version, read_only):
    tables(path)
    set_version(path, version, pages=(0, 1))
    before = files(path)
    with pytest.raises(Unsupported, match=f"does not know \\(data version {version}"):
        tables(path, read_only=read_only)
    assert files(path) == before


@pytest.mark.parametrize("page", [0, 1])
def test_another_version_in_one_meta_page_is_damage(path, page):
    tables(path)
    set_version(path, 3, pages=[page])
    with pytest.raises(Corruption, match="is damaged"):
        tables(path)
