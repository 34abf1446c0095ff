"""Computes the hash of a member's data in short steps, so that the event loop is not blocked. One request at a time."""

import asyncio
from typing import Final

from raftkv.common.units import Revision
from raftkv.errors import Overloaded
from raftkv.server.storage.storage import StoreDriver
from raftkv.server.store.mvcc.hashing import ContentHash

PAUSE_SECONDS: Final = 0.002  # The pause between steps, which take a few milliseconds each.
REQUESTS_MAX: Final = 16  # Each request reads the whole store, so a longer queue would wait too long.


class Hashing:
    """Queues the hash requests of one member. Used by the event loop only."""

    def __init__(self, storage: StoreDriver) -> None:
        self._storage = storage
        # Only one hash is computed at a time, because two would block the loop twice as long.
        self._lock = asyncio.Lock()
        self._requests = 0

    async def hash_content(self, revision: Revision) -> ContentHash:
        """The hash at `revision`; 0 means the current one. Raises Compacted, FutureRevision, Overloaded."""
        if self._requests >= REQUESTS_MAX:
            raise Overloaded(f"this member computes hashes for {REQUESTS_MAX} other requests: try again later")
        self._requests += 1
        try:
            return await self._hash_content(revision)
        finally:
            self._requests -= 1

    async def _hash_content(self, revision: Revision) -> ContentHash:
        async with self._lock:
            storage = self._storage
            while True:
                if storage.refusal is not None:
                    # This exception object is raised many times, so clear its traceback, which would keep growing.
                    raise storage.refusal.with_traceback(None)
                store = storage.store
                if store.is_applying:
                    await asyncio.sleep(PAUSE_SECONDS)
                    continue
                hashing = store.content_hash(revision)
                while storage.store is store and storage.refusal is None:
                    if not store.is_applying and hashing.step():
                        return hashing
                    await asyncio.sleep(PAUSE_SECONDS)
                revision = hashing.revision  # The store was replaced, so hash the new store at the same revision.
