"""Shares the event loop among connections that send many requests at once.

One read of a socket can bring tens of thousands of requests. A connection carries them out for `SLICE_S`, then queues
up to continue later. In each iteration of the event loop one queued connection continues, so that other work waits for
one time slice at most.
"""

import asyncio
from collections import deque
from time import perf_counter
from typing import Callable, Final

SLICE_S: Final = 0.002


class TimeSlices:
    """The queue of connections that wait for event loop time. All client connections of a member share it."""

    __slots__ = ("_used_s", "_waiting", "slice_s")

    def __init__(self, slice_s: float = SLICE_S) -> None:
        self.slice_s = slice_s
        self._waiting: deque[Callable[[], None]] = deque()
        self._used_s = 0.0  # The time that connections have used in this iteration of the event loop.

    @property
    def is_over(self) -> bool:
        """Whether connections have used up the time slice of this loop iteration. Deferrable work must then wait."""
        return self._used_s >= self.slice_s

    def use(self, began_s: float) -> None:
        """Charge the time since `began_s`, a `perf_counter` value, to the time slice of this loop iteration."""
        if not self._used_s and not self._waiting:
            asyncio.get_running_loop().call_soon(self._next)
        self._used_s += perf_counter() - began_s

    def wait(self, resume: Callable[[], None]) -> None:
        """Call `resume` in a later iteration of the event loop."""
        if not self._used_s and not self._waiting:
            asyncio.get_running_loop().call_soon(self._next)
        self._waiting.append(resume)

    def _next(self) -> None:
        self._used_s = 0.0
        if self._waiting:
            resume = self._waiting.popleft()
            if self._waiting:
                asyncio.get_running_loop().call_soon(self._next)
            resume()
