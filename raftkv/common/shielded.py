"""Waiting for something that has to go on when the waiting is cancelled."""

import asyncio
from typing import Any, TypeVar

T = TypeVar("T")


async def shielded(future: "asyncio.Future[T]") -> T:
    """As asyncio.shield.

    But since Python 3.14 that logs a traceback when the future fails after the waiting was cancelled.
    """
    future.add_done_callback(retrieve_error)
    await asyncio.wait([future])
    return future.result()


def retrieve_error(future: "asyncio.Future[Any]") -> None:
    """Mark the error as retrieved: the task that waited for it may have finished, and asyncio would log it."""
    if not future.cancelled():
        future.exception()
