"""Finds the first queued jobs of each kind of resources, without reading all the jobs ahead of them.

A lookup has three steps. First it advances the checkpoint (needs_index.py) over the jobs that were queued since. Then
it reads the checkpoint's spans of `q/`, which hold the jobs without resources. Last it reads the index, kind by kind.

Along the way it shortens the spans, and older_clients/indexes.py corrects the index. The lookup stores the checkpoint
if that saves other workers enough work, so each job is scanned about once and not once per worker. It is also correct
if nothing can be written, as in a cluster over its quota.
"""

from contextlib import suppress
from typing import Any, Callable, Final, Iterable, Mapping, NamedTuple

from raftkv.client.recipes.base.idle_workers import WAKE_UP_KEY
from raftkv.client.recipes.base.paging import PAGE_KEYS, after, page, ranges_of, read
from raftkv.client.results import KeyValue
from raftkv.client.sansio.requests import range_
from raftkv.client.sansio.txn import Get, ModRevision, Operation, Put, Range, Value
from raftkv.common.units import Revision
from raftkv.errors import RaftKVError
from raftkv.jobs.model.job import QUEUED, Job, demand_of, id_of_queue_name, is_queue_name
from raftkv.jobs.model.resources import DEMAND, NO_RESOURCES, has_all
from raftkv.jobs.older_clients import indexes
from raftkv.jobs.storage import needs_index
from raftkv.jobs.storage.entries import kind_prefix, queue_entry_of
from raftkv.jobs.storage.keys import COUNTER_KEY, NEEDS_CHECKPOINT_KEY, NEEDS_TABLE, QUEUED_TABLE
from raftkv.jobs.storage.needs_index import Checkpoint, Span, joined, name_at, position_of
from raftkv.jobs.storage.table import JobTable
from raftkv.wire.commands import prefix_range_end

KINDS_READ: Final = 16
"""How many entries one step of the search for kinds reads. A step finds several kinds if they have few jobs."""
SPAN_READ: Final = 32
CHECKPOINT_KEYS: Final = 32
CHECKPOINT_REVISIONS: Final = 500
"""A checkpoint is stored if it saves reading CHECKPOINT_KEYS keys, or saves searching this many revisions."""
REQUEST_KEYS: Final = 4
"""A request that finds nothing is taken to cost as much as a read of this many keys."""
SUBMITS_PER_CHECKPOINT: Final = 127
"""A job with resources advances the checkpoint if its order number is a multiple of this.

It is a prime, so that such jobs hit its multiples even if they alternate with jobs without resources.
"""


class QueuedKind(NamedTuple):
    """The queued jobs that ask for the same resources."""

    resources: Mapping[str, Any]
    first: KeyValue
    """The entry in `q/` of the first job of this kind."""


class _WorkingCheckpoint:
    """The mutable checkpoint of one lookup. Tasks and threads share only the finished `Checkpoint`."""

    def __init__(self, checkpoint: Checkpoint) -> None:
        self.revision = checkpoint.revision
        self.spans = list(checkpoint.spans)
        self.keys_saved = 0
        """How many keys another reader need not read if it gets this checkpoint."""


class QueuedKinds:
    """Reads the queued jobs of one queue by their resources. Tasks and threads can share it."""

    def __init__(self, table: JobTable) -> None:
        self._table = table
        self._queue = table.prefix + QUEUED_TABLE
        self._checkpoint_key = table.prefix + NEEDS_CHECKPOINT_KEY
        self._demands: dict[int, Mapping[str, Any]] = {0: {}, NO_RESOURCES: {}}
        """The resources that jobs need, by the `demand_of` their entries."""
        self._known: tuple[Revision, Checkpoint] = (0, Checkpoint())
        """The mod revision of the stored checkpoint, and that checkpoint as this client has advanced it since."""

    async def first_of_each(self) -> list[QueuedKind]:
        """Return each kind of resources with its first queued job, in the order of the queue.

        The jobs without resources form a kind too. A job that an older client has queued behind hundreds of jobs
        without resources may be seen only after those.
        """
        return (await self.first_for({}, 1))[1]

    async def first_for(
        self, resources: Mapping[str, Any], limit: int, is_wanted: Callable[[KeyValue], bool] = lambda entry: True
    ) -> tuple[list[KeyValue], list[QueuedKind]]:
        """Return the entries in `q/` of the first jobs that a worker with `resources` can run, and `first_of_each`.

        At most `limit` entries are returned, and the list is empty only if there is no such job. `is_wanted` filters
        the entries, and may rely only on their key and value. A job that is queued during the call may be missed.
        """

        def is_able(entry: KeyValue) -> bool:
            return (needed := self.resources_of(entry)) is not None and has_all(resources, needed)

        def is_match(entry: KeyValue) -> bool:
            return is_able(entry) and is_wanted(entry)

        stored, progress = await self._advance()
        unindexed = await self._read_spans(progress, limit, is_match)
        await self._save_checkpoint(stored, progress)

        heads = [found[0] for found in (await self._read_index(await self._indexed_demands(), 1)).values() if found]
        await self.learn(heads)
        # An entry whose job is damaged must not hide its kind.
        for found in (await self._read_index({*map(demand_of, heads)} - {*self._demands}, KINDS_READ)).values():
            await self.learn(found)
        able = [demand_of(head) for head in heads if is_able(head)]
        # The kinds share the limit. If a kind has used up its share, the merged order is known only up to its last
        # entry.
        share = -(-limit // max(len(able), 1))
        indexed = (await self._read_index(able, share, is_match)).values()
        known_to = min((found[-1].key for found in indexed if len(found) >= share), default=None)
        entries = {kv.key: kv for found in (filter(is_match, unindexed), *indexed) for kv in found}
        first = [entries[key] for key in sorted(entries) if known_to is None or key <= known_to]
        return first[:limit], self._kinds_among([*unindexed, *heads])

    async def on_submitted(self, jobs: Iterable[Job]) -> None:
        """Advance the checkpoint after some of the submits.

        Otherwise the first worker would have to scan a whole sweep.
        """
        due = [job for job in jobs if job.resources and job.state == QUEUED and job.order % SUBMITS_PER_CHECKPOINT == 0]
        if due:
            with suppress(RaftKVError):  # the jobs are submitted, and workers find them without a checkpoint
                await self._save_checkpoint(*await self._advance())
                # This read deletes stale entries. Older workers leave them behind, and there may be no newer worker.
                await self._read_index({job.index_workers // DEMAND for job in due}, 1)

    # The resources that jobs need.

    def entries_among(self, keys: Iterable[KeyValue]) -> list[KeyValue]:
        """Filter keys of the table `q/` down to queue entries. Other recipes of the same name can have keys there."""
        start = len(self._queue)
        return [kv for kv in keys if is_queue_name(kv.key[start:]) and (not kv.value or kv.value.isdigit())]

    async def learn(self, entries: Iterable[KeyValue]) -> None:
        """Read one job of each unknown kind among these entries of `q/`, so that `resources_of` knows the kind."""
        unknown = {demand: entry for entry in entries if (demand := demand_of(entry)) not in self._demands}
        jobs = await self._table.find_all([id_of_queue_name(self._name(kv)) for kv in unknown.values()])
        self._demands.update((job.index_workers // DEMAND, job.resources) for job in jobs if job)

    def resources_of(self, entry: KeyValue) -> Mapping[str, Any] | None:
        """The resources that the job of an entry needs. None if `learn` has found no job of its kind."""
        return self._demands.get(demand_of(entry))

    def _kinds_among(self, entries: Iterable[KeyValue]) -> list[QueuedKind]:
        kinds: dict[int, QueuedKind] = {}
        for entry in sorted(entries):
            if (resources := self.resources_of(entry)) is not None:
                kinds.setdefault(demand_of(entry) if resources else 0, QueuedKind(resources, entry))
        return list(kinds.values())

    def _name(self, entry: KeyValue) -> bytes:
        return entry.key[len(self._queue) :]

    # The jobs without an entry in the index.

    async def _advance(self) -> tuple[KeyValue | None, _WorkingCheckpoint]:
        """Return the stored checkpoint's key-value, and a checkpoint that is advanced to the current revision."""
        prefix = self._table.prefix
        reads = map(Get, (self._checkpoint_key, prefix + WAKE_UP_KEY, prefix + COUNTER_KEY))
        done = await self._table.kv.txn().then(*reads).commit()
        stored, wake_up, counter = (found.kvs[0] if found.kvs else None for found in ranges_of(done))
        seen, checkpoint = self._known
        if seen != (stored.mod_revision if stored else 0):
            checkpoint = (stored and needs_index.unpack_checkpoint(stored)) or Checkpoint()
        progress = _WorkingCheckpoint(checkpoint)
        # Each client that queues a job writes the wake-up key. If that key is unchanged, no job was queued.
        if wake_up is None or wake_up.mod_revision > checkpoint.revision:
            is_number = counter is not None and counter.value.isdigit() and len(counter.value) < 20
            await self._add_new(progress, int(counter.value) if counter and is_number else 0)
        progress.revision = done.revision
        return stored, progress

    async def _add_new(self, progress: _WorkingCheckpoint, last_order: int) -> None:
        """Add spans for the jobs that were queued since the checkpoint and have no entry in the index."""
        start, end = self._queue, prefix_range_end(self._queue)
        since = progress.revision and progress.revision + 1
        while True:
            new = Operation(range_(start, end, limit=PAGE_KEYS, counted=False, min_mod=since))
            (found,) = await read(self._table.kv, new)
            entries = self.entries_among(found.kvs)
            unindexed = await indexes.without_index(self._table, entries)
            progress.spans += map(self._span_of, unindexed)
            progress.keys_saved += len(found.kvs) or REQUEST_KEYS
            if not found.more:
                break
            start = after(found.kvs[-1])
            if 2 * len(unindexed) > len(entries):
                # Most of this page is not indexed, and a million more such jobs may follow. So the rest of this
                # priority becomes one span, which is read only as far as a lookup needs it.
                last = position_of(self._name(entries[-1]))
                rest = Span(last, max(needs_index.with_order(last, last_order), last) + 1)
                progress.spans.append(rest)
                start = max(start, self._queue + name_at(rest.end))
        progress.spans = joined(progress.spans)

    async def _read_spans(
        self, progress: _WorkingCheckpoint, limit: int, is_match: Callable[[KeyValue], bool]
    ) -> list[KeyValue]:
        """Read the queue entries that are not indexed, until `limit` of them match.

        The parts of the spans that were read shrink to the entries that were found.
        """
        unindexed: list[KeyValue] = []
        left, start, size = progress.spans[::-1], b"", SPAN_READ
        while left and limit > 0:
            span = left.pop()
            keys = start or self._queue + name_at(span.start), self._queue + name_at(span.end)
            (found,) = await read(self._table.kv, Range(*keys, limit=size, counted=False))
            entries = self.entries_among(found.kvs)
            kept = await indexes.without_index(self._table, entries)
            await self.learn(kept)
            unindexed += kept
            limit -= sum(map(is_match, kept))
            progress.keys_saved += len(entries) - len(kept) if entries else REQUEST_KEYS
            start = b""
            if found.more:
                left.append(Span(position_of(self._name(entries[-1])), span.end) if entries else span)
                start, size = after(found.kvs[-1]), min(4 * size, PAGE_KEYS)
        progress.spans = joined([*map(self._span_of, unindexed), *left])
        return unindexed

    def _span_of(self, entry: KeyValue) -> Span:
        position = position_of(self._name(entry))
        return Span(position, position + 1)

    async def _save_checkpoint(self, stored: KeyValue | None, progress: _WorkingCheckpoint) -> None:
        """Remember the checkpoint, and store it if that is worth a write."""
        checkpoint, seen = Checkpoint(progress.revision, progress.spans), stored.mod_revision if stored else 0
        self._known = seen, checkpoint
        last = Checkpoint() if stored is None else needs_index.unpack_checkpoint(stored)
        if last is None:  # another program uses this key
            return
        is_old = progress.keys_saved > 0 and checkpoint.revision - last.revision > CHECKPOINT_REVISIONS
        if is_old or progress.keys_saved >= CHECKPOINT_KEYS:
            txn, key, value = self._table.kv.txn, self._checkpoint_key, checkpoint.pack()
            # If several clients store a checkpoint at the same time, the checkpoint with the latest revision wins.
            if_older = txn().if_(Value(key) > Checkpoint().pack(), Value(key) < value).then(Put(key, value))
            store = txn().if_(ModRevision(key) == seen).then(Put(key, value)).else_(if_older)
            await self._table.write_corrections([store])

    # The index.

    async def _indexed_demands(self) -> list[int]:
        """The demands of the kinds that have index entries.

        Each read skips to the end of the last kind that was seen.
        """
        prefix, start = self._table.prefix, b""
        demands: dict[int, None] = {}
        while True:
            (found,) = await read(self._table.kv, page(prefix + NEEDS_TABLE, start=start, limit=KINDS_READ))
            seen = [demand_of(entry) for kv in found.kvs if (entry := queue_entry_of(prefix, kv))]
            demands.update(dict.fromkeys(seen))
            if not found.more:
                return list(demands)
            start = max(after(found.kvs[-1]), prefix_range_end(kind_prefix(prefix, seen[-1])) if seen else b"")

    async def _read_index(
        self, demands: Iterable[int], limit: int, is_wanted: Callable[[KeyValue], bool] = lambda entry: True
    ) -> dict[int, list[KeyValue]]:
        """Read the entries in `q/` of each kind's first wanted jobs: at least `limit`, unless it has fewer."""
        prefix, size = self._table.prefix, limit
        queued: dict[int, list[KeyValue]] = {demand: [] for demand in demands}
        starts = dict.fromkeys(queued, b"")
        while starts:
            reads = [page(kind_prefix(prefix, demand), start=start, limit=size) for demand, start in starts.items()]
            answers = dict(zip(starts, await self._table.read_all(reads), strict=True))
            decoded = ((kv, queue_entry_of(prefix, kv)) for found in answers.values() for kv in found.kvs)
            wanted = [(kv, named) for kv, named in decoded if named and is_wanted(named)]
            for entry in await indexes.still_queued(self._table, wanted):
                queued[demand_of(entry)].append(entry)
            starts = {
                demand: after(found.kvs[-1])
                for demand, found in answers.items()
                if found.more and len(queued[demand]) < limit
            }
            size = min(4 * size, PAGE_KEYS)
        return queued
