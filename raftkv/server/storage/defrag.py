"""Online defragmentation: copies the store, lets the copy catch up from the log, and switches to it.

LMDB reuses free pages but never shrinks its file. So a thread makes a compact copy of the committed store, which then
applies newer log entries in short steps. The log keeps these entries (`StoreDriver.hold_index`), so after a crash a
replay of the log brings either file up to date. The steps:

    copy -> catch up -> rename the copy to the store's name, durably -> catch up -> switch within one loop iteration

Before the rename, an error aborts the attempt and the member is unchanged. After the rename, an error stops the
process: the old file is unlinked, so further commits to it would be lost.
"""

import asyncio
import logging
import os
import secrets
import time
from pathlib import Path
from typing import Any, Callable, Final

from raftkv.common.limits import MIB, Limits
from raftkv.common.units import Index
from raftkv.errors import DiskFailure, Internal, NoSpace, Overloaded, RaftKVError
from raftkv.server.raft.node import Raft
from raftkv.server.storage.data_directory import TEMPORARY_SUFFIX, DataDirectory
from raftkv.server.storage.storage import StoreDriver
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.store.keyspace.lock_file import remove_lock_file
from raftkv.server.store.keyspace.page_sums import remove_sums
from raftkv.server.store.snapshot import replace
from raftkv.server.store.store import Store
from raftkv.wire.commands import OK, Answer, failure

log = logging.getLogger("raftkv.defrag")

SLICE_SECONDS: Final = 0.003  # The time spent applying entries per loop iteration.
PAUSE_SECONDS: Final = 0.002
SLICE_BYTES: Final = 256 * 1024
CHECK_SECONDS: Final = 0.1
JOURNAL_POLL_SECONDS: Final = 0.005
DISMANTLE_ITEMS: Final = 512
DISMANTLE_SECONDS: Final = 0.008

Done = Callable[[Answer], None]


class Defragmentation:
    """Runs one defragmentation at a time. Requests during a run get its result. Used by the event loop only."""

    def __init__(
        self,
        storage: StoreDriver,
        directory: DataDirectory,
        *,
        loop: asyncio.AbstractEventLoop,
        limits: Limits,
        raft: Raft,
        journal_durable_index: Callable[[], Index],
    ) -> None:
        self._storage = storage
        self._store_path = directory.store_file
        self._directory = directory.snapshots_path
        self._loop = loop
        self._limits = limits
        self._raft = raft
        self._journal_durable_index = journal_durable_index
        self._task: asyncio.Task[None] | None = None
        self._waiting: list[Done] = []
        self._abort_reason: RaftKVError | None = None
        self._closed: RaftKVError | None = None
        self.on_step: Callable[[str], None] = lambda step: None
        storage.before_install = lambda: self.stop(Overloaded("this member is installing a snapshot"))

    def start(self, done: Done) -> None:
        """Start a defragmentation unless one is running, and call `done` when it finishes.

        The answer has before_bytes, after_bytes and seconds, or an error.
        """
        if self._closed is not None:
            done(failure(self._closed))
        elif self._storage.is_replacing:
            done(failure(Overloaded("this member is installing a snapshot")))
        else:
            self._waiting.append(done)
            if self._task is None:
                self._abort_reason = None
                self._task = self._loop.create_task(self._run())

    @property
    def is_running(self) -> bool:
        """Whether a defragmentation is running."""
        return self._task is not None

    async def stop(self, reason: RaftKVError) -> None:
        """Abort the running defragmentation, or wait for it to finish if it can no longer be aborted."""
        if self._task is not None:
            self._abort_reason = reason
            await asyncio.wait([self._task])

    async def close(self, reason: RaftKVError) -> None:
        """Like `stop`, but also refuse all later defragmentations."""
        self._closed = reason
        await self.stop(reason)

    async def _run(self) -> None:
        answer: Answer
        try:
            answer = [OK, await self._attempt()]
        except (RaftKVError, OSError) as error:
            log.error("the store was not defragmented: %s", error)
            answer = failure(error if isinstance(error, RaftKVError) else DiskFailure(str(error)))
        except BaseException as error:
            self._storage.on_failed(error)
            answer = failure(Internal(f"defragmentation: {error!r}"))
        self._task = None
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(answer)

    # The steps of one attempt to defragment the store.

    async def _attempt(self) -> dict[str, Any]:
        storage = self._storage
        started_s = time.monotonic()
        before_bytes = storage.store.db_size_bytes
        copy = await self._make()
        # The copy has replaced the old file on disk. From here on, commits to the old file would be lost, and the
        # attempt cannot abort.
        storage.commits_paused = True
        try:
            await self._catch_up(copy, finishing=True)
            old = storage.replace_store(copy)
        except BaseException as error:
            storage.on_failed(error)
            raise
        storage.commits_paused, storage.hold_index = False, None
        self.on_step("swapped")
        after_bytes = copy.db_size_bytes
        await self._in_snapshot_thread(old.close)
        self._dismantle(old)
        seconds = time.monotonic() - started_s
        storage.timings.defragment.observe(seconds)
        log.info("the store was defragmented: %d bytes before, %d after, %.3f s", before_bytes, after_bytes, seconds)
        return {"before_bytes": before_bytes, "after_bytes": after_bytes, "seconds": round(seconds, 3)}

    async def _make(self) -> Store:
        """Make an up-to-date copy and rename it to the store's file name. If this raises, the store is unchanged."""
        storage = self._storage
        path = self._directory / f"defrag-{secrets.token_hex(4)}{TEMPORARY_SUFFIX}"
        storage.hold_index = storage.store.durable_applied_index
        copy: Store | None = None
        try:
            copy = await self._make_copy(path)
            self._check()
            self.on_step("copied")
            await self._catch_up(copy, finishing=False)
            self._compare(copy)
            self.on_step("caught up")
            self._check()
            await self._in_snapshot_thread(replace, copy.keyspace, str(self._store_path))
        except BaseException as error:
            if copy is not None and _path_of(copy) == str(self._store_path):
                storage.on_failed(error)  # The copy was renamed, but perhaps not durably.
                raise
            storage.hold_index = None
            await self._in_snapshot_thread(_discard, copy, path)
            if copy is not None:
                self._dismantle(copy)
            raise
        self.on_step("named")
        return copy

    async def _make_copy(self, path: Path) -> Store:
        keyspace = self._storage.store.keyspace
        assert isinstance(keyspace, LmdbKeyspace), "the daemon's store is a file"
        run = self._loop.run_in_executor
        making = run(self._storage.snapshot_thread, self._copy_in_thread, keyspace, path, keyspace.used_bytes())
        while not making.done():
            await asyncio.wait([making], timeout=CHECK_SECONDS)
            self._check_log()
            if self._abort_reason is not None:
                keyspace.stop_copying()
        if making.exception() is not None:
            self._check()  # If an abort made the copy fail, raise the reason for the abort.
        return making.result()

    def _copy_in_thread(self, keyspace: LmdbKeyspace, path: Path, used_bytes: int) -> Store:
        self._check()
        figures = os.statvfs(self._directory)
        free_bytes = figures.f_bavail * figures.f_frsize
        needed_bytes = used_bytes + 2 * self._limits.wal_segment_bytes + self._limits.overlay_bytes_max
        if free_bytes < needed_bytes:
            raise NoSpace(
                f"defragmentation needs {needed_bytes / MIB:.0f} MiB for a copy of the store and new writes,"
                f" {self._directory} has {free_bytes / MIB:.0f} MiB free",
                details={"needed_bytes": needed_bytes, "free_bytes": free_bytes},
            )
        keyspace.copy(str(path))
        copied = LmdbKeyspace(str(path), self._limits.map_bytes)
        try:
            return Store.open(copied, self._limits)
        except BaseException:
            copied.close()
            raise

    # Applying newer log entries to the copy of the store.

    async def _catch_up(self, copy: Store, *, finishing: bool) -> None:
        """Apply log entries until the copy has the store's state.

        With `finishing`, also wait until no commit is running. Returns in the loop iteration in which the condition
        becomes true, so the caller can switch before the store changes again.
        """
        storage = self._storage
        while not (self._replay(copy) and not (finishing and storage.is_committing)):
            if not finishing:
                self._check_log()
                self._check()
            is_large = copy.overlay_bytes >= self._limits.commit_bytes and not finishing
            if not copy.is_applying and (is_large or not copy.has_room):
                await self._commit(copy, finishing)
            else:
                await asyncio.sleep(PAUSE_SECONDS)

    def _replay(self, copy: Store) -> bool:
        """Apply some of the log entries that the store's copy lacks. Returns whether the copy has caught up."""
        store = self._storage.store
        ends_s = time.monotonic() + SLICE_SECONDS
        while copy.applied_index < store.applied_index and copy.has_room and time.monotonic() < ends_s:
            entries = self._raft.held_entries(copy.applied_index + 1, store.applied_index, SLICE_BYTES)
            if not entries:
                raise Overloaded(f"the log no longer has entry {copy.applied_index + 1}: try again")
            for entry in entries:
                while copy.apply_step(entry, is_awaited=False) is None and time.monotonic() < ends_s:
                    pass
                if time.monotonic() >= ends_s:
                    break
        copy.leases.take_granted_or_ended()  # Discard the copy's lease events: the live store reported the same ones.
        return copy.applied_index == store.applied_index and not store.is_applying

    async def _commit(self, copy: Store, finishing: bool) -> None:
        """Commit the copy once the log is durable up to the copy's applied index.

        `finishing` means that the copy has already replaced the store's file, so the defragmentation cannot abort. On a
        full disk this method then sleeps and returns, and the caller retries. Without `finishing`, it raises NoSpace.
        """
        while self._journal_durable_index() < copy.applied_index:
            await asyncio.sleep(JOURNAL_POLL_SECONDS)
            if not finishing:
                self._check()
        job = copy.start_commit()
        if job is None:
            return
        try:
            await self._loop.run_in_executor(self._storage.commit_thread, job.run)
        except NoSpace:
            if not finishing:
                raise
            await asyncio.sleep(CHECK_SECONDS)
        finally:
            copy.finish_commit(job)
        self._storage.hold_index = copy.durable_applied_index

    def _compare(self, copy: Store) -> None:
        """Check that copy and store have the same state. A difference means a bug or a faulty disk."""
        store = self._storage.store
        ours, theirs = [(one.applied_index, one.revision, one.clock_ms, one.digest) for one in (store, copy)]
        if ours != theirs:
            raise Internal(f"the copy differs from the store: {theirs}, not {ours}", may_have_happened=False)

    # Aborting and cleaning up.

    def _check_log(self) -> None:
        """Abort if the log entries that are kept in memory for the copy exceed their size limit."""
        held_bytes, bytes_max = self._raft.log.held_bytes, self._limits.log_held_bytes_max
        if held_bytes > bytes_max and self._abort_reason is None:
            self._abort_reason = Overloaded(
                f"writes arrived faster than the copy was made: the log holds {held_bytes} bytes for it, "
                f"log_held_bytes_max allows {bytes_max}; try again when there is less load"
            )

    def _check(self) -> None:
        if self._abort_reason is not None:
            raise self._abort_reason

    def _in_snapshot_thread(self, function: Callable[..., None], *arguments: Any) -> "asyncio.Future[None]":
        return self._loop.run_in_executor(self._storage.snapshot_thread, function, *arguments)

    def _dismantle(self, store: Store) -> None:
        if not store.release(DISMANTLE_ITEMS):
            self._loop.call_later(DISMANTLE_SECONDS, self._dismantle, store)


def _path_of(copy: Store) -> str:
    assert isinstance(copy.keyspace, LmdbKeyspace), "the daemon's store is a file"
    return copy.keyspace.path


def _discard(copy: Store | None, path: Path) -> None:
    if copy is not None:
        copy.close()
    path.unlink(missing_ok=True)
    remove_lock_file(str(path))
    remove_sums(str(path))
