"""Finds the queues of a cluster, which the store does not list, by reading the names of keys.

The large tables of a queue and of Celery are skipped, so the search does not take longer with each job or result.
"""

import re
from typing import AsyncIterator, Callable, Final, Sequence

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.base.paging import after, read
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Get
from raftkv.errors import PermissionDenied
from raftkv.wire.commands import prefix_range_end

PAGE_KEYS: Final = 500

_ALL_KEYS: Final = b"\0", b"\0"
# The tables that can have a key for each job, item or day, by the shape of these keys (queue.py and jobs/keys.py).
_LARGE_TABLE: Final = re.compile(
    rb"/[dj]/(?=[^/]+\Z)|/w/(?=[^/]+/[^/]+\Z)|/[iqs]/(?=\d+/)|/is/(?=[a-z_]+/\d+/|needing/)|/e/raftkv\."
    rb"|/raftkv\.[a-z]+/"
)
# The same for Celery: the messages of one priority, and results (integrations/celery/).
_CELERY_TABLE: Final = re.compile(
    rb"/(?:q|u/[0-9a-f]+)/[^/]+/\d(?=[0-9a-f]{24}\Z)|/r/[^/]*?(?:celery-task(?:set)?-meta|chord-unlock)-"
)


async def find_prefixes(kv: ClientOperations, table: bytes) -> list[bytes]:
    """Each `NAME/` that has keys below `NAME/TABLE`, or the key itself, among the keys that the user may read. Sorted.

    Raises PermissionDenied if the user may not read all keys, and has logged in without a name.
    """
    wanted = re.compile(rb"(.+/)" + re.escape(table) + (b"" if table.endswith(b"/") else rb"\Z"), re.DOTALL)
    found: set[bytes] = set()
    async for keys in key_pages(kv):
        found.update(match[1] for entry in keys if table in entry.key and (match := wanted.match(entry.key)))
    return sorted(found)


async def key_pages(
    kv: ClientOperations, skip: Callable[[bytes], bytes] = lambda _: b""
) -> AsyncIterator[Sequence[KeyValue]]:
    """The keys that the user may read, without values and without the rest of each large table.

    `skip` gets the last key of a page, and may return a later key at which to continue. Raises as `find_prefixes`.
    """
    try:
        async for keys in _pages(kv, *_ALL_KEYS, skip):
            yield keys
        return
    except PermissionDenied:
        if not kv._user_name:
            raise
    for start, end in await readable_ranges(kv):
        if end:
            async for keys in _pages(kv, start, end, skip):
                yield keys


async def readable_ranges(kv: ClientOperations) -> Sequence[tuple[bytes, bytes]]:
    """What the roles of the user permit to read, sorted. A single key has an empty end."""
    permissions = [each for role in await kv.user_get(kv._user_name) for each in await kv.role_get(role)]
    return sorted({(each.key, each.range_end) for each in permissions if each.kind != "write"})


async def _pages(
    kv: ClientOperations, start: bytes, end: bytes, skip: Callable[[bytes], bytes]
) -> AsyncIterator[Sequence[KeyValue]]:
    start = start or b"\0"
    while end == b"\0" or start < end:
        keys = await kv.range(start, end, limit=PAGE_KEYS, keys_only=True, counted=False)
        yield keys.kvs
        if not keys.more:
            break
        first, last = keys.kvs[0], keys.kvs[-1]
        start = skip(last.key) or await _behind_large_table(kv, first.key, last.key) or after(last)


async def _behind_large_table(kv: ClientOperations, first: bytes, last: bytes) -> bytes:
    """The end of the table of a queue that has filled the page from `first` to `last`. Empty if there is none."""
    if (match := _CELERY_TABLE.search(last)) and first.startswith(last[: match.end()]):
        return prefix_range_end(last[: match.end()])
    for match in _LARGE_TABLE.finditer(last):
        queue, table = last[: match.start()], last[: match.end()]
        if first.startswith(table):
            try:
                (counter,) = await read(kv, Get(queue + b"/n"))
            except PermissionDenied:
                continue
            if counter.kvs:
                return prefix_range_end(table)
    return b""
