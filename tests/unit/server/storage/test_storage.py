"""Closing the storage while it copies or installs a snapshot."""

import asyncio
import errno
import os
import threading
from pathlib import Path
from typing import Any

import pytest

from raftkv.server.raft.messages import Configuration
from raftkv.server.storage import storage
from raftkv.server.store import snapshot
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace, disk_error
from raftkv.server.store.store import Store
from tests.unit.server.storage_rig import LIMITS, Rig, content_of, state_of
from tests.unit.server.store.stores import meta_of, put


async def test_closing_does_not_wait_for_a_copy(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A copy of gigabytes, for example for a snapshot, would take longer than a shutdown may."""
    begun, stopped = threading.Event(), threading.Event()

    def copy(keyspace: LmdbKeyspace, path: str) -> None:
        begun.set()
        assert stopped.wait(20), "the copy was not stopped"
        raise OSError(errno.ECANCELED, "given up")

    monkeypatch.setattr(LmdbKeyspace, "copy", copy)
    monkeypatch.setattr(LmdbKeyspace, "stop_copying", lambda keyspace: stopped.set())
    for _ in range(2):
        rig.storage.begin_snapshot(Configuration(frozenset({1})))
    await rig.loop.run_in_executor(None, begun.wait, 20)
    await rig.close()
    assert stopped.is_set()


@pytest.mark.parametrize("step", ["before", "after"])
async def test_closing_while_a_snapshot_is_installed(
    rig: Rig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """The old store is closed, and the new one may not have its name yet.

    Nothing is left to commit, and the next start finds one of them.
    """
    await rig.commit()
    meta = meta_of(snapshot.write(rig.storage.store.keyspace, str(tmp_path / "snapshot")))
    content = content_of(str(tmp_path / "snapshot"))
    assert rig.storage.receive_chunk(meta, 0, content) == meta.size_bytes
    before = rig.state()
    rig.apply(put(b"late", b"which nobody has committed"))
    begun, closing = threading.Event(), threading.Event()

    def install(*arguments: Any) -> None:
        if step == "after":
            snapshot.install(*arguments)
        begun.set()
        assert closing.wait(20), "the store was not closed"
        if step == "before":
            snapshot.install(*arguments)

    monkeypatch.setattr("raftkv.server.storage.storage.install", install)
    monkeypatch.setattr(LmdbKeyspace, "stop_copying", lambda keyspace: closing.set())  # the close has begun
    rig.storage.begin_install(meta)
    await rig.loop.run_in_executor(None, begun.wait, 20)
    await rig.close()
    reopened = Store.open(LmdbKeyspace.open(str(rig.directory.store_file), LIMITS), LIMITS)
    assert state_of(reopened) == before
    reopened.close()


async def test_the_lack_of_a_snapshot_is_known_until_there_is_one(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A member that has to catch up waits for it, and the reason is on the disk of another one."""
    monkeypatch.setattr(storage, "COMMIT_RETRY_SECONDS", 0)

    async def make() -> str:
        made: asyncio.Future[object] = rig.loop.create_future()
        rig.storage.on_snapshot_made = made.set_result
        rig.storage.begin_snapshot(Configuration(frozenset({1})))
        await made
        return rig.storage.snapshot_failure

    rig.apply(put(b"a", b"1"))
    await rig.commit()
    with monkeypatch.context() as patch:

        def copy(keyspace: LmdbKeyspace, path: str) -> None:
            raise disk_error(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)), path)

        patch.setattr(LmdbKeyspace, "copy", copy)
        assert "the disk is full: free space on it" in await make()
    assert await make() == ""
    await rig.close()
