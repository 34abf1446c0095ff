"""Decides whether a prefix belongs to a queue of jobs or items, before the leader's upkeep changes anything there.

Clients register a queue by writing the value MARK to its wake-up key (idle_workers.py). They write that key anyway
whenever they queue work, so the mark needs neither a request nor a key of its own, and it is deleted with the queue.

Clients up to version 0.3.0 write an empty value, which erases the mark. Such a prefix still counts as a queue if it has
a valid job or item whose number is within the queue's counter `NAME/n`.
"""

from typing import Final

from raftkv.client.recipes.base.idle_workers import MARK, WAKE_UP_KEY
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import after, page, read
from raftkv.client.recipes.queue import item_number
from raftkv.client.sansio.txn import Get
from raftkv.jobs.model.job import Job
from raftkv.jobs.storage.keys import COUNTER_KEY, DOCUMENT_TABLE
from raftkv.jobs.storage.table import JobTable

KEYS_TRIED: Final = 16
"""How many keys of a table are examined for proof. The first ones may be damaged, or belong to another program."""


async def is_queue(kv: ClientOperations, prefix: bytes, job_id: bytes) -> bool:
    """Whether the prefix has the mark of a queue, or its content proves that it is the queue of an older client.

    `job_id` names a job that may be there. That job is examined first, so that other keys cannot hide it.
    """
    wake_ups, counters = await read(kv, Get(prefix + WAKE_UP_KEY), Get(prefix + COUNTER_KEY))
    if wake_ups.kvs and wake_ups.kvs[0].value:
        return wake_ups.kvs[0].value == MARK
    counter = counters.kvs[0].value if counters.kvs else b""
    if not counter.isdigit() or len(counter) > 19:
        return False
    # Every item is written together with the wake-up key, but jobs that are on hold or have dependencies are not.
    has_item = bool(wake_ups.kvs) and await _has_item(kv, prefix, int(counter))
    return has_item or await _has_job(JobTable(kv, prefix), int(counter), job_id)


async def _has_item(kv: ClientOperations, prefix: bytes, counted: int) -> bool:
    (items,) = await read(kv, page(prefix + b"i/", limit=KEYS_TRIED, keys_only=True))
    return any(0 < item_number(item.key[len(prefix) + 2 :]) <= counted for item in items.kvs)


async def _has_job(table: JobTable, counted: int, job_id: bytes) -> bool:
    (documents,) = await read(table.kv, Get(table.prefix + DOCUMENT_TABLE + job_id))
    if _is_counted(table.job_in(documents), counted):
        return True
    start = b""
    for _ in range(KEYS_TRIED):  # one job per read, because each may be large and the first one nearly always decides
        (documents,) = await read(table.kv, page(table.prefix + DOCUMENT_TABLE, limit=1, start=start))
        if _is_counted(table.job_in(documents), counted):
            return True
        if not documents.more:
            break
        start = after(documents.kvs[0])
    return False


def _is_counted(job: Job | None, counted: int) -> bool:
    return job is not None and job.order in range(1, counted + 1)
