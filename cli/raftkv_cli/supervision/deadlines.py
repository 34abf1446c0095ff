"""Computes when a command must be stopped, so that none of its processes is left when its lease may expire."""

from typing import Final, Iterable, NamedTuple

GRACE_SHARE_MAX: Final = 0.25
"""The longest grace period before a lease may expire, as a fraction of its TTL.

A lease is renewed when about two thirds of its TTL are left. What the grace period leaves of that time is the longest
outage that a command survives.
"""
KILL_SHARE: Final = 0.05
KILL_SECONDS_MAX: Final = 2.0
"""SIGKILL comes before a lease may expire, because exiting takes time: by KILL_SHARE of the TTL, up to this limit."""
UPDATE_SHARE: Final = 0.05
UPDATE_SECONDS_MAX: Final = 1.0
"""The supervisor learns of a renewal within UPDATE_SHARE of the TTL, and at most within this time."""
RENEWAL_POLL_SECONDS: Final = 0.05
CLOCK_POLL_SECONDS: Final = 0.5
"""The clock is polled at this interval, because timers do not advance while the machine is suspended."""


class Deadlines(NamedTuple):
    """When a command gets SIGTERM and SIGKILL unless its leases are renewed, as times of `lease_clock`."""

    stop_at: float
    kill_at: float


def deadlines_of(now: float, validities: Iterable[tuple[float, float]], grace_seconds: float) -> Deadlines:
    """Returns the latest times for SIGTERM and SIGKILL that leave no process when the first lease may expire.

    `validities` has a pair for each lease: the seconds for which it is certainly still valid, and its TTL.
    """
    stops, kills = [], []
    for valid_for, ttl in validities:
        kills.append(now + valid_for - min(KILL_SHARE * ttl, KILL_SECONDS_MAX))
        stops.append(kills[-1] - min(grace_seconds, GRACE_SHARE_MAX * ttl))
    return Deadlines(min(stops), min(kills))


def update_seconds(ttl: float) -> float:
    """The interval at which the holder of a lease computes the deadlines again."""
    return min(UPDATE_SECONDS_MAX, UPDATE_SHARE * ttl)
