"""Leading in a block."""

import asyncio
import threading
from functools import partial

import pytest

from raftkv import AsyncElection
from raftkv.errors import LockLost
from tests.contract.support import lose_lease

pytestmark = pytest.mark.interpreter


async def test_a_block_campaigns_and_resigns(kv):
    election = AsyncElection(kv, "x")
    async with election.lead("host-a") as leader:
        assert leader is election
        assert (await AsyncElection(kv, "x").leader()).value == b"host-a"
        await leader.guard().put("plan", "v1")
    assert not election.held
    assert await election.leader() is None


async def test_an_error_in_the_block_resigns(kv):
    async def work():
        async with AsyncElection(kv, "x").lead():
            raise ValueError("the work")

    with pytest.raises(ValueError, match="the work"):
        await work()
    assert await AsyncElection(kv, "x").leader() is None


async def test_lost_leadership_is_told_at_the_end(kv):
    async def work():
        async with AsyncElection(kv, "x").lead():
            lose_lease(kv)

    with pytest.raises(LockLost):
        await work()


async def test_keep_leading_refuses_a_generator(kv):
    async def work():
        yield

    with pytest.raises(TypeError, match="yield"):
        await kv.election("e").keep_leading(work)


async def test_keep_leading_leads_until_the_thread_of_its_function_has_ended(kv):
    begun, may_end = threading.Event(), threading.Event()
    work = partial(asyncio.to_thread, lambda: (begun.set(), may_end.wait(60)))
    leading = asyncio.create_task(kv.election("e").keep_leading(work))
    await asyncio.to_thread(begun.wait, 60)
    leading.cancel()
    for _ in range(20):
        assert await kv.election("e").leader() is not None
    may_end.set()
    await asyncio.wait([leading], timeout=60)
    assert leading.cancelled()
    assert await kv.election("e").leader() is None
