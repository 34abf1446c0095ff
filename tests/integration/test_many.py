"""Recipes with more participants than one reply holds: results stay whole and right when members cut their replies early."""

import asyncio
from typing import Any, AsyncIterator, Callable, Coroutine

import pytest

import raftkv

pytestmark = pytest.mark.integration

COUNT = 45  # queue entries of 100 bytes: more than 4 KiB
LARGE = "v" * 300


async def until(condition: Callable[[], Coroutine[Any, Any, bool]]) -> None:
    async with asyncio.timeout(60):
        while not await condition():
            await asyncio.sleep(0.05)


async def scenario(kv: raftkv.AsyncClient) -> None:
    async with kv.lease(60) as lease:
        for name in ("lock", "leader"):  # other data under the name, older than the queue
            for number in range(20):
                await kv.put(f"{name}/{number:02d}", LARGE)
        await lock(kv, lease)
        await election(kv, lease)
        await semaphore(kv, lease)
        await barrier(kv, lease)
        await group(kv, lease)
        await pool(kv, lease)
        await store(kv)
        await keys(kv)


async def lock(kv: raftkv.AsyncClient, lease: Any) -> None:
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

        async def all_wait() -> bool:
            return len(await first.queue()) == COUNT + 1

        await until(all_wait)
        holders = await first.queue()
        assert [holder.holds for holder in holders] == [True] + [False] * COUNT
        assert [holder.token for holder in holders] == sorted(holder.token for holder in holders)
    await asyncio.gather(*waiting)
    assert tokens == [holder.token for holder in holders[1:]], "each had it in its turn"


async def election(kv: raftkv.AsyncClient, lease: Any) -> None:
    first = kv.election("leader", lease=lease)
    assert await first.leader() is None
    await first.campaign("first" + LARGE)
    others = [kv.election("leader", lease=lease) for _ in range(COUNT)]
    candidates = [asyncio.create_task(other.campaign(LARGE)) for other in others]

    async def all_wait() -> bool:
        return await kv.count("leader/") == 20 + 1 + COUNT

    await until(all_wait)
    leader = await others[0].leader()
    assert leader is not None
    assert (leader.value, leader.token) == (b"first" + LARGE.encode(), first.token)
    for candidate in candidates:
        candidate.cancel()
    await asyncio.gather(*candidates, return_exceptions=True)
    await first.resign()


async def semaphore(kv: raftkv.AsyncClient, lease: Any) -> None:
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

    async def all_wait() -> bool:
        return len((await held.status()).waiting) == COUNT

    await until(all_wait)
    await held.release()
    await asyncio.gather(*waiting)
    assert most <= 3
    assert order == sorted(order, reverse=True), "the higher priority came first"


async def barrier(kv: raftkv.AsyncClient, lease: Any) -> None:
    passed = 0

    async def take_part() -> None:
        nonlocal passed
        async with kv.double_barrier("barrier", COUNT, lease=lease):
            passed += 1

    await asyncio.gather(*(take_part() for _ in range(COUNT)))
    assert passed == COUNT


async def group(kv: raftkv.AsyncClient, lease: Any) -> None:
    members = [kv.group("group", lease=lease) for _ in range(COUNT)]
    for number, member in enumerate(members):
        await member.join(LARGE, member=f"m{number}")
    assert [member.name for member in await members[0].members()] == [b"m%d" % number for number in range(COUNT)]
    changes: AsyncIterator[Any] = members[0].changes()
    assert len(await anext(changes)) == COUNT


async def pool(kv: raftkv.AsyncClient, lease: Any) -> None:
    gpus = kv.pool("gpus")
    await gpus.create({"gpu": 1})
    granted = await gpus.acquire({"gpu": 1}, lease=lease)
    waiting = [asyncio.create_task(gpus.acquire({"gpu": 1}, lease=lease)) for _ in range(COUNT)]

    async def all_wait() -> bool:
        return (await gpus.info()).waiting == COUNT

    await until(all_wait)
    assert [request.ahead for request in await gpus.queue()] == [None, *range(COUNT)]
    await granted.release()
    for done in asyncio.as_completed(waiting):
        await (await done).release()


async def store(kv: raftkv.AsyncClient) -> None:
    ranks = kv.rendezvous("run")
    names = [b"key/%s/%03d" % (b"x" * 40, number) for number in range(COUNT)]
    await ranks.multi_set(names, [LARGE] * COUNT)
    assert sorted(await ranks.list_keys()) == names
    assert await ranks.num_keys() == COUNT
    assert await ranks.multi_get(names) == [LARGE.encode()] * COUNT
    await ranks.close()


async def keys(kv: raftkv.AsyncClient) -> None:
    for number in range(COUNT):
        await kv.put(f"keys/{number:03d}", LARGE)
    assert len(await kv.get_prefix("keys/")) == await kv.count("keys/") == COUNT
    first = await kv.range(prefix="keys/", limit=20)
    assert (len(first.kvs), first.more, first.count) == (20, True, COUNT)
    assert await kv.delete_prefix("keys/", batch_keys=7) == COUNT
    assert await kv.count("keys/") == 0


def test_all_recipes_with_replies_of_4_kib(make_cluster):
    cluster = make_cluster(size=1, environment={"RAFTKV_LIMITS_RANGE_REPLY_BYTES_MAX": "4096"}).start()

    async def main() -> None:
        async with raftkv.connect(cluster.endpoints, timeout=30) as kv:
            await scenario(kv)

    asyncio.run(main())
