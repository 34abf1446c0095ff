"""Locks and semaphores on three nodes: order and fencing tokens. test_recipes_faults.py has them under faults."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftkv
from raftkv.errors import FencingTokenStale, InvalidRequest, LockLost, NotAcquired, NotHeld
from tests.contract.support import wait_until

pytestmark = pytest.mark.integration

TTL_S = 3.0


def test_first_come_first_served_with_growing_tokens(healthy, kv):
    """Also among threads of one client, more than it has connections; a timeout gives the place up."""
    order: list[int] = []
    tokens: list[int] = []
    lock = kv.lock("fifo")
    tokens.append(lock.acquire())
    assert [holder.holds for holder in lock.queue()] == [True]

    def wait_in_line(number: int) -> None:
        mine = kv.lock("fifo", owner=str(number))
        mine.acquire(60)
        order.append(number)
        tokens.append(mine.token)
        mine.release()

    threads = []
    for number in range(12):
        threads.append(threading.Thread(target=wait_in_line, args=(number,)))
        threads[-1].start()
        wait_until(lambda n=number: len(kv.lock("fifo").queue()) == n + 2, "the next one to queue up")
    with pytest.raises(NotAcquired):
        kv.lock("fifo").acquire(0)
    with pytest.raises(NotAcquired):
        kv.lock("fifo").acquire(0.2)
    line = lock.queue()
    assert [holder.owner for holder in line[1:]] == [str(number).encode() for number in range(12)]
    lock.release()
    for thread in threads:
        thread.join()
    assert order == list(range(12))
    assert tokens == sorted(set(tokens))
    assert lock.queue() == []
    assert not any(kv.lease_ttl(lease, keys=True).keys for lease in kv.leases())


def test_a_stale_holder_is_refused_and_told(kv):
    lock = kv.lock("guarded")
    lock.acquire()
    mine, token = lock.guard(), lock.token
    mine.put("guarded/value", "first")
    (holder,) = lock.queue()
    assert holder.token == token
    kv.lease_revoke(holder.lease)  # as if it had run out
    assert lock.lost.wait(60), "the holder is told"
    with pytest.raises(LockLost):
        lock.check()
    with kv.lock("guarded") as other:
        assert other.token > token
        with pytest.raises(FencingTokenStale):
            mine.put("guarded/value", "late")
        other.guard().put("guarded/value", "second")
    with pytest.raises(LockLost):
        lock.release()
    with pytest.raises(NotHeld):
        lock.release()
    assert kv.get("guarded/value") == b"second"


def test_a_token_of_another_lock_is_no_token(kv):
    with kv.lock("one") as one, kv.lock("two") as two:
        for key, token in ((one.key, two.token), (two.key, one.token), (b"one/", one.token)):
            with pytest.raises(FencingTokenStale):
                kv.guarded(key, token).put("mixed", "x")
        kv.guarded(one.key, one.token).guarded(two.key, two.token).put("mixed", "both")
        key, token = two.key, two.token
        two.release()
        with pytest.raises(FencingTokenStale):
            kv.guarded(one.key, one.token).guarded(key, token).put("mixed", "late")
    assert kv.get("mixed") == b"both"


def test_leaving_the_block_of_a_lost_lock_says_so(kv):
    def lose(then: type[Exception] | None = None) -> None:
        with kv.lock("left", ttl=TTL_S) as lock:
            kv.lease_revoke(lock.queue()[0].lease)
            assert lock.lost.wait(20)
            if then is not None:
                raise then

    with pytest.raises(LockLost):
        lose()
    with pytest.raises(ZeroDivisionError):  # it is not hidden by the loss
        lose(then=ZeroDivisionError)


def test_readers_share_and_writers_do_not(kv):
    with kv.lock("rw", shared=True), kv.lock("rw", shared=True) as second:
        with pytest.raises(NotAcquired):
            kv.lock("rw").acquire(0)
        assert [holder.holds for holder in second.queue()] == [True, True]
        entered: list[str] = []

        def write() -> None:
            with kv.lock("rw"):
                entered.append("writer")

        def read() -> None:
            with kv.lock("rw", shared=True):
                entered.append("reader")

        writer = threading.Thread(target=write)
        writer.start()
        wait_until(lambda: len(second.queue()) == 3, "the writer to queue up")
        reader = threading.Thread(target=read)
        reader.start()
        wait_until(lambda: len(second.queue()) == 4, "the reader to queue up behind the writer")
        assert entered == []
    writer.join()
    reader.join()
    assert entered == ["writer", "reader"], "a reader does not overtake a writer"


def test_reentrance_and_misuse(kv):
    lock = kv.lock("again", reentrant=True)
    with lock, lock:
        assert lock.held
        assert len(lock.queue()) == 1
    assert not lock.held
    plain = kv.lock("again")
    with plain:
        assert plain.held
        with pytest.raises(InvalidRequest):
            plain.acquire()
    with lock, ThreadPoolExecutor(1) as other, pytest.raises(NotAcquired):
        other.submit(lock.acquire, 0.1).result()  # re-entrant is for the owner
    assert not any(kv.lease_ttl(lease, keys=True).keys for lease in kv.leases())


def test_a_lease_of_the_user_carries_several_locks(kv):
    with kv.lease(5) as lease:
        one, two = kv.lock("mine", lease=lease), kv.lock("mine", lease=lease)
        one.acquire()
        with pytest.raises(NotAcquired):
            two.acquire(0)
        one.release()
        two.acquire(5)
        assert kv.leases() == [lease.id]
    assert two.lost.is_set()


async def test_asyncio_and_cancellation(healthy):
    """Who is cancelled in the queue leaves no place behind."""
    async with raftkv.connect(healthy.endpoints) as kv, kv.lock("async") as lock:
        with pytest.raises(NotAcquired):
            await kv.lock("async").acquire(0)
        waiting = asyncio.ensure_future(kv.lock("async").acquire())
        while len(await lock.queue()) < 2:
            await asyncio.sleep(0.01)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        assert len(await lock.queue()) == 1
        assert len(await kv.leases()) == 1


def test_a_semaphore_by_weight_and_priority(kv):
    with kv.semaphore("sem", 5, weight=3) as place:
        with kv.semaphore("sem", 5, weight=2):
            with pytest.raises(NotAcquired):
                kv.semaphore("sem", 5).acquire(0)
            assert place.status().used == 5
        entered: list[str] = []

        def enter(name: str, weight: int, priority: int) -> None:
            with kv.semaphore("sem", 5, weight=weight, priority=priority, owner=name):
                entered.append(name)

        threads = []
        for name, weight, priority in (("large", 5, 0), ("small", 1, 0), ("urgent", 5, 1)):
            threads.append(threading.Thread(target=enter, args=(name, weight, priority)))
            threads[-1].start()
            wait_until(lambda: len(place.status().waiting) == len(threads), "the next one to queue up")
        assert [waiting.owner for waiting in place.status().waiting] == ["urgent", "large", "small"]
        assert entered == [], "the small one would fit, and does not overtake"
    for thread in threads:
        thread.join()
    assert entered == ["urgent", "large", "small"]
    with pytest.raises(InvalidRequest, match=r"capacity\D+5\D+6"):
        kv.semaphore("sem", 6).acquire(0)


def test_a_resize_lets_in_who_waits(kv):
    with kv.semaphore("grow", 1) as place:
        in_too = threading.Event()

        def enter() -> None:
            with kv.semaphore("grow", 1):
                in_too.set()

        thread = threading.Thread(target=enter)
        thread.start()
        wait_until(lambda: len(place.status().waiting) == 1, "the second to wait")
        place.resize(2)
        assert in_too.wait(10)
        thread.join()


async def test_hundreds_of_rivals_all_get_the_lock(healthy):
    """Three hundred in one queue, on four connections: each is in once, in the order of its token."""
    tokens: list[int] = []
    opened = [raftkv.connect(healthy.endpoints, timeout=20) for _ in range(4)]

    async def once(kv: raftkv.AsyncClient) -> None:
        async with kv.lock("hundreds", ttl=30) as lock:
            tokens.append(lock.token)

    async with asyncio.TaskGroup() as group:
        for number in range(300):
            group.create_task(once(opened[number % 4]))
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 300
    for kv in opened:
        await kv.close()
    async with raftkv.connect(healthy.endpoints) as kv:
        assert await kv.leases() == []


def test_threads_share_one_object(kv):
    """Each gets a share of its own, and gives it back."""
    lock, gpus, counts = kv.lock("shared"), kv.semaphore("shared gpus", 2), []

    def work(_: int) -> int:
        with gpus:
            counts.append(gpus.status().used)
            with lock as mine:
                kv.put("shared count", str(int(kv.get("shared count", "0")) + 1))
                return mine.token

    with ThreadPoolExecutor(4) as threads:
        assert len(set(threads.map(work, range(8)))) == 8
    assert kv.get("shared count") == b"8"
    assert max(counts) == 2
    assert not gpus.status().held
