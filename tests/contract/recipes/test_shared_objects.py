"""Tasks share one recipe object, as they share a lock or semaphore of asyncio: each holds something of its own."""

import asyncio

import pytest

from raftkv import AsyncDoubleBarrier, AsyncElection, AsyncGroup, AsyncLock, AsyncSemaphore
from raftkv.errors import FencingTokenStale, InvalidRequest, LockLost, NotAcquired, NotHeld
from tests.contract.support import kept_leases, lose_lease

MOST = {
    "lock": (lambda kv: AsyncLock(kv, "x"), 1),
    "readers": (lambda kv: AsyncLock(kv, "x", shared=True), 6),
    "reentrant": (lambda kv: AsyncLock(kv, "x", reentrant=True), 1),
    "semaphore": (lambda kv: AsyncSemaphore(kv, "x", 3), 3),
    "double barrier": (lambda kv: AsyncDoubleBarrier(kv, "x", 6), 6),
}


@pytest.mark.parametrize("kind", MOST)
async def test_blocks_of_several_tasks(kv, kind):
    make, most = MOST[kind]
    shared, inside, seen = make(kv), 0, []

    async def work():
        nonlocal inside
        async with shared:
            inside += 1
            seen.append(inside)
            for _ in range(100):
                await asyncio.sleep(0)
            inside -= 1

    await asyncio.gather(*(work() for _ in range(6)))
    assert max(seen) == most
    assert not await kept_leases(kv)


@pytest.mark.parametrize("kind", ["readers", "semaphore"])
async def test_each_task_sees_and_releases_its_own(kv, kind):
    shared = MOST[kind][0](kv)

    async def hold():
        token = await asyncio.wait_for(shared.acquire(), 50)
        await barrier.wait()
        assert shared.token == token
        await barrier.wait()
        await shared.release()
        return token

    barrier = asyncio.Barrier(3)
    first, second = asyncio.create_task(hold()), asyncio.create_task(hold())
    await barrier.wait()
    with pytest.raises(NotHeld):
        shared.guard()  # whose?
    await barrier.wait()
    assert await first != await second
    assert not shared.held


async def test_a_lost_lock_is_not_mixed_up_with_that_of_the_next_task(kv):
    lock, lost = AsyncLock(kv, "x"), asyncio.Event()

    async def lose():
        async with lock:
            lose_lease(kv)
            lost.set()
            while len(await lock.queue()) == 0:
                await asyncio.sleep(0)
            with pytest.raises(FencingTokenStale):
                await lock.guard().put("k", "late")

    async def follow():
        await lost.wait()
        async with lock:
            with pytest.raises(LockLost):
                await losing
            await lock.guard().put("k", "mine")

    losing = asyncio.create_task(lose())
    await follow()
    assert await kv.get("k") == b"mine"


async def test_a_block_that_has_released_it_leaves_it_to_the_next_task(kv):
    lock = AsyncLock(kv, "x")

    async def follow():
        async with lock:
            taken.set()
            await done.wait()
            await lock.guard().put("k", "mine")

    taken, done = asyncio.Event(), asyncio.Event()
    async with lock:
        following = asyncio.create_task(follow())
        await lock.release()
        await taken.wait()
    done.set()
    await following


async def test_another_task_can_release_what_only_one_holds(kv):
    lock = AsyncLock(kv, "x")
    await asyncio.create_task(lock.__aenter__())
    assert lock.held
    assert not lock.lost.is_set()
    await asyncio.create_task(lock.__aexit__(None, None, None))
    assert not lock.held
    assert not await lock.queue()


async def in_another_task(call):
    async def run():
        return await call()

    return await asyncio.create_task(run())


OWN = {
    "guard": lambda held: held.guard(),
    "token": lambda held: held.token,
    "key": lambda held: held.key,
    "lost": lambda held: held.lost,
    "valid_for": lambda held: held.valid_for,
}


@pytest.mark.parametrize("before", ["refused", "released"])
@pytest.mark.parametrize("kind", ["lock", "reentrant", "semaphore", "election"])
async def test_a_task_does_not_hold_a_recipe_that_another_task_acquired(kv, kind, before):
    """It would write and release under the token of the other one."""
    shared = {**MOST, "semaphore": (lambda kv: AsyncSemaphore(kv, "x", 1), 1), "election": (elect, 1)}[kind][0](kv)
    if before == "released":
        await shared.acquire()
        await shared.release()
    token = await in_another_task(shared.acquire)
    if before == "refused":
        with pytest.raises(NotAcquired):
            await shared.acquire(timeout=0)
    assert not shared.held
    for use in OWN.values():
        with pytest.raises(NotHeld, match="another"):
            use(shared)
    with pytest.raises(NotHeld):
        await shared.release()
    assert [entry.create_revision for entry in await kv.get_prefix("x/") if entry.lease] == [token]


def elect(kv):
    election = AsyncElection(kv, "x")
    election.acquire = lambda timeout=None: election.campaign("a", timeout)
    election.release = election.resign
    return election


async def test_a_participant_that_has_left_cannot_leave_for_another_one(kv):
    barrier = AsyncDoubleBarrier(kv, "x", 1)
    async with barrier:
        pass
    await in_another_task(barrier.enter)
    with pytest.raises(NotHeld, match="another"):
        await barrier.leave()


@pytest.mark.parametrize("kind", ["lock", "readers", "semaphore"])
async def test_one_task_cannot_hold_it_twice(kv, kind):
    shared = MOST[kind][0](kv)
    await shared.acquire()
    with pytest.raises(InvalidRequest, match="already holds"):
        await shared.acquire()
    await shared.release()


@pytest.mark.parametrize("kind", ["readers", "semaphore"])
async def test_two_calls_of_one_task_at_once_take_one_share(kv, kind):
    shared = MOST[kind][0](kv)
    results = await asyncio.gather(shared.acquire(), shared.acquire(), return_exceptions=True)
    assert sorted(map(type, results), key=str) == [int, InvalidRequest]
    await shared.release()
    assert not await kept_leases(kv)


async def test_each_candidate_proclaims_its_own_value(kv):
    election = AsyncElection(kv, "x")

    async def lead(value):
        await election.campaign(value)
        leader = await election.leader()
        await election.resign()
        return leader.value

    assert await asyncio.gather(lead("a"), lead("b")) == [b"a", b"b"]


async def test_an_object_joins_a_group_once(kv):
    group = AsyncGroup(kv, "x")
    results = await asyncio.gather(group.join("a"), group.join("b"), return_exceptions=True)
    assert [type(result) for result in results].count(InvalidRequest) == 1
    assert len(await group.members()) == 1


@pytest.mark.parametrize("kind", ["lock", "readers", "semaphore"])
async def test_a_lost_recipe_can_be_acquired_again(kv, kind):
    shared = MOST[kind][0](kv)
    first = await shared.acquire()
    lose_lease(kv, has_ended=False)  # the client knows it first: the cluster still has the lease
    assert await shared.acquire(1) > first
    assert not shared.lost.is_set()
    await shared.release()
    assert not await kept_leases(kv)


async def test_a_block_reports_the_loss_whatever_is_tried_in_it(kv):
    lock = AsyncLock(kv, "x")

    async def lose():
        async with lock:
            lose_lease(kv)
            with pytest.raises(InvalidRequest):
                await lock.acquire()

    with pytest.raises(LockLost):
        await lose()


async def test_a_loss_does_not_hide_the_error_of_the_block(kv):
    async def fail():
        async with AsyncLock(kv, "x") as lock:
            await kv.delete(lock.key)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await fail()


async def test_a_lost_member_of_a_group_joins_again(kv):
    group = AsyncGroup(kv, "x")
    await group.join("a", member="worker-7")
    lose_lease(kv, has_ended=False)
    await group.join("b", member="worker-7")
    assert [(member.name, member.value) for member in await group.members()] == [(b"worker-7", b"b")]


@pytest.mark.slow
async def test_true_and_false_mean_what_they_mean_for_other_locks(kv):
    """To wait as without an argument, and not to wait."""
    first, second = AsyncLock(kv, "x"), AsyncLock(kv, "x", timeout=30)
    await first.acquire(True)
    with pytest.raises(NotAcquired, match=r"within 0 s.*acquire\(blocking=False\)"):
        await second.acquire(False)
    with pytest.raises(NotAcquired, match="within 30 s"):
        await second.acquire(True)


@pytest.mark.parametrize("kind", ["readers", "semaphore"])
async def test_blocks_that_end_in_other_tasks_release_all(kv, kind):
    """As web frameworks run the two halves of a dependency."""
    shared = MOST[kind][0](kv)
    for _ in range(3):
        await asyncio.create_task(shared.__aenter__())
    assert len(await kept_leases(kv)) == 3
    for left in (2, 1, 0):
        await asyncio.create_task(shared.__aexit__(None, None, None))
        assert len(await kept_leases(kv)) == left


async def test_a_lock_can_be_tried_as_one_of_the_standard_library(kv):
    first, second = AsyncLock(kv, "x"), AsyncLock(kv, "x", timeout=30)
    assert await first.acquire(blocking=False) is True
    assert await first.acquire(blocking=False) is False, "it does not wait for itself"
    assert await second.acquire(blocking=False) is False
    assert len(await kept_leases(kv)) == 1
    await first.release()
    assert await second.acquire(blocking=True) == second.token
    with pytest.raises(InvalidRequest, match="leave timeout out"):
        await first.acquire(1, blocking=False)


async def test_a_semaphore_can_be_tried(kv):
    first, second = AsyncSemaphore(kv, "x", 1), AsyncSemaphore(kv, "x", 1)
    assert await first.acquire(blocking=False) is True
    assert await second.acquire(blocking=False) is False
    await first.release()
    assert await second.acquire(blocking=False) is True


async def test_clients_go_on_after_a_resize(kv):
    running, waiting = AsyncSemaphore(kv, "x", 2), AsyncSemaphore(kv, "x", 2)
    async with running:
        await AsyncSemaphore(kv, "x", 2).resize(1)
        with pytest.raises(NotAcquired):
            await waiting.acquire(0)
    for semaphore in (running, waiting, AsyncSemaphore(kv, "x", 2), AsyncSemaphore(kv, "x", 5)):
        async with semaphore:
            assert (await semaphore.status()).capacity == 1
    with pytest.raises(InvalidRequest, match=r"capacity\D+1\D+weight\D+2"):
        await AsyncSemaphore(kv, "x", 2, weight=2).acquire(0)


async def test_a_resize_counts_before_the_first_use(kv):
    await AsyncSemaphore(kv, "x", 1).resize(3)
    async with AsyncSemaphore(kv, "x", 2) as share:
        assert (await share.status()).capacity == 3


async def test_another_capacity_is_refused_unless_it_was_changed(kv):
    await AsyncSemaphore(kv, "x", 2).acquire()
    with pytest.raises(InvalidRequest, match=r"capacity\D+2\D+3.*resize"):
        await AsyncSemaphore(kv, "x", 3).acquire()
