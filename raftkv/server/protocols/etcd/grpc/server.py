"""All gRPC connections of a member: their factory for the client port, their shutdown, and periodic checks."""

import asyncio
from typing import Final

from raftkv.common.units import Milliseconds
from raftkv.server.protocols.budgets.buffers import BufferBudget
from raftkv.server.protocols.budgets.time_slices import TimeSlices
from raftkv.server.protocols.etcd.grpc.connection import GrpcConnection
from raftkv.server.protocols.etcd.grpc.keepalive import KeepaliveParams
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.wire.http2.flood_guard import TokenBucket

CHECK_INTERVAL_S: Final = 0.5
GOAWAY_GRACE_S: Final = 0.1  # This allows one round trip, so that clients read the GOAWAY before new calls are refused.

# Shutdown waits this long for open unary calls. The remaining ones fail with a "stopped" error.
FINISH_S_MAX: Final = 1.0
FINISH_POLL_S: Final = 0.005


class GrpcServer:
    """Tracks all gRPC connections. The client port (server/protocols/client_port.py) calls it to create each one."""

    def __init__(
        self,
        server: EtcdServer,
        leader_wait_ms: Milliseconds,
        keepalive: KeepaliveParams = KeepaliveParams(),  # noqa: B008 (a tuple)
        buffer_budget: BufferBudget | None = None,
        time_slices: TimeSlices | None = None,
    ) -> None:
        """Calls that require a leader fail after `leader_wait_ms` without one. etcd waits three election timeouts.

        Pass `buffer_budget` and `time_slices` to share them with the connections of other protocols.
        """
        self.server = server
        self.keepalive = keepalive
        per_second = server.api.limits.gzip_bytes_per_second_max
        self.buffer_budget = buffer_budget or BufferBudget(server.api.limits.http2_partial_bytes_total_max)
        # This limits how many bytes are decompressed per second. The allowed burst is kept small, because decompressing
        # a message of only 2 KB can block the event loop for 5 ms.
        self.inflate_budget = TokenBucket(per_second // 4, per_second)
        self.time_slices = time_slices or TimeSlices()
        self._leader_wait_s = leader_wait_ms / 1000
        self._connections: set[GrpcConnection] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._leaderless_since: float | None = None
        self._is_over = False  # True while the open streams of all connections exceed http2_streams_total_max.
        self._is_closing = False

    def __call__(self) -> GrpcConnection:
        return GrpcConnection(self)

    def __len__(self) -> int:
        return len(self._connections)

    def add(self, connection: GrpcConnection) -> None:
        """Register a newly opened connection."""
        self._connections.add(connection)
        if self._is_closing:
            connection.announce_shutdown()
            connection.refuse_new()
        elif self._timer is None:
            self._timer = connection.loop.call_later(CHECK_INTERVAL_S, self._check)

    def remove(self, connection: GrpcConnection) -> None:
        """Unregister a connection that has closed."""
        self._connections.discard(connection)
        if not self._connections and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def begin_shutdown(self) -> None:
        """Send GOAWAY in two steps (RFC 9113, 6.8), so that clients open new connections to other members and lose no
        request.

        Returns when no new calls can arrive; those that are open can then be drained.
        """
        self._is_closing = True
        if not self._connections:
            return
        for connection in self._connections:
            connection.announce_shutdown()
        await asyncio.sleep(GOAWAY_GRACE_S)
        for connection in self._connections:
            connection.refuse_new()

    async def finish_calls(self) -> None:
        """Wait up to FINISH_S_MAX until all unary calls are answered. Call it after `begin_shutdown`."""
        loop = asyncio.get_running_loop()
        ends = loop.time() + FINISH_S_MAX
        while self.server.has_calls and loop.time() < ends:
            await asyncio.sleep(FINISH_POLL_S)

    def _check(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(CHECK_INTERVAL_S, self._check)
        self._limit_streams()
        if self.server.api.view.knows_leader:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = loop.time()
        elif loop.time() - self._leaderless_since >= self._leader_wait_s:
            for connection in list(self._connections):
                connection.end_streams_without_leader()

    def _limit_streams(self) -> None:
        """While more calls are open in total than allowed, divide the limit equally among the connections."""
        limits = self.server.api.limits
        open_streams = sum(len(connection.http2.streams) for connection in self._connections)
        was_over, self._is_over = self._is_over, open_streams > limits.http2_streams_total_max
        if not was_over and not self._is_over:
            return
        streams_max = limits.http2_streams_max
        if self._is_over:
            streams_max = min(streams_max, max(1, limits.http2_streams_total_max // len(self._connections)))
        for connection in self._connections:
            connection.http2.streams_max = streams_max
