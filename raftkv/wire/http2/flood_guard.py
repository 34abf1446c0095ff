"""Rate-limits frames that request nothing: pings, settings, window updates, resets and empty frames.

Each of them costs work (CVE-2023-44487 and similar attacks), so a peer has a budget per second. Frames that accompany
real requests must stay free, however many there are: grpc-go pings on each round trip that brings data, and other
clients send a window update for each message. So requests and responses earn credit for such frames.
"""

from typing import Final

from raftkv.common.units import Milliseconds
from raftkv.wire.http2 import frames
from raftkv.wire.http2.limits import (
    IDLE_FRAMES_BURST,
    IDLE_FRAMES_PER_SECOND,
    PING_INTERVAL_MS_MIN,
    PING_STRIKES_MAX,
    RESETS_BURST,
    RESETS_PER_SECOND,
    Http2Error,
)

EARNED_BY_REQUEST: Final = 4
EARNED_BY_RESPONSE: Final = 4  # Each response exempts this many frames from the rate limit, plus one per KiB.
_EARNED_MAX: Final = 65_536


class TokenBucket:
    """Limits a rate: up to `burst` at once, and `per_second` in the long run."""

    __slots__ = ("_burst", "_left", "_per_ms", "_since_ms")

    def __init__(self, burst: int, per_second: int) -> None:
        self._burst = float(burst)
        self._left = float(burst)
        self._per_ms = per_second / 1000
        self._since_ms: Milliseconds = 0

    def take(self, now_ms: Milliseconds, count: int = 1) -> bool:
        """Take `count` tokens. Returns False, and takes none, if there are too few."""
        if self._left < count:
            self._left = min(self._burst, self._left + (now_ms - self._since_ms) * self._per_ms)
            self._since_ms = now_ms
            if self._left < count:
                return False
        elif self._left == self._burst:
            self._since_ms = now_ms
        self._left -= count
        return True


class PingRule:
    """Limits how often a client may ping while the server sends no responses.

    Pings that accompany responses are free, because clients measure the round trip with them.
    """

    def __init__(self, interval_ms_min: Milliseconds = PING_INTERVAL_MS_MIN) -> None:
        self._interval_ms_min = interval_ms_min
        self._last_ms = -interval_ms_min
        self._strikes = 0
        self._sent_count = 0

    def check(self, now_ms: int, sent_count: int) -> None:
        """Count a ping from the client. Raises Http2Error if it pings an idle connection too often.

        The connection is idle while `sent_count`, which counts the server's output except control frames, is unchanged.
        """
        if sent_count != self._sent_count:
            self._sent_count, self._strikes = sent_count, 0
        elif now_ms - self._last_ms < self._interval_ms_min:
            self._strikes += 1
            if self._strikes > PING_STRIKES_MAX:
                raise Http2Error(frames.ENHANCE_YOUR_CALM, "too_many_pings")
        self._last_ms = now_ms


class FloodGuard:
    """Rate-limits one connection's frames that carry no request. The methods raise Http2Error over the limit."""

    __slots__ = ("_idle_frames", "_pings", "_resets", "earned", "now_ms")

    def __init__(self, ping_interval_ms_min: Milliseconds = PING_INTERVAL_MS_MIN) -> None:
        self.now_ms: Milliseconds = 0  # The time that was passed to the latest `Connection.receive`.
        # The number of frames that are exempt from the rate limit. The connection adds to it for each request and
        # response.
        self.earned = 0
        self._pings = PingRule(ping_interval_ms_min)
        self._resets = TokenBucket(RESETS_BURST, RESETS_PER_SECOND)
        self._idle_frames = TokenBucket(IDLE_FRAMES_BURST, IDLE_FRAMES_PER_SECOND)

    def spend_frame(self) -> None:
        """Count a control frame, such as a window update, that is normal during requests and responses.

        Each request and response exempts a few such frames (`earned`). Any others count against the rate limit.
        """
        if self.earned > 0:
            self.earned = min(self.earned, _EARNED_MAX) - 1
        else:
            self.spend_idle(1)

    def spend_idle(self, count: int) -> None:
        """Count frames that belong to no request against the rate limit. An expensive frame can count as several."""
        if not self._idle_frames.take(self.now_ms, count):
            raise Http2Error(frames.ENHANCE_YOUR_CALM, "too many frames without a request")

    def spend_reset(self) -> None:
        """Count a stream that was reset or refused before its response against the rate limit for resets."""
        if not self._resets.take(self.now_ms):
            raise Http2Error(frames.ENHANCE_YOUR_CALM, "too many streams are reset")

    def on_ping(self, sent_count: int) -> None:
        """Count a ping against the limits. `sent_count` grows whenever the server sends headers or data."""
        self.spend_frame()
        self._pings.check(self.now_ms, sent_count)
