"""A timeout for waiting on a peer, which does not count the time for which this process was stalled."""

import asyncio
from types import TracebackType
from typing import Final, Self

STEPS: Final = 4
STANDSTILL_S: Final = 0.05
"""A timer that is late by more than this, and by more than one step, was delayed by a stall of its own event loop."""


class StallTolerantTimeout:
    """`async with StallTolerantTimeout(seconds):` raises TimeoutError after this time, as asyncio.timeout does, but
    counts only while the loop runs.

    A loop is stalled when its process is stopped, or when a callback computes for long. The time is divided into steps.
    A step that finishes late is repeated, so that answers which arrived during the stall are read before the timeout.
    """

    __slots__ = ("_ends_at", "_loop", "_seconds", "_step_s", "_steps_left", "_timeout", "_timer")

    def __init__(self, seconds: float) -> None:
        assert seconds > 0, "a timeout is positive"
        self._loop = asyncio.get_running_loop()
        self._seconds = seconds
        self._timeout = asyncio.timeout(None)
        self._timer: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> Self:
        await self._timeout.__aenter__()
        self.restart(self._seconds)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop()
        await self._timeout.__aexit__(kind, error, trace)

    def restart(self, seconds: float) -> None:
        """Start the timeout again, with this duration."""
        self._stop()
        self._steps_left, self._step_s = STEPS, seconds / STEPS
        self._begin_step()

    def _stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _begin_step(self) -> None:
        self._ends_at = self._loop.time() + self._step_s
        self._timer = self._loop.call_at(self._ends_at, self._end_step)

    def _end_step(self) -> None:
        now = self._loop.time()
        if now <= self._ends_at + max(self._step_s, STANDSTILL_S):
            self._steps_left -= 1
        if self._steps_left:
            self._begin_step()
        else:
            self._timeout.reschedule(now)
