"""Histograms of durations, and a member's counters. A metric that etcd also has uses etcd's buckets."""

import time
from bisect import bisect_left
from typing import Any, Callable, Final, TypeVar

DISK_BUCKETS: Final = tuple(0.001 * 2**power for power in range(14))  # as in etcd: 1 ms to 8.2 s
ROUND_TRIP_BUCKETS: Final = tuple(0.0001 * 2**power for power in range(16))  # as in etcd: 0.1 ms to 3.3 s
COPY_BUCKETS: Final = tuple(0.01 * 2**power for power in range(17))  # as in etcd: 10 ms to 11 min
DEFRAGMENT_BUCKETS: Final = tuple(0.1 * 2**power for power in range(13))  # as in etcd: 0.1 s to 7 min
# An apply counts as slow above this time, as in etcd. The value must be one of APPLY_BUCKETS.
SLOW_APPLY_SECONDS: Final = 0.1
APPLY_BUCKETS: Final[tuple[float, ...]] = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)

_Result = TypeVar("_Result")


class Histogram:
    """Counts per bucket. `observe` may be called from any thread, but not from two at once."""

    __slots__ = ("bounds", "counts", "total_seconds")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        assert tuple(sorted(bounds)) == bounds, "bounds ascend"
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total_seconds = 0.0

    def observe(self, seconds: float) -> None:
        self.counts[bisect_left(self.bounds, seconds)] += 1
        self.total_seconds += seconds

    def call(self, function: Callable[..., _Result], *arguments: Any) -> _Result:
        """Call the function, observe its duration, return its result."""
        started = time.perf_counter()
        result = function(*arguments)
        self.observe(time.perf_counter() - started)
        return result

    def count_above(self, bound: float) -> int:
        """The number of durations above `bound`, which must be one of the bounds."""
        return sum(self.counts[self.bounds.index(bound) + 1 :])

    def cumulative(self) -> list[tuple[str, float]]:
        """The buckets in Prometheus's form: each counts everything up to its bound."""
        rows: list[tuple[str, float]] = []
        running = 0
        for bound, count in zip((*map(str, self.bounds), "+Inf"), self.counts, strict=True):
            running += count
            rows.append((bound, running))
        return rows


class RecentMaximum:
    """The largest value observed in the current minute or the previous one.

    Reading the value does not reset it, so any number of programs can scrape the metrics.
    """

    __slots__ = ("_clock", "_last", "_minute", "_this")

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._minute = 0
        self._this = self._last = 0.0

    def observe(self, value: float) -> None:
        self._rotate()
        self._this = max(self._this, value)

    @property
    def value(self) -> float:
        self._rotate()
        return max(self._this, self._last)

    def _rotate(self) -> None:
        minute = int(self._clock() // 60)
        if minute != self._minute:
            self._last = self._this if minute == self._minute + 1 else 0.0
            self._this, self._minute = 0.0, minute


class Timings:
    """Durations of the store's operations."""

    __slots__ = ("apply", "commit", "copy", "defragment")

    def __init__(self) -> None:
        self.apply = Histogram(APPLY_BUCKETS)  # The time to apply one entry.
        self.commit = Histogram(DISK_BUCKETS)
        self.copy = Histogram(COPY_BUCKETS)
        self.defragment = Histogram(DEFRAGMENT_BUCKETS)

    def on_apply_step(self, entry: object, seconds: float) -> None:
        self.apply.observe(seconds)


class Counters:
    """The metrics that the replica loop, the log and the store record."""

    def __init__(self) -> None:
        self.leader_changes = 0
        self.writes_shed = 0
        self.shed_at: float | None = None  # When the last write was shed, as a time of `time.monotonic`.
        self.loop_stall = RecentMaximum()
        self.read_seconds = Histogram(DISK_BUCKETS)
        self.write_seconds = Histogram(DISK_BUCKETS)
        self.sync_seconds = Histogram(DISK_BUCKETS)
        self.timings = Timings()
