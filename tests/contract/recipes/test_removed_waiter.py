"""A waiter whose entry was deleted loses its place in the queue, although its lease is still valid."""

import pytest

import raftkv
from tests.contract.support import queued


@pytest.mark.parametrize("is_recreated", [False, True], ids=["deleted", "recreated"])
async def test_a_waiter_whose_entry_was_deleted_does_not_share_the_lock(memory_cluster, kv, is_recreated):
    first, second, third = (memory_cluster.connect().lock("merge") for _ in range(3))
    async with first:
        removed = await queued(first, second.acquire(timeout=5))
        entry = max((await kv.range(prefix="merge/")).kvs, key=lambda found: found.create_revision)
        successor = await queued(first, third.acquire(timeout=5))
        await kv.delete(entry.key)
        if is_recreated:
            await kv.put(entry.key, entry.value, lease=entry.lease)
    await successor
    with pytest.raises(raftkv.NotAcquired):
        await removed
