"""The replica's state machine on the LMDB store: schedules commits, and makes and installs snapshots.

Entries are applied and reads are served in the event loop. Slow disk work runs in threads. All commits run in one
thread, because LMDB binds a write transaction to its thread. Another thread copies and installs snapshots. The store
never commits an index before the log is durable up to it.
"""

import asyncio
import logging
import secrets
import struct
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Awaitable, Callable, TypeVar

from msgpack.exceptions import UnpackException

from raftkv.common.limits import Limits
from raftkv.common.units import Index
from raftkv.errors import Corruption, NoSpace, Overloaded, RaftKVError
from raftkv.server.raft.configurations import decode_configuration
from raftkv.server.raft.messages import Configuration, SnapshotMeta
from raftkv.server.storage.data_directory import TEMPORARY_SUFFIX
from raftkv.server.storage.scrub import Scrub
from raftkv.server.storage.snapshots import IncomingSnapshot, ThreadedReader
from raftkv.server.store.commit import CommitJob
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.store.keyspace.page_sums import PAGES_PER_STEP, CanRedo, damage
from raftkv.server.store.snapshot import SnapshotFile, SnapshotFileReader, install, write
from raftkv.server.store.store import Store
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.server.support.histograms import Timings
from raftkv.server.support.logs import LogLimiter

log = logging.getLogger("raftkv.storage")
T = TypeVar("T")

# The file name of the empty store that a member uses while its own is damaged. The next start deletes the file.
EMPTY_STORE_NAME = f"empty{TEMPORARY_SUFFIX}"
COMPACTION_PAUSE_SECONDS = 0.008  # The pause between compaction steps, which take 1 to 2 ms each.
# This shorter pause applies when the store exceeds half of its quota, because writes may need the space soon.
URGENT_COMPACTION_PAUSE_SECONDS = 0.001
RELEASE_PAUSE_SECONDS = 0.01
# A commit's MVCC events are freed from memory afterwards, this many per step. A step takes about a millisecond.
RELEASED_PER_STEP = 4096
COMPACTION_COMMIT_SECONDS = 0.1  # The minimum time before compaction may trigger another commit.
COMMIT_RETRY_SECONDS = 1.0  # The delay before a retry when the disk was full.
# `snapshot_failure` reports a failure to make a snapshot for this long. Each failed retry restarts the period.
SNAPSHOT_FAILURE_SECONDS = 10.0
SNAPSHOT_LOG_SECONDS = 30.0  # The minimum time between log messages about failed snapshots.


class StoreDriver:
    """Implements replica.ports.StateMachine. Used by the event loop only."""

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        store_file: Path,
        snapshots_path: Path,
        limits: Limits,
        timings: Timings,
        put_aside: Callable[[], None] | None = None,
        can_redo: CanRedo | None = None,
    ) -> None:
        """Open the store. `can_redo` tells whether replaying the log can repeat a store commit (see `PageSums`).

        If `put_aside` is given, `store_file` is damaged and is not opened. `put_aside` is called to move the file away
        when the first snapshot arrives.
        """
        self._put_aside = put_aside
        self._loop = loop
        self._store_path = store_file
        self._snapshots_path = snapshots_path
        self._limits = limits
        self.timings = timings
        self._limiter = LogLimiter()
        self.commit_thread = ThreadPoolExecutor(1, thread_name_prefix="commit")
        self.snapshot_thread = ThreadPoolExecutor(1, thread_name_prefix="snapshot")
        self.chunk_thread = ThreadPoolExecutor(1, thread_name_prefix="chunks")
        for thread in (self.commit_thread, self.snapshot_thread, self.chunk_thread):
            thread.submit(int)  # Start the thread now: later the system's limit on threads may be reached.
        self._committing: asyncio.Future[None] | None = None
        self._next_commit_at = self._next_compaction_commit_at = 0.0
        self._compaction_handle: asyncio.TimerHandle | None = None
        self._replacing = False
        self.refusal: RaftKVError | None = None  # While this error is set, all reads fail with it.
        # The log keeps the entries after this index, because a defragmentation must apply them to its copy (defrag.py).
        self.hold_index: Index | None = None
        self.commits_paused = False  # True during the last step of a defragmentation.
        self.before_install: Callable[[], Awaitable[None]] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self.full: NoSpace | None = None  # While the store's disk is full, this holds the error.
        self._snapshot_failure, self._snapshot_failed_at = "", 0.0
        self.on_progress: Callable[[], None] = lambda: None
        self.on_store_replaced: Callable[[], None] = lambda: None
        self.on_failed: Callable[[BaseException], None] = lambda error: None
        self.on_snapshot_made: Callable[[ThreadedReader | None], None] = lambda reader: None
        self.on_snapshot_installed: Callable[[SnapshotMeta, bool], None] = lambda meta, ok: None
        self.snapshots_made = self.snapshots_installed = self.snapshots_damaged = 0
        self.watches = WatchHub(limits)
        opened_file = store_file.with_name(EMPTY_STORE_NAME) if put_aside else store_file
        keyspace = self._open_keyspace(opened_file, can_redo)
        self.was_unchecked = keyspace.was_unchecked  # True if the store's checksums were unusable at this start.
        self.store = self._open(keyspace)
        self.scrub = Scrub(lambda: self.store.keyspace, loop=loop, on_damage=lambda error: self.on_failed(error))
        self._schedule_compaction()
        self._incoming = IncomingSnapshot(snapshots_path, self.store.applied_index, thread=self.snapshot_thread)

    def _open(self, keyspace: LmdbKeyspace) -> Store:
        try:
            store = Store.open(keyspace, self._limits)
        except Corruption as error:
            raise error if "file" in error.details else damage(str(self._store_path), error.message) from error
        except (UnpackException, struct.error, ArithmeticError, LookupError, TypeError, ValueError) as error:
            raise damage(str(self._store_path), f"{type(error).__name__}: {error}") from error
        store.attach_watch_hub(self.watches)
        store.on_step = self.timings.on_apply_step
        return store

    def _open_keyspace(self, file: Path, can_redo: CanRedo | None = None) -> LmdbKeyspace:
        """Open an LMDB file. This is slow for a newly installed snapshot, because all its pages get checksums."""
        return LmdbKeyspace(str(file), self._limits.map_bytes, can_redo=can_redo)

    # The methods of the interface replica.ports.StateMachine.

    @property
    def durable_applied_index(self) -> Index:
        """The applied index that is durable in the store. A defragmentation may lower the result to `hold_index`."""
        durable_index = self.store.durable_applied_index
        return durable_index if self.hold_index is None else min(durable_index, self.hold_index)

    # Committing applied entries to the store's file.

    def commit_if_due(self, journal_durable_index: Index) -> None:
        """Start a commit if the interval has passed, the uncommitted changes are large, or compaction needs one.

        If the log is not yet durable up to the commit's index, a later call starts that commit.
        """
        if self._committing is not None or self._replacing or self.commits_paused:
            return
        now = self._loop.time()
        is_due = now >= self._next_commit_at or self.store.overlay_wants_commit
        if is_due or (self.store.compaction_wants_commit and now >= self._next_compaction_commit_at):
            self.store.request_commit()
        job = self.store.start_requested_commit(journal_durable_index)
        if job is None:
            return
        self._next_commit_at = now + self._limits.commit_interval_ms / 1000
        self._next_compaction_commit_at = now + COMPACTION_COMMIT_SECONDS
        self._committing = self._loop.run_in_executor(self.commit_thread, self._run_job, job)
        self._committing.add_done_callback(lambda done: self._on_committed(job, done))

    def commit_soon(self, journal_durable_index: Index) -> None:
        """Like `commit_if_due`, without waiting for the interval."""
        self._next_commit_at = 0.0
        self.commit_if_due(journal_durable_index)

    async def copy_to(self, target: Path) -> SnapshotFile:
        """Write a compact copy of the committed store, in a thread. Raises NoSpace, DiskFailure, OSError."""
        run, make = self._loop.run_in_executor, self.timings.copy.call
        return await run(self.snapshot_thread, make, write, self.store.keyspace, str(target))

    @property
    def is_committing(self) -> bool:
        """Whether a commit is running."""
        return self._committing is not None

    @property
    def lacks_room_for_snapshot(self) -> bool:
        """Whether the latest snapshot chunk did not fit on disk, and this member still needs that snapshot."""
        return self._incoming.refused_index > self.store.applied_index

    @property
    def is_replacing(self) -> bool:
        """Whether a snapshot is being installed."""
        return self._replacing

    def replace_store(self, store: Store) -> Store:
        """Switch to `store`, a copy that has the same state as the current store. Returns the old store.

        The copy's file has already replaced the old file. The caller must close the old store.
        """
        assert self._committing is None, "no commit is running"
        old, self.store = self.store, store
        store.replace(old)
        self._schedule_compaction()
        return old

    def _run_job(self, job: CommitJob) -> None:
        self.timings.commit.call(job.run)

    def _on_committed(self, job: CommitJob, done: "asyncio.Future[None]") -> None:
        self._committing = None
        error = done.exception()
        if error is not None and not isinstance(error, NoSpace):
            self.on_failed(error)
            return
        self.store.finish_commit(job)
        if isinstance(error, NoSpace):
            if self.full is None:
                log.error("the store cannot commit: %s", error.message)
            self.full = error
            self._next_commit_at = self._loop.time() + COMMIT_RETRY_SECONDS
        elif self.full is not None:
            log.warning("the store commits again")
            self.full = None
        self._schedule_compaction()
        self._release_committed()
        self._incoming.drop_outdated(self.store.applied_index)
        self.on_progress()

    def _release_committed(self) -> None:
        """Free the memory of committed changes in small steps. A timer continues this even if no entries arrive."""
        if not self.store.release_committed(RELEASED_PER_STEP):
            self._loop.call_later(RELEASE_PAUSE_SECONDS, self._release_committed)

    # Deleting compacted MVCC history, in small steps.

    def _schedule_compaction(self) -> None:
        if self._compaction_handle is None and self.store.compaction.has_work:
            is_urgent = 2 * self.store.db_size_in_use_bytes > self._limits.quota_bytes
            pause_seconds = URGENT_COMPACTION_PAUSE_SECONDS if is_urgent else COMPACTION_PAUSE_SECONDS
            self._compaction_handle = self._loop.call_later(pause_seconds, self._compact_step)

    def _compact_step(self) -> None:
        self._compaction_handle = None
        if not self._replacing:
            self.store.compaction.step()
            self._schedule_compaction()

    def _cancel_compaction(self) -> None:
        if self._compaction_handle is not None:
            self._compaction_handle.cancel()
            self._compaction_handle = None

    # Making snapshots for followers.

    def begin_snapshot(self, configuration: Configuration) -> None:
        """Copy the committed state in a thread, then call `on_snapshot_made`."""
        log.debug("making a snapshot at index %d: a follower needs it", self.durable_applied_index)
        self._spawn(self._make_snapshot(configuration))

    @property
    def snapshot_failure(self) -> str:
        """Why this member cannot make a snapshot that a follower needs; empty if it can, or if none is needed."""
        is_recent = self._loop.time() - self._snapshot_failed_at < SNAPSHOT_FAILURE_SECONDS
        return self._snapshot_failure if is_recent else ""

    async def _make_snapshot(self, configuration: Configuration) -> None:
        reader = await self._write_snapshot(configuration)
        if reader is None:
            # Pause here, because reporting the failure starts the next attempt at once.
            await asyncio.sleep(COMMIT_RETRY_SECONDS)
        self.on_snapshot_made(reader)

    async def _write_snapshot(self, configuration: Configuration) -> ThreadedReader | None:
        """Write a snapshot and open it. Returns None if that fails; `snapshot_failure` then has the reason."""
        target = self._snapshots_path / f"outgoing-{secrets.token_hex(4)}{TEMPORARY_SUFFIX}"
        try:
            made = await self.copy_to(target)
            meta = SnapshotMeta(
                index=made.index,
                term=made.term,
                configuration=decode_configuration(made.configuration) if made.configuration else configuration,
                size_bytes=made.size_bytes,
                checksum=made.checksum,
                snapshot_id=secrets.randbits(62) or 1,
            )
            reader = SnapshotFileReader(str(target), meta)
        except (OSError, NoSpace) as error:
            if self._limiter.log_once_per(SNAPSHOT_LOG_SECONDS, "snapshot"):
                log.error("cannot make the snapshot that a member needs to catch up: %s", error)
            self._snapshot_failure, self._snapshot_failed_at = str(error), self._loop.time()
            target.unlink(missing_ok=True)
            return None
        target.unlink()  # The open file stays readable. Deleting it now means that a crash leaves no file behind.
        log.info("made a snapshot at index %d, %d bytes", meta.index, meta.size_bytes)
        self.snapshots_made += 1
        self._snapshot_failure = ""
        return ThreadedReader(reader, loop=self._loop, thread=self.chunk_thread, on_failed=self.on_failed)

    # Receiving and installing the leader's snapshots.

    def receive_chunk(self, meta: SnapshotMeta, offset: int, data: bytes) -> int:
        """Store a chunk. Returns the next expected offset."""
        return self._incoming.receive(meta, offset, data)

    def begin_install(self, meta: SnapshotMeta) -> None:
        """Verify the received snapshot and replace the store with it, then call `on_snapshot_installed`."""
        self._spawn(self._install(meta))

    async def _install(self, meta: SnapshotMeta) -> None:
        receiver = self._incoming.take(meta)
        self._replacing = True
        installing = Overloaded("this member is installing a snapshot")
        self.refusal = self.refusal or installing
        try:
            if self.before_install is not None:
                await self.before_install()
            if self._committing is not None:
                await asyncio.wait([self._committing])
            run = self._loop.run_in_executor
            received = None
            try:
                received = await run(self.snapshot_thread, receiver.finish)
            except Corruption as error:
                log.error("the received snapshot is damaged, requesting it again: %s", error.message)
                self.snapshots_damaged += 1
                self.on_snapshot_installed(meta, False)
                return
            except NoSpace as error:
                # A failed sync may have lost some of the received data, so the file is discarded.
                log.error("the received snapshot could not be saved, requesting it again: %s", error.message)
                receiver.discard()
            if received is None:
                await asyncio.sleep(COMMIT_RETRY_SECONDS)
                self.on_snapshot_installed(meta, False)
                return
            self.on_store_replaced()
            self.store.close()
            await run(self.snapshot_thread, self.put_damaged_store_aside)
            path = str(self._store_path)
            await self._when_there_is_room(lambda: run(self.snapshot_thread, install, received, path))
            self.store = self._open(
                await self._when_there_is_room(lambda: run(self.snapshot_thread, self._open_keyspace, self._store_path))
            )
        finally:
            self._replacing = False
            if self.refusal is installing:
                self.refusal = None
        self._schedule_compaction()
        self.snapshots_installed += 1
        log.info("installed a snapshot at index %d, %d bytes", meta.index, meta.size_bytes)
        self.on_snapshot_installed(meta, True)

    def put_damaged_store_aside(self) -> None:
        """Move a damaged store aside, if there is one. Raises OSError.

        Call it in the snapshot thread, and only when a leader is sending a snapshot to replace the store.
        """
        if self._put_aside is not None:
            self._put_aside()
            self._put_aside = None

    async def _when_there_is_room(self, step: Callable[[], Awaitable[T]]) -> T:
        """Retry a step of a snapshot installation until there is enough disk space and a free file descriptor.

        Giving up is no option, because this member has no usable store meanwhile.
        """
        while True:
            try:
                return await step()
            except NoSpace as error:
                if self.full is None:
                    log.error("the snapshot cannot be installed yet: %s", error.message)
                self.full = error
            await asyncio.sleep(COMMIT_RETRY_SECONDS)

    def cause_of(self, error: BaseException) -> BaseException:
        """Return the root cause of the error that stopped this member, and prevent further commits.

        The error may be only a symptom of a damaged page in the store, so all pages are checked first. That takes
        seconds per GiB.
        """
        keyspace, page = self.store.keyspace, 0
        assert isinstance(keyspace, LmdbKeyspace), "the daemon's store is a file"
        try:
            while not isinstance(error, Corruption) and (page := keyspace.check(page, PAGES_PER_STEP)):
                pass
        except Corruption as damaged:
            error = damaged
        keyspace.stop_commits()
        return error

    # Tasks and shutdown.

    def _spawn(self, work: Any) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.on_failed(error)

    async def close(self, journal_durable_index: Index) -> None:
        """Close the store.

        First commit the applied entries if they are durable in the log, to speed up the next start.
        """
        self._cancel_compaction()
        self.scrub.close()
        # Skip the last commit during a snapshot installation: the store may be closed, and the snapshot supersedes it.
        was_replacing = self._replacing
        for task in list(self._tasks):
            task.cancel()
        if self._committing is not None:
            await asyncio.wait([self._committing])
        # There are two commits if one was already waiting for the log.
        while not was_replacing:
            self.store.request_commit()
            job = self.store.start_requested_commit(journal_durable_index)
            if job is None:
                break
            try:
                await self._loop.run_in_executor(self.commit_thread, job.run)
            except NoSpace as error:
                log.error(
                    "the last commit failed because the disk is full, the log still has everything: %s", error.message
                )
            self.store.finish_commit(job)
            if not job.committed or job.applied_index == self.store.applied_index:
                break
        self.commit_thread.shutdown()
        if isinstance(self.store.keyspace, LmdbKeyspace):
            self.store.keyspace.stop_copying()
        self.snapshot_thread.shutdown(cancel_futures=True)
        self.chunk_thread.shutdown()
        self._incoming.close()
        self.store.close()
