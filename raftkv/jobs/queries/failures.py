"""Finds the jobs of a queue that have recently failed or timed out, at a cost that does not grow with the queue.

A job's entry in the index by state is created when the job fails. The members keep keys in the order of their creation,
so the newest entries are the latest failures, however long ago their jobs were submitted. Each step of the search has a
bound, and the result says which of the bounds were reached. Clients up to version 0.3.1 write no entries, so their
failures are found only after older_clients/indexes.py has repaired the index.
"""

from math import isfinite
from typing import Final, NamedTuple, Sequence

from raftkv.client.recipes.base.paging import read
from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.sansio.requests import range_
from raftkv.client.sansio.txn import Get, Range
from raftkv.jobs.model.job import TIMED_OUT, Job, without_header
from raftkv.jobs.storage.entries import entries_prefix, entry_key, id_of_entry
from raftkv.jobs.storage.keys import COUNTER_KEY
from raftkv.jobs.storage.reading import DOCUMENTS_READ, JobReader
from raftkv.jobs.storage.sweep_failures import FAILURES
from raftkv.wire.commands import prefix_range_end

FAILURES_MAX: Final = 100
"""At most this many entries are compared with their jobs."""
SORTED_ENTRIES_MAX: Final = 50_000
"""If a state has more entries, only those of about this many newest jobs are searched.

A member needs memory for each key that it keeps in the order of creation.
"""
TEXT_LETTERS_MAX: Final = 200


class Failure(NamedTuple):
    """A job that has failed or timed out, with the first TEXT_LETTERS_MAX letters of its texts."""

    id: str
    state: str
    ended: float
    payload: str
    error: str
    owner: str
    sweep: str | None


class RecentFailures(NamedTuple):
    """The failures that were found, the latest first, and what the search has covered."""

    failures: Sequence[Failure]
    may_have_more: bool
    """Whether the search stopped at FAILURES_MAX, before it reached the failures that are too old."""
    newest_jobs: int | None
    """The search has covered only this many of the jobs that were submitted last. None means all jobs."""


async def recent_failures(table: JobReader, since: float) -> RecentFailures:
    """Find the jobs that have failed or timed out after the Unix time `since`, and are still in that state."""
    tables = [entries_prefix(table.prefix, state) for state in FAILURES]
    counts = (Range(prefix=prefix, count_only=True) for prefix in tables)
    counter, *counted = await read(table.kv, Get(table.prefix + COUNTER_KEY), *counts)
    entries: list[KeyValue] = []
    newest_jobs, is_cut = None, False
    for prefix, stored in zip(tables, counted, strict=True):
        if not stored.count:
            continue
        start = prefix
        if stored.count > SORTED_ENTRIES_MAX:
            first_order, newest_jobs = _newest_orders(counter)
            start += b"%020d" % first_order
        newest = await _newest_entries(table, start, prefix_range_end(prefix))
        entries += newest.kvs
        is_cut |= newest.more
    entries.sort(key=lambda entry: entry.create_revision, reverse=True)
    found, is_past_since = await _failures_of(table, entries[:FAILURES_MAX], since)
    failures = sorted(found.values(), key=lambda failure: failure.ended, reverse=True)
    has_unread = (is_cut or len(entries) > FAILURES_MAX) and not is_past_since
    return RecentFailures(failures, has_unread, newest_jobs)


def _newest_orders(counter: RangeResult) -> tuple[int, int | None]:
    """The first order number that is searched, and the number of jobs since then, or None if those are all jobs."""
    value = counter.kvs[0].value if counter.kvs else b""
    last = int(value) if value.isdigit() and len(value) < 20 else 0
    # The number is rounded, because a member sorts the keys again for each new range.
    first = max(0, last // SORTED_ENTRIES_MAX - 1) * SORTED_ENTRIES_MAX
    return first, last - first if first else None


async def _newest_entries(table: JobReader, start: bytes, end: bytes) -> RangeResult:
    # This is a plain read. In a transaction, a concurrent write would make the member sort the keys in one long step.
    command = range_(start, end, limit=FAILURES_MAX, sort_by="create", descending=True, keys_only=True, counted=False)
    return await table.read_with_scan_timeout(command, 2 * SORTED_ENTRIES_MAX)


async def _failures_of(table: JobReader, entries: Sequence[KeyValue], since: float) -> tuple[dict[str, Failure], bool]:
    """The failures after `since` among these entries by id, and whether all earlier entries are known to be older."""
    found: dict[str, Failure] = {}
    is_past_since = False
    named = [(entry, job_id) for entry in entries if (job_id := _id_in(table, entry))]
    for first in range(0, len(named), DOCUMENTS_READ):
        batch, found_before = named[first : first + DOCUMENTS_READ], len(found)
        jobs = await table.find_all([job_id for _, job_id in batch])
        for (entry, _), job in zip(batch, jobs, strict=True):
            if job is None or entry_key(table.prefix, job) != entry.key:  # An older client has left a stale entry.
                continue
            if failure := _failure_since(job, since):
                found[job.id] = failure
            # An entry that a repair or an import has written is newer than its failure, so it proves nothing about the
            # entries before it.
            is_past_since = failure is None and entry.mod_revision == job.revision
        # The times come from the clocks of the workers, so one old failure does not end the search.
        if is_past_since and len(found) == found_before:
            break
    return found, is_past_since


def _id_in(table: JobReader, entry: KeyValue) -> str:
    """The job id in a key of the index by state, or "" for a key of another program."""
    prefixes = (entries_prefix(table.prefix, state) for state in FAILURES)
    return next(id_of_entry(entry.key[len(prefix) :]) for prefix in prefixes if entry.key.startswith(prefix))


def cause_of(job: Job) -> str:
    """The error of a job. For one that has timed out, only its history names the cause."""
    last = job.history[-1] if job.state == TIMED_OUT and job.history else None
    return str(last.get("note", "")) if isinstance(last, dict) else job.error


def _failure_since(job: Job, since: float) -> Failure | None:
    """The job as a Failure, or None unless it has failed or timed out after `since`."""
    try:
        ended = job.history[-1]["when"]
        if job.state not in FAILURES or not isfinite(ended) or ended < since:
            return None
        payload, error = without_header(job.payload)[:TEXT_LETTERS_MAX], cause_of(job)[:TEXT_LETTERS_MAX]
        return Failure(job.id, job.state, ended, payload, error, job.owner, job.labels.get("sweep"))
    except (LookupError, TypeError):  # Another program has written the document.
        return None
