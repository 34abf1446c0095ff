"""Each recipe keeps its promises, whichever request an outage, a full quota or a cancellation begins at.

The promises: there are never two holders, finished work is not done again while its claim is valid, no waiter ends, and
nothing stays held. The clients stay open, and the last check comes long before a lease could have expired.
"""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from raftkv.errors import FencingTokenStale, LeaseNotFound, LockLost, NotAcquired, RaftKVError
from tests.support.cases import first_quick
from tests.unit.client.recipes.faults import FAULTS, TTL_S, at_each_request

WORK_S = 1.1  # so long that a hold is watched

# One of each kind is in CI. With the other lengths, the test takes twice as long.
LONG = {"request lost for 2.5 s", "answer lost for 10 s", "quota for 2.5 s", "cluster away for 10 s", "cancel"}


def faults(quick):
    """Runs a test with each fault. `make test` has only the fault named `quick`."""
    assert quick in {str(fault) for fault in FAULTS} - LONG
    marks = {quick: (), **dict.fromkeys(LONG, pytest.mark.long)}
    cases = [pytest.param(fault, marks=marks.get(str(fault), pytest.mark.slow)) for fault in FAULTS]
    return pytest.mark.parametrize("fault", cases, ids=str)


async def finish(world, tasks):
    """Wait for the tasks. Only a cancellation may end the target early."""
    await asyncio.wait(tasks)
    for task in tasks:
        if not (task is world.target and world.fault.cancels and task.cancelled()):
            task.result()
    await world.settle()


async def leased_keys(world):
    return [kv.key for kv in await world.connect().get_prefix("") if kv.lease]


HOLDS = {
    "lock": lambda kv, lease: kv.lock("x", ttl=TTL_S, lease=lease),
    "semaphore": lambda kv, lease: kv.semaphore("x", 1, ttl=TTL_S, lease=lease),
    "election": lambda kv, lease: kv.election("x", ttl=TTL_S, lease=lease).lead(),
    "pool": lambda kv, lease: kv.pool("x").acquire({"gpu": 1}, ttl=TTL_S, lease=lease),
}


@faults(quick="answer lost for 2.5 s")
@pytest.mark.parametrize("lease_of", first_quick(["the recipe", "the caller"]))
@pytest.mark.parametrize("recipe", HOLDS)
def test_holders(monkeypatch, recipe, lease_of, fault):
    async def scenario(world):
        await world.connect().pool("x").create({"gpu": 1})
        valid_until, tokens = {}, []

        async def hold(kv, after_s, lease=None):
            await asyncio.sleep(after_s)
            was_valid = False
            try:
                async with HOLDS[recipe](kv, lease) as held:
                    assert all(until <= world.now for until in valid_until.values()), "two holders"
                    tokens.append(held.token)
                    valid_until[kv], lost = world.now + held.valid_for, held.lost
                    try:
                        await asyncio.sleep(WORK_S)
                    finally:
                        del valid_until[kv]
                    was_valid = held.valid_for > 0
                assert not lost.is_set(), "a release is no loss"
            except (LockLost, LeaseNotFound):
                # A waiter cannot replace the lease of its caller.
                assert not was_valid and fault.ends_leases and lease is not None

        async with AsyncExitStack() as stack:
            lease = None
            if lease_of == "the caller":
                victim, world.victim = world.victim, None  # its grant is no request of the recipe
                lease, world.victim = await stack.enter_async_context(victim.lease(TTL_S)), victim

            async def hold_twice():  # the second hold reuses a lease, and finds what the first one has left
                await hold(world.victim, 0.5, lease)
                await hold(world.victim, 0, lease)

            world.target = asyncio.create_task(hold_twice())
            await finish(world, [world.target, *(asyncio.create_task(hold(world.connect(), at)) for at in (0, 1))])
            assert tokens == sorted(set(tokens))
            assert len(tokens) == 4 or fault.cancels or (lease and fault.ends_leases)
            assert await leased_keys(world) == []

    assert at_each_request(monkeypatch, fault, scenario) >= 6


@faults(quick="request lost for 10 s")
def test_a_leader_that_keeps_leading(monkeypatch, fault):
    async def scenario(world):
        terms = []

        async def lead(kv, after_s):
            await asyncio.sleep(after_s)
            election = kv.election("x", ttl=TTL_S)

            async def work():
                for _ in range(2):
                    await election.guard().put("written", "")
                    terms.append(election.token)
                    await asyncio.sleep(WORK_S)
                return "done"

            assert await election.keep_leading(work) == "done"

        world.target = asyncio.create_task(lead(world.victim, 0.5))
        await finish(world, [world.target, *(asyncio.create_task(lead(world.connect(), at)) for at in (0, 1))])
        assert terms == sorted(terms)
        assert await leased_keys(world) == []

    assert at_each_request(monkeypatch, fault, scenario) >= 6


@faults(quick="compaction")
def test_a_gate(monkeypatch, fault):
    async def scenario(world):
        gate = world.connect().barrier("x")
        await gate.close()

        async def wait():
            await world.victim.barrier("x").wait()
            assert world.now >= 61

        world.target = asyncio.create_task(wait())
        await asyncio.sleep(61)  # a wait is repeated after a minute
        await world.settle()
        await gate.open()
        await finish(world, [world.target])

    assert at_each_request(monkeypatch, fault, scenario) >= 2


@faults(quick="session expired")
def test_a_double_barrier(monkeypatch, fault):
    async def scenario(world):
        arrived = []

        async def take_part(kv, after_s, timeout=None):
            await asyncio.sleep(after_s)
            arrived.append(kv)
            async with kv.double_barrier("x", 2, ttl=TTL_S, timeout=timeout):
                assert len(arrived) == 2
                await asyncio.sleep(WORK_S)

        async def victim():
            try:
                await take_part(world.victim, 0)
            except NotAcquired as error:
                if not (fault.ends_leases and "cut off" in error.message):
                    raise

        async def other():
            with suppress(*[NotAcquired] * fault.cancels):  # it waits in vain for one that is cancelled
                await take_part(world.connect(), 1, 100 if fault.cancels else None)

        world.target = asyncio.create_task(victim())
        await finish(world, [world.target, asyncio.create_task(other())])
        assert await leased_keys(world) == []

    assert at_each_request(monkeypatch, fault, scenario) >= 6


@faults(quick="cancel scope")
def test_a_group(monkeypatch, fault):
    async def scenario(world):
        async def take_part():
            group = world.victim.group("x", ttl=TTL_S)
            await group.join("address", member="m")
            try:
                assert [member.name for member in await world.connect().group("x").members()] == [b"m"]
                await asyncio.sleep(WORK_S)
            finally:
                await group.leave()

        world.target = asyncio.create_task(take_part())
        await finish(world, [world.target])
        assert await leased_keys(world) == []

    assert at_each_request(monkeypatch, fault, scenario) >= 3


async def loop_over(claim, handle):
    while True:
        async with claim() as claimed:
            await handle(claimed)


WORKERS = {
    "queue": lambda queue, handle: loop_over(queue.claim, handle),
    "jobs": lambda jobs, handle: loop_over(jobs.claim, handle),
    "work": lambda jobs, handle: jobs.work(handle, signals=False),
}


@faults(quick="answer lost for 2.5 s")
@pytest.mark.parametrize("recipe", first_quick(WORKERS))
def test_workers(monkeypatch, recipe, fault):
    def open_(kv):
        return kv.queue("x", ttl=TTL_S) if recipe == "queue" else kv.jobs("x", ttl=TTL_S)

    async def scenario(world):
        valid_until, finished, returned = {}, [], set()

        async def handle(claim):
            assert valid_until.get(claim.id, 0) <= world.now, "two holders, or finished work that is done again"
            if not returned:
                returned.add(claim.id)
                raise Returned
            valid_until[claim.id] = world.now + claim.valid_for
            try:
                await asyncio.sleep(WORK_S)
            except asyncio.CancelledError:
                del valid_until[claim.id]
                raise
            valid_until[claim.id] = world.now + claim.valid_for
            finished.append(claim.id)

        async def checked(claim):
            try:
                await handle(claim)
            except AssertionError as error:  # `work` would make a failed attempt of it
                broken.append(error)

        async def work(queue, after_s):
            await asyncio.sleep(after_s)
            while True:
                try:
                    await WORKERS[recipe](queue, checked)
                except Returned:
                    continue
                except (LockLost, FencingTokenStale):
                    assert fault.ends_leases and valid_until and recipe != "work"
                else:
                    raise AssertionError("the worker has ended")

        async def submit():
            while True:
                with suppress(RaftKVError):
                    return await (own.put("x") if recipe == "queue" else own.submit("x", job_id=str(len(ids))))
                await asyncio.sleep(1)

        async def is_unfinished():
            if recipe == "queue":
                return bool(await own.items())
            return {(await own.show(each)).state for each in ids} != {"succeeded"}

        own, ids, broken = open_(world.connect()), [], []
        queues = [open_(world.victim), open_(world.connect())]  # their leases stay to the end
        world.target = asyncio.create_task(work(queues[0], 0))
        tasks = [world.target, asyncio.create_task(work(queues[1], 1.5))]
        for _ in range(2):
            await asyncio.sleep(0.5)  # the first worker is idle when the first one comes
            made = await submit()
            ids.append(getattr(made, "id", made))
        while not set(finished) >= set(ids):
            await asyncio.sleep(0.5)
        await asyncio.sleep(0.2)
        await world.settle()
        if fault.ends_leases:
            while await is_unfinished():  # what a lost worker has finished is done again
                await asyncio.sleep(1)
        assert not broken
        assert len(finished) == len(set(finished)) or fault.ends_leases
        assert [task.result() for task in tasks if task.done() and not task.cancelled()] == []
        assert not world.target.done() or fault.cancels
        assert not await is_unfinished()
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await asyncio.sleep(0.5)
        # A worker's registration lasts as long as its lease.
        assert [
            key for key in await leased_keys(world) if key.split(b"/")[1] in (b"c", b"u", b"idle", b"lookout")
        ] == []

    assert at_each_request(monkeypatch, fault, scenario) >= 10


class Returned(Exception):
    """The first attempt of the first item or job fails."""
