"""Transfer of snapshots: reads that do not block the event loop, and partial files that survive a restart."""

import asyncio
import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftkv.errors import DiskFailure
from raftkv.server.raft.messages import Configuration, SnapshotMeta
from raftkv.server.storage.snapshots import IncomingSnapshot, ThreadedReader
from raftkv.server.store.snapshot import SnapshotFileReader
from tests.support.inline_executor import InlineExecutor

DATA = bytes(range(200))


def meta_at(index: int, snapshot_id: int = 5) -> SnapshotMeta:
    return SnapshotMeta(index, 1, Configuration(frozenset({1, 2, 3})), len(DATA), 0, snapshot_id)


class SlowReader(SnapshotFileReader):
    """A disk that answers when the test says so."""

    def __init__(self, path: str, meta: SnapshotMeta) -> None:
        super().__init__(path, meta)
        self.asked = threading.Event()
        self.may_answer = threading.Event()

    def read(self, offset: int, size_max: int) -> bytes:
        self.asked.set()
        assert self.may_answer.wait(10), "the loop was blocked"
        return super().read(offset, size_max)


class Reading:
    """A reader in a thread, and what it delivered."""

    def __init__(self, tmp_path: Path) -> None:
        path = tmp_path / "snapshot"
        path.write_bytes(DATA)
        self.thread = ThreadPoolExecutor(1)
        self.slow = SlowReader(str(path), meta_at(9))
        self.failed: list[BaseException] = []
        self.delivered: list[bytes] = []
        self.reader = ThreadedReader(
            self.slow, loop=asyncio.get_running_loop(), thread=self.thread, on_failed=self.failed.append
        )

    async def settle(self) -> None:
        """Wait until all reads are done."""
        await asyncio.get_running_loop().run_in_executor(self.thread, lambda: None)
        await asyncio.sleep(0)


async def test_a_slow_disk_does_not_block_the_loop(tmp_path: Path) -> None:
    reading = Reading(tmp_path)
    for offset in (0, 100):
        reading.reader.fetch(offset, 100, reading.delivered.append)
    await asyncio.to_thread(reading.slow.asked.wait, 10)
    for _ in range(100):
        await asyncio.sleep(0)  # turns of the loop, all while the read is under way
    assert reading.delivered == []
    reading.slow.may_answer.set()
    await reading.settle()
    assert reading.delivered == [DATA[:100], DATA[100:]]
    reading.thread.shutdown()


async def test_a_closed_reader_delivers_no_chunk(tmp_path: Path) -> None:
    """The file is closed after the pending read."""
    reading = Reading(tmp_path)
    reading.reader.fetch(0, 100, reading.delivered.append)
    reading.reader.close()
    reading.reader.close()
    reading.slow.may_answer.set()
    await reading.settle()
    assert (reading.delivered, reading.failed) == ([], [])
    reading.thread.shutdown()


async def test_a_disk_that_cannot_read_is_reported(tmp_path: Path) -> None:
    reading = Reading(tmp_path)
    reading.slow.may_answer.set()
    reading.slow.close()
    reading.reader.fetch(0, 100, reading.delivered.append)
    await reading.settle()
    assert reading.delivered == []
    assert isinstance(reading.failed[0], DiskFailure)
    reading.thread.shutdown()


def test_a_partial_snapshot_is_resumed_after_a_restart(tmp_path: Path) -> None:
    first = IncomingSnapshot(tmp_path, 3, thread=InlineExecutor())
    assert first.receive(meta_at(9), 0, DATA[:50]) == 50
    first.close()
    second = IncomingSnapshot(tmp_path, 3, thread=InlineExecutor())
    assert second.receive(meta_at(9), 150, DATA[150:]) == 50
    assert second.receive(meta_at(9), 50, DATA[50:]) == len(DATA)
    assert Path(second.take(meta_at(9)).path).read_bytes() == DATA


@pytest.mark.parametrize("applied_index", [8, 9])
def test_an_outdated_partial_snapshot_is_deleted_at_the_start(tmp_path: Path, applied_index: int) -> None:
    first = IncomingSnapshot(tmp_path, 3, thread=InlineExecutor())
    first.receive(meta_at(9), 0, DATA[:50])
    first.close()
    IncomingSnapshot(tmp_path, applied_index, thread=InlineExecutor())
    assert len(list(tmp_path.iterdir())) == (1 if applied_index == 8 else 0)


def test_there_is_only_one_partial_snapshot(tmp_path: Path) -> None:
    incoming = IncomingSnapshot(tmp_path, 3, thread=InlineExecutor())
    incoming.receive(meta_at(9), 0, DATA[:50])
    assert incoming.receive(meta_at(12, snapshot_id=6), 0, DATA[:70]) == 70
    (part,) = tmp_path.iterdir()
    assert part.name == "incoming-12-6"
    incoming.drop_outdated(11)
    assert part.exists()
    incoming.drop_outdated(12)
    assert not part.exists()
    assert incoming.receive(meta_at(13, snapshot_id=7), 0, b"") == 0


def test_room_is_lacking_until_the_refused_chunk_is_stored(tmp_path: Path, monkeypatch) -> None:
    def refuse(*_: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    incoming = IncomingSnapshot(tmp_path, 3, thread=InlineExecutor())
    incoming.receive(meta_at(9), 0, DATA[:50])
    with monkeypatch.context() as full:
        full.setattr(os, "pwrite", refuse)
        for offset in (50, 100, 0):
            assert incoming.receive(meta_at(9), offset, DATA[offset : offset + 50]) == 50
            assert incoming.refused_index == 9
    incoming.receive(meta_at(9), 50, DATA[50:100])
    assert incoming.refused_index == 0
    incoming.close()


def test_files_are_deleted_in_the_thread_and_not_resumed_meanwhile(tmp_path: Path) -> None:
    thread = InlineExecutor()
    thread.later = []
    incoming = IncomingSnapshot(tmp_path, 3, thread=thread)
    incoming.receive(meta_at(9), 0, DATA[:50])
    incoming.drop_outdated(9)
    assert [path.name for path in tmp_path.iterdir()] == ["incoming-9-5.tmp"], "as a crash would leave it"
    assert incoming.receive(meta_at(9), 0, DATA[:20]) == 20
    thread.later.pop()()
    assert [path.name for path in tmp_path.iterdir()] == ["incoming-9-5"]
