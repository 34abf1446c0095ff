"""Decides when a renewer of leases pings a member between its renewals. Time is an argument; no I/O.

A member tells its open connections when the members change (MEMBERS_ID in wire/protocol.py). Renewals can be hours
apart, and all members may be replaced meanwhile. So a renewer keeps one connection open.
"""

from typing import Final

FIRST_PING_S: Final = 2.0
"""A short program finishes before this, and so opens no connection for its leases."""
PING_EVERY_S: Final = 30.0
"""Only a ping shows that a firewall has dropped an idle connection, or that its member's machine has failed."""
RECONNECT_PAUSE_S: Final = 1.0


class MemberContact:
    """The times of one renewer's pings. The first one is due at `first_at`."""

    def __init__(self, first_at: float) -> None:
        self._checks_at = first_at
        self._reconnects_at = first_at
        self._reconnect_pause_s = RECONNECT_PAUSE_S

    def is_due(self, now: float, *, is_connected: bool) -> bool:
        return now >= (self._checks_at if is_connected else self._reconnects_at)

    def on_request(self, now: float, *, is_served: bool) -> None:
        """A ping or a renewal has finished. During an outage, the pause between pings doubles."""
        self._reconnect_pause_s = RECONNECT_PAUSE_S if is_served else min(2 * self._reconnect_pause_s, PING_EVERY_S)
        self._reconnects_at = now + self._reconnect_pause_s
        self._checks_at = now + PING_EVERY_S
