"""Detects gRPC clients that are gone: a connection must speak HTTP/2 in time, and answer a ping after a long silence.

Without this, a client that disappeared without closing its connection would keep its watches here for ever.
"""

import asyncio
from typing import Callable, Final, NamedTuple

from raftkv.common.units import Milliseconds

SETTINGS_TIMEOUT_S: Final = 10.0


class KeepaliveParams(NamedTuple):
    """The values of the `grpc_keepalive_*` settings. The defaults are the same as etcd's."""

    interval_ms: Milliseconds = 7_200_000  # A ping is sent after this time without input.
    timeout_ms: Milliseconds = 20_000  # The connection is closed if nothing arrives within this time after the ping.
    interval_ms_min: Milliseconds = 5_000  # An otherwise idle client must leave at least this time between its pings.


class KeepaliveMonitor:
    """Detects that the client of one connection is gone. The connection sets `received_at` whenever data arrives."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        params: KeepaliveParams,
        *,
        settings_received: Callable[[], bool],
        ping: Callable[[], None],
        abort: Callable[[], None],
    ) -> None:
        self.received_at = loop.time()
        self._loop = loop
        self._interval_s = params.interval_ms / 1000
        self._timeout_s = params.timeout_ms / 1000
        self._settings_received = settings_received
        self._ping = ping
        self._abort = abort
        self._timer = loop.call_later(SETTINGS_TIMEOUT_S, self._on_settings_timeout)

    def stop(self) -> None:
        """Stop monitoring, because the connection has closed."""
        self._timer.cancel()

    def _on_settings_timeout(self) -> None:
        if self._settings_received():
            self._check_silence()
        else:
            self._abort()

    def _check_silence(self) -> None:
        left_s = self._interval_s - (self._loop.time() - self.received_at)
        if left_s > 0:
            self._timer = self._loop.call_later(left_s, self._check_silence)
            return
        received_at = self.received_at
        self._ping()
        self._timer = self._loop.call_later(self._timeout_s, self._on_ping_timeout, received_at)

    def _on_ping_timeout(self, received_at: float) -> None:
        if self.received_at == received_at:
            self._abort()
        else:
            self._check_silence()
