"""How a worker reads the queue of jobs. entry_choice.py decides which job it claims next.

Each read of the queue includes the documents of the jobs that were next at the last read, so that the claim can follow
at once. A job for several workers is not passed over: a worker joins it as soon as no other job is ahead of it. If all
the first jobs need resources that this worker lacks, it finds later jobs through the index by needs (storage/kinds.py).
"""

import sys
from itertools import islice, takewhile
from typing import Any, Final, Iterable, Mapping, NamedTuple, Sequence

from raftkv.client.recipes.base.entry_choice import EntryChoice, random_below
from raftkv.client.recipes.base.paging import page, ranges_of, read, read_since
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.sansio.requests import first_written
from raftkv.client.sansio.txn import Get, Operation
from raftkv.common.units import Revision
from raftkv.jobs.model.job import (
    QUEUED,
    Job,
    id_of_queue_name,
    queue_name,
    queue_name_behind,
    workers_of,
)
from raftkv.jobs.model.resources import has_all
from raftkv.jobs.storage.keys import LAST_UPKEEP_KEY, QUEUED_TABLE
from raftkv.jobs.storage.kinds import QueuedKinds
from raftkv.jobs.storage.table import JobTable
from raftkv.jobs.worker.failing_machines import failures_in

QUEUED_READ: Final = 32
JOBS_READ: Final = 2
TIDY_S: Final = 60.0
"""How often the coordinator of an empty queue deletes stale entries that older clients left in the index by needs."""


class QueueView(NamedTuple):
    """What a worker has seen of the queue at one revision."""

    queued: Sequence[KeyValue]
    """The queue entries of the first jobs that this worker can try."""
    shared: KeyValue | None
    """The entry of a job for several workers, if this worker is to join one."""
    job: Job | None
    """The job to claim if `shared` is None. None if no job is queued, or if the chosen ones were claimed meanwhile."""
    last_upkeep: KeyValue | None
    """The key that records the last upkeep by a worker."""
    revision: Revision
    is_paused: bool
    """Whether the queue is paused, so that no job starts."""
    failures: int
    """How many failures are counted against this machine (failing_machines.py)."""
    others: Sequence[Mapping[str, Any]]
    """The resources of the jobs that this worker has passed over because it lacks those resources."""
    is_outranked: bool
    """Whether many of the jobs that were passed over may have a higher priority than the jobs in `queued`."""
    is_drained: bool
    """Whether this machine is drained, so that it starts no job (drain.py)."""

    @property
    def is_for_any(self) -> bool:
        """Whether any other worker could run the chosen job just as well as this worker."""
        return self.job is None or not (self.job.resources or self.job.attempt)


class SkippedJobs:
    """The queued jobs that a worker skips for now, usually because they need more workers than exist."""

    def __init__(self, workers: int = sys.maxsize) -> None:
        self._workers = workers
        self._entries: set[bytes] = set()
        self.left_to: Sequence[Mapping[str, Any]] = ()
        """While this machine is set aside: the resources of the other workers, which get all jobs they can run."""

    def __bool__(self) -> bool:
        return bool(self._entries)

    def add(self, entry: bytes, workers: int) -> None:
        """Skip this job, and every job that needs more than `workers` workers.

        Skipping them one by one might never finish, because new ones can be submitted at any time.
        """
        self._entries.add(entry)
        self._workers = workers

    def add_one(self, entry: bytes) -> None:
        """Skip only this job."""
        self._entries.add(entry)

    def clear(self) -> None:
        self._workers = sys.maxsize
        self._entries.clear()
        self.left_to = ()

    def is_left(self, resources: Mapping[str, Any], workers: int) -> bool:
        """Whether the workers in `left_to` can run a job that needs `workers` workers with these resources."""
        able = (other for other in self.left_to if has_all(other, resources))
        return len(list(islice(able, workers))) == workers

    def without(self, entries: Iterable[KeyValue]) -> list[KeyValue]:
        """Return the entries whose jobs are not skipped."""
        return [kv for kv in entries if kv.key not in self._entries and workers_of(kv) <= self._workers]


class JobChoice(EntryChoice):
    """Reads the queue and chooses the next job for one worker."""

    def __init__(self, table: JobTable, resources: Mapping[str, Any], failures_key: bytes, drained_key: bytes) -> None:
        super().__init__(table.prefix)
        self._table = table
        self._resources = resources
        self._failures_key = failures_key
        self._drained_key = drained_key
        self.kinds = QueuedKinds(table)
        self._tidy = Deadline(TIDY_S)
        self._prefix = table.prefix + QUEUED_TABLE
        self._start = b""
        """The key at which the next read starts. While the queue is unchanged, no earlier entry is for this worker."""
        self._others: list[Mapping[str, Any]] = []
        """The resources of the jobs before `_start`, which this worker has passed over."""
        self._passed_priority = b""
        """The key prefix of the highest priority among those jobs, if they were so many that the index was read."""
        self._first = b""
        """The key of the first entry that this worker could try at the last read."""

    def id_of(self, entry: bytes) -> str:
        """The id of the job that an entry stands for."""
        return id_of_queue_name(entry[len(self._prefix) :])

    def entry_of(self, job: Job) -> bytes:
        """The key of a job's entry in the queue."""
        return self._prefix + queue_name(job)

    def resources_of(self, entry: KeyValue) -> Mapping[str, Any]:
        """The resources that a job needs, given an entry that `read_queue` has returned."""
        return self.kinds.resources_of(entry) or {}

    async def read_queue(self, skipped: SkippedJobs, *, from_start: bool = False, woken_at: Revision = 0) -> QueueView:
        """Read the head of the queue and choose a job that is not in `skipped`.

        The same request reads the jobs that were next so far, because usually they still are. Without `from_start`, the
        field `others` of the result may include jobs that were claimed since an earlier read. `woken_at` is the
        revision at which a wait for work has just returned. Any state of the queue from that revision on is recent
        enough.
        """
        start = b"" if from_start else self._start
        kv, likely = self._table.kv, self.take(self._jobs_read)
        own = (self._table.prefix + LAST_UPKEEP_KEY, self._table.paused_key, self._failures_key, self._drained_key)
        reads = [*map(Get, own), *self._reads_of(likely)]
        # The write that wakes a coordinator has usually queued one job. Reading that job now saves a request.
        is_guessing = bool(from_start and woken_at) and kv._finds_changes_quickly
        if is_guessing:
            reads.append(Operation(first_written(self._table.job_key(""), woken_at - 1)))
        txn = (
            kv.txn()
            .if_(self.is_unchanged)
            # Without `start`, each read would have to step over all entries that were claimed in the last second.
            .then(*reads, page(self._prefix, limit=QUEUED_READ, start=start), *self._reads_behind())
            .else_(*reads, page(self._prefix, limit=QUEUED_READ))
        )
        done = await read_since(kv, txn, woken_at)
        last_upkeep, paused, failures, drained, *found = ranges_of(done)
        just_written = found.pop(len(likely)).kvs if is_guessing else []
        documents, (first, *behind) = found[: len(likely)], found[len(likely) :]

        # The jobs that were passed over earlier count only if this read has started behind them.
        others = [*self._others] if done.succeeded and start else []
        self._passed_priority = self._passed_priority if others else b""
        queued, start = await self._find_candidates(first, skipped, others, wants_all_kinds=from_start)
        if from_start and not first.kvs and self._tidy.has_passed:
            self._tidy = Deadline(TIDY_S)
            await self.kinds.first_of_each()

        # Choose among the candidates, and prefer a job whose document this request has brought.
        shared, singles = await self._shared_or_singles(queued, behind, skipped)
        near = singles[: self.spread]
        self._start, self._others, self._first = start, others, queued[0].key if queued else b""
        known = [kv for entry, each in zip(likely, documents, strict=True) if entry in near for kv in each.kvs]
        # A job whose document was read ahead keeps its place among the candidates.
        taken = [entry for entry in likely if entry in near]
        self.on_read([entry for entry in singles if entry not in taken], done.revision, is_quiet=done.succeeded)
        job = self._first_queued(known) or await self._read_job(just_written)

        count = failures_in(failures.kvs[0]) if failures.kvs else 0
        last = last_upkeep.kvs[0] if last_upkeep.kvs else None
        is_outranked = not self._first.startswith(self._passed_priority)
        return QueueView(
            queued, shared, job, last, done.revision, bool(paused.kvs), count, others, is_outranked, bool(drained.kvs)
        )

    async def _shared_or_singles(
        self, queued: Sequence[KeyValue], behind: Sequence[RangeResult], skipped: SkippedJobs
    ) -> tuple[KeyValue | None, list[KeyValue]]:
        """Return either the entry of a job for several workers to join, or the entries of single jobs to try.

        `behind` has the answers to `_reads_behind`.
        """
        singles = list(takewhile(is_single, queued))
        if len(singles) < len(queued):
            if random_below(self.spread) >= len(singles):  # the single jobs ahead of it are left to other workers
                return queued[len(singles)], []
        elif behind:
            singles = list(filter(is_single, self._to_try(await self._entries_of(behind[0], []), skipped))) or singles
        return None, singles

    async def _find_candidates(
        self, found: RangeResult, skipped: SkippedJobs, others: list[Mapping[str, Any]], *, wants_all_kinds: bool
    ) -> tuple[list[KeyValue], bytes]:
        """Return the entries to try, and the key at which the next read starts.

        The entries come from the first page of the queue, or from the index by needs if that page does not suffice.
        """
        able = await self._entries_of(found, others)
        queued, seen = self._to_try(able, skipped), [entry.key for entry in able]

        def is_wanted(entry: KeyValue) -> bool:
            seen.append(entry.key)
            return bool(self._to_try([entry], skipped))

        # The coordinator wants all kinds: it has to wake a worker for a rare kind of job even if that job is far behind
        # the first page.
        if found.more and (not queued or (wants_all_kinds and others)):
            queued, kinds = await self.kinds.first_for(self._resources, QUEUED_READ, is_wanted)
            others[:] = [kind.resources for kind in kinds if not has_all(self._resources, kind.resources)]
            self._passed_priority = kinds[0].first.key[: self._priority_ends] if kinds else b""
        first_able = min(seen, default=b"")
        if skipped.left_to:
            return queued, b""  # the jobs that it leaves to other workers now will be its own again later
        # If all jobs are for other workers, start behind them, so that none is read again until another job is queued.
        return queued, first_able or (self._prefix + b"\xff" if others else b"")

    def _to_try(self, able: Iterable[KeyValue], skipped: SkippedJobs) -> list[KeyValue]:
        entries = skipped.without(able)
        if not skipped.left_to:
            return entries
        return [kv for kv in entries if not skipped.is_left(self.resources_of(kv), workers_of(kv))]

    async def skip_if_stale(self, entry: KeyValue, skipped: SkippedJobs) -> None:
        """Skip an entry whose job is missing or not queued, as after damage. Otherwise it would be tried forever."""
        job_key = self._table.job_key(self.id_of(entry.key))
        entries, documents = await read(self._table.kv, Get(entry.key), Get(job_key))
        job = self._table.job_in(documents)
        if entries.kvs and (job is None or job.state != QUEUED):
            skipped.add_one(entry.key)

    async def _entries_of(self, found: RangeResult, others: list[Mapping[str, Any]]) -> list[KeyValue]:
        """Return the entries of the jobs that this worker can run.

        Keys of other recipes with the same name are ignored. The resources of jobs that this worker cannot run are
        added to `others`, without duplicates.
        """
        entries = self.kinds.entries_among(found.kvs)
        await self.kinds.learn(entries)
        able = []
        for entry in entries:
            wanted = self.kinds.resources_of(entry)
            if wanted is not None and has_all(self._resources, wanted):
                able.append(entry)
            elif wanted is not None and wanted not in others:
                others.append(wanted)
        return able

    def _reads_behind(self) -> list[Operation]:
        """With many workers, also read at a random offset into the first job's priority, to spread them out."""
        skipped = random_below(self.spread) if self.spread > QUEUED_READ and self._first else 0
        if not skipped:
            return []
        name = queue_name_behind(self._first[len(self._prefix) :], skipped)
        return [page(self._first[: self._priority_ends], limit=QUEUED_READ, start=self._prefix + name)]

    async def _read_job(self, known: Sequence[KeyValue]) -> Job | None:
        """Return the next job that is still queued. `known` has documents that were read together with the queue."""
        entries = self.take(self._jobs_read)
        if [self._table.job_key(self.id_of(entry.key)) for entry in entries] == [document.key for document in known]:
            return self._first_queued(known)
        if not entries:
            return None
        # The claim checks that the document is unchanged, so it only has to be as recent as its entry.
        kv = self._table.kv
        found = ranges_of(await read_since(kv, kv.txn().then(*self._reads_of(entries)), self._revision))
        return self._first_queued(each.kvs[0] for each in found if each.kvs)

    @property
    def _jobs_read(self) -> int:
        """How many jobs to read at once. If workers compete, the first one may have been claimed already."""
        return min(self.spread, JOBS_READ)

    def _reads_of(self, entries: Sequence[KeyValue]) -> list[Operation]:
        return [Get(self._table.job_key(self.id_of(entry.key))) for entry in entries]

    def _first_queued(self, documents: Iterable[KeyValue]) -> Job | None:
        return next((job for job in map(self._table.job_of, documents) if job and job.state == QUEUED), None)


def is_single(entry: KeyValue) -> bool:
    """Whether the job of a queue entry needs only one worker."""
    return workers_of(entry) == 1
