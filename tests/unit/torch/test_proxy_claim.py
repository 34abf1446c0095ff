"""A round has one proxy at a time, and no start behind a proxy passes the barrier of an earlier one."""

import asyncio
import socket

import pytest

from raftkv.errors import InvalidRequest
from raftkv.torch import proxy
from raftkv.torch.proxy_claim import ProxyClaim
from tests.unit.torch.proxy_ranks import YES, Rank, with_ranks
from tests.unit.torch.proxy_writes import number, request

BARRIER = request(proxy.BARRIER, b"b", 2)
COUNT = request(proxy.ADD, b"ranks", 1)


def new_proxy(world):
    return proxy.Proxy(world.connect().rendezvous("run", 0, ttl=30))


async def start(server):
    """Two ranks draw their numbers and pass a barrier, at which the first has to wait."""
    first, second = Rank(server), Rank(server)
    await first.expect(COUNT, number(1))
    await second.expect(COUNT, number(2))
    early = asyncio.create_task(first.expect(BARRIER, YES))
    await asyncio.sleep(1)
    assert not early.done()
    await asyncio.gather(early, second.expect(BARRIER, YES))
    await asyncio.gather(first.leave(), second.leave())


def test_a_second_proxy_is_refused_and_the_next_one_starts_empty(monkeypatch):
    async def scenario(world, _):
        for _ in range(3):
            async with new_proxy(world) as server:
                with pytest.raises(InvalidRequest, match="already has a proxy"):
                    await new_proxy(world).__aenter__()
                await start(server)

    with_ranks(monkeypatch, 0, scenario)


def test_the_first_proxy_keeps_what_was_stored_for_its_ranks(monkeypatch):
    async def scenario(world, other):
        await other.set("/dataset", "v3")
        with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(OSError, match="in use"):
            await proxy.Proxy(other, port=taken.getsockname()[1]).__aenter__()
        async with proxy.Proxy(other):
            assert await other.check(["/dataset"])

    with_ranks(monkeypatch, 0, scenario)


def test_of_simultaneous_proxies_one_is_accepted(monkeypatch):
    async def scenario(world, _):
        claims = [ProxyClaim(world.connect().rendezvous("run", 0)) for _ in range(3)]
        outcomes = await asyncio.gather(*(claim.take() for claim in claims), return_exceptions=True)
        assert sorted(type(one).__name__ for one in outcomes) == ["InvalidRequest", "InvalidRequest", "NoneType"]

    with_ranks(monkeypatch, 0, scenario)


def test_refused_proxies_do_not_keep_the_round_of_a_killed_one_alive(monkeypatch):
    async def scenario(world, _):
        killed = world.connect().rendezvous("run", 0, ttl=30)
        await ProxyClaim(killed).take()
        await killed.close()
        for _ in range(5):
            with pytest.raises(InvalidRequest, match="--round"):
                await new_proxy(world).__aenter__()
            await asyncio.sleep(5)
        await asyncio.sleep(10)
        async with new_proxy(world) as server:
            await start(server)

    with_ranks(monkeypatch, 0, scenario)


def test_new_ranks_of_the_same_proxy_do_not_pass_the_old_barrier(monkeypatch, caplog):
    async def scenario(world, _):
        async with new_proxy(world) as server:
            await start(server)
            late = Rank(server)
            await late.send(BARRIER)
            await late.served
        assert "start its torch-proxy anew" in caplog.text

    with_ranks(monkeypatch, 0, scenario)
