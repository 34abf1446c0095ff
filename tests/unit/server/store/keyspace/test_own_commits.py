"""A commit runs in its own thread, so it can meet a read at any point.

Neither may make the other report damage or a foreign write.
"""

import dis
import itertools
import os
import sys
import zlib
from mmap import PAGESIZE
from types import SimpleNamespace

import pytest

from raftkv.common.limits import Limits
from raftkv.server.store.keyspace import lmdb_keyspace, page_sums
from raftkv.server.store.keyspace.keyspace import HEAD, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace

FILES = (lmdb_keyspace.__file__, page_sums.__file__)
FOREIGN = "another program has written"


@pytest.fixture
def keyspace(tmp_path, fine_clock):
    keyspace = LmdbKeyspace.open(str(tmp_path / "store.lmdb"), Limits())
    commit(keyspace)
    keyspace.renew()
    yield keyspace
    keyspace.close()


def touch(keyspace):
    """Gives the file another time, as a write does."""
    written_ns = os.stat(keyspace.path).st_mtime_ns
    os.utime(keyspace.path, ns=(written_ns, written_ns + 1))


@pytest.fixture
def fine_clock(monkeypatch):
    """Each commit changes the file's time, although the clock of the file system may tick only
    every few milliseconds.
    """

    def fstat(file):
        return SimpleNamespace(st_mtime_ns=os.fstat(file).st_mtime_ns + zlib.crc32(os.pread(file, 2 * PAGESIZE, 0)))

    monkeypatch.setattr(lmdb_keyspace, "os", SimpleNamespace(**{**vars(os), "fstat": fstat}))


def commit(keyspace):
    keyspace.commit([TableChange(HEAD, [(b"key", b"value")])])


def read(keyspace):
    keyspace.may_be_changed = True
    assert keyspace.get(HEAD, b"key") == b"value"


def interrupt(action, other, step):
    """Runs `action`, and all of `other` before its access to an attribute with this number.

    Returns False if it has fewer.
    """
    steps = itertools.count()

    def trace(frame, event, argument):
        if frame.f_code.co_filename not in FILES:
            return None
        frame.f_trace_opcodes = True
        if event == "opcode" and "ATTR" in dis.opname[frame.f_code.co_code[frame.f_lasti]] and next(steps) == step:
            other()
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(before)
    return next(steps) > step


@pytest.mark.parametrize("is_compared", [False, True], ids=["trusted", "compared with its checksums"])
@pytest.mark.parametrize(
    ("action", "other"), [(read, commit), (commit, read)], ids=["commit in read", "read in commit"]
)
def test_a_read_and_a_commit_in_any_order(keyspace, caplog, action, other, is_compared):
    if is_compared:
        touch(keyspace)
        read(keyspace)
        assert FOREIGN in caplog.text
        caplog.clear()
    step = 0
    while interrupt(lambda: action(keyspace), lambda: other(keyspace), step):
        keyspace.renew()
        step += 1
        read(keyspace)
    assert step > 10
    assert caplog.text == ""


def test_pages_that_a_large_transaction_writes_early_are_its_own(keyspace, caplog):
    """LMDB does that above 512 MiB of changed pages, which this many records can touch in a large store."""

    def changes():
        yield TableChange(HEAD, deletes=[b"%d" % number for number in range(131_071 // 4)])
        touch(keyspace)
        read(keyspace)

    keyspace.commit(changes())
    assert caplog.text == ""


def test_a_foreign_write_during_an_ordinary_transaction_is_noticed(keyspace, caplog):
    def changes():
        yield TableChange(HEAD, [(b"%d" % number, b"value") for number in range(10_000)])
        touch(keyspace)

    keyspace.commit(changes())
    assert FOREIGN in caplog.text
