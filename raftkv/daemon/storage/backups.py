"""Backups: a copy of the store that a client downloads in pieces.

All applied entries are committed first. So a backup has everything that was acknowledged before the request, as far as
this member has it. The file is unlinked before the download begins, so it disappears when it is closed, also after a
crash. A backup that is not read for a while is closed.
"""

import asyncio
import logging
import os
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Callable, Final

from raftkv.daemon.storage.data_directory import TEMPORARY_SUFFIX
from raftkv.daemon.storage.snapshots import ThreadedReader
from raftkv.daemon.storage.storage import StoreDriver
from raftkv.errors import Corruption, InvalidRequest, NoSpace, Overloaded, RaftKVError
from raftkv.raft.messages import Configuration, SnapshotMeta
from raftkv.store.snapshot import SnapshotFile, SnapshotFileReader
from raftkv.units import Index
from raftkv.wire.commands import OK, Answer, failure

log = logging.getLogger("raftkv.backups")

OPEN_MAX: Final = 2
IDLE_SECONDS_MAX: Final = 60.0
LAST_NAME: Final = "last-backup"
PIECE_BYTES_MAX: Final = 1 << 20
COMMIT_POLL_SECONDS: Final = 0.01

Done = Callable[[Answer], None]


class _OpenBackup:
    __slots__ = ("handle", "reader", "unanswered")

    def __init__(self, reader: ThreadedReader) -> None:
        self.reader = reader
        self.handle: asyncio.TimerHandle | None = None
        self.unanswered: list[Done] = []


class Backups:
    """The open backups of one member. Used by the event loop only."""

    def __init__(
        self,
        storage: StoreDriver,
        directory: Path,
        *,
        loop: asyncio.AbstractEventLoop,
        journal_durable_index: Callable[[], Index],
    ) -> None:
        self._storage = storage
        self._directory = directory
        self._loop = loop
        self._journal_durable_index = journal_durable_index
        self._last = directory / LAST_NAME
        self._open: dict[int, _OpenBackup] = {}
        self._making = 0
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def last_at(self) -> float:
        """When the last backup was downloaded to its end, as Unix time; 0: never. It is the time of an empty file."""
        try:
            return self._last.stat().st_mtime
        except OSError:
            return 0.0

    def open(self, done: Done) -> None:
        """Make a backup.

        The answer has id, size_bytes, checksum (CRC-32), index, revision, cluster_id and cluster_name.
        """
        if len(self._open) + self._making >= OPEN_MAX:
            done(failure(Overloaded(f"{OPEN_MAX} backups are already being downloaded: try again later")))
            return
        self._making += 1
        task = self._loop.create_task(self._make(done))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _make(self, done: Done) -> None:
        try:
            made = await self._copy()
        except (RaftKVError, OSError) as error:
            log.error("cannot make a backup: %s", error)
            done(failure(error if isinstance(error, RaftKVError) else NoSpace(str(error))))
            if isinstance(error, Corruption):
                self._storage.on_failed(error)
            return
        finally:
            self._making -= 1
        meta = SnapshotMeta(made.index, made.term, Configuration(frozenset()), made.size_bytes, made.checksum)
        reader = ThreadedReader(
            SnapshotFileReader(made.path, meta),
            loop=self._loop,
            thread=self._storage.chunk_thread,
            on_failed=self._storage.on_failed,
        )
        os.unlink(made.path)  # the open file stays readable, and a crash leaves nothing behind
        backup_id = secrets.randbits(62) or 1
        opened = self._open[backup_id] = _OpenBackup(reader)
        self._restart_idle_timer(backup_id, opened)
        log.info("made a backup at index %d, %d bytes", made.index, made.size_bytes)
        answer = {
            "id": backup_id,
            "size_bytes": made.size_bytes,
            "checksum": made.checksum,
            "index": made.index,
            "revision": made.revision,
            "cluster_id": self._storage.store.cluster_id,
            "cluster_name": self._storage.store.cluster_name,
        }
        done([OK, answer])

    async def _copy(self) -> SnapshotFile:
        """Commit what is applied, then copy the store. Raises NoSpace, DiskFailure, OSError."""
        wanted = self._storage.store.applied_index
        while self._storage.store.durable_applied_index < wanted:
            if self._storage.full is not None:
                raise self._storage.full
            self._storage.commit_soon(self._journal_durable_index())
            await asyncio.sleep(COMMIT_POLL_SECONDS)
        target = self._directory / f"backup-{secrets.token_hex(4)}{TEMPORARY_SUFFIX}"
        return await self._storage.copy_to(target)

    def read(self, backup_id: int, offset: int, size: int, done: Done) -> None:
        """Read a piece of an open backup: [OK, bytes], empty after the end."""
        opened = self._open.get(backup_id)
        if opened is None:
            done(failure(InvalidRequest("this backup does not exist or was closed: open a new one")))
            return
        self._restart_idle_timer(backup_id, opened)
        if offset >= opened.reader.meta.size_bytes or size == 0:
            done([OK, b""])
            return

        def deliver(data: bytes) -> None:
            opened.unanswered.remove(done)
            if offset + len(data) >= opened.reader.meta.size_bytes:
                with suppress(OSError):  # the download counts, whatever the disk says
                    self._last.touch()
            done([OK, data])

        opened.unanswered.append(done)
        opened.reader.fetch(offset, min(size, PIECE_BYTES_MAX), deliver)

    def close(self, backup_id: int) -> None:
        """Close a backup. Does nothing if it is not open."""
        opened = self._open.pop(backup_id, None)
        if opened is not None:
            if opened.handle is not None:
                opened.handle.cancel()
            opened.reader.close()
            for done in opened.unanswered:  # the reader delivers nothing more
                done(failure(InvalidRequest("this backup was closed")))

    def close_all(self) -> None:
        """Close all backups, for a shutdown."""
        for task in list(self._tasks):
            task.cancel()
        for backup_id in list(self._open):
            self.close(backup_id)

    def _restart_idle_timer(self, backup_id: int, opened: _OpenBackup) -> None:
        if opened.handle is not None:
            opened.handle.cancel()
        opened.handle = self._loop.call_later(IDLE_SECONDS_MAX, self.close, backup_id)
