"""The proxy answers TCPStore's wire protocol, however the network splits the bytes. tests/pytorch uses torch and a
cluster.
"""

import asyncio
import socket
import struct
from typing import Any, Sequence, cast

import pytest

from raftkv.errors import NoQuorum
from raftkv.rendezvous.store import AsyncStore
from raftkv.torch.proxy import (
    MULTI_GET,
    SET,
    VALIDATE,
    WAIT,
    Proxy,
    _SharedCall,
)
from tests.unit.torch.proxy_encoding import text
from tests.unit.torch.proxy_exchange import REQUESTS, RESPONSES, DictStore


async def exchange(pieces: Sequence[bytes], until_bytes: int):
    async with Proxy(cast(AsyncStore, DictStore())) as proxy:
        reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
        try:
            for piece in pieces:
                writer.write(piece)
                await writer.drain()
                await asyncio.sleep(0)
            return await asyncio.wait_for(reader.read() if until_bytes < 0 else reader.readexactly(until_bytes), 60)
        finally:
            writer.close()


@pytest.mark.parametrize("size", [pytest.param(1, marks=pytest.mark.long), 7, 8, 9, 100, len(REQUESTS)])
async def test_requests_may_arrive_in_pieces_of_any_size(size: int):
    pieces = [REQUESTS[start : start + size] for start in range(0, len(REQUESTS), size)]
    assert await exchange(pieces, len(RESPONSES)) == RESPONSES


@pytest.mark.parametrize(
    "request_bytes",
    [
        bytes((VALIDATE,)) + b"HTTP",
        bytes((99,)),
        bytes((WAIT,)) + struct.pack("<Q", 1 << 40),
        bytes((MULTI_GET,)) + struct.pack("<QQ", 2, 8193) + b"k" * 8193,
        bytes((MULTI_GET,)) + struct.pack("<QQ", 2, 1) + b"k" + struct.pack("<Q", 8193) + b"k" * 8193,
        bytes((SET,)) + text(b"/k") + struct.pack("<Q", (8 << 20) + 1),
    ],
)
async def test_an_invalid_request_closes_the_connection(request_bytes: bytes, caplog: Any):
    assert await exchange([request_bytes], -1) == b""
    assert "a connection is closed" in caplog.text


@pytest.mark.parametrize("second", ["answered", "cancelled", "failed"])
async def test_clients_share_only_a_call_that_begins_after_they_have_come(second: str):
    shared, calls = _SharedCall(), asyncio.Queue[asyncio.Future[str]]()

    def call() -> asyncio.Future[str]:
        calls.put_nowait(answer := asyncio.Future[str]())
        return answer

    async with asyncio.timeout(60):
        first = asyncio.create_task(shared.run(call))
        under_way = await calls.get()
        others = [asyncio.create_task(shared.run(call)) for _ in range(5)]
        await asyncio.sleep(0)
        under_way.set_result("old")
        assert await first == "old"
        under_way = await calls.get()
        if second == "cancelled":
            others.pop(0).cancel()
            under_way = await calls.get()
        outcome: Any = NoQuorum("no leader") if second == "failed" else "new"
        (under_way.set_exception if second == "failed" else under_way.set_result)(outcome)
        assert await asyncio.gather(*others, return_exceptions=True) == [outcome] * len(others)
    assert calls.empty()


@pytest.mark.parametrize("turns", range(7))
async def test_a_connection_that_comes_right_before_the_end_is_closed(turns: int):
    """After any number of turns of the event loop. The client would wait for an answer for ever."""
    loop = asyncio.get_running_loop()
    async with Proxy(cast(AsyncStore, DictStore())) as proxy:
        connection = socket.create_connection(("127.0.0.1", proxy.port))
        connection.setblocking(False)
        for _ in range(turns):
            await asyncio.sleep(0)
    with connection:
        try:
            assert await asyncio.wait_for(loop.sock_recv(connection, 1), 20) == b""
        except ConnectionResetError:
            pass  # it was not accepted yet
