"""NCCL's calls of the store, in virtual time. tests/pytorch has real members and torch's own classes."""

import asyncio

import pytest

from raftkv.errors import PermissionDenied, Unreachable
from raftkv.torch import nccl, proxy
from tests.unit.client.recipes.faults import LATENCY_S, Fault, at_each_request
from tests.unit.torch.proxy_ranks import Rank
from tests.unit.torch.proxy_writes import check, number, request

DUMP, ERROR = b"/exception_dump", b"/default_pg/0//cuda//remote_error:0"
YES, NO = b"\0", b"\1"


@pytest.fixture
def play(monkeypatch):
    return lambda scenario: at_each_request(monkeypatch, Fault("none"), lambda world: settled(world, scenario))


async def settled(world, scenario):
    await world.settle()
    await scenario(world, world.victim.rendezvous("job", 0, ttl=600), world.connect().rendezvous("job", 0, ttl=600))


async def poll(ranks, seconds):
    for _ in range(seconds):
        async with asyncio.timeout(LATENCY_S / 2):
            for rank in ranks:
                await rank.expect(check(DUMP) + check(ERROR), NO + NO)
        await asyncio.sleep(1)


def test_polls_share_their_reads_and_wait_neither_for_an_outage_nor_for_a_write(play):
    async def scenario(world, store, other):
        server = proxy.Proxy(store)
        ranks = [Rank(server) for _ in range(8)]
        for rank in ranks:
            await rank.expect(check(DUMP) + check(ERROR), NO + NO)
        before = world.requests
        await poll(ranks, 20)
        assert world.requests - before <= 10
        world.cluster.disconnect(world.victim)
        ranks.append(Rank(server))
        async with asyncio.timeout(3):
            await ranks[-1].expect(request(proxy.SET, b"a", b"x") + check(DUMP) + check(ERROR), NO + NO)
        await other.set(ERROR, "7")
        await poll(ranks, 140)
        world.cluster.reconnect(world.victim)
        await asyncio.sleep(5)
        for rank in ranks:
            await rank.expect(check(DUMP) + check(ERROR), NO + YES)
            await rank.leave()

    play(scenario)


@pytest.mark.parametrize("keys", [[b"/mine/exception_dump"], [b"/remote_error:0"], [DUMP, ERROR]])
def test_other_checks_wait_for_a_current_answer(play, keys):
    async def scenario(world, store, other):
        rank = Rank(store)
        await rank.expect(check(*keys), NO)
        world.cluster.disconnect(world.victim)
        await other.multi_set(keys, keys)
        asyncio.get_running_loop().call_later(45, world.cluster.reconnect, world.victim)
        await rank.expect(check(*keys), YES)
        await rank.leave()

    play(scenario)


def test_a_first_check_and_a_check_after_a_write_are_current_and_in_order(play):
    async def scenario(world, store, other):
        rank = Rank(store)
        await other.set(ERROR, "7")
        await rank.expect(check(DUMP) + check(ERROR), NO + YES)
        await rank.expect(request(proxy.ADD, b"n", 5) + check(DUMP), number(5) + NO)
        await rank.expect(request(proxy.SET, DUMP, b"7") + check(DUMP), YES)
        await other.delete_key(DUMP)
        await rank.expect(check(DUMP), NO)
        await rank.leave()

    play(scenario)


def test_a_refused_poll_is_logged_once_and_keeps_the_connection(play, caplog):
    async def scenario(world, store, other):
        world.refusals[world.victim] = PermissionDenied
        rank = Rank(store)
        await poll([rank], 10)
        assert caplog.text.count("cannot be read") == 1
        await rank.leave()

    play(scenario)


def test_the_write_of_an_id_waits_until_the_timeout_of_the_store(play):
    async def scenario(world, store, other):
        await store.set("a", "")
        world.cluster.disconnect(world.victim)
        asyncio.get_running_loop().call_later(140, world.cluster.reconnect, world.victim)
        with pytest.raises(Unreachable):
            await nccl.set_id(store, "0//cuda//0", "early", 45)
        await nccl.set_id(store, "0//cuda//0", "id", 600)
        assert await other.get("0//cuda//0") == b"id"

    play(scenario)
