"""Many clients of a proxy pop from one queue, in virtual time."""

import asyncio

from raftkv.torch import proxy
from tests.unit.torch.proxy_encoding import text
from tests.unit.torch.proxy_ranks import YES, with_ranks
from tests.unit.torch.proxy_writes import number, request, wait_for

POP = request(proxy.QUEUE_POP, b"q")
ITEM = number(1) + text(b"x")


async def fill(store, count):
    for _ in range(count):
        await store.queue_push("q", "x")


def test_simultaneous_pops_need_no_more_requests_than_single_ones(monkeypatch):
    async def scenario(world, other, *ranks):
        await fill(other, 2 * len(ranks))
        before = world.requests
        for rank in ranks:
            await rank.expect(POP, ITEM)
        apart = world.requests - before
        await asyncio.gather(*(rank.expect(POP, ITEM) for rank in ranks))
        assert world.requests - before <= 2 * apart
        assert await other.queue_len("q") == 0

    with_ranks(monkeypatch, 16, scenario)


def test_a_cancelled_pop_blocks_nobody(monkeypatch):
    async def scenario(world, other, *ranks):
        await fill(other, 3)
        world.cluster.disconnect(world.victim)
        for rank in ranks:
            await rank.send(POP)
        for rank in ranks[:2]:  # one holds the queue's lock, and one waits for it
            await rank.leave()
        world.cluster.reconnect(world.victim)
        await ranks[2].expect(b"", ITEM)
        assert await other.queue_len("q") == 2

    with_ranks(monkeypatch, 3, scenario)


def test_blocking_pops_warn_of_no_deadlock(monkeypatch, caplog):
    async def scenario(world, other, first, second):
        await fill(other, 2)
        await first.expect(wait_for(b"q"), YES)
        await second.send(wait_for(b"q"))
        await asyncio.sleep(1)
        await first.expect(POP, ITEM)
        await second.expect(b"", YES)
        await second.expect(POP, ITEM)
        assert not caplog.messages

    with_ranks(monkeypatch, 2, scenario)
