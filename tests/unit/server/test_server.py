"""The order in which a server stops its parts."""

import asyncio

import pytest

from raftkv.errors import ShuttingDown
from raftkv.server.api.event_waiter import EventWaiter, WatchInterrupted
from raftkv.wire.identity import MEMBER
from tests.unit.server.running_server import server

__all__ = ["server"]


@pytest.mark.slow
async def test_waits_end_while_their_clean_up_can_still_be_written(server):
    async with asyncio.timeout(20), EventWaiter(server.api, MEMBER) as waiter:
        waiter.watch(b"never written", b"", 0)
        stopping = asyncio.create_task(server.shut_down(asyncio.get_running_loop().time() + 10))
        ended_while = []
        server.api.on_stop.add(lambda error: ended_while.append(server.member.service.is_closing))
        with pytest.raises(WatchInterrupted) as interrupted:
            await waiter.events()
        await stopping
    assert isinstance(interrupted.value.error, ShuttingDown)
    assert ended_while == [False], "the service still takes requests"
