"""One timer for the deadlines of all calls, because a timer per call would cost as much as the call itself.

The timer runs only while calls are in flight. It fires at the earliest deadline, and at least once per tick.
"""

import asyncio
from typing import Callable, Final

from raftkv.client.aio.connection import AsyncCall

NEVER: Final = float("inf")
TICK_S_MIN: Final = 0.001


class DeadlineTimer:
    """Calls `sweep(now)`, which times out overdue calls and returns the earliest remaining deadline, or NEVER.

    If the timer fires more than a tick late, the event loop was stalled and has not read the answers that arrived
    meanwhile. The timer then calls `on_stall` instead, and sweeps one tick later.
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
        """Make sure that the timer fires no later than `deadline`."""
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
        earliest = now  # if the sweep raises, the timer is still armed again
        try:
            earliest = self._sweep(now)
        finally:
            if earliest < NEVER:
                self.arm(now, max(earliest, now + TICK_S_MIN))


def split_expired(calls: list[AsyncCall], now: float) -> tuple[list[AsyncCall], list[AsyncCall], float]:
    """Split calls into those that continue and those that are overdue or cancelled.

    Returns both lists, and the earliest deadline of the calls that continue.
    """
    if not calls:
        return calls, [], NEVER
    kept = [call for call in calls if call.deadline > now and not call.future.done()]
    late = [call for call in calls if call.deadline <= now or call.future.done()]
    return kept, late, min((call.deadline for call in kept), default=NEVER)
