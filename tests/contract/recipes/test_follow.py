"""`kv.follow`: the mapping equals the cluster after any history, and never passes old values off as current."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

import raftkv
from raftkv.errors import ClientClosed, InvalidRequest
from tests.contract.messages import mentions
from tests.contract.support import until, wait_until


@pytest.mark.parametrize("seed", range(5))
async def test_the_mapping_equals_the_cluster_after_outages_and_compactions(memory_cluster, kv, seed):
    chance, writer, told = Random(seed), memory_cluster.connect(), {}

    async def consume():
        async for keys in followed.changes():
            told.update({key: followed.get(key) for key in keys})

    await writer.put("c/0", "first")
    async with kv.follow("c/") as followed:
        assert followed == {b"c/0": b"first"}
        consumer = asyncio.create_task(consume())
        for _ in range(10):
            if chance.random() < 0.6:
                memory_cluster.disconnect(kv)
            for _ in range(chance.randrange(1, 8)):
                key = chance.choice(("c/0", "c/1", "c/2", "c/3", "c0"))
                await (writer.delete(key) if chance.random() < 0.4 else writer.put(key, chance.choice(("", "a", "b"))))
            revision = (await writer.put("other", "")).revision
            if chance.random() < 0.6:
                await writer.compact(revision)
            memory_cluster.reconnect(kv)
            wanted = {each.key: each.value for each in await writer.get_prefix("c/")}
            await until(
                lambda wanted=wanted: {key: value for key, value in told.items() if value is not None} == wanted
            )
            assert followed.copy() == wanted
    await consumer


async def test_a_transaction_is_one_change(kv):
    async with kv.follow("c/") as followed:
        changes = followed.changes()
        assert await anext(changes) == set()
        done = await kv.txn().then(raftkv.Put("c/a", "1"), raftkv.Put("c/b", "2")).commit()
        assert await anext(changes) == {b"c/a", b"c/b"}
        assert (followed["c/a"], followed[b"c/b"], followed.revision) == (b"1", b"2", done.revision)
        await changes.aclose()


async def test_a_mapping_that_is_not_followed_raises(kv):
    followed = kv.follow("c/")
    with pytest.raises(InvalidRequest, match="not read yet"):
        followed.get("c/a")
    await (await followed).close()
    with pytest.raises(InvalidRequest, match="not followed"):
        followed.get("c/a")
    followed = await kv.follow("c/")
    changes = followed.changes()
    await anext(changes)
    await kv.close()
    with pytest.raises(ClientClosed):
        await anext(changes)
    with pytest.raises(ClientClosed):
        followed.get("c/a")


def test_threads(raftkv_cluster):
    with raftkv.Client() as kv, raftkv.Client() as writer:
        writer.put("c/a", "1")
        followed, told = kv.follow("c/"), []
        consumer = threading.Thread(target=lambda: [told.append(keys) for keys in followed.changes()])
        consumer.start()
        wait_until(lambda: told == [{b"c/a"}], "the first keys")
        raftkv_cluster.disconnect(kv)
        writer.delete("c/a")
        writer.put("c/b", "2")
        writer.compact(writer.put("other", "").revision)
        assert followed["c/a"] == b"1"
        raftkv_cluster.reconnect(kv)
        wait_until(lambda: followed == {b"c/b": b"2"}, "the keys after the compaction")
        followed.close()
        consumer.join(30)
        assert not consumer.is_alive()
        wait_until(lambda: all(each.name != "raftkv-follow" for each in threading.enumerate()), "its thread to end")


async def test_an_event_has_text(kv):
    async with kv.watch("k") as watch:
        await kv.put("k", "größe")
        assert (await watch.poll(1)).text == "größe"


def is_followed():
    return any(each.name == "raftkv-follow" for each in threading.enumerate())


def test_follow_reports_once_per_outage_that_it_is_not_current(raftkv_cluster, caplog):
    with raftkv.Client() as kv, raftkv.Client() as writer, kv.follow("c/") as followed:
        for outages, value in enumerate("12", 1):
            writer.put("c/a", value)
            raftkv_cluster.advance(5)
            assert (followed.get_text("c/a"), followed.is_current) == (value, True)
            raftkv_cluster.disconnect(kv)
            writer.delete("c/a")
            for _ in range(3):
                raftkv_cluster.advance(45)
                assert (followed.get_text("c/a"), followed.is_current) == (value, False)
            assert len(caplog.messages) == outages
            assert mentions(caplog.messages[-1], "'c/'", "not current")
            raftkv_cluster.reconnect(kv)
            raftkv_cluster.advance(5)
            assert (len(followed), followed.is_current) == (0, True)
    assert not followed.is_current


async def test_advance_updates_it_with_asyncio(raftkv_cluster):
    async with raftkv.connect() as kv, kv.follow("c/") as followed:
        await kv.put("c/a", "1", lease=await kv.lease_grant(10))
        raftkv_cluster.advance(5)
        assert followed == {"c/a": b"1"}
        raftkv_cluster.advance(10)
        assert followed == {}


@pytest.mark.slow
def test_threads_share_its_first_read(raftkv_cluster):
    with raftkv.Client(timeout=5) as kv, ThreadPoolExecutor(4) as pool:
        followed, together = kv.follow("c/"), threading.Barrier(4)
        raftkv_cluster.disconnect()
        lookups = [pool.submit(lambda: [together.wait(), followed.get("c/a")]) for _ in range(4)]
        while not all(each.done() for each in lookups):
            raftkv_cluster.advance(0.1)
            time.sleep(0.005)
        assert len({id(each.exception()) for each in lookups}) == 1
        assert isinstance(lookups[0].exception(), raftkv.Unreachable)
        raftkv_cluster.reconnect()
        assert followed.get("c/a") is None


def test_a_dropped_one_ends(raftkv_cluster):
    with raftkv.Client() as kv:
        kv.follow("c/").get("c/a")
        wait_until(lambda: not is_followed(), "its thread to end")


async def test_a_dropped_one_ends_with_asyncio(kv):
    before = asyncio.all_tasks()
    assert (await kv.follow("c/")).get("c/a") is None
    await until(lambda: asyncio.all_tasks() == before)
