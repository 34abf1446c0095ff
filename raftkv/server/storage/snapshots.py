"""Transfer of snapshots: reads chunks for followers, and stores received chunks in a file that survives a restart.

Chunks are read in a thread, because the event loop must not wait for the disk. Received chunks are written in the loop:
the data goes to the page cache and is synced at the end. One snapshot is received at a time. When the next one begins,
the partial file of an older one is deleted.
"""

import asyncio
import logging
from concurrent.futures import Executor
from pathlib import Path
from typing import Callable

from raftkv.common.units import Index
from raftkv.errors import NoSpace
from raftkv.server.raft.messages import SnapshotMeta
from raftkv.server.storage.data_directory import TEMPORARY_SUFFIX
from raftkv.server.store.snapshot import SnapshotFileReader, SnapshotReceiver, part_name

log = logging.getLogger("raftkv.snapshots")

PART_PATTERN = "incoming-*"


class ThreadedReader:
    """Implements replica.ports.SnapshotReader.

    `thread` must have one worker, so that chunks are read in order and closing comes last.
    """

    def __init__(
        self,
        reader: SnapshotFileReader,
        *,
        loop: asyncio.AbstractEventLoop,
        thread: Executor,
        on_failed: Callable[[BaseException], None],
    ) -> None:
        self.meta = reader.meta
        self._reader = reader
        self._loop = loop
        self._thread = thread
        self._on_failed = on_failed
        self._closed = False

    def fetch(self, offset: int, size_max: int, deliver: Callable[[bytes], None]) -> None:
        """Read a chunk in the worker thread, and pass it to `deliver` in the event loop unless `close` was called."""
        assert not self._closed, "a closed snapshot is not offered"
        reading = self._loop.run_in_executor(self._thread, self._reader.read, offset, size_max)
        reading.add_done_callback(lambda done: self._on_read(done, deliver))

    def _on_read(self, done: "asyncio.Future[bytes]", deliver: Callable[[bytes], None]) -> None:
        if done.cancelled():
            return
        error = done.exception()
        if error is not None:
            self._on_failed(error)
        elif not self._closed:
            deliver(done.result())

    def close(self) -> None:
        """Close the file after the pending reads."""
        if not self._closed:
            self._closed = True
            self._thread.submit(self._reader.close)


class IncomingSnapshot:
    """The snapshot that is being received, if any.

    Files are deleted in `thread`, because that can take long for gigabytes.
    """

    def __init__(self, directory: Path, applied_index: Index, *, thread: Executor) -> None:
        self._directory = directory
        self._thread = thread
        self._receiver: SnapshotReceiver | None = None
        # The index of the snapshot whose latest chunk did not fit on disk; 0 if that chunk was stored.
        self.refused_index: Index = 0
        for part in directory.glob(PART_PATTERN):
            if part.suffix != TEMPORARY_SUFFIX and _index_of(part) <= applied_index:
                self._remove(part)

    def receive(self, meta: SnapshotMeta, offset: int, data: bytes) -> int:
        """Store a chunk. Returns the next expected offset. Raises DiskFailure."""
        try:
            if self._receiver is None or self._receiver.meta.snapshot_id != meta.snapshot_id:
                self._begin(meta)
            assert self._receiver is not None, "there is a receiver"
            is_expected = offset == self._receiver.next_offset
            next_offset = self._receiver.write(offset, data)
            if is_expected:  # A chunk at any other offset is not written, so it does not prove that the disk has space.
                self.refused_index = 0
            return next_offset
        except NoSpace as error:
            # Drop the chunk: the leader sends it again, and there may be space by then.
            self.refused_index = meta.index
            if offset == 0:
                log.error("no room for the snapshot from the leader: %s", error.message)
            return 0 if self._receiver is None else self._receiver.next_offset

    def _begin(self, meta: SnapshotMeta) -> None:
        self.close()
        for part in self._directory.glob(PART_PATTERN):
            if part.name != part_name(meta) and part.suffix != TEMPORARY_SUFFIX:
                self._remove(part)
        self._receiver = SnapshotReceiver(str(self._directory), meta)
        log.info(
            "receiving a snapshot at index %d, %d bytes, from byte %d",
            meta.index,
            meta.size_bytes,
            self._receiver.next_offset,
        )

    def take(self, meta: SnapshotMeta) -> SnapshotReceiver:
        """Return the receiver that holds the complete snapshot. The caller owns it from now on."""
        receiver, self._receiver = self._receiver, None
        assert receiver is not None and receiver.meta.snapshot_id == meta.snapshot_id, "it was received"
        return receiver

    def drop_outdated(self, applied_index: Index) -> None:
        """Delete a partly received snapshot if this member has meanwhile applied the log up to its index."""
        if self._receiver is not None and self._receiver.meta.index <= applied_index:
            path = Path(self._receiver.path)
            self.close()
            self._remove(path)

    def _remove(self, part: Path) -> None:
        """Rename a partial snapshot at once, so that no transfer resumes it, and delete it in a background thread.

        After a crash, the next start deletes it.
        """
        doomed = part.with_name(part.name + TEMPORARY_SUFFIX)
        part.rename(doomed)
        self._thread.submit(doomed.unlink, missing_ok=True)

    def close(self) -> None:
        """Close the file. It stays on disk, so that the transfer can be resumed after a restart."""
        if self._receiver is not None:
            self._receiver.close()
            self._receiver = None


def _index_of(part: Path) -> Index:
    """The log index in the file's name; 0 if there is none."""
    index = part.name.split("-")[1]
    return int(index) if index.isdigit() else 0
