"""The ways to wait for a condition. Each has a limit, so that a test fails instead of hanging.

wait_until   blocks the thread; it and `holds_for` come from the fault harness
eventually   lets the event loop run, in real or in virtual time
until        lets only the ready tasks run, so the condition must hold without any timer
"""

import asyncio
import inspect
from typing import Callable

from raftkv_jepsen.machines.waiting import DeadlinePassed, holds_for, wait_until

__all__ = ["DeadlinePassed", "eventually", "holds_for", "until", "wait_until"]

TURNS_MAX = 1_000


async def eventually(
    condition: Callable[[], object],
    *,
    deadline_s: float = 30.0,
    interval_s: float = 0.002,
    step: Callable[[], object] | None = None,
    seen: Callable[[], object] | None = None,
) -> None:
    """Polls `condition`, which may be a coroutine function, until it is true.

    `step` is called after each failed poll, for example to tick a cluster. Raises DeadlinePassed after `deadline_s` of
    the event loop's time, with the result of `seen`.
    """
    loop = asyncio.get_running_loop()
    ends_s = loop.time() + deadline_s
    while True:
        value = condition()
        if inspect.iscoroutine(value):
            async with asyncio.timeout(deadline_s):
                value = await value
        if value:
            return
        if loop.time() >= ends_s:
            last = f"; last seen: {seen()}" if seen is not None else ""
            raise DeadlinePassed(f"waited {deadline_s:g} s for the condition{last}")
        if step is not None:
            step()
        await asyncio.sleep(interval_s)


async def until(condition: Callable[[], object]) -> None:
    """Lets other tasks run until `condition` is true. Raises DeadlinePassed after TURNS_MAX turns of the event loop."""
    for _ in range(TURNS_MAX):
        if condition():
            return
        await asyncio.sleep(0)
    raise DeadlinePassed(f"waited {TURNS_MAX} turns of the event loop for the condition")
