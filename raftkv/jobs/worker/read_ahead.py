"""Chooses the jobs that a worker with several slots claims in its next batch (batching.py).

Each request is one step of a pipeline: it claims the jobs whose documents the previous request has read, and reads the
documents of the next entries. More entries are read when the known ones run out or are stale. That is a request of its
own, because every member executes the reads inside a write. The pipeline takes only jobs of one priority for which
`starts_in_batch` holds. It stops at any other job, and after a few seconds. Then waiting.py reads the queue and decides
again.

Competing workers divide the jobs into partitions by order number. A worker that loses much of a batch moves to the
partition of a job that it has won, or else to a random one, so workers soon have different ones. It uses other
partitions when its own has too few jobs.

So a few hundred jobs can start out of order after another worker has left. For up to two seconds, later jobs can also
overtake one that has resources or was queued again.
"""

from typing import Collection, Final, Sequence

from raftkv.client.recipes.base.adapter import LeaseHandle
from raftkv.client.recipes.base.entry_choice import PRIORITY_BYTES, random_below
from raftkv.client.recipes.base.idle_workers import UPKEEP_S
from raftkv.client.recipes.base.paging import PAGE_KEYS, page, ranges_of, read_since
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.sansio.txn import Compare, Get, Operation, missing
from raftkv.common.units import Revision
from raftkv.jobs.model.job import QUEUED, Job, id_of_queue_name, is_queue_name, queue_name
from raftkv.jobs.storage.keys import QUEUED_TABLE
from raftkv.jobs.storage.table import JobTable
from raftkv.wire import builders
from raftkv.wire.commands import COMPARE_CREATE, LESS

TEXT_LENGTH_MAX: Final = 4096
"""The longest payload plus result of a plain job. A batch of larger jobs could exceed the size limit of a request."""
PARTITIONS_MAX: Final = 64
BATCHES_BEFORE_MERGE: Final = 128
"""After this many batches without a loss, the other workers may have gone, so the number of partitions is halved."""
BATCHES_IN_PIPELINE: Final = 3
"""The depth of the pipeline: a change of partition takes effect after this many batches."""
BATCHES_IN_VIEW: Final = 6
"""How many batches ahead a worker reads in each partition. This bounds how many later jobs can overtake a job."""


def is_plain(job: Job) -> bool:
    """Whether one transaction with a few small keys starts or finishes an attempt of this job."""
    return _is_small(job) and job.workers == 1 and not (job.run_limit or job.progress_limit)


def _is_small(job: Job) -> bool:
    return len(job.payload) + len(job.result) <= TEXT_LENGTH_MAX


def starts_in_batch(job: Job) -> bool:
    """Whether any worker may start this queued job without a further check."""
    # A job with a run limit qualifies: it only needs a lease for its timer before the batch, so it keeps its place.
    return _is_small(job) and job.index_workers == 1 and not (job.failed_on or job.has_run)


class Partition:
    """The jobs that a worker prefers: those whose order number modulo `count` equals the worker's remainder."""

    def __init__(self) -> None:
        self.count = 1
        self._remainder = 0
        self._draws = 0
        """Counts the lost batches, each of which may pick a new partition. A run of won batches resets it."""
        self._batches_won = 0

    def has(self, entry: bytes) -> bool:
        return self.count == 1 or int(entry.rsplit(b"/", 2)[1]) % self.count == self._remainder

    def has_job(self, job: Job) -> bool:
        return job.order % self.count == self._remainder

    def on_batch(self, tried: int, claimed: int, won: Job | None = None) -> None:
        """Record that `claimed` of `tried` jobs of this partition were won, and change the partition after a loss.

        `won` is one of the claimed jobs. Its partition is probably free.
        """
        # A competitor with twice as many partitions takes half of this worker's jobs. That must count as a loss, so the
        # threshold is three quarters.
        if 4 * claimed >= 3 * tried:
            self._batches_won += 1
            if self._batches_won > BATCHES_IN_PIPELINE:
                self._draws = 0
            if self._batches_won % BATCHES_BEFORE_MERGE == 0:
                self.count = max(self.count // 2, 1)
                self._remainder %= self.count
            return
        self._batches_won = 0
        self._draws += 1
        if self._draws % 2 == 0 and self.count > 1:
            return  # this batch was chosen before the last change of partition
        if self.count == 1 or self._draws > 2 * BATCHES_IN_PIPELINE:  # no free partition was found
            self.count, self._draws = min(2 * self.count, PARTITIONS_MAX), 1
        self._remainder = random_below(self.count) if won is None else won.order % self.count


class ReadAhead:
    """The state of the pipeline. It begins with one read of the queue."""

    def __init__(
        self, table: JobTable, lease: LeaseHandle, partition: Partition, queued: Sequence[KeyValue], revision: Revision
    ) -> None:
        """`queued` has the first entries that this worker may claim at `revision`.

        `lease` is the lease of the claims.
        """
        self._table = table
        self.lease = lease
        self._partition = partition
        self._queue = table.prefix + QUEUED_TABLE
        self._start = queued[0].key
        self._priority = self._start[: len(table.prefix) + PRIORITY_BYTES]
        self._revision = revision
        self._deadline = Deadline(UPKEEP_S)
        self._jobs: list[Job] = []
        self._taken: set[bytes] = set()
        """The entries whose documents were read. An entry that could not be claimed is not tried again."""
        self._own: list[bytes] = []
        """The known entries of this worker's partition that are not taken. `_others` has those of other partitions."""
        self._others: list[bytes] = []
        self._divide(queued)
        self._reads_entries = len(self._own) + len(self._others) == len(queued)
        """Whether more entries may be read.

        False if a job of another kind or priority was seen. The pipeline then stops before that job.
        """
        self._is_outdated = False
        """Whether another worker has taken one of the jobs since the entries were read."""
        self._answered_at = revision
        """Entries are read at this revision or later, so that they reflect this worker's last batch."""

    @property
    def has_ended(self) -> bool:
        return not (self._jobs or self._own or self._others) or self._deadline.has_passed or self.lease.valid_for <= 0

    @property
    def conditions(self) -> list[Compare]:
        """The conditions that the queue is not paused, and no job of a higher priority was queued since the read."""
        is_first = Compare(builders.compare(LESS, COMPARE_CREATE, self._queue, self._revision + 1, self._priority))
        return [missing(self._table.paused_key), is_first]

    @property
    def ready(self) -> int:
        """How many jobs can be claimed now."""
        return len(self._jobs)

    def take(self, count: int) -> list[Job]:
        taken, self._jobs = self._jobs[:count], self._jobs[count:]
        return taken

    async def read_entries(self, batch_size: int) -> None:
        """Read the head of the queue again, if the known entries are stale or too few for a batch."""
        if not self._reads_entries or (len(self._own) >= batch_size and not self._is_outdated):
            return
        kv, limit = self._table.kv, min(BATCHES_IN_VIEW * batch_size * self._partition.count, PAGE_KEYS)
        head = kv.txn().then(page(self._priority, limit=limit, start=self._start))
        (found,) = ranges_of(await read_since(kv, head, self._answered_at))
        self._is_outdated = False
        earlier_head = self._others[:1] if self._taken else []
        self._divide(found.kvs)
        if found.more:
            self._even_out(is_head_stuck=self._others[:1] == earlier_head)
        if found.kvs:  # a read from the start would step over all entries deleted in the last second
            self._start = found.kvs[0].key

    def _even_out(self, *, is_head_stuck: bool) -> None:
        """Give this worker an equal share of the known entries. Otherwise the fastest would read them for each batch.

        It takes the last ones of the others, who are about to claim the first ones, unless nobody has claimed those.
        """
        share = (len(self._own) + len(self._others)) // self._partition.count
        lacking = max(share - len(self._own), 0)
        first = 0 if is_head_stuck else len(self._others) - lacking
        self._own = self._others[first : first + lacking] + self._own
        del self._others[first : first + lacking]

    def reads(self, batch_size: int) -> list[Operation]:
        """Return the reads that make a full batch ready again. Pass their answers to `on_answers`."""
        chosen: list[bytes] = []
        for entries in (self._own, self._others):
            wanted = max(batch_size - len(self._jobs) - len(chosen), 0)
            chosen += entries[:wanted]
            del entries[:wanted]
        self._taken.update(chosen)
        return [Get(self._table.job_key(id_of_queue_name(entry[len(self._queue) :]))) for entry in sorted(chosen)]

    def on_batch(self, tried: Sequence[Job], claimed: Collection[Job]) -> None:
        # Losing a job of another partition is no reason to change this worker's partition.
        is_own = self._partition.has_job
        self._partition.on_batch(sum(map(is_own, tried)), sum(map(is_own, claimed)), next(iter(claimed), None))
        self._is_outdated |= len(claimed) < len(tried)

    def on_answers(self, documents: Sequence[RangeResult], revision: Revision) -> None:
        """Take in the answers to the latest `reads`."""
        self._answered_at = revision
        for found in documents:
            job = self._table.job_in(found)
            if job is None or job.state != QUEUED:
                self._is_outdated = True  # another worker was faster
                continue
            if not starts_in_batch(job) or not queue_name(job).startswith(self._priority[len(self._queue) :]):
                self._reads_entries, self._own, self._others = False, [], []  # no later job may overtake it
                return
            self._jobs.append(job)

    def _divide(self, found: Sequence[KeyValue]) -> None:
        """Keep the leading entries that a batch can claim, except those already taken.

        They stop at another priority, or at an entry with a value, whose job needs several workers or resources.
        """
        self._own, self._others, name_start = [], [], len(self._queue)
        for kv in found:
            if is_queue_name(kv.key[name_start:]):
                if kv.value or not kv.key.startswith(self._priority):
                    break
                if kv.key not in self._taken:
                    (self._own if self._partition.has(kv.key) else self._others).append(kv.key)
