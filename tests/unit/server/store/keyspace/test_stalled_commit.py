"""A store that is overwritten while a commit is stalled gives no wrong answer."""

import os
from contextlib import closing, suppress
from threading import Event, Thread

import pytest

from raftkv.common.limits import MIB
from raftkv.errors import Corruption
from raftkv.server.store.keyspace import lmdb_keyspace
from raftkv.server.store.keyspace.keyspace import HEAD, META, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace

READS = {
    "get": lambda keyspace: keyspace.get(HEAD, b"the-key"),
    "is_empty": lambda keyspace: keyspace.is_empty(HEAD, b"the", None),
    "keys": lambda keyspace: keyspace.keys(HEAD, b"the", None, 10),
    "window": lambda keyspace: keyspace.window(HEAD, b"the", None, 10, MIB),
}


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("has_ended", [False, True])
def test_reads_verify_their_pages(tmp_path, monkeypatch, read, has_ended):
    now, stalled, resumed = [0.0], Event(), Event()
    monkeypatch.setattr(lmdb_keyspace, "perf_counter", lambda: now[0])
    path = tmp_path / "store"
    with closing(LmdbKeyspace(str(path), 16 * MIB)) as keyspace:
        keyspace.commit([TableChange(HEAD, [(b"the-key", b"value")])])
        keyspace.renew()
        begin_writing = keyspace._begin_writing

        def stall():
            begin_writing()
            stalled.set()
            resumed.wait(60)

        def commit():
            with suppress(Corruption):
                keyspace.commit([TableChange(META, [(b"other", b"value")])])

        def answer():
            keyspace.may_be_changed = True
            return READS[read](keyspace)

        monkeypatch.setattr(keyspace, "_begin_writing", stall)
        committing = Thread(target=commit)
        committing.start()
        try:
            assert stalled.wait(60)
            now[0] = 25.0
            answer()  # an intact store still answers
            with path.open("r+b") as file:
                os.pwrite(file.fileno(), b"aaa", path.read_bytes().index(b"the-key"))
            if has_ended:
                resumed.set()
                committing.join()
            with pytest.raises(Corruption):
                answer()
        finally:
            resumed.set()
            committing.join()
