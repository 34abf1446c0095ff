"""A lock takes over the lease of its last hold. Nothing that holds for a lease of one's own changes by that."""

import asyncio
import gc

import pytest

from raftkv.client import kept_lease
from raftkv.client.process import fork
from raftkv.errors import LockLost, Unreachable

TTL_S = 10


@pytest.fixture(params=["lock", "semaphore"])
def make(request, kv):
    return lambda name: kv.lock(name) if request.param == "lock" else kv.semaphore(name, 1)


@pytest.fixture
async def idle(kv, make):
    """The id of the client's idle lease."""
    async with make("x"):
        pass
    assert await kv.leases() == [], "a program with a single lock leaves nothing behind"
    async with make("x") as second:
        lost = second.lost
    assert not lost.is_set(), "a release is no loss"
    (lease_id,) = await kv.leases()
    return lease_id


async def lease_of(kv, held):
    return (await kv.get_kv(held.key)).lease


@pytest.mark.parametrize("pause_s", [0, 0.9, 5, 9.9])
async def test_the_next_one_has_the_lease_for_nearly_its_whole_ttl_and_keeps_it_alive(
    memory_cluster, kv, make, idle, pause_s
):
    memory_cluster.advance(pause_s)
    async with make("x") as held:
        assert await lease_of(kv, held) == idle
        assert 0.89 * TTL_S < held.valid_for <= (await kv.lease_ttl(idle)).remaining + 0.01
        memory_cluster.advance(3 * TTL_S)
        assert not held.lost.is_set()


async def test_an_idle_lease_expires(memory_cluster, kv, make, idle):
    memory_cluster.advance(TTL_S)
    assert await kv.leases() == []
    async with make("x") as held:
        assert await lease_of(kv, held) != idle


async def test_revoking_a_lease_takes_away_one_lock(kv, make, idle):
    one, other = make("x"), make("y")
    await one.acquire()
    await other.acquire()
    await kv.lease_revoke(await lease_of(kv, one))
    with pytest.raises(LockLost):
        await one.release()
    await other.release()


async def test_a_late_revoke_takes_away_no_other_lock(kv, make, idle):
    async with make("y") as other:
        assert await kv.lease_revoke(idle) == 0
        assert not await make("y").acquire(blocking=False)
        assert not other.lost.is_set()


async def test_locks_that_are_taken_in_turn_each_keep_their_lease(kv, make):
    leases = {"x": set(), "y": set()}
    for name in "xy" * 4:
        async with make(name) as held:
            leases[name].add(await lease_of(kv, held))
    assert [len(each) for each in leases.values()] == [2, 2], "that of the first hold, and one for all later ones"
    assert not leases["x"] & leases["y"]


async def test_a_lock_whose_key_was_deleted_is_lost_and_its_lease_ends(kv, make, idle):
    with pytest.raises(LockLost):
        async with make("x") as held:
            await kv.delete(held.key)
    assert await kv.leases() == []


@pytest.mark.parametrize("pause_s", [0, 5])
async def test_a_revoked_idle_lease_is_replaced(memory_cluster, kv, make, idle, pause_s):
    await kv.lease_revoke(idle)
    memory_cluster.advance(pause_s)
    assert await make("x").acquire(blocking=False)


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["outage", "cancelled"])
async def test_a_lock_whose_release_fails_ends_and_its_lease_is_not_used_again(memory_cluster, kv, make, idle, failure):
    held = make("x")
    await held.acquire()
    key = held.key
    memory_cluster.disconnect(kv)
    if failure == "outage":
        await held.release()
    else:
        releasing = asyncio.create_task(held.release())
        await asyncio.sleep(0)
        releasing.cancel()
        await asyncio.wait([releasing])
    memory_cluster.reconnect(kv)
    async with make("x") as again:
        assert await kv.get_kv(key) is None
        assert await lease_of(kv, again) != idle


async def test_no_key_comes_again_so_nobody_waits_for_one_behind_its_own(kv, make, idle):
    keys = set()
    for _ in range(3):
        async with make("x") as held:
            keys.add(held.key)
    assert len(keys) == 3


async def test_a_client_waits_for_itself_with_another_lease(kv, make, idle):
    async with make("x") as held:
        assert not await make("x").acquire(blocking=False)
        assert await lease_of(kv, held) == idle


async def test_a_forked_child_leaves_the_lease_to_its_parent(kv, make, idle, monkeypatch):
    monkeypatch.setattr(fork, "noticed", fork.generation() + 1)
    async with make("x") as held:
        assert await lease_of(kv, held) != idle


async def test_few_leases_stay_idle_and_none_for_long(kv):
    many = [kv.lock("x", shared=True) for _ in range(20)] + [kv.lock("y", shared=True, ttl=3600) for _ in range(3)]
    for held in many:
        await held.acquire()
    for held in reversed(many):
        await held.release()
    assert [(await kv.lease_ttl(lease)).ttl for lease in await kv.leases()] == [TTL_S] * kept_lease.IDLE_MAX


async def test_a_lease_that_ends_in_an_outage_is_revoked_after_it_without_another_call(memory_cluster, kv):
    other = memory_cluster.connect()
    async with kv.lease(300) as lease:
        memory_cluster.disconnect(kv)
    with pytest.raises(Unreachable):
        await kv.get("k")
    assert await other.leases() == [lease.id]
    memory_cluster.reconnect(kv)
    assert await other.leases() == []


async def test_earlier_holds_do_not_stay_in_memory(kv, make, idle):
    def kept_leases():
        gc.collect()
        return sum(isinstance(each, kept_lease.AsyncKeptLease) for each in gc.get_objects())

    before = kept_leases()
    for _ in range(50):
        async with make("x"):
            pass
    await asyncio.sleep(0)
    assert kept_leases() < before + 10
