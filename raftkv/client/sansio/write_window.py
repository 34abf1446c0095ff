"""How many writes the asyncio client keeps in flight, and which of the others it gives up. No I/O.

The excess of an overload should wait in the client, where it costs the cluster nothing and fails as certainly not done.
So the window shrinks while answers are late and the leader reports a backlog. Late answers alone change nothing: behind
a long round trip or a slow disk, a smaller window would only be slower.

The window changes once per round. A round is over when a write that was sent during it has been answered. If the
window holds more work than fits into a timeout, no such answer comes. So writes that fail in a backlog shrink it too.
"""

from typing import Final

from raftkv.common.shedding import must_shed

SIZE_MIN: Final = 16
"""A quiet client gets reports of a backlog too, and stays below this size. Only failed writes make a window smaller."""
QUEUED_S_MAX: Final = 0.25
"""An answer is late after this time, or after an eighth of its timeout, beyond the time for the network."""


class WriteWindow:
    """The window of one client. It need not be told of answers while it `is_idle`, and nothing waits or is refused."""

    __slots__ = ("_answered", "_rates", "_round_began", "_shrunk_at", "_size_max", "is_idle", "size")

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self.reset()

    def reset(self) -> None:
        """No write waits any more. The next ones may be of another kind, so nothing is remembered."""
        self.size = self._size_max
        self.is_idle = True
        self._round_began = self._shrunk_at = float("-inf")
        self._answered = 0
        self._rates = (float("inf"), float("inf"))  # writes per second in the last two rounds

    def on_answers(self, now: float, sent_at: float, answered: int, in_flight: int, *, is_overloaded: bool) -> None:
        """`answered` of `in_flight` writes have been served. The last one was sent at `sent_at`."""
        self._answered += answered
        if sent_at < self._round_began or now <= self._round_began:
            return
        self._end_round(now)
        if is_overloaded:
            self.size = max(min(self.size, SIZE_MIN), min(self.size, in_flight) // 2)
        else:
            self.size = min(self._size_max, self.size + max(1, self.size // 2))

    def on_excess(self, now: float, sent_at: float) -> None:
        """A write has timed out or was shed in the leader's backlog. Those that were sent with it count as one."""
        if sent_at <= self._shrunk_at:
            return
        self.size, self._shrunk_at = max(1, self.size // 4), now
        if self._rates[0] == float("inf") and now > self._round_began:
            # Without a rate, writes are sent in their last moment, and no answer would ever end a round.
            self._end_round(now)
            if self._rates[0] == float("inf"):
                self._rates = self._rates[1], self._rates[1]

    def _end_round(self, now: float) -> None:
        if not self.is_idle:
            self._rates = self._rates[1], max(1, self._answered) / (now - self._round_began)
        self._round_began, self._answered, self.is_idle = now, 0, False

    def on_queue_empty(self, in_flight: int) -> None:
        """No write waits for the window."""
        if not in_flight or (self.size == self._size_max and 2 * in_flight <= self.size):
            self.reset()

    def must_shed(self, waited_s: float, left_s: float, queued: int) -> bool:
        """Whether to give up the first of `queued` writes instead of sending it."""
        rate = max(self._rates)  # One round may have included a pause or a failover.
        return left_s <= 0 or must_shed(waited_s, left_s, 2 * self.size / rate, max(self.size, queued) / rate)


def is_late(took_s: float, timeout_s: float, round_trip_s: float) -> bool:
    return took_s > min(QUEUED_S_MAX, timeout_s / 8) + 2 * round_trip_s
