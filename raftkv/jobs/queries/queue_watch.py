"""Follows all jobs of a queue without a gap: `watch` without an id.

A watch of the documents delivers each change. The documents are read instead at the start of `existing`, and when the
missed changes were compacted. A job never comes twice with one revision, and never with an older one.
"""

from bisect import bisect_right
from contextlib import suppress
from operator import itemgetter
from typing import AsyncIterator, Callable, Final
from weakref import WeakSet

from raftkv.client.recipes.base.adapter import is_blocking, run
from raftkv.client.recipes.base.outages import is_temporary, pause_or_raise, through_outages
from raftkv.client.recipes.base.paging import after, page, ranges_of
from raftkv.client.recipes.base.runtime import ASYNCIO
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.results import KeyValue
from raftkv.common.units import Revision
from raftkv.errors import Compacted, RaftKVError
from raftkv.jobs.model.job import Job, as_id
from raftkv.jobs.storage.keys import DOCUMENT_TABLE
from raftkv.jobs.storage.table import JobTable

_WHAT: Final = "changes of jobs"


class QueueWatch:
    """The position of one watch in the history of a queue."""

    def __init__(self, table: JobTable, on_removed: Callable[[str], object] | None) -> None:
        self._table = table
        self._prefix = table.prefix + DOCUMENT_TABLE
        self._on_removed = on_removed
        self._deadline = Deadline(None)
        self._start_error: RaftKVError | None = None
        self._seen: Revision = 0
        """The consumer has all changes up to this revision."""
        self._read_at: list[tuple[bytes, Revision]] = [(b"", 0)]
        """The first key and the revision of each part of the last read. A compaction during a read starts a part."""
        self._created: dict[bytes, Revision] = {}
        """The create revision of each document that was yielded. It is kept only for `on_removed`."""

    @property
    def has_started(self) -> bool:
        return bool(self._seen)

    async def fix_start(self) -> None:
        """Let the watch start at the current revision, unless it has started."""
        if not self._seen:
            done = await self._table.kv.txn().then(page(self._prefix, limit=1, keys_only=True)).commit()
            self._seen = self._seen or done.revision

    async def start(self, deadline: Deadline) -> None:
        """Try `fix_start` until the deadline.

        A refusal is kept for the iteration, where programs expect it. An outage may be over by then.
        """
        try:
            await through_outages(self._table.kv, deadline, _WHAT, self.fix_start)
        except RaftKVError as error:
            self._start_error = None if is_temporary(error) else error

    async def changes(self, existing: bool) -> AsyncIterator[Job]:
        """Yield each job that changes after the start. With `existing`, yield all jobs first."""
        if self._start_error is not None and not self._seen:
            raise self._start_error
        kv, must_read = self._table.kv, existing
        while True:
            if must_read:
                async for read in self._read_changed():
                    yield read
                must_read = False
            try:
                await self.fix_start()
                async with kv.watch(prefix=self._prefix, start_revision=self._seen + 1) as watch:
                    async for event in watch:
                        self._seen = event.revision  # a watch delivers a revision in full or not at all
                        if event.revision > self._read_revision(event.key) and (job := self._note(event.kv)):
                            yield job
                return  # the client was closed
            except Compacted:
                must_read = True
            except RaftKVError as error:
                await pause_or_raise(kv, self._deadline, _WHAT, error)

    async def _read_changed(self) -> AsyncIterator[Job]:
        """Read all documents through outages, and yield the jobs that are newer than what the consumer has."""
        kv, gone = self._table.kv, set(self._created)
        parts: list[tuple[bytes, Revision]] = []
        start, revision = b"", 0
        while True:
            try:
                done = await kv.txn().then(page(self._prefix, start=start, revision=revision)).commit()
            except Compacted:
                revision = 0  # If it began again at the first key, a slow consumer might never reach the last one.
                continue
            except RaftKVError as error:
                await pause_or_raise(kv, self._deadline, _WHAT, error)
                continue
            if not revision:
                revision = done.revision
                parts.append((start, revision))
            (found,) = ranges_of(done)
            for document in found.kvs:
                gone.discard(document.key)
                is_new = document.mod_revision > max(self._seen, self._read_revision(document.key))
                if is_new and (job := self._note(document)):
                    yield job
            if not found.more:
                break
            start = after(found.kvs[-1])
        for key in sorted(gone):
            self._note_removal(key)
        self._read_at, self._seen = parts, min(revision for _, revision in parts)

    def _read_revision(self, key: bytes) -> Revision:
        """The revision at which the last read has passed this key."""
        _, revision = self._read_at[bisect_right(self._read_at, key, key=itemgetter(0)) - 1]
        return revision

    def _note(self, document: KeyValue) -> Job | None:
        """Decode a changed document, and report the removal that it shows. A deleted one has no job."""
        job = self._table.job_of(document)
        # Another create revision means that the job was removed, and its id was used again.
        if job is None or self._created.get(document.key) != document.create_revision:
            self._note_removal(document.key)
        if job is not None and self._on_removed is not None:
            self._created[document.key] = document.create_revision
        return job

    def _note_removal(self, key: bytes) -> None:
        if self._on_removed is not None and self._created.pop(key, None) is not None:
            self._on_removed(as_id(key[len(self._prefix) :]))


class QueueWatches:
    """Starts the watches of one queue object when they are created, and not when they are first read."""

    def __init__(self, table: JobTable) -> None:
        self._table = table
        self._started_late: WeakSet[QueueWatch] = WeakSet()

    def open(self, existing: bool, on_removed: Callable[[str], object] | None) -> AsyncIterator[Job]:
        """Implements `watch` of the queue without an id."""
        watch = QueueWatch(self._table, on_removed)
        if existing:
            return watch.changes(existing=True)
        if is_blocking(self._table.kv):
            run(watch.start(Deadline(0)))
            if not watch.has_started:
                # The set is replaced, because another thread may be iterating over it.
                self._started_late = WeakSet([*self._started_late, watch])
        else:
            self._started_late.add(watch)
            with suppress(RuntimeError):  # without a running event loop, the first read starts the watch
                ASYNCIO.loop()
                ASYNCIO.spawn(watch.start(Deadline(None)), "raftkv-watch")
        return watch.changes(existing=False)

    async def fix_starts(self) -> None:
        """Call this before jobs are read for the program. A read that overtook a watch's start would leave a gap."""
        for watch in [*self._started_late]:
            await watch.fix_start()
