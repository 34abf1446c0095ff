"""Measures how long the thread that renews leases could not run, in order to explain a lost lease. No I/O.

Before each wait or request, the thread records when it expects to run again. Any delay beyond that is a stall.
"""

from collections import deque
from typing import Final

STALL_S_MIN: Final = 0.1
STALLS_MAX: Final = 256
CAUSE_TTL_SHARE_MIN: Final = 1 / 3
"""Stalls count as the cause of a lost lease if they took at least this share of the TTL after its last renewal."""


class Stalls:
    """The recent stalls of one thread. Times are those of `lease_clock`."""

    def __init__(self) -> None:
        self.expected_at = float("inf")
        """When the thread should run again."""
        self._past: deque[tuple[float, float]] = deque(maxlen=STALLS_MAX)  # start and end
        self._reported_until = float("-inf")

    def on_running(self, now: float) -> None:
        """Note that the thread is running now, and record a stall if it is late."""
        if now - self.expected_at >= STALL_S_MIN:
            self._past.append((self.expected_at, now))
        self.expected_at = now

    def take_cause(self, now: float, ended_at: float, ttl_s: float) -> float:
        """The total seconds of the stalls that caused a lease to expire at `ended_at`, or 0 if stalls were not the
        cause.

        A stall is reported only once, however many leases were lost to it.
        """
        renewed_at = ended_at - ttl_s
        if renewed_at < self._reported_until:
            return 0.0
        stalls = [(start, end) for start, end in (*self._past, (self.expected_at, now)) if start < ended_at]
        if (
            sum(max(0.0, min(end, ended_at) - max(start, renewed_at)) for start, end in stalls)
            < CAUSE_TTL_SHARE_MIN * ttl_s
        ):
            return 0.0
        self._reported_until = now
        return sum(end - start for start, end in stalls if end > renewed_at)
