"""Whether a prefix is that of a queue of jobs or items. The leader asks this before its upkeep changes anything there.

Clients register a queue by the value MARK in `NAME/bell` (idle_workers.py). They write that key anyway whenever they queue
work, so the mark needs neither a request nor a key of its own, and it is deleted with the queue.

Clients up to version 0.3.0 leave `NAME/bell` empty, and so erase the mark. Such a queue counts if its content proves it: its
counter `NAME/n` has counted a job or an item that can be decoded.
"""

from typing import Final

from raftkv.client.txn import Get
from raftkv.recipes.client_protocol import ClientOperations
from raftkv.recipes.idle_workers import MARK
from raftkv.recipes.job_table import JobTable
from raftkv.recipes.paging import after, page, read
from raftkv.recipes.queue import item_number

KEYS_TRIED: Final = 16
"""So many keys of a table are tried as a proof: the first ones may be damaged, or belong to another program."""


async def is_queue(kv: ClientOperations, prefix: bytes) -> bool:
    """Whether the prefix has the mark of a queue, or is proven to be the queue of an older client."""
    bells, counters = await read(kv, Get(prefix + b"bell"), Get(prefix + b"n"))
    if bells.kvs and bells.kvs[0].value:
        return bells.kvs[0].value == MARK
    counter = counters.kvs[0].value if counters.kvs else b""
    if not counter.isdigit() or len(counter) > 19:
        return False
    # Each item was put together with the bell, whereas jobs that are on hold or wait for others were not.
    has_item = bool(bells.kvs) and await _has_item(kv, prefix, int(counter))
    return has_item or await _has_job(JobTable(kv, prefix), int(counter))


async def _has_item(kv: ClientOperations, prefix: bytes, counted: int) -> bool:
    (items,) = await read(kv, page(prefix + b"i/", limit=KEYS_TRIED, keys_only=True))
    return any(0 < item_number(item.key[len(prefix) + 2 :]) <= counted for item in items.kvs)


async def _has_job(table: JobTable, counted: int) -> bool:
    start = b""
    for _ in range(KEYS_TRIED):  # one at a time, because each may be large and the first one nearly always decides
        (documents,) = await read(table.kv, page(table.prefix + b"j/", limit=1, start=start))
        job = table.job_in(documents)
        if job is not None and job.order in range(1, counted + 1):
            return True
        if not documents.more:
            break
        start = after(documents.kvs[0])
    return False
