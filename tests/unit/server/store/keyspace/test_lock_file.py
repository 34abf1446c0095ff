"""The store's file beside other processes: tools that read it, those that were killed, and replaced stores."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.common.limits import MIB, Limits
from raftkv.errors import NoSpace
from raftkv.server.store.keyspace import lock_file
from raftkv.server.store.keyspace.keyspace import HEAD, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.store.keyspace.lock_file import LOCK_SUFFIX
from raftkv.server.store.snapshot import install

LIMITS = Limits(map_bytes=256 * MIB)

READER = """
import sys, lmdb
environment = lmdb.open(sys.argv[1], subdir=False, readonly=True, max_dbs=8)
transactions = []
try:
    while len(transactions) < int(sys.argv[2]):
        transactions.append(environment.begin())
except lmdb.ReadersFullError:
    pass
print(len(transactions), flush=True)
sys.stdin.read()
"""


def read_from_outside(path: Path, count: int = 1) -> subprocess.Popen[str]:
    """Another process with open transactions, as backup tools have. At most as many as LMDB allows."""
    reader = subprocess.Popen(
        [sys.executable, "-c", READER, str(path), str(count)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert reader.stdout is not None and reader.stdout.readline()
    return reader


def end(reader: subprocess.Popen[str]) -> None:
    reader.kill()
    reader.communicate()


def rewrite(keyspace: LmdbKeyspace, times: int) -> None:
    for number in range(times):
        keyspace.commit([TableChange(HEAD, [(b"key", b"%d" % number * MIB)])])
        keyspace.renew()


def test_killed_readers_do_not_make_the_file_grow(tmp_path: Path) -> None:
    path = tmp_path / "store.mdb"
    keyspace = LmdbKeyspace.open(str(path), LIMITS)
    rewrite(keyspace, 3)
    end(read_from_outside(path))
    rewrite(keyspace, 30)
    assert path.stat().st_size < 12 * MIB
    keyspace.close()


def test_readers_that_fill_the_table_only_keep_the_store_from_being_opened_and_copied(tmp_path: Path) -> None:
    path = tmp_path / "store.mdb"
    keyspace = LmdbKeyspace.open(str(path), LIMITS)
    readers = read_from_outside(path, 1000)
    try:
        rewrite(keyspace, 5)
        assert keyspace.get(HEAD, b"key") == b"4" * MIB
        with pytest.raises(NoSpace, match="too many other processes read the store"):
            keyspace.copy(str(tmp_path / "copy"))
        keyspace.close()
        more_readers = read_from_outside(path, 1000)
        with pytest.raises(NoSpace, match="too many other processes read the store"):
            LmdbKeyspace.open(str(path), LIMITS)
        end(more_readers)
    finally:
        end(readers)
    keyspace = LmdbKeyspace.open(str(path), LIMITS)
    assert keyspace.get(HEAD, b"key") == b"4" * MIB
    keyspace.close()


def test_a_store_is_replaced_while_another_process_reads_the_old_one(tmp_path: Path) -> None:
    """The old one has seen many more transactions: LMDB would look for them in the new one."""
    path, received = tmp_path / "store.mdb", tmp_path / "received"
    keyspace = LmdbKeyspace.open(str(path), LIMITS)
    for number in range(5):
        keyspace.commit([TableChange(HEAD, [(b"key", b"old %d" % number)])])
    new = LmdbKeyspace.open(str(received), LIMITS)
    new.commit([TableChange(HEAD, [(b"key", b"new")])])
    new.close()
    reader = read_from_outside(path)
    try:
        keyspace.close()
        install(str(received), str(path))
        for _ in range(2):  # and after a restart
            opened = LmdbKeyspace.open(str(path), LIMITS)
            assert opened.get(HEAD, b"key") == b"new"
            opened.commit([TableChange(HEAD, [(b"other", b"1")])])
            opened.renew()
            assert opened.get(HEAD, b"other") == b"1"
            opened.close()
    finally:
        end(reader)


def test_the_lock_file_has_its_blocks(tmp_path: Path) -> None:
    keyspace = LmdbKeyspace.open(str(tmp_path / "store.mdb"), LIMITS)
    figures = os.stat(tmp_path / f"store.mdb{LOCK_SUFFIX}")
    assert figures.st_blocks * 512 >= figures.st_size >= 8192
    keyspace.close()


@pytest.mark.skipif(not os.access("/dev/shm", os.W_OK), reason="there is no /dev/shm")
def test_where_files_are_not_rewritten_in_place_the_lock_file_is_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock_file, "_rewrites_in_place", lambda directory: False)
    path = tmp_path / "store.mdb"
    keyspace = LmdbKeyspace.open(str(path), LIMITS)
    link = tmp_path / f"store.mdb{LOCK_SUFFIX}"
    target = Path(os.readlink(link))
    assert target.stat().st_size >= 8192
    reader = read_from_outside(path)
    rewrite(keyspace, 2)
    end(reader)
    keyspace.close()
    assert not target.exists() and not link.is_symlink(), "nothing is left behind"
