"""How the tasks of one agent wait for each other."""

import asyncio
from typing import Any, Awaitable, Callable, Sequence


class Changes:
    """Wakes the tasks that wait for a condition on the agent's state."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        event, self._event = self._event, asyncio.Event()
        event.set()

    async def next(self, seconds: float) -> None:
        """Wait for the next change, for at most `seconds`."""
        event = self._event
        timer = asyncio.get_running_loop().call_later(seconds, self.notify)
        try:
            await event.wait()
        finally:
            timer.cancel()

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await self._event.wait()


async def first_of(*waits: Awaitable[Any]) -> Any:
    """Return the result, or raise the error, of the awaitable that finishes first. The others are cancelled."""
    tasks = [asyncio.ensure_future(wait) for wait in waits]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task in done).result()
    finally:
        await cancel(tasks)


async def cancel(tasks: "Sequence[asyncio.Future[Any]]") -> None:
    """Cancel the tasks, and wait until they have finished."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
