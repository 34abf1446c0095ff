"""Finds the queues of a cluster, which the store does not list, by reading the names of keys.

The large tables of a queue are skipped, so the search does not take longer with each job.
"""

import re
from typing import Final, Sequence

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.base.paging import after, read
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


async def find_prefixes(kv: ClientOperations, table: bytes) -> list[bytes]:
    """Each `NAME/` that has keys below `NAME/TABLE`, or the key itself, among the keys that the user may read. Sorted.

    Raises PermissionDenied if the user may not read all keys, and has logged in without a name.
    """
    try:
        return sorted(await _search(kv, table, *_ALL_KEYS))
    except PermissionDenied:
        if not kv._user_name:
            raise
    found: set[bytes] = set()
    for start, end in await readable_ranges(kv):
        if end:
            found |= await _search(kv, table, start, end)
    return sorted(found)


async def readable_ranges(kv: ClientOperations) -> Sequence[tuple[bytes, bytes]]:
    """What the roles of the user permit to read, sorted. A single key has an empty end."""
    permissions = [each for role in await kv.user_get(kv._user_name) for each in await kv.role_get(role)]
    return sorted({(each.key, each.range_end) for each in permissions if each.kind != "write"})


async def _search(kv: ClientOperations, table: bytes, start: bytes, end: bytes) -> set[bytes]:
    wanted = re.compile(rb"(.+/)" + re.escape(table) + (b"" if table.endswith(b"/") else rb"\Z"), re.DOTALL)
    found: set[bytes] = set()
    start = start or b"\0"
    while end == b"\0" or start < end:
        keys = await kv.range(start, end, limit=PAGE_KEYS, keys_only=True, counted=False)
        found.update(match[1] for entry in keys.kvs if table in entry.key and (match := wanted.match(entry.key)))
        if not keys.more:
            break
        start = await _behind_large_table(kv, keys.kvs[0].key, keys.kvs[-1].key) or after(keys.kvs[-1])
    return found


async def _behind_large_table(kv: ClientOperations, first: bytes, last: bytes) -> bytes:
    """The end of the table of a queue that has filled the page from `first` to `last`. Empty if there is none."""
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
