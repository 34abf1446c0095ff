"""A client of the store proxy for tests in virtual time."""

import asyncio
from types import SimpleNamespace

from raftkv.torch import proxy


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

    async def expect(self, sent, answer):
        self.requests.feed_data(sent)
        assert await self.answers.readexactly(len(answer)) == answer

    async def leave(self):
        self.requests.feed_eof()
        await self.served
