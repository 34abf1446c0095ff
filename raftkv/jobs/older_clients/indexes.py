"""Corrects the indexes by state, by needs and of delays, which older clients leave behind when they change a job.

An entry can be stale, so a reader checks it against the job. An entry can also be missing, so a reader looks at what
was written since a checkpoint. Reading is thus correct with read permission alone. A client that may write stores its
corrections.
"""

import re
from bisect import bisect_left
from contextlib import suppress
from itertools import groupby
from typing import Final, Mapping, NamedTuple, Sequence

from raftkv.client.process.clock import monotonic, time
from raftkv.client.recipes.base.paging import after, page, ranges_of, read
from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.sansio.requests import range_
from raftkv.client.sansio.txn import Delete, Get, ModRevision, Put, Range, Value, missing
from raftkv.common.units import Revision
from raftkv.errors import NoSpace, PermissionDenied, RaftKVError
from raftkv.jobs.model.job import Job, delay_name, demand_of
from raftkv.jobs.model.resources import NO_RESOURCES
from raftkv.jobs.older_clients.marks import is_marked, is_own_entry, may_lack_entry
from raftkv.jobs.storage.entries import (
    INDEXED_STATES,
    STATE_ENTRY,
    entry_key,
    kind_prefix,
    needs_entry,
    queue_entry_of,
)
from raftkv.jobs.storage.keys import (
    COUNTER_KEY,
    DELAYED_TABLE,
    DOCUMENT_TABLE,
    QUEUED_TABLE,
    STATE_CHECKPOINT_KEY,
)
from raftkv.jobs.storage.reading import SCAN_S_PER_JOB
from raftkv.jobs.storage.table import JobTable
from raftkv.wire.commands import prefix_range_end

SMALL_QUEUE_JOBS: Final = 200
"""A queue with up to this many jobs needs no checkpoint, because reading all its documents is fast."""
CHECKPOINT_REVISIONS: Final = 100
CHECKPOINT_S: Final = 2.0
"""A listing stores a checkpoint if the last one is older than CHECKPOINT_REVISIONS revisions or this many seconds."""
UPKEEP_INTERVAL_S: Final = 10.0
IDLE_UPKEEP_INTERVAL_S: Final = 600.0
"""In a queue without work, the checkpoint only has to stay within the history that the cluster keeps."""
UPKEEP_REST: Final = 50
"""The next upkeep waits this many times as long as the last one took, because etcd and older members scan all jobs."""
UPKEEP_PAGES_MAX: Final = 2
"""The most pages that a worker reads in its upkeep, because it has jobs to claim.

A larger backlog is left to the next listing.
"""
SCANNED_JOBS_MAX: Final = 10_000_000
ENTRIES_PER_WRITE: Final = 100
CHANGES_READ: Final = 1_000
"""How many of the documents that were written since the checkpoint are read at once."""

_CHECKPOINT: Final = re.compile(rb"raftkv job index up to (\d{1,19}) at (\d{1,12}) for (\d{1,12})")


class Checkpoint(NamedTuple):
    """The value of `NAME/is/indexed`. Its wall-clock times only decide when the next one is written."""

    revision: Revision = 0
    time_s: int = 0
    rest_s: int = 0
    """The upkeep leaves the checkpoint alone for this many seconds."""
    mod_revision: Revision | None = 0
    """The mod revision of the checkpoint's key. None if another program uses that key."""

    @property
    def age_s(self) -> float:
        return abs(time() - self.time_s)


def unpack_checkpoint(found: RangeResult) -> Checkpoint:
    if not found.kvs:
        return Checkpoint()
    entry = found.kvs[0]
    numbers = _CHECKPOINT.fullmatch(entry.value)
    if numbers is None:
        return Checkpoint(mod_revision=None)
    revision, time_s, rest_s = map(int, numbers.groups())
    # A queue that was copied from another cluster has a checkpoint with a revision of that cluster.
    return Checkpoint(revision if revision < entry.mod_revision else 0, time_s, rest_s, entry.mod_revision)


class Snapshot(NamedTuple):
    """The index by state at one revision."""

    revision: Revision
    jobs: int
    """The number of jobs, for timeouts. It is exact for a small queue, and otherwise counts all jobs ever submitted."""
    checkpoint: Checkpoint
    missing: Sequence[bytes] = ()
    """The sorted entry keys of the jobs that older clients have written since the checkpoint.

    Some may exist already.
    """
    has_unmarked: bool = False
    """Whether older clients have written any job since the checkpoint."""

    def missing_between(self, start: bytes, end: bytes) -> Sequence[bytes]:
        return self.missing[bisect_left(self.missing, start) : bisect_left(self.missing, end)]

    def with_missing(self, entries: RangeResult, start: bytes, end: bytes) -> list[bytes]:
        """The stored and the missing entries of [start, end), sorted."""
        return sorted({*(entry.key for entry in entries.kvs), *self.missing_between(start, end)})


class StateIndexRepair:
    """Corrects the index by state for storage/listing.py. Without `may_write` it stores no corrections.

    `NAME/is/indexed` holds a checkpoint: each job that was last written up to that revision has its entry. A snapshot
    adds the entries of the documents that were written since and lack the mark (marks.py).
    """

    def __init__(self, table: JobTable, *, may_write: bool = True) -> None:
        self._table = table
        self._documents = table.prefix + DOCUMENT_TABLE
        self._may_write = may_write
        self._last_upkeep = monotonic()

    async def snapshot(self) -> Snapshot:
        """The index as it is now, with the entries that older clients have left out."""
        snapshot = await self._with_changes(await self._read_checkpoint())
        assert snapshot is not None, "there is no limit of pages"
        return snapshot

    async def _read_checkpoint(self) -> Snapshot:
        # The jobs are not counted. A member scans all of them the first time that it is asked, as after a change of
        # leader.
        prefix, some = self._table.prefix, page(self._documents, limit=SMALL_QUEUE_JOBS + 1, keys_only=True)
        done = (
            await self._table.kv.txn()
            .then(Get(prefix + STATE_CHECKPOINT_KEY), Get(prefix + COUNTER_KEY), some)
            .commit()
        )
        checkpoint, counter, documents = ranges_of(done)
        jobs = len(documents.kvs)
        if documents.more and counter.kvs and counter.kvs[0].value.isdigit():
            jobs = max(jobs, min(int(counter.kvs[0].value[:20]), SCANNED_JOBS_MAX))
        return Snapshot(done.revision, jobs, unpack_checkpoint(checkpoint))

    async def _with_changes(self, snapshot: Snapshot, pages_max: int | None = None) -> Snapshot | None:
        """Add what older clients have written since the checkpoint. None if that takes more than `pages_max` pages."""
        table, revision, since = self._table, snapshot.revision, snapshot.checkpoint.revision + 1
        end = prefix_range_end(self._documents)
        # Documents with the mark sort first. If the last one has it, no older client has written any.
        last = range_(
            self._documents,
            end,
            limit=1,
            revision=revision,
            sort_by="value",
            descending=True,
            counted=False,
            min_mod=since,
        )
        if all(is_marked(kv.value) for kv in (await table.read_with_scan_timeout(last, snapshot.jobs)).kvs):
            return snapshot
        lacking: list[bytes] = []
        start, pages_read = self._documents, 0
        while pages_read != pages_max:
            changed = range_(start, end, limit=CHANGES_READ, revision=revision, counted=False, min_mod=since)
            documents = await table.read_with_scan_timeout(changed, snapshot.jobs)
            jobs = (table.job_of(kv) for kv in documents.kvs if may_lack_entry(kv))
            lacking += (entry_key(table.prefix, job) for job in jobs if job and job.state in INDEXED_STATES)
            if not documents.more:
                return snapshot._replace(missing=sorted(lacking), has_unmarked=True)
            start, pages_read = after(documents.kvs[-1]), pages_read + 1
        return None

    async def save(self, snapshot: Snapshot) -> None:
        """Store the missing entries and the checkpoint, if that is possible and spares later listings some work."""
        last = snapshot.checkpoint
        is_due = snapshot.revision - last.revision > CHECKPOINT_REVISIONS or last.age_s > CHECKPOINT_S
        if (is_due or snapshot.has_unmarked) and self._is_behind(snapshot):
            await self._write_checkpoint(snapshot, last.rest_s)

    async def keep_up(self, *, is_idle: bool) -> None:
        """Advance the checkpoint from time to time.

        The upkeep does this because users who list may not be allowed to.
        """
        started = monotonic()
        interval_s = IDLE_UPKEEP_INTERVAL_S if is_idle else UPKEEP_INTERVAL_S
        if started - self._last_upkeep < interval_s:
            return
        self._last_upkeep = started
        with suppress(RaftKVError):  # listings are correct without a new checkpoint
            snapshot = await self._read_checkpoint()
            if not self._is_behind(snapshot) or snapshot.checkpoint.age_s < max(interval_s, snapshot.checkpoint.rest_s):
                return
            # Reading the changes can take long, for example after many jobs have expired. If other workers began the
            # same read meanwhile, all would slow down, and none might finish. So this worker first stores a rest time
            # for them.
            unchanged = snapshot._replace(revision=snapshot.checkpoint.revision)
            taken = await self._write_checkpoint(unchanged, round(snapshot.jobs * SCAN_S_PER_JOB))
            if not taken:
                return
            snapshot = snapshot._replace(revision=taken, checkpoint=snapshot.checkpoint._replace(mod_revision=taken))
            # If there are too many changes, only the time is stored, so that other workers do not try again at once.
            unchanged = snapshot._replace(revision=snapshot.checkpoint.revision)
            snapshot = await self._with_changes(snapshot, UPKEEP_PAGES_MAX) or unchanged
            await self._write_checkpoint(snapshot, round(UPKEEP_REST * (monotonic() - started)))

    def _is_behind(self, snapshot: Snapshot) -> bool:
        """Whether this client can and should write a checkpoint.

        It should not if nothing was written since the last checkpoint except that checkpoint itself.
        """
        last = snapshot.checkpoint
        if not self._may_write or last.mod_revision is None or snapshot.jobs <= SMALL_QUEUE_JOBS:
            return False
        return not last.revision + 1 == last.mod_revision == snapshot.revision

    async def _write_checkpoint(self, snapshot: Snapshot, rest_s: int) -> Revision:
        """Write the missing entries, and then the checkpoint.

        Returns the revision of the write, or 0 if it was refused or another client has written a checkpoint meanwhile.
        """
        kv, key = self._table.kv, self._table.prefix + STATE_CHECKPOINT_KEY
        value = b"raftkv job index up to %d at %d for %d" % (snapshot.revision, time(), rest_s)
        try:
            # A job may have changed since the snapshot. Its entry is stale then, which does no harm.
            for first in range(0, len(snapshot.missing), ENTRIES_PER_WRITE):
                entries = snapshot.missing[first : first + ENTRIES_PER_WRITE]
                await kv.txn().then(*(Put(entry, STATE_ENTRY) for entry in entries)).commit()
            is_same = ModRevision(key) == (snapshot.checkpoint.mod_revision or 0)
            done = await kv.txn().if_(is_same).then(Put(key, value)).commit()
        except RaftKVError as error:
            self._on_write_error(error)
            return 0
        return done.revision if done.succeeded else 0

    def _on_write_error(self, error: RaftKVError) -> None:
        """Ignore the error of a correction, which must not fail a listing. After PermissionDenied, stop writing."""
        self._may_write &= not isinstance(error, PermissionDenied)

    async def current_jobs(self, ids: Mapping[bytes, str], revision: Revision) -> list[Job]:
        """Read the jobs of entries, given the id in each key. Stale entries are left out and deleted."""
        table, current, deletions = self._table, [], []
        for (key, job_id), job in zip(ids.items(), await table.find_all([*ids.values()], revision), strict=True):
            if job is not None and entry_key(table.prefix, job) == key:
                current.append(job)
            else:  # stale; delete it only if the job is unchanged, or it may be valid again
                is_same = ModRevision(table.job_key(job_id)) == (job.revision if job else 0)
                deletions.append(table.kv.txn().if_(is_same, Value(key) == STATE_ENTRY).then(Delete(key)))
        if deletions and self._may_write:
            try:
                await table.kv.txn().then(*deletions).commit()
            except RaftKVError as error:
                self._on_write_error(error)
        return current

    async def count_missing(self, snapshot: Snapshot, start: bytes, end: bytes) -> int:
        """How many of the snapshot's missing entries in [start, end) are indeed not stored."""
        reads = [Range(key, revision=snapshot.revision) for key in snapshot.missing_between(start, end)]
        return sum(not found.kvs for found in await self._table.read_all(reads))


# The index by needs, for storage/kinds.py. Its checkpoint is there, because the jobs without resources need it too.


async def without_index(table: JobTable, entries: Sequence[KeyValue]) -> list[KeyValue]:
    """Add the missing index entries for these queue entries.

    Returns the queue entries that are still not indexed: those without resources, and those whose index entry was
    not written.
    """
    prefix = table.prefix
    needing = {kind_prefix(prefix, demand_of(kv)) + _name(prefix, kv): kv for kv in entries if _has_resources(kv)}
    kinds = [list(keys) for _, keys in groupby(sorted(needing), lambda key: demand_of(needing[key]))]
    # Entries of older jobs can lie between these keys. If the limit cuts an entry off, it is merely written again.
    reads = [Range(keys[0], keys[-1] + b"\0", limit=2 * len(keys), counted=False) for keys in kinds]
    found = (kv for each in await table.read_all(reads) for kv in each.kvs)
    indexed = {kv.key for kv in found if queue_entry_of(prefix, kv) is not None}
    lacking = [kv for key, kv in needing.items() if key not in indexed]
    is_written = not lacking or await _add_entries(table, lacking)
    return sorted([*(kv for kv in entries if not _has_resources(kv)), *([] if is_written else lacking)])


async def _add_entries(table: JobTable, lacking: Sequence[KeyValue]) -> bool:
    """Write the index entries for these entries of `q/`.

    Returns False if the cluster refuses the write, or if another client is writing them.
    """
    prefix, head = table.prefix, lacking[0]
    first, *rest = (Put(*needs_entry(prefix, _name(prefix, kv), int(kv.value))) for kv in lacking)
    # Hundreds of workers may find the same jobs at once. Only the one that writes the first entry sends the rest.
    is_first = missing(kind_prefix(prefix, demand_of(head)) + _name(prefix, head))
    try:
        done = await table.kv.txn().if_(is_first).then(first).commit()
    except (NoSpace, PermissionDenied):
        return False
    return done.succeeded and await table.write_corrections(rest)


async def still_queued(table: JobTable, pairs: Sequence[tuple[KeyValue, KeyValue]]) -> list[KeyValue]:
    """Check pairs of an index entry and the entry of `q/` that it names.

    Returns the entries of `q/` that still exist, and deletes the stale index entries.
    """
    queued, gone = [], []
    answers = await table.read_all([Get(named.key) for _, named in pairs])
    for (entry, named), found in zip(pairs, answers, strict=True):
        if not found.kvs:
            gone.append((entry, named))
        elif found.kvs[0].value == named.value:
            queued.append(found.kvs[0])
    # Usually a worker has just claimed the job and deleted both entries. So read first, which is cheaper than a
    # write.
    answers = await table.read_all([Get(entry.key) for entry, _ in gone])
    txn = table.kv.txn
    deletions = [
        txn().if_(missing(named.key), ModRevision(entry.key) == entry.mod_revision).then(Delete(entry.key))
        for (entry, named), found in zip(gone, answers, strict=True)
        if found.kvs
    ]
    await table.write_corrections(deletions)
    return queued


def _has_resources(entry: KeyValue) -> bool:
    return demand_of(entry) > NO_RESOURCES


def _name(prefix: bytes, entry: KeyValue) -> bytes:
    return entry.key.removeprefix(prefix + QUEUED_TABLE)


# The delayed jobs, for upkeep/settling.py.


async def delete_stale_delay(table: JobTable, key: bytes, job_id: str) -> None:
    """Delete a key in `s/` if its job no longer waits for that time."""
    entries, documents = await read(table.kv, Get(key), Get(table.job_key(job_id)))
    job = table.job_in(documents)
    is_current = job is not None and job.starts and key == table.prefix + DELAYED_TABLE + delay_name(job)
    if entries.kvs and not is_current and is_own_entry(entries.kvs[0], is_named_by_job=job is not None):
        await table.delete_unchanged(entries.kvs[0])  # a client of version 0.1 has unblocked the job
