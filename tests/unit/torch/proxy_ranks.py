"""A client of the store proxy for tests in virtual time."""

import asyncio
from types import SimpleNamespace

from raftkv.torch import proxy
from tests.unit.client.recipes.faults import LATENCY_S, Fault, at_each_request

YES, NO, CANCEL = b"\0", b"\1", bytes((proxy.CANCEL_WAIT,))


class Rank:
    """One connection, without a socket, to a proxy or to a new proxy of a store."""

    def __init__(self, target):
        self.requests, self.answers = asyncio.StreamReader(), asyncio.StreamReader()
        self.is_closed = False
        transport = SimpleNamespace(abort=lambda: setattr(self, "is_closed", True))
        writer = SimpleNamespace(write=self.answers.feed_data, drain=lambda: asyncio.sleep(0), transport=transport)
        server = target if isinstance(target, proxy.Proxy) else proxy.Proxy(target)
        connection = proxy._ProxyConnection(server, self.requests, writer)
        self.served = asyncio.create_task(connection.run())

    async def send(self, sent):
        """Return when the proxy has received the requests, which is long before the cluster answers."""
        self.requests.feed_data(sent)
        await asyncio.sleep(LATENCY_S / 100)

    async def expect(self, sent, answer):
        self.requests.feed_data(sent)
        assert await self.answers.readexactly(len(answer)) == answer

    async def leave(self):
        self.requests.feed_eof()
        await self.served


def with_ranks(monkeypatch, count, scenario):
    """Run `scenario(world, other, *ranks)`. The ranks share a proxy, and `other` is the store on another host."""

    async def run(world):
        await world.settle()
        async with (
            world.victim.rendezvous("job", 0, ttl=600) as store,
            world.connect().rendezvous("job", 0, ttl=600) as other,
        ):
            server = proxy.Proxy(store)
            ranks = [Rank(server) for _ in range(count)]
            await asyncio.sleep(LATENCY_S)
            await scenario(world, other, *ranks)
            await asyncio.gather(*(rank.leave() for rank in ranks))

    at_each_request(monkeypatch, Fault("none"), run)
