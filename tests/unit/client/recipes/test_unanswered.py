"""Answers that do not come: a claim that was made without its maker's knowledge is not kept alive by the session that
it hangs on.

The write is done and its answer lost, or the waiter is cancelled in that moment, while its session lives on for good.
The next one has to get what it had all the same, without waiting for anybody's TTL.
"""

import asyncio
from contextlib import contextmanager
from typing import Any, Iterator

import pytest

import raftkv
from raftkv.client.sansio.retry import WRITE
from raftkv.errors import FencingTokenStale, Internal, OutcomeUnknown, RaftKVError

LONG_S = 100.0
SOON_S = 30.0


@contextmanager
def deaf(kv: raftkv.AsyncClient, key: str, error: type[BaseException]) -> Iterator[None]:
    """The next write that names a key which begins like this is done, and its answer does not reach the client."""
    lost: list[Any] = []
    real: Any = kv._kv_engine.bind()

    async def lose(answer: "asyncio.Future[Any]") -> Any:
        await answer
        raise error()

    def submit(command: Any, kind: int, timeout: float | None) -> Any:
        answer = real(command, kind, timeout)
        if lost or kind != WRITE or key not in repr(command):
            return answer
        lost.append(command)
        return lose(answer)

    kv._submit = submit
    try:
        yield
    finally:
        kv._submit = real
    assert lost, "there was no such write"


# A caller that has time left repeats a write after OutcomeUnknown: see test_faults_at_each_request.py.
lost_answers = pytest.mark.parametrize("error", [Internal, asyncio.CancelledError])


@pytest.mark.parametrize("error", [OutcomeUnknown, Internal, asyncio.CancelledError])
async def test_an_item_of_a_queue(kv, error):
    async with kv.queue("x", ttl=LONG_S) as queue, kv.queue("x") as other:
        await queue.put("first")
        await queue.put("second")
        held = await queue.claim(0)
        with deaf(kv, "x/c/1", error), pytest.raises(error):
            await queue.claim(0)
        assert (await other.claim(SOON_S)).value == b"second"
        await held.ack()  # nothing has happened to what the session had already


@lost_answers
async def test_a_job(kv, error):
    async with kv.jobs("x", ttl=LONG_S) as jobs, kv.jobs("x") as others:
        await jobs.submit("x", job_id="a")
        with deaf(kv, "x/c/a/", error), pytest.raises(error):
            await jobs.claim(SOON_S)
        assert (await jobs.show("a")).state == "queued"
        assert await kv.get_prefix("x/c/") == []
        assert (await others.claim(SOON_S)).job.attempt == 1, "a claim without an answer is no attempt"


@lost_answers
async def test_one_of_a_gang(memory_cluster, kv, error):
    """The job has started with a worker that did not get the answer: the others lose their claims,
    and it starts again.
    """
    async with memory_cluster.connect().jobs("x") as first, kv.jobs("x", ttl=LONG_S) as second:
        await first.submit("x", job_id="a", workers=2)
        waiting = asyncio.create_task(first.claim(SOON_S))
        while not await kv.get_prefix("x/lookout"):
            await asyncio.sleep(0)
        with deaf(kv, "x/c/a/", error), pytest.raises(error):
            await second.claim(SOON_S)
        again = asyncio.create_task(second.claim(SOON_S))
        begun = await waiting
        if begun.job.history[-1] == (await first.show("a")).history[-1]:
            await again  # they had stepped back before the first one looked: it waited on
        else:
            with pytest.raises(FencingTokenStale):
                await begun.complete("alone")
            begun = await first.claim(SOON_S)
        assert {begun.rank, (await again).rank} == {0, 1}


@lost_answers
@pytest.mark.parametrize("table", ["q/", "h/"])
async def test_a_place_in_a_semaphore_on_a_lease_of_ones_own(kv, error, table):
    async with kv.lease(LONG_S) as lease:
        with deaf(kv, f"x/{table}{lease.id:x}", error), pytest.raises((error, RaftKVError)):
            await kv.semaphore("x", 1, lease=lease).acquire(SOON_S)
        await kv.semaphore("x", 1).acquire(SOON_S)


@lost_answers
async def test_a_lock_on_a_lease_of_ones_own(kv, error):
    async with kv.lease(LONG_S) as lease:
        with deaf(kv, f"x/{lease.id:x}", error), pytest.raises((error, RaftKVError)):
            await kv.lock("x", lease=lease).acquire(SOON_S)
        await kv.lock("x").acquire(SOON_S)


@lost_answers
async def test_a_share_of_a_pool_on_a_lease_of_ones_own(kv, error):
    async with kv.lease(LONG_S) as lease:
        pool = kv.pool("x")
        await pool.create({"gpu": 1})
        with deaf(kv, f"{lease.id:x}-", error), pytest.raises((error, RaftKVError)):
            await pool.acquire({"gpu": 1}, lease=lease)
        await (await pool.acquire({"gpu": 1}, timeout=SOON_S)).release()


async def test_a_request_that_is_granted_while_it_is_given_up(kv):
    """Between the look at the waiting request and its withdrawal."""
    async with kv.lease(LONG_S) as lease:
        pool = kv.pool("late")
        await pool.create({"gpu": 1})
        grant = await pool.acquire({"gpu": 1})
        real = kv.get_kv

        async def get_kv(key: Any, **options: Any) -> Any:
            found = await real(key, **options)
            if key.startswith(b"raftkv.pools/r/") and grant._is_open:
                await grant.release()
            return found

        kv.get_kv = get_kv
        late = await pool.acquire({"gpu": 1}, lease=lease, timeout=0.1)
        del kv.get_kv
        await late.release()
        assert (await pool.info()).used == {"gpu": 0}
        await pool.delete()


@lost_answers
async def test_a_failed_join_removes_no_other_group_member(kv, error):
    async with kv.lease(LONG_S) as lease:
        there = kv.group("x")
        await there.join(member="one")
        with deaf(kv, "x/one", error), pytest.raises((error, RaftKVError)):
            await kv.group("x", lease=lease).join(member="one")
        assert [member.name for member in await there.members()] == [b"one"]
        with deaf(kv, "x/two", error), pytest.raises((error, RaftKVError)):
            await kv.group("x", lease=lease).join(member="two")
        assert [member.name for member in await there.members()] == [b"one"]
        await there.leave()


async def test_concurrent_first_calls_of_a_recipe_keep_one_session(kv):
    queue, jobs, store = kv.queue("twice"), kv.jobs("twice.jobs"), kv.rendezvous("twice", 0, ttl=2)
    for number in range(4):
        await queue.put(str(number))
        await jobs.submit("x", job_id=str(number))
    before = set(await kv.leases())
    await asyncio.gather(*(queue.claim(0) for _ in range(4)))
    await asyncio.gather(*(jobs.claim(SOON_S) for _ in range(4)))
    assert len(set(await kv.leases()) - before) == 2
    await asyncio.gather(*(store.set(str(number), "x") for number in range(4)))
    own = set(await kv.leases()) - before
    await queue.close()
    await jobs.close()
    await store.close()
    assert not any(item.claimed for item in await queue.items())
    while own & set(await kv.leases()):  # nobody keeps the round alive any more
        await asyncio.sleep(0)


async def test_a_worker_that_lost_its_session_while_it_waited_goes_on(kv):
    async with kv.jobs("idle", ttl=3) as jobs:
        before = set(await kv.leases())
        waiting = asyncio.create_task(jobs.claim(SOON_S))
        while not (own := set(await kv.leases()) - before):
            await asyncio.sleep(0)
        await kv.lease_revoke(own.pop())
        while not set(await kv.leases()) - before:
            await asyncio.sleep(0)  # it has noticed, and has another one
        await jobs.submit("x", job_id="a")
        assert (await waiting).id == "a"


async def test_a_session_that_ended_before_it_was_noticed(kv):
    """The claim that finds it out begins another one, and takes what is first in line."""
    before = set(await kv.leases())
    queue, jobs = kv.queue("unnoticed", ttl=LONG_S), kv.jobs("unnoticed.jobs", ttl=LONG_S)
    for number in range(8):
        await queue.put(str(number))
        await jobs.submit("x", job_id=str(number))
    first = await queue.claim(0)
    await (await jobs.claim(0)).nack()
    await first.ack()
    for lease in set(await kv.leases()) - before:
        await kv.lease_revoke(lease)
    assert (await queue.claim(0)).value == b"1"
    assert (await jobs.claim(SOON_S)).id == "0"
