"""A holder deletes the data below the name of its lock, and the lock stays."""

import asyncio

import pytest

from raftkv import Delete, Put
from raftkv.client.sansio import own_entries
from raftkv.errors import FencingTokenStale, InvalidRequest
from tests.support.memory_cluster import queued

DATA = [b"config/", b"config/-", b"config/0", b"config/default", b"config/h/1", b"config/rate", b"config/\xff"]


@pytest.fixture(autouse=True)
async def data(kv):
    await kv.txn().then(*(Put(key, "old") for key in [*DATA, b"config0"])).commit()


@pytest.mark.parametrize("batch_keys", [0, 1, 3])
async def test_holders_and_waiters_keep_their_places(kv, batch_keys):
    async with kv.lock("config", shared=True) as lock, kv.lock("config", shared=True), kv.lock("config/db") as other:
        waiting = await queued(lock, kv.lock("config").acquire())
        before = await lock.queue()
        assert await lock.guard().delete_prefix("config/", batch_keys=batch_keys) == len(DATA)
        assert await lock.queue() == before
        await other.guard().put("config/rate", "new")
    assert await waiting == before[2].token
    assert await kv.get("config0") == b"old"


async def test_a_semaphore_keeps_its_capacity(kv):
    async with kv.semaphore("config", 1) as share:
        waiting = asyncio.ensure_future(kv.semaphore("config", 1).acquire())
        while not await kv.get_kv("config/bell"):
            pass
        deleted = await share.guard().delete_range(b"\0", b"\0", prev_kv=True)
        assert [pair.key for pair in deleted.prev_kvs] == [*DATA, b"config0"]
        status = await share.status()
        assert (status.capacity, len(status.held), len(status.waiting)) == (1, 1, 1)
    assert await waiting


async def test_more_waiters_than_a_transaction_can_leave_out(kv):
    async with kv.election("config").lead() as leader:
        lease = (await kv.lease_grant(600)).id
        for number in range(150):
            await kv.put(f"config/{lease:x}-{number:08x}-e", "", lease=lease)
        await leader.guard().delete_prefix("config/")
        assert await kv.count("config/") == own_entries.KEPT_MAX


async def test_a_transaction_or_a_take_is_refused(kv):
    async with kv.lock("config") as lock:
        guard, delete = lock.guard(), Delete(prefix="config/")
        for call in (
            guard.txn().then(delete).commit,
            guard.txn().else_(kv.txn().then(delete)).commit,
            kv.txn().then(guard.txn(), delete).commit,
            lambda: guard.take("config/", 100),
        ):
            with pytest.raises(InvalidRequest, match="the key of the lock that it runs under"):
                await call()
        assert await guard.txn().then(Delete(prefix="config/r"), Delete("config/h/", prefix=True)).commit()
        assert await kv.count("config/") == len(DATA) - 2 + 1
    with pytest.raises(FencingTokenStale):
        await guard.delete_prefix("config/")


@pytest.mark.parametrize("arguments", [{}, {"prefix": ""}, {"prefix": True}, {"key": "a", "prefix": "b"}])
def test_a_delete_needs_one_key_or_one_prefix(arguments):
    with pytest.raises(InvalidRequest):
        Delete(**arguments)
