"""Finds the queues of a cluster by scanning the names of keys, because the store has no list of queues.

The scan skips the large tables of queues and of Celery, so it does not take longer with each job or result. The console
reads keys from its member's store, and skips the same tables with `behind_large_table`.
"""

import re
from contextlib import aclosing
from itertools import islice
from typing import Any, AsyncIterator, Awaitable, Callable, Final, Sequence

from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import after, read
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Get
from raftkv.errors import PermissionDenied
from raftkv.wire.commands import prefix_range_end

PAGE_KEYS: Final = 500
NAMES_TRIED_MAX: Final = 32
"""At most this many prefixes of a key are tried as a queue name, because a key can have thousands of slashes."""

_ALL_KEYS: Final = b"\0", b"\0"
# The tables that can have a key for each job, item or day, by the shape of these keys (queue.py, jobs/storage/).
_LARGE_TABLE: Final = re.compile(
    rb"/[dj]/(?=[^/]+\Z)|/w/(?=[^/]+/[^/]+\Z)|/[iqs]/(?=\d+/)|/is/(?=[a-z_]+/\d+/|needing/)|/e/raftkv\."
    rb"|/raftkv\.[a-z]+/"
)
# The same for Celery: the messages of one priority, and results (integrations/celery/).
_CELERY_TABLE: Final = re.compile(
    rb"/(?:q|u/[0-9a-f]+)/[^/]+/\d(?=[0-9a-f]{24}\Z)|/r/[^/]*?(?:celery-task(?:set)?-meta|chord-unlock)-"
)


async def find_prefixes(kv: ClientOperations, *tables: bytes, pages_max: int = 0) -> list[bytes]:
    """Return, sorted, each prefix `NAME/` that has one of these tables, among the keys that the user may read.

    A table that ends in a slash matches all keys below `NAME/TABLE`. Any other matches only that key. Raises
    PermissionDenied if the user may not read all keys and the client does not know the user's name. With
    `pages_max`, the search stops after that many pages of keys.
    """
    patterns = {
        table: re.compile(rb"(.+/)" + re.escape(table) + (b"" if table.endswith(b"/") else rb"\Z"), re.DOTALL)
        for table in tables
    }
    found: set[bytes] = set()
    searched: Any = key_pages(kv)
    async with aclosing(searched):
        async for keys in searched:
            for table, wanted in patterns.items():
                found.update(match[1] for entry in keys if table in entry.key and (match := wanted.match(entry.key)))
            if not (pages_max := pages_max - 1):
                break
    return sorted(found)


async def key_pages(
    kv: ClientOperations, skip: Callable[[bytes], bytes] = lambda _: b""
) -> AsyncIterator[Sequence[KeyValue]]:
    """Yield pages of the keys that the user may read, without values. Skips the rest of a table that fills a page.

    `skip` gets the last key of a page, and may return a later key at which to continue. Raises PermissionDenied if the
    user may not read all keys and the client does not know the user's name.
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
    """The sorted key ranges that the user's roles may read. The range of a single key has an empty end."""
    permissions = [each for role in await kv.user_get(kv._user_name) for each in await kv.role_get(role)]
    return sorted({(each.key, each.range_end) for each in permissions if each.kind != "write"})


async def _pages(
    kv: ClientOperations, start: bytes, end: bytes, skip: Callable[[bytes], bytes]
) -> AsyncIterator[Sequence[KeyValue]]:
    async def has_key(key: bytes) -> bool:
        try:
            (found,) = await read(kv, Get(key))
        except PermissionDenied:
            return False
        return bool(found.kvs)

    start = start or b"\0"
    while end == b"\0" or start < end:
        keys = await kv.range(start, end, limit=PAGE_KEYS, keys_only=True, counted=False)
        yield keys.kvs
        if not keys.more:
            break
        first, last = keys.kvs[0], keys.kvs[-1]
        start = skip(last.key) or await behind_large_table(first.key, last.key, has_key) or after(last)


async def behind_large_table(first: bytes, last: bytes, has_key: Callable[[bytes], Awaitable[bool]]) -> bytes:
    """If one large table has filled the page from `first` to `last`, return the key after that table, else b""."""
    if (match := _CELERY_TABLE.search(last)) and first.startswith(last[: match.end()]):
        return prefix_range_end(last[: match.end()])
    for match in islice(_LARGE_TABLE.finditer(last), NAMES_TRIED_MAX):
        queue, table = last[: match.start()], last[: match.end()]
        # Other data can have keys of the same shape. Only a prefix with a counter is taken for a queue.
        if first.startswith(table) and await has_key(queue + b"/n"):
            return prefix_range_end(table)
    return b""
