"""Recipes with more participants than one reply holds: results stay whole and right when members cut their replies
early.
"""

import asyncio
from random import Random

import pytest

from tests.contract.support import new_cluster

COUNT = 45  # queue entries of 100 bytes: more than 4 KiB
LARGE = "v" * 300


@pytest.fixture
def memory_cluster(monkeypatch):
    return new_cluster(monkeypatch, Random(1), range_reply_bytes_max=4096)


@pytest.fixture
async def lease(kv):
    """Of all participants. There is other data under two names, older than the queue."""
    for name in ("lock", "leader"):
        for number in range(20):
            await kv.put(f"{name}/{number:02d}", LARGE)
    async with kv.lease(60) as kept:
        yield kept


@pytest.mark.slow
async def test_lock(kv, lease):
    tokens: list[int] = []
    inside = 0

    async def wait_and_hold(shared: bool) -> None:
        nonlocal inside
        async with kv.lock("lock", lease=lease, shared=shared) as held:
            inside += 1
            assert inside == 1 or shared
            tokens.append(held.token)
            await asyncio.sleep(0)
            inside -= 1

    async with kv.lock("lock", lease=lease) as first:
        waiting = [asyncio.create_task(wait_and_hold(number % 9 == 8)) for number in range(COUNT)]
        while len(await first.queue()) != COUNT + 1:
            assert not any(task.done() for task in waiting)
        holders = await first.queue()
        assert [holder.holds for holder in holders] == [True] + [False] * COUNT
        assert [holder.token for holder in holders] == sorted(holder.token for holder in holders)
    await asyncio.gather(*waiting)
    assert tokens == [holder.token for holder in holders[1:]], "they held it in the order of their arrival"


async def test_election(kv, lease):
    first = kv.election("leader", lease=lease)
    assert await first.leader() is None
    await first.campaign("first" + LARGE)
    others = [kv.election("leader", lease=lease) for _ in range(COUNT)]
    waiting = [asyncio.create_task(other.campaign(LARGE)) for other in others]
    while await kv.count("leader/") != 20 + 1 + COUNT:
        assert not any(task.done() for task in waiting)
    leader = await others[0].leader()
    assert leader is not None
    assert (leader.value, leader.token) == (b"first" + LARGE.encode(), first.token)
    for candidate in waiting:
        candidate.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
    await first.resign()


@pytest.mark.slow
async def test_semaphore(kv, lease):
    inside = most = 0
    order: list[int] = []

    async def hold(priority: int) -> None:
        nonlocal inside, most
        async with kv.semaphore("semaphore", 3, priority=priority, lease=lease):
            inside += 1
            most = max(most, inside)
            order.append(priority)
            await asyncio.sleep(0)
            inside -= 1

    held = kv.semaphore("semaphore", 3, weight=3, lease=lease)
    await held.acquire()
    waiting = [asyncio.create_task(hold(number % 2)) for number in range(COUNT)]
    while len((await held.status()).waiting) != COUNT:
        assert not any(task.done() for task in waiting)
    await held.release()
    await asyncio.gather(*waiting)
    assert most <= 3
    assert order == sorted(order, reverse=True), "the higher priority came first"


async def test_barrier(kv, lease):
    passed = 0

    async def take_part() -> None:
        nonlocal passed
        async with kv.double_barrier("barrier", COUNT, lease=lease):
            passed += 1

    await asyncio.gather(*(take_part() for _ in range(COUNT)))
    assert passed == COUNT


async def test_group(kv, lease):
    members = [kv.group("group", lease=lease) for _ in range(COUNT)]
    for number, member in enumerate(members):
        await member.join(LARGE, member=f"m{number}")
    assert [member.name for member in await members[0].members()] == [b"m%d" % number for number in range(COUNT)]
    changes = members[0].changes()
    assert len(await anext(changes)) == COUNT


@pytest.mark.slow
async def test_pool(kv, lease):
    gpus = kv.pool("gpus")
    await gpus.create({"gpu": 1})
    granted = await gpus.acquire({"gpu": 1}, lease=lease)
    waiting = [asyncio.create_task(gpus.acquire({"gpu": 1}, lease=lease)) for _ in range(COUNT)]
    while (await gpus.info()).waiting != COUNT:
        assert not any(task.done() for task in waiting)
    assert [request.ahead for request in await gpus.queue()] == [None, *range(COUNT)]
    await granted.release()
    for done in asyncio.as_completed(waiting):
        await (await done).release()


async def test_store(kv):
    ranks = kv.rendezvous("run", 0)
    names = [b"key/%s/%03d" % (b"x" * 40, number) for number in range(COUNT)]
    await ranks.multi_set(names, [LARGE] * COUNT)
    assert sorted(await ranks.list_keys()) == names
    assert await ranks.num_keys() == COUNT
    assert await ranks.multi_get(names) == [LARGE.encode()] * COUNT
    await ranks.close()


async def test_keys(kv):
    for number in range(COUNT):
        await kv.put(f"keys/{number:03d}", LARGE)
    assert len(await kv.get_prefix("keys/")) == await kv.count("keys/") == COUNT
    first = await kv.range(prefix="keys/", limit=20)
    assert (len(first.kvs), first.more, first.count) == (20, True, COUNT)
    assert await kv.delete_prefix("keys/", batch_keys=7) == COUNT
    assert await kv.count("keys/") == 0
