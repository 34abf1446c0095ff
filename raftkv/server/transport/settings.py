"""Timeouts and limits of connections between members that are not in raftkv/common/limits.py, and socket options.

Tests pass smaller values, so that every deadline is reached within milliseconds. The defaults fit the default election
timeout of 1 to 2 s: when a network drops packets, a connection is closed shortly after the election timeout has
expired.
"""

import socket
import sys
from dataclasses import dataclass

from raftkv.common.limits import MIB
from raftkv.common.units import Milliseconds


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkSettings:
    """Timeouts, backoff and buffer sizes."""

    connect_timeout_ms: Milliseconds = 1_000
    handshake_deadline_ms: Milliseconds = 2_000
    backoff_ms_min: Milliseconds = 50
    backoff_ms_max: Milliseconds = 1_000
    # A connection is aborted if sending makes no progress for this long, for example because the peer does not read.
    stall_timeout_ms: Milliseconds = 3_000
    # At most this many incoming connections may be in their handshake. Further ones are closed at once.
    unauthenticated_connections_max: int = 64
    # While the write buffer exceeds this size, messages wait in the link's queue (limits.peer_send_queue_bytes_max).
    write_buffer_bytes_high: int = 1 * MIB

    def __post_init__(self) -> None:
        assert 0 < self.backoff_ms_min <= self.backoff_ms_max, "the backoff grows"
        assert self.unauthenticated_connections_max > 0, "at least one peer can connect"


def tune_socket(sock: socket.socket, stall_timeout_ms: Milliseconds) -> None:
    """Disable Nagle's algorithm, and detect a peer that is gone. Options that the platform lacks are skipped."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # Keep-alive covers idle connections, and TCP_USER_TIMEOUT covers unacknowledged data. Without the timeout,
    # retransmission takes 15 minutes to fail.
    for option, value in (
        ("TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE", max(1, stall_timeout_ms // 2000)),
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", 3),
        ("TCP_USER_TIMEOUT", stall_timeout_ms),
    ):
        number: int | None = getattr(socket, option, None)
        if number is not None:
            sock.setsockopt(socket.IPPROTO_TCP, number, value)


def round_trip_seconds(sock: socket.socket) -> float | None:
    """The kernel's smoothed round trip time of a connection (Linux: tcpi_rtt of TCP_INFO); None if not available."""
    option: int | None = getattr(socket, "TCP_INFO", None)
    if option is None:
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, option, 72)
    except OSError:
        return None
    return int.from_bytes(info[68:72], sys.byteorder) / 1e6 if len(info) == 72 else None
