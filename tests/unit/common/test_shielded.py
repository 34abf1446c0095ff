"""Waiting that can be cancelled while the thing itself goes on."""

import asyncio
import gc
from typing import Any

import pytest

from raftkv.common.shielded import shielded


async def test_a_failure_after_the_waiting_was_cancelled_is_not_logged() -> None:
    logged: list[dict[str, Any]] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: logged.append(context))
    future: asyncio.Future[None] = loop.create_future()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await shielded(future)
    assert not future.cancelled()
    future.set_exception(OSError("the peer is gone"))
    await asyncio.sleep(0)
    del future
    gc.collect()
    assert not logged


async def test_shielded_returns_the_result_or_raises_the_error() -> None:
    loop = asyncio.get_running_loop()
    result, failure = loop.create_future(), loop.create_future()
    loop.call_soon(result.set_result, 7)
    loop.call_soon(failure.set_exception, OSError("no"))
    assert await shielded(result) == 7
    with pytest.raises(OSError, match="no"):
        await shielded(failure)
