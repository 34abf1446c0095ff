"""The lock of a lane (client/lanes.py), for tasks. threads/lane_lock.py is the same for threads."""

import asyncio
from typing import Awaitable, Callable, TypeVar

T = TypeVar("T")


class AsyncLaneLock:
    """Lets one call run at a time."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def run(self, call: Callable[[], Awaitable[T]], timeout_s: float) -> T | None:
        """Run `call` under the lock and return its result. Returns None if the lock was not acquired in time."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._lock.acquire()
        except TimeoutError:
            return None
        try:
            return await call()
        finally:
            self._lock.release()
