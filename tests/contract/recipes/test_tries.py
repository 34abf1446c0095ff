"""Random bursts of short tries, with requests that overlap: what is free is granted, and nothing more than that."""

import asyncio
from random import Random

import pytest

from raftkv.errors import NotAcquired
from tests.contract.support import run_slowly, slow_client


async def take_lock(kv, timeout, **options):
    lock = kv.lock("x", **options)
    await lock.acquire(timeout)
    return lock.release


async def take_leadership(kv, timeout):
    election = kv.election("x")
    await election.campaign("", timeout)
    return election.resign


def take_share(capacity, weight=1):
    async def take(kv, timeout):
        semaphore = kv.semaphore("x", capacity, weight=weight)
        await semaphore.acquire(timeout)
        return semaphore.release

    return take


async def take_grant(kv, timeout):
    return (await kv.pool("x").acquire({"gpu": 1}, timeout=timeout)).release


KINDS = {
    "lock": (take_lock, 1),
    "readers": (lambda kv, timeout: take_lock(kv, timeout, shared=True), 100),
    "election": (take_leadership, 1),
    "semaphore of 1": (take_share(1), 1),
    "semaphore of 3": (take_share(3), 3),
    "semaphore of 100": (take_share(100), 100),
    "pool": (take_grant, 2),
}
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))]


def run(monkeypatch, seed, count, work):
    """Run `work(kv, chance)` on `count` slow clients at once, and return the results."""
    chance = Random(seed)

    async def main(cluster):
        await cluster.connect().pool("x").create({"gpu": 2})
        clients = [slow_client(cluster, lambda: chance.uniform(0.0005, 0.004)) for _ in range(count)]
        return await asyncio.gather(*(work(kv, chance) for kv in clients))

    return run_slowly(monkeypatch, chance, main)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("timeout", [0, 0.001, 0.02])
@pytest.mark.parametrize("kind", KINDS)
def test_of_simultaneous_tries_as_many_succeed_as_there_is_room_for(monkeypatch, kind, timeout, seed):
    take, capacity = KINDS[kind]
    count = 24 if seed == 1 else 6  # 24 make a long queue

    async def attempt(kv, chance):
        try:
            return bool(await take(kv, timeout))
        except NotAcquired:
            return False

    assert sum(run(monkeypatch, seed, count, attempt)) == min(count, capacity)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", ["lock", "election", "semaphore of 1", "semaphore of 3", "pool"])
def test_a_try_fails_only_beside_enough_holders(monkeypatch, kind, seed):
    take, capacity = KINDS[kind]
    holds, failures, inside = [], [], 0

    async def poll(kv, chance):
        nonlocal inside
        now = asyncio.get_running_loop().time
        for _ in range(15):
            began = now()
            try:
                release = await take(kv, chance.choice((0, 0, 0.001, 0.01)))
            except NotAcquired:
                failures.append((began, now()))
            else:
                inside += 1
                assert inside <= capacity
                await asyncio.sleep(chance.uniform(0, 0.005) * capacity**3)
                inside -= 1
                await release()
                holds.append((began, now()))
            await asyncio.sleep(chance.uniform(0, 0.005))

    run(monkeypatch, seed, capacity + 4, poll)
    assert holds and failures
    for began, ended in failures:
        assert sum(start < ended and began < end for start, end in holds) >= capacity


@pytest.mark.parametrize(
    ("fits", "does_not_fit"),
    [(KINDS["readers"][0], take_lock), (take_share(8), take_share(8, weight=8))],
    ids=["readers", "semaphore"],
)
def test_a_try_that_does_not_fit_turns_away_none_that_does(monkeypatch, fits, does_not_fit):
    roles = iter([fits, fits, does_not_fit, does_not_fit])

    async def poll(kv, chance):
        take = next(roles)
        await (fits(kv, 0) if take is fits else asyncio.sleep(0))
        await asyncio.sleep(0.2)
        for _ in range(10):
            if take is fits:
                await (await take(kv, 0))()
            else:
                with pytest.raises(NotAcquired):
                    await take(kv, 0)

    run(monkeypatch, 0, 4, poll)


async def test_a_failed_waiter_does_not_keep_free_shares_from_others(memory_cluster, kv):
    lease = await kv.lease_grant(600)
    await kv.put(f"x/q/{lease.id:x}-0a1b2c3d", '{"weight": 1, "priority": 0, "owner": "failed"}', lease=lease.id)
    began_s = memory_cluster.now_s
    await kv.semaphore("x", 2).acquire()
    assert memory_cluster.now_s - began_s < 1
    with pytest.raises(NotAcquired):
        await kv.semaphore("x", 2).acquire(0)  # the last share is the waiter's


async def test_minus_one_is_no_limit_as_for_the_standard_library(memory_cluster, kv):
    async with kv.lock("x") as holder:
        waiting = asyncio.ensure_future(kv.lock("x").acquire(timeout=-1))
        while len(await holder.queue()) < 2:
            assert not waiting.done()
    assert await waiting
