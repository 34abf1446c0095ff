"""A hold belongs to the call or block that took it, and a pool's thread does not pass it on to its next call."""

import asyncio
import contextvars
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from queue import SimpleQueue

import pytest

import raftkv
from raftkv.errors import InvalidRequest, LockLost, NotAcquired, NotHeld
from tests.contract.messages import mentions


@pytest.fixture
def kv(raftkv_cluster):
    with raftkv.Client() as client:
        yield client


@pytest.fixture(params=["concurrent.futures", "anyio"])
def in_pool(request):
    """Runs a call in the only thread of a pool, and returns its result."""
    if request.param == "concurrent.futures":
        with ThreadPoolExecutor(1) as pool:
            yield lambda *call: pool.submit(*call).result()
        return
    calls = SimpleQueue()

    def serve():
        for context, done, call in iter(calls.get, None):
            try:
                done.set_result(context.run(*call))
            except BaseException as error:
                done.set_exception(error)

    def run(*call):
        calls.put((contextvars.copy_context(), done := Future(), call))
        return done.result()

    thread = threading.Thread(target=serve)
    thread.start()
    yield run
    calls.put(None)
    thread.join()


def dependency(shared):
    """As FastAPI runs it: each step is one call of its pool."""
    with shared:
        yield shared.guard()
        yield shared.token


@pytest.mark.parametrize("reentrant", [False, True])
def test_the_next_request_of_a_thread_waits(kv, in_pool, reentrant):
    lock = kv.lock("x", reentrant=reentrant, timeout=0)
    first = dependency(lock)
    in_pool(next, first)
    with pytest.raises(NotAcquired):
        in_pool(next, dependency(lock))
    in_pool(lambda: lock.guard().put("k", "by the endpoint"))
    in_pool(list, first)
    assert not lock.locked()


@pytest.mark.parametrize("make", [lambda kv: kv.semaphore("x", 3), lambda kv: kv.lock("x", shared=True)])
def test_each_block_ends_its_own_hold(kv, in_pool, make):
    shared = make(kv)
    requests = [dependency(shared) for _ in range(3)]
    guards = [in_pool(next, each) for each in requests]
    tokens = [in_pool(next, each) for each in requests]
    assert tokens == sorted(set(tokens))
    shared.break_hold(tokens[0])
    in_pool(list, requests[1])
    guards[2].put("k", "still held")
    with pytest.raises(LockLost):
        in_pool(list, requests[0])
    in_pool(list, requests[2])


def test_one_call_can_enter_again_and_a_later_one_can_release(kv, in_pool):
    lock = kv.lock("x", reentrant=True, timeout=0)

    def twice():
        with lock:
            return lock.acquire() == lock.token

    assert in_pool(twice)
    in_pool(lock.release)
    assert not lock.locked()


def test_tasks_on_the_blocking_client_are_not_let_in_together(kv):
    lock = kv.lock("x", reentrant=True)

    async def request():
        with lock, lock:
            await asyncio.sleep(0)

    async def main():
        return await asyncio.gather(request(), request(), return_exceptions=True)

    first, second = asyncio.run(main())
    assert first is None
    assert isinstance(second, InvalidRequest)
    assert "reentrant" not in second.message
    with lock:
        asyncio.run(request())  # the outer block waits for this one


@pytest.mark.parametrize("make", [lambda kv: kv.lock("x"), lambda kv: kv.semaphore("x", 1)])
def test_a_repeated_cell_is_told_that_it_waits_for_itself(kv, caplog, make):
    token = make(kv).acquire()
    with ThreadPoolExecutor(1) as pool:
        assert isinstance(pool.submit(make(kv).acquire, 1).exception(), NotAcquired)
    assert not caplog.messages, "another thread just waits"
    with raftkv.Client() as second, pytest.raises(NotAcquired):
        make(second).acquire(1)
    (message,) = caplog.messages
    assert mentions(message, "itself", "holds")
    assert f"break_hold({token})" in message


def test_later_calls_release_what_earlier_calls_have_acquired(kv, in_pool):
    semaphore, lock = kv.semaphore("s", 3), kv.lock("x")
    for _ in range(3):
        in_pool(semaphore.acquire)
    in_pool(int)  # the pool's thread has dropped the context of the last call
    for left in (2, 1, 0):
        in_pool(semaphore.release)
        assert semaphore.status().used == left
    lock.break_hold(in_pool(lock.acquire))
    in_pool(lock.acquire)
    with pytest.raises(LockLost):
        in_pool(lock.release)
    assert lock.locked()
    in_pool(lock.release)
    assert not lock.locked()


async def test_a_task_acts_for_the_block_that_has_started_it(raftkv_cluster):
    async def token_of(shared, go_on):
        await go_on.wait()
        return shared.token

    async def request(shared, go_on):
        async with shared:
            return shared.token, await asyncio.create_task(token_of(shared, go_on))

    async with raftkv.connect() as kv:
        lock, semaphore, go_on = kv.lock("x"), kv.semaphore("s", 2), asyncio.Event()
        async with lock:
            late = asyncio.create_task(token_of(lock, go_on))
        requests = asyncio.gather(request(lock, go_on), request(semaphore, go_on), request(semaphore, go_on))
        while not await lock.locked() or (await semaphore.status()).used < 2:
            pass
        go_on.set()
        with pytest.raises(NotHeld):
            await late
        assert all(own == of_task for own, of_task in await requests)
