"""Tracks who sent the most writes to this member in the last minutes: users, or hosts for clients without a login."""

from collections import deque
from typing import Final, NamedTuple

# At most this many writers (users or hosts) are tracked per time window. At the limit, the half that wrote the fewest
# bytes is forgotten.
WRITERS_MAX: Final = 1_024
WINDOW_S: Final = 300
UNCOUNTED_MAX: Final = 16_384


class WriteRate(NamedTuple):
    """The writes of one user, or of one host if `user` is None."""

    user: str | None
    address: str
    bytes_per_s: float
    writes_per_s: float


class Writers:
    """Counts the writes of each user or host.

    It keeps the current and the previous five-minute window, so the rates cover the last five to ten minutes.
    """

    def __init__(self) -> None:
        self._current: dict[tuple[str | None, str], list[int]] = {}  # Maps (user, host) to [bytes, writes].
        self._previous: dict[tuple[str | None, str], list[int]] = {}
        self._current_s = self._previous_s = 0.0
        self._ticked_at: float | None = None
        self.uncounted: deque[tuple[str | None, str, int, int]] = deque(maxlen=UNCOUNTED_MAX)
        """Writes that are not counted yet, as arguments for `count`. Appending here is cheaper; `tick` counts them."""

    def count(self, user: str | None, host: str, size_bytes: int, writes: int) -> None:
        """Count a group of writes, whether it will be accepted or not."""
        counts = self._current.get((user, host))
        if counts is None:
            if len(self._current) >= WRITERS_MAX:
                largest = sorted(self._current.items(), key=lambda item: item[1], reverse=True)
                self._current = dict(largest[: WRITERS_MAX // 2])
            counts = self._current[user, host] = [0, 0]
        counts[0] += size_bytes
        counts[1] += writes

    def _count_all(self) -> None:
        while self.uncounted:
            self.count(*self.uncounted.popleft())

    def tick(self, now_s: float) -> None:
        """Count the writes in `uncounted`, and start a new time window every WINDOW_S. `now_s` is monotonic time."""
        self._count_all()
        if self._ticked_at is not None:
            self._current_s += now_s - self._ticked_at
        self._ticked_at = now_s
        if self._current_s >= WINDOW_S:
            self._previous, self._previous_s = self._current, self._current_s
            self._current, self._current_s = {}, 0.0

    def rates(self) -> list[WriteRate]:
        """One rate for each writer, the largest first."""
        self._count_all()
        seconds = max(1.0, self._previous_s + self._current_s)
        return add_rates(
            [
                WriteRate(user, host, size_bytes / seconds, writes / seconds)
                for window in (self._previous, self._current)
                for (user, host), (size_bytes, writes) in window.items()
            ]
        )


def add_rates(rates: list[WriteRate]) -> list[WriteRate]:
    """Add up the rates of each writer, and return the sums, largest first.

    A user who writes from several hosts is listed with the address that sends the most bytes.
    """
    sums: dict[tuple[str | None, str], WriteRate] = {}
    for rate in sorted(rates, key=lambda rate: -rate.bytes_per_s):
        writer = rate.user, rate.address if rate.user is None else ""
        known = sums.get(writer) or WriteRate(rate.user, rate.address, 0, 0)
        sums[writer] = WriteRate(
            known.user, known.address, known.bytes_per_s + rate.bytes_per_s, known.writes_per_s + rate.writes_per_s
        )
    return sorted(sums.values(), key=lambda rate: -rate.bytes_per_s)
