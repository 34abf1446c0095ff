"""Recent history of one member, in memory: rates and latencies for the console's charts, and the times of revisions.

`tick` reads the metrics counters twice a second, so this adds no cost to requests.
"""

from bisect import bisect_left
from collections import deque
from itertools import islice
from statistics import median_low
from typing import Final, NamedTuple, Sequence

from raftkv.common.units import Revision
from raftkv.server.store.stats import StoreStats
from raftkv.server.support.histograms import Counters, Histogram

STEP_S: Final = 5
STEPS_PER_MINUTE: Final = 60 // STEP_S
STEPS_KEPT: Final = 15 * STEPS_PER_MINUTE
TIMES_KEPT_MAX: Final = 4_096
TIMES_PRECISION: Final = 0.005  # The time recorded for an old revision may be off by this fraction of its age.
TIMES_SENT_MAX: Final = 512


class Sample(NamedTuple):
    """Measurements of STEP_S seconds. Rates are per second. Latencies are the p99 in ms, or None without data."""

    writes: float
    reads: float
    write_ms: float | None
    fsync_ms: float | None


class RecentSamples:
    """One sample per interval (step). Step N begins at Unix time N * STEP_S, so the steps of all members line up."""

    def __init__(self, counters: Counters, stats: StoreStats) -> None:
        self._stats = stats
        self._writes = _Latencies(counters.write_seconds)
        self._syncs = _Latencies(counters.sync_seconds)
        self._counts = self._read_counts()
        self._step = 0
        self._started_at = 0.0
        self._samples: deque[tuple[int, Sample]] = deque(maxlen=STEPS_KEPT)

    def tick(self, now: float) -> None:
        """Record one sample per interval of STEP_S seconds. Call it several times per interval. `now` is Unix time."""
        step = int(now) // STEP_S
        if step == self._step:
            return
        counts = self._read_counts()
        seconds = now - self._started_at
        write_ms, fsync_ms = self._writes.take_p99_ms(), self._syncs.take_p99_ms()
        if self._step and 0 < seconds < 2 * STEP_S:  # Rates would be wrong after a start or a clock change.
            writes, reads = (
                round((count - before) / seconds, 1) for count, before in zip(counts, self._counts, strict=True)
            )
            self._samples.append((self._step, Sample(writes, reads, write_ms, fsync_ms)))
        self._counts, self._step, self._started_at = counts, step, now

    def rows(self) -> list[list[float | None]]:
        """One row per sample, oldest first: the number of its time interval, then its fields."""
        return [[step, *sample] for step, sample in self._samples]

    def fsync_ms(self) -> float | None:
        """The median of the last minute's p99 fsync latencies; None without writes. A median ignores a brief spike."""
        recent = [sample.fsync_ms for _, sample in islice(reversed(self._samples), STEPS_PER_MINUTE)]
        known = [fsync_ms for fsync_ms in recent if fsync_ms is not None]
        return median_low(known) if known else None

    def _read_counts(self) -> tuple[int, int]:
        stats = self._stats
        return stats.puts + stats.deletes, stats.ranges


class _Latencies:
    """Computes the p99 of the latencies that a histogram has recorded between two calls of `take_p99_ms`."""

    def __init__(self, histogram: Histogram) -> None:
        self._histogram = histogram
        self._before = list(histogram.counts)

    def take_p99_ms(self) -> float | None:
        counts = list(self._histogram.counts)
        new = [count - before for count, before in zip(counts, self._before, strict=True)]
        self._before = counts
        seconds = quantile(self._histogram.bounds, new, 0.99)
        return None if seconds is None else round(1000 * seconds, 2)


def quantile(bounds: Sequence[float], counts: Sequence[int], share: float) -> float | None:
    """Estimate a quantile of a histogram, with linear interpolation within a bucket."""
    rank = share * sum(counts)
    if not rank:
        return None
    for position, count in enumerate(counts[:-1]):
        if rank <= count:
            lower = bounds[position - 1] if position else 0.0
            return lower + (bounds[position] - lower) * rank / count
        rank -= count
    return bounds[-1]


class RevisionTimes:
    """Records when this member applied each revision.

    Recent times are precise to half a second. An older time may be off by TIMES_PRECISION times its age.
    """

    def __init__(self) -> None:
        self._times: list[float] = []
        self._revisions: list[Revision] = []

    def tick(self, now: float, revision: Revision) -> None:
        """Record the current revision. `now` is Unix time."""
        if self._revisions and revision <= self._revisions[-1]:
            return
        self._times.append(now)
        self._revisions.append(revision)
        if len(self._times) > TIMES_KEPT_MAX:
            kept: list[tuple[float, Revision]] = []
            for row in zip(self._times, self._revisions, strict=True):
                if not kept or row[0] - kept[-1][0] >= TIMES_PRECISION * (now - row[0]):
                    kept.append(row)
            self._times, self._revisions = [row[0] for row in kept], [row[1] for row in kept]

    def rows(self) -> list[tuple[Revision, float]]:
        """Evenly spaced samples of the recorded (revision, time) pairs, to send to another member."""
        step = 1 + len(self._times) // TIMES_SENT_MAX
        return list(zip(self._revisions[::step], self._times[::step], strict=True))

    def add_older(self, rows: Sequence[tuple[Revision, float]]) -> None:
        """Add (revision, time) rows received from another member, but only those older than this member's own rows."""
        older = [row for row in rows if not self._revisions or row[0] < self._revisions[0]]
        self._revisions[:0] = [revision for revision, _ in older]
        self._times[:0] = [when for _, when in older]

    def time_of(self, revision: Revision) -> float | None:
        """The Unix time at which the revision was applied; None if it is not known."""
        position = bisect_left(self._revisions, revision)
        return self._times[position] if 0 < position < len(self._times) else None
