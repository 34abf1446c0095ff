"""How many writes the asyncio client keeps in flight, and which of the others it gives up. No I/O.

The excess of an overload should wait in the client, where it costs the cluster nothing and fails as certainly not done.
So the window shrinks while answers are late and the leader reports a backlog of this client's writes. Late answers
alone change nothing: behind a long round trip or a slow disk, a smaller window would only be slower.

The window changes once per round. A round is over when a write that was sent during it has been answered. If the
window holds more work than fits into a timeout, no such answer comes. So writes that fail in a backlog shrink it too.
docs/contributing/decisions/0009-overload.md explains how this works together with the other rules of overload.
"""

from typing import Final

from raftkv.common.shedding import ANSWER_MARGIN, must_shed

SIZE_MIN: Final = 16
"""Late answers do not shrink the window below this size, because the leader would be idle between entries.

Writes can be so costly that even this many do not fit into a timeout. So failed writes can shrink it further, to 1.
"""
QUEUED_S_MAX: Final = 0.25
"""An answer is late after this time plus the allowance for the network, however long its timeout is.

The writes of other clients wait in the same queue, so one client's long timeout must not make that queue long. A
smaller value would shrink the window for shorter bursts.
"""
QUEUED_SHARE_MAX: Final = 1 / 8
"""With a short timeout, an answer is already late after this share of it, plus the allowance for the network.

In a flood, a write is sent with about a quarter of its timeout left (FLOOD_MARGIN_SHARE in shedding.py). That must be
enough for two answers (ANSWER_MARGIN), so one may take an eighth.
"""
NETWORK_ROUND_TRIPS: Final = 2
"""An answer may take this many round trips on top of its time in the queue before it is late.

A smaller window does not shorten the time on the network. One round trip leads to the member, and a follower that
forwards the write adds another.
"""
SHRINK_DIVISOR: Final = 2
"""After a round with a late answer and a reported backlog, the window is the writes in flight divided by this.

A larger divisor would empty the leader's queue in fewer rounds, but the window would need more rounds to recover.
"""
EXCESS_DIVISOR: Final = 4
"""When a write fails in the leader's backlog, the window is divided by this.

The failure shows that the window holds at least the work of a whole timeout. In a flood, a write is sent with about a
quarter of its timeout left (FLOOD_MARGIN_SHARE in shedding.py), so at most a quarter of that window fits.
"""
GROWTH: Final = 1.5
"""After a round without overload, the window grows by this factor.

The factor is below SHRINK_DIVISOR, so that one round without a backlog does not undo one with a backlog.
"""


class WriteWindow:
    """The window of one client. It need not be told of answers while it `is_idle`, and nothing waits or is refused."""

    __slots__ = ("_answered", "_has_shed", "_rates", "_round_began", "_shrunk_at", "_size_max", "is_idle", "size")

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self.reset()

    def reset(self) -> None:
        """No write waits any more. The next ones may be of another kind, so nothing is remembered."""
        self.size = self._size_max
        self.is_idle = True
        self._has_shed = False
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
            self.size = max(min(self.size, SIZE_MIN), min(self.size, in_flight) // SHRINK_DIVISOR)
        else:
            self.size = min(self._size_max, max(self.size + 1, int(self.size * GROWTH)))

    def on_excess(self, now: float, sent_at: float) -> None:
        """A write has timed out or was shed in the leader's backlog. Those that were sent with it count as one."""
        if sent_at <= self._shrunk_at:
            return
        self.size = max(1, self.size // EXCESS_DIVISOR)
        self._shrunk_at = now
        if self._rates[0] == float("inf") and now > self._round_began:
            # Without a rate, writes are sent in their last moment, and no answer would ever end a round.
            self._end_round(now)
            if self._rates[0] == float("inf"):
                self._rates = self._rates[1], self._rates[1]

    def on_shed(self) -> None:
        """A queued write was given up. The last ones of a flood then do not count as a burst that may still fit."""
        self._has_shed = not self.is_idle  # An idle window is not told when the queue is empty again.

    def _end_round(self, now: float) -> None:
        if not self.is_idle:
            self._rates = self._rates[1], max(1, self._answered) / (now - self._round_began)
        self._round_began, self._answered, self.is_idle = now, 0, False

    def on_queue_empty(self, in_flight: int) -> None:
        """No write waits for the window."""
        if not in_flight or (self.size == self._size_max and SHRINK_DIVISOR * in_flight <= self.size):
            self.reset()

    def must_shed(self, waited_s: float, left_s: float, queued: int, newest_left_s: float = float("inf")) -> bool:
        """Whether to give up the first of `queued` writes instead of sending it."""
        rate = max(self._rates)  # One round may have included a pause or a failover.
        needed_s = ANSWER_MARGIN * self.size / rate
        if self._has_shed:
            newest_left_s = float("inf")
        return left_s <= 0 or must_shed(waited_s, left_s, needed_s, max(self.size, queued) / rate, newest_left_s)


def is_late(took_s: float, timeout_s: float, round_trip_s: float) -> bool:
    return took_s > min(QUEUED_S_MAX, QUEUED_SHARE_MAX * timeout_s) + NETWORK_ROUND_TRIPS * round_trip_s
