"""Lists jobs at a cost that depends on the size of the result, and not on the size of the queue.

Each state except "succeeded" has an index (entries.py). Without an index, the first or last jobs are read in
the order in which their documents were created, which the members maintain. If few jobs match the labels or the owner,
all documents are searched instead (search.py). selection.py defines the order and the pages.

Older clients do not update the index by state, so it is read through older_clients/indexes.py, which corrects it.
"""

from itertools import groupby, islice
from math import inf
from typing import AsyncIterator, Awaitable, Callable, Final, Iterable, Mapping, Sequence

from raftkv.client.recipes.base.entry_choice import PRIORITY_BYTES
from raftkv.client.recipes.base.key_queue import newest
from raftkv.client.recipes.base.paging import after, page, pages, read
from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.sansio.requests import range_
from raftkv.client.sansio.txn import Get, Range
from raftkv.common.units import Revision
from raftkv.errors import JobNotFound
from raftkv.jobs.model.job import (
    QUEUED,
    RUNNING,
    Job,
    id_of_queue_name,
    is_queue_name,
)
from raftkv.jobs.older_clients.indexes import SCANNED_JOBS_MAX, Snapshot, StateIndexRepair
from raftkv.jobs.storage.entries import (
    INDEXED_STATES,
    entries_prefix,
    id_of_entry,
)
from raftkv.jobs.storage.keys import (
    COUNTER_KEY,
    DOCUMENT_TABLE,
    QUEUED_TABLE,
    RUNNING_TABLE,
)
from raftkv.jobs.storage.reading import DOCUMENTS_READ
from raftkv.jobs.storage.search import hints_for, search
from raftkv.jobs.storage.selection import Cursor, Selection, order_of, placed, submitted_at
from raftkv.jobs.storage.table import JobTable
from raftkv.wire.commands import Command, prefix_range_end
from raftkv.wire.hints import may_match

PAGE_JOBS: Final = 1_000
"""The largest page that a member serves in order of creation without sorting. A batch of new jobs must be smaller."""
OVERLAP_JOBS: Final = 64
WINDOW_ENTRIES: Final = 128
ORDER_DIGITS: Final = 20
SEARCHED_PER_READ: Final = 64
"""A member searches about this many documents in the time that a client needs for one job of an index."""
CLOCK_SKEW_S: Final = 300.0
"""How far a job's time of submission may lie before those of the jobs that were stored earlier."""


class Listing:
    """Lists the jobs of one queue. Without `may_write` it stores no corrections."""

    def __init__(self, table: JobTable, *, may_write: bool = True) -> None:
        self._table = table
        self._documents = table.prefix + DOCUMENT_TABLE
        self.repair = StateIndexRepair(table, may_write=may_write)

    async def scan(
        self, state: str | None, labels: Mapping[str, str] | None, owner: str | None = None
    ) -> AsyncIterator[Job]:
        """Yield the jobs that match `state`, `labels` and `owner`, all read at one revision.

        For INDEXED_STATES they come in the order of submission.
        """
        wanted = Selection(state, labels, owner)
        async for jobs in self._pages(wanted):
            for job in jobs:
                if job is not None and wanted.matches(job):
                    yield job

    async def select(self, wanted: Selection, limit: int) -> list[Job]:
        """The first `limit` jobs of a selection (0 means all). Each of them can be continued after."""
        if limit and wanted.cursor is None:
            wanted = wanted._replace(cursor=Cursor(wanted.newest_first))
        if wanted.newest_first:
            found = await self._last(wanted, limit)
        elif wanted.since != -inf:
            found = await self._last(wanted, 0)
        else:
            found = await self._first(wanted, limit)
        if found is None:
            found = await self._among_all(wanted, limit)
        listed = wanted.first_of(found, limit)
        wanted.add_cursors(listed)
        return listed

    async def find_placed(self, job_id: str) -> Job:
        """Read a job after which a list can continue in the order of storing. Raises JobNotFound."""
        document = await self._table.kv.get_kv(self._table.job_key(job_id))
        job = None if document is None else self._job_of(document)
        if job is None:
            raise JobNotFound(f"there is no job {job_id!r}: continue after an earlier job of the previous page")
        return job

    async def _first(self, wanted: Selection, limit: int) -> list[Job] | None:
        """Jobs that include the `limit` oldest matching ones. None if there is no cheaper way than `_among_all`."""
        if limit and wanted.state == QUEUED:
            return await self._first_queued(wanted, limit)
        if limit and not wanted.has_index:
            return await self._first_created(wanted, limit)
        return None

    async def _last(self, wanted: Selection, limit: int) -> list[Job] | None:
        """Like `_first`, for the newest jobs. `since` also ends the search."""
        if wanted.state == RUNNING or (not limit and wanted.since == -inf):
            return None
        if wanted.state == QUEUED:
            return await self._last_queued(wanted, limit)
        if wanted.state in INDEXED_STATES:
            snapshot = await self.repair.snapshot()
            await self.repair.save(snapshot)
            return await _take(self.newest_in_state(snapshot, wanted.state, _order_before(wanted)), wanted, limit)
        return await self._last_created(wanted, limit)

    async def _among_all(self, wanted: Selection, limit: int) -> list[Job]:
        """Jobs that include the first `limit` of the selection. Only a few more are kept in memory."""
        found: list[Job] = []
        is_in_order = wanted.state in INDEXED_STATES and not wanted.newest_first
        async for jobs in self._pages(wanted):
            found += wanted.among(jobs)
            if limit and len(found) >= limit and is_in_order:
                break
            if limit and len(found) >= 3 * limit:
                found = wanted.first_of(found, limit)
        return found

    async def _pages(self, wanted: Selection) -> AsyncIterator[Iterable[Job | None]]:
        """Yield pages of jobs that include all matching ones."""
        state = wanted.state
        table = self._table
        if state in INDEXED_STATES:
            snapshot = await self.repair.snapshot()
            await self.repair.save(snapshot)
            async for keys in self._oldest_entries(snapshot, state, _order_after(wanted)):
                async for jobs in self.jobs_of_entries(snapshot, state, keys):
                    yield jobs
        elif state == RUNNING or (state == QUEUED and not await self._is_search_cheaper(wanted)):
            prefix = table.prefix + (QUEUED_TABLE if state == QUEUED else RUNNING_TABLE)
            revision = await self._revision()
            async for entries in pages(table.kv, prefix, keys_only=True, revision=revision):
                names = [kv.key[len(prefix) :] for kv in entries]
                if state == QUEUED:
                    ids = [id_of_queue_name(name) for name in names if is_queue_name(name)]
                else:
                    ids = [name.decode(errors="replace") for name in names]
                for first in range(0, len(ids), DOCUMENTS_READ):  # a few at a time, because documents can be large
                    yield await table.find_all(ids[first : first + DOCUMENTS_READ], revision)
        else:
            async for documents in search(table, hints_for(wanted.labels, wanted.owner)):
                yield (self._job_of(document) for document in documents if not wanted.is_covered(document))

    def _job_of(self, document: KeyValue) -> Job | None:
        return placed(self._table.job_of(document), document)

    async def _is_search_cheaper(self, wanted: Selection) -> bool:
        """Whether searching all documents is cheaper than reading all queued jobs."""
        if (reads_max := await self._reads_max(wanted)) == inf:
            return False
        (queued,) = await read(self._table.kv, Range(prefix=self._table.prefix + QUEUED_TABLE, count_only=True))
        return queued.count > reads_max

    async def _reads_max(self, wanted: Selection) -> float:
        """How many jobs of an index can be read for the cost of a search."""
        if not hints_for(wanted.labels, wanted.owner):
            return inf
        return max(WINDOW_ENTRIES, await self._last_order() // SEARCHED_PER_READ)

    async def _revision(self) -> Revision:
        return (await self._table.kv.txn().then(Get(self._table.paused_key)).commit()).revision

    async def _last_order(self) -> int:
        counter = await self._table.kv.get(self._table.prefix + COUNTER_KEY) or b""
        return int(counter) if counter.isdigit() and len(counter) < 20 else 0

    async def _windows(
        self, prefix: bytes, revision: Revision, before: int = 0
    ) -> AsyncIterator[tuple[RangeResult, bytes, bytes]]:
        """Yield the keys `prefix` + ORDER below the order number `before` (0 means all), with each window's bounds.

        A member has to sort a whole range to reverse it. So this reads windows of order numbers, the highest window
        first, and each in ascending order.
        """
        end = prefix + b"%020d" % before if before else prefix_range_end(prefix)
        high, width = before or await self._last_order(), WINDOW_ENTRIES // 2
        while True:
            low = max(0, high - width)
            start = prefix + b"%020d" % low
            # One order number has several entries only if the counter was reset.
            limit = WINDOW_ENTRIES if width > 1 else 0
            entries = await self._table.kv.range(
                start, end, limit=limit, revision=revision, keys_only=True, counted=False
            )
            if entries.more:
                width = max(1, width // 4)
                continue
            yield entries, start, end
            if not low:
                return
            end, high = start, low
            if len(entries.kvs) < WINDOW_ENTRIES // 4:
                width *= 4 if entries.kvs else 32

    # Queued jobs.

    async def _first_queued(self, wanted: Selection, limit: int) -> list[Job] | None:
        """Queued jobs that include the first `limit` matching ones. None if a search is cheaper.

        The index is grouped by priority, so they are among the first jobs of each group.
        """
        table, revision = self._table, await self._revision()
        prefix, start = table.prefix + QUEUED_TABLE, b""
        found: list[Job] = []
        taken: dict[bytes, int] = {}  # how many jobs were taken from each priority
        misses_left = await self._reads_max(wanted)
        is_filtered = bool(wanted.labels) or wanted.owner is not None
        while misses_left > 0:
            (entries,) = await read(
                table.kv, page(prefix, start=start, limit=WINDOW_ENTRIES, keys_only=True, revision=revision)
            )
            names = [name for kv in entries.kvs if is_queue_name(name := kv.key[len(prefix) :])]
            start = after(entries.kvs[-1]) if entries.more else b""
            for group, members in groupby(names, lambda name: (prefix + name)[: len(table.prefix) + PRIORITY_BYTES]):
                page_start = group + b"%020d" % _order_after(wanted)
                start = max(start, page_start)
                ids = [id_of_queue_name(name) for name in members if prefix + name >= page_start]
                while ids and (missing := limit - taken.get(group, 0)) > 0:
                    count = DOCUMENTS_READ if is_filtered else min(missing, DOCUMENTS_READ)
                    jobs = wanted.among(await table.find_all(ids[:count], revision))
                    taken[group] = taken.get(group, 0) + len(jobs)
                    misses_left -= len(ids[:count]) - len(jobs)
                    found, ids = found + jobs, ids[count:]
                if taken.get(group, 0) >= limit:
                    start = max(start, prefix_range_end(group))
            if not entries.more:
                return found
            if len(found) >= 3 * limit:
                found = wanted.first_of(found, limit)
        return None

    async def _last_queued(self, wanted: Selection, limit: int) -> list[Job] | None:
        """Queued jobs that include the last `limit` matching ones. None if a search is cheaper.

        They are among the last jobs of each priority.
        """
        misses_left = await self._reads_max(wanted)
        before = _order_before(wanted)
        table, revision = self._table, await self._revision()
        prefix, start = table.prefix + QUEUED_TABLE, b""
        group_bytes = len(table.prefix) + PRIORITY_BYTES

        def keys_in(entries: RangeResult) -> list[bytes]:
            return [kv.key for kv in entries.kvs if is_queue_name(kv.key[len(prefix) :])]

        async def newest_of(keys: list[bytes]) -> AsyncIterator[Job]:
            nonlocal misses_left
            if before:
                keys = [key for key in keys if int(key[group_bytes : group_bytes + ORDER_DIGITS]) < before]
            keys = sorted(keys, key=lambda key: key[group_bytes:], reverse=True)
            for first in range(0, len(keys), DOCUMENTS_READ):
                ids = [id_of_queue_name(key[len(prefix) :]) for key in keys[first : first + DOCUMENTS_READ]]
                for job in filter(None, await table.find_all(ids, revision)):
                    misses_left -= not wanted.matches(job)
                    if misses_left < 0:
                        return
                    yield job

        async def newest_in(group: bytes) -> AsyncIterator[Job]:
            async for window, _, _ in self._windows(group, revision, before):
                async for job in newest_of(keys_in(window)):
                    yield job
                if misses_left < 0:
                    return

        found: list[Job] = []
        others: list[bytes] = []
        while misses_left >= 0:
            (entries,) = await read(
                table.kv, page(prefix, start=start, limit=WINDOW_ENTRIES, keys_only=True, revision=revision)
            )
            keys = keys_in(entries)
            if not entries.more:
                found += await _take(newest_of(others + keys), wanted, limit)
                break
            if not keys or keys[0][:group_bytes] != keys[-1][:group_bytes]:
                others += keys
                start = after(entries.kvs[-1])
                continue
            # One priority fills the page, so it is read from its end.
            group = keys[0][:group_bytes]
            while others and others[-1].startswith(group):
                others.pop()
            found += await _take(newest_in(group), wanted, limit)
            start = prefix_range_end(group)
        return found if misses_left >= 0 else None

    # All jobs, and those that have succeeded.

    async def _last_created(self, wanted: Selection, limit: int) -> list[Job] | None:
        """Find the last jobs by the create revisions of their documents. None if reading all jobs is cheaper."""
        table = self._table
        # Counting the documents would read all their keys. The counter also includes the jobs that were removed.
        estimate = min(await self._last_order(), SCANNED_JOBS_MAX)
        # etcd sorts all jobs for each page, so give up if a filter that matches few jobs would take many pages.
        documents_left = max(2 * PAGE_JOBS, estimate // 8)
        hints = hints_for(wanted.labels, wanted.owner)
        # The next page can begin within the revision of the previous page's last job.
        before = wanted.cursor.created + 1 if wanted.newest_first and wanted.cursor and wanted.cursor.created else 0

        async def read_page(command: Command) -> RangeResult:
            return await table.read_with_scan_timeout(command, estimate)

        async def jobs() -> AsyncIterator[Job]:
            nonlocal documents_left
            async for document in self.newest_documents(read_page, limit or WINDOW_ENTRIES, PAGE_JOBS, before):
                documents_left -= 1
                if not documents_left:
                    return
                # With `since`, every job is decoded, because any old one helps to end the search.
                if wanted.since == -inf and (not may_match(document.value, hints) or wanted.is_covered(document)):
                    continue
                if job := self._job_of(document):
                    yield job

        found = await _take(jobs(), wanted, limit)
        return found if documents_left else None

    async def newest_documents(
        self,
        read_page: Callable[[Command], Awaitable[RangeResult]],
        page_jobs: int,
        page_jobs_max: int,
        before: Revision = 0,
    ) -> AsyncIterator[KeyValue]:
        """Yield the documents that were created `before` a revision (0 means all), the newest first.

        The pages grow from `page_jobs` to `page_jobs_max`. `read_page` must use a plain read, for which the member
        sorts the jobs in small steps. In a transaction, a concurrent write would make it sort them in one long step.
        """
        limit = min(page_jobs + 1, page_jobs_max)
        while True:
            documents = await read_page(newest(self._documents, limit, before=before, keys_only=False).command)
            # The jobs of a batch share a create revision, and can be sorted only when all of them were read.
            last = documents.kvs[-1].create_revision if documents.more else None
            complete = [kv for kv in documents.kvs if kv.create_revision != last]
            if documents.more and not complete and limit < PAGE_JOBS:
                limit = min(limit + PAGE_JOBS // 4, PAGE_JOBS)  # that is more than a batch of new jobs
                continue
            # Only another program creates more keys in one revision than the largest page holds.
            complete = complete or [*documents.kvs]
            for document in sorted(complete, key=lambda kv: (kv.create_revision, order_of(kv)), reverse=True):
                yield document
            if not documents.more:
                return
            before, limit = complete[-1].create_revision, min(2 * limit, page_jobs_max)

    async def _first_created(self, wanted: Selection, limit: int) -> list[Job] | None:
        """Find the first jobs by the create revisions of their documents. Returns None if reading all jobs is cheaper.

        The jobs of a batch share a create revision, so only revisions that were read completely count.
        """
        table = self._table
        (counted,) = await read(table.kv, Range(prefix=self._documents, count_only=True))
        found: list[Job] = []
        start: Revision = wanted.cursor.created if wanted.cursor else 0
        page_jobs, documents_read = min(limit + 2 * OVERLAP_JOBS, PAGE_JOBS), 0
        # etcd sorts all jobs for each page, so give up if a filter that matches few jobs would take many pages.
        while max(documents_read, limit) <= max(2 * PAGE_JOBS, counted.count // 8):
            command = range_(prefix=self._documents, limit=page_jobs, sort_by="create", counted=False, min_create=start)
            documents = await table.read_with_scan_timeout(command, counted.count)
            last = documents.kvs[-1].create_revision if documents.more else None
            complete = [kv for kv in documents.kvs if kv.create_revision != last]
            found = self._with_earliest(found, complete, wanted, limit)
            if last is None or len(found) == limit:
                return found
            if not complete and (page_jobs == PAGE_JOBS or len(documents.kvs) < page_jobs):
                break  # this revision has more jobs than one answer can hold
            start, documents_read, page_jobs = last, documents_read + len(complete), PAGE_JOBS
        return None

    def _with_earliest(self, found: list[Job], documents: list[KeyValue], wanted: Selection, limit: int) -> list[Job]:
        """The first `limit` jobs among `found` and the matching jobs in `documents`.

        It decodes only as many documents as it needs.
        """
        hints = [*hints_for(wanted.labels, wanted.owner), [(wanted.state or "").encode()]]
        candidates = [kv for kv in documents if may_match(kv.value, hints) and not wanted.is_covered(kv)]
        candidates.sort(key=lambda kv: (kv.create_revision, order_of(kv)))
        jobs = filter(wanted.matches, filter(None, map(self._job_of, candidates)))
        # A job that was removed and submitted again between two pages appears twice, so deduplicate by id.
        return wanted.first_of({job.id: job for job in (*found, *islice(jobs, limit))}.values(), limit)

    # The index by state.

    async def _oldest_entries(self, snapshot: Snapshot, state: str, first_order: int) -> AsyncIterator[list[bytes]]:
        """Yield the entry keys of a state, including the missing ones, from the order number `first_order` on."""
        prefix = entries_prefix(self._table.prefix, state)
        start = prefix + b"%020d" % first_order if first_order else prefix
        while True:
            wanted = page(prefix, start=start, limit=WINDOW_ENTRIES, keys_only=True, revision=snapshot.revision)
            (entries,) = await read(self._table.kv, wanted)
            end = after(entries.kvs[-1]) if entries.more else prefix_range_end(prefix)
            yield snapshot.with_missing(entries, start, end)
            if not entries.more:
                return
            start = end

    async def newest_in_state(self, snapshot: Snapshot, state: str, before: int = 0) -> AsyncIterator[Job]:
        """Yield the jobs in one of INDEXED_STATES, the newest first, below the order number `before` (0 means all)."""
        async for window in self._windows(entries_prefix(self._table.prefix, state), snapshot.revision, before):
            async for jobs in self.jobs_of_entries(snapshot, state, snapshot.with_missing(*window)[::-1]):
                for job in jobs:
                    yield job

    async def jobs_of_entries(self, snapshot: Snapshot, state: str, keys: Sequence[bytes]) -> AsyncIterator[list[Job]]:
        """Yield the jobs of these entries, a few at a time. Stale entries are left out and deleted."""
        name_start = len(entries_prefix(self._table.prefix, state))
        named = [(key, job_id) for key in keys if (job_id := id_of_entry(key[name_start:]))]
        for first in range(0, len(named), DOCUMENTS_READ):  # a few at a time, because documents can be large
            yield await self.repair.current_jobs(dict(named[first : first + DOCUMENTS_READ]), snapshot.revision)

    async def count(self, snapshot: Snapshot, state: str) -> int:
        """How many jobs are in one of INDEXED_STATES.

        Only the first WINDOW_ENTRIES entries are checked, so later ones count although they may be stale.
        """
        kv, prefix = self._table.kv, entries_prefix(self._table.prefix, state)
        entries = await kv.range(prefix=prefix, limit=WINDOW_ENTRIES, revision=snapshot.revision, keys_only=True)
        end = after(entries.kvs[-1]) if entries.more else prefix_range_end(prefix)
        stored = [entry.key for entry in entries.kvs]
        missing = snapshot.missing_between(prefix, end)
        count = len(missing) + entries.count - len(stored)
        async for jobs in self.jobs_of_entries(snapshot, state, sorted({*stored} - {*missing})):
            count += len(jobs)
        return count + await self.repair.count_missing(snapshot, end, prefix_range_end(prefix))


def _order_after(wanted: Selection) -> int:
    """The lowest order number that a page of an index can have."""
    return wanted.cursor.order + 1 if wanted.cursor and wanted.cursor.order and not wanted.newest_first else 0


def _order_before(wanted: Selection) -> int:
    """The order number below which a page of an index lies, or 0 if there is no such bound."""
    return wanted.cursor.order if wanted.cursor and wanted.newest_first else 0


async def _take(newest_first: AsyncIterator[Job], wanted: Selection, limit: int) -> list[Job]:
    """Take matching jobs until there are `limit` (0 means all), or until the jobs are too old."""
    found: list[Job] = []
    too_old = 0
    async for job in newest_first:
        if wanted.matches(job):
            found.append(job)
        # The times come from the clocks of the submitters, so one old job does not prove that the rest are old.
        too_old = too_old + 1 if submitted_at(job) < wanted.since - CLOCK_SKEW_S else 0
        if 0 < limit == len(found) or too_old == OVERLAP_JOBS:
            break
    return found
