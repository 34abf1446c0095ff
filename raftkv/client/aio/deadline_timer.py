"""One timer for the deadlines of all calls.

It wakes at the earliest one or a few times a second, and only while calls are in flight.

A timer per call would cost as much as the call.
"""

import asyncio
from typing import Callable, Final

from raftkv.client.aio.connection import AsyncCall

NEVER: Final = float("inf")
TICK_S_MIN: Final = 0.001


class DeadlineTimer:
    """Calls `sweep(now)`, which ends late calls and returns the earliest remaining deadline, or NEVER.

    A wake-up that is late by more than a tick means that the event loop was stalled and has read no answers. Then
    `on_stall` is called instead, and the sweep follows a tick later.
    """

    __slots__ = ("_loop", "_on_stall", "_stopped", "_sweep", "_tick_s", "_timer", "at")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        tick_s: float,
        sweep: Callable[[float], float],
        on_stall: Callable[[], None],
    ) -> None:
        self.at = NEVER
        """The time of the next wake-up."""
        self._loop = loop
        self._tick_s = tick_s
        self._sweep = sweep
        self._on_stall = on_stall
        self._timer: asyncio.TimerHandle | None = None
        self._stopped = False

    def arm(self, now: float, deadline: float) -> None:
        """Wake at this deadline at the latest."""
        if deadline >= self.at or self._stopped:
            return
        if self._timer is not None:
            self._timer.cancel()
        self.at = min(deadline, now + self._tick_s)
        self._timer = self._loop.call_at(self.at, self._tick)

    def stop(self) -> None:
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _tick(self) -> None:
        now = self._loop.time()
        was_stalled = now > self.at + self._tick_s
        self.at = NEVER
        self._timer = None
        if was_stalled:
            self.arm(now, now + self._tick_s)
            self._on_stall()
            return
        earliest = now  # if the sweep raises, there is a next one
        try:
            earliest = self._sweep(now)
        finally:
            if earliest < NEVER:
                self.arm(now, max(earliest, now + TICK_S_MIN))


def split_expired(calls: list[AsyncCall], now: float) -> tuple[list[AsyncCall], list[AsyncCall], float]:
    """The calls that continue, those whose deadline passed or that were cancelled, and the earliest deadline of the
    former.
    """
    if not calls:
        return calls, [], NEVER
    kept = [call for call in calls if call.deadline > now and not call.future.done()]
    late = [call for call in calls if call.deadline <= now or call.future.done()]
    return kept, late, min((call.deadline for call in kept), default=NEVER)
