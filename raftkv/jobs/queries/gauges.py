"""The figures of job queues for /metrics. Each figure takes a fixed number of reads, because members cache counts."""

from typing import Final, Iterable, Mapping, NamedTuple

from raftkv.client.recipes.base.entry_choice import PRIORITY_BYTES
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import page, read
from raftkv.client.recipes.queue_search import find_prefixes
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Range
from raftkv.jobs.model.job import QUEUED, RUNNING, SUCCEEDED, as_id, is_queue_name
from raftkv.jobs.storage.entries import INDEXED_STATES, entries_prefix
from raftkv.jobs.storage.keys import (
    COUNTER_KEY,
    DOCUMENT_TABLE,
    QUEUED_TABLE,
    RUNNING_TABLE,
    WORKER_TABLE,
)
from raftkv.jobs.storage.reading import JobReader
from raftkv.wire.commands import prefix_range_end

PRIORITIES_MAX: Final = 16
FIRST_JOBS: Final = 16
"""The oldest queued job is searched among this many first jobs of each priority.

The very first job need not be the oldest, because a job that is queued again keeps its place.
"""
QUEUES_COMPARED_MAX: Final = 1_000


class QueueFigures(NamedTuple):
    """The metrics of one queue."""

    name: bytes
    jobs: Mapping[str, int]
    """The number of jobs in each state."""
    workers: int
    queued_since_s: float | None
    """When the job that has waited longest was queued, in seconds since 1970. None if no job is queued."""


async def find_queues(kv: ClientOperations) -> list[bytes]:
    """The prefixes of the queues that have a job or a worker."""
    found: list[bytes] = []
    for prefix in await find_prefixes(kv, COUNTER_KEY):
        firsts = await read(
            kv, *(page(prefix + table, limit=1, keys_only=True) for table in (DOCUMENT_TABLE, WORKER_TABLE))
        )
        if any(first.kvs for first in firsts):
            found.append(prefix)
        if len(found) == QUEUES_COMPARED_MAX:
            break
    return found


async def busiest(kv: ClientOperations, prefixes: Iterable[bytes], queues_max: int) -> list[QueueFigures]:
    """The figures of the `queues_max` queues with the most queued and running jobs, sorted by name."""
    load = {prefix: sum(await _count(kv, prefix + QUEUED_TABLE, prefix + RUNNING_TABLE)) for prefix in prefixes}
    chosen = sorted(load, key=lambda prefix: -load[prefix])[:queues_max]
    return [await _figures(kv, prefix) for prefix in sorted(chosen)]


async def _figures(kv: ClientOperations, prefix: bytes) -> QueueFigures:
    tables = {QUEUED: prefix + QUEUED_TABLE, RUNNING: prefix + RUNNING_TABLE}
    tables |= {state: entries_prefix(prefix, state) for state in INDEXED_STATES}
    workers, documents, *counts = await _count(kv, prefix + WORKER_TABLE, prefix + DOCUMENT_TABLE, *tables.values())
    jobs = dict(zip(tables, counts, strict=True))
    jobs[SUCCEEDED] = max(documents - sum(counts), 0)  # the only state without an index
    return QueueFigures(prefix[:-1], jobs, workers, await _queued_since(kv, prefix) if jobs[QUEUED] else None)


async def _count(kv: ClientOperations, *tables: bytes) -> list[int]:
    return [found.count for found in await read(kv, *(Range(prefix=table, count_only=True) for table in tables))]


async def _queued_since(kv: ClientOperations, prefix: bytes) -> float | None:
    index, start = prefix + QUEUED_TABLE, b""
    firsts: list[KeyValue] = []
    for _ in range(PRIORITIES_MAX):
        (found,) = await read(kv, page(index, start=start, limit=FIRST_JOBS, keys_only=True))
        firsts += [entry for entry in found.kvs if is_queue_name(entry.key[len(index) :])]
        if not found.more:
            break
        start = prefix_range_end(found.kvs[-1].key[: len(prefix) + PRIORITY_BYTES])
    if not firsts:
        return None
    oldest = min(firsts, key=lambda entry: entry.create_revision)
    (job,) = await JobReader(kv, prefix).find_all([as_id(oldest.key[len(index) :].split(b"/", 2)[2])])
    when = job.history[-1].get("when") if job is not None and job.history else None
    return when if isinstance(when, (int, float)) else None
