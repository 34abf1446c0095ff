"""A link manages the asyncio connections to one address.

It opens a connection when a call needs one, checks it after a long idle time, and replaces it at the end of its
lifetime. At most one connection accepts calls; older ones are drained. While there is none, calls wait in `queue`, and
return to the dispatcher once connecting has succeeded or failed. Host names are resolved at every connect.
"""

import asyncio
from functools import partial
from typing import Any, Coroutine, Protocol

from raftkv.client.aio.connection import AsyncCall, Connection
from raftkv.client.options import Options
from raftkv.client.sansio.debug_log import debug
from raftkv.client.sansio.protocol import ClientProtocol
from raftkv.client.sansio.requests import draw
from raftkv.common.units import NO_NODE, NodeId
from raftkv.errors import RaftKVError
from raftkv.wire.commands import Answer


class LinkOwner(Protocol):
    """What a Link needs from its dispatcher. AsyncNativeDispatcher documents the methods."""

    def new_wire(self) -> ClientProtocol: ...

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]: ...

    def on_link_ready(self, link: "Link", calls: list[AsyncCall]) -> None: ...

    def on_link_writable(self, link: "Link", calls: list[AsyncCall]) -> None: ...

    def on_link_outdated(self, link: "Link", call: AsyncCall) -> None: ...

    def on_link_late(self, link: "Link", took_s: float) -> None: ...

    def on_link_slow(self, connection: Connection, notice: Answer) -> None: ...

    def on_link_failed(self, calls: list[AsyncCall], error: RaftKVError) -> None: ...

    def on_link_lost(self, link: "Link", calls: list[AsyncCall], error: RaftKVError) -> None: ...

    def on_link_answers(
        self, link: "Link", connection: Connection, failed: list[tuple[AsyncCall, Answer]] | None
    ) -> None: ...


class Link:
    """One address and its connections."""

    def __init__(self, address: str, dispatcher: LinkOwner, options: Options) -> None:
        self.address = address
        self.connection: Connection | None = None
        """The connection that accepts calls, or soon will."""
        self.draining: set[Connection] = set()
        self.queue: list[AsyncCall] = []
        self.on_answers = partial(dispatcher.on_link_answers, self)  # a method would add a Python call to each put
        self._dispatcher = dispatcher
        self._options = options
        self._opening: Connection | None = None
        self._task: asyncio.Task[None] | None = None
        self._loop = asyncio.get_running_loop()
        self._connect_timeout_s = 0.0
        self._closed = False

    @property
    def member_id(self) -> NodeId:
        """The id of the member on the current connection, or NO_NODE while there is no connection."""
        connection = self.connection
        if connection is None or connection.wire.handshake is None:
            return NO_NODE
        return connection.wire.handshake.member_id

    def connections(self) -> list[Connection]:
        """All connections that may have calls in flight."""
        return [*self.draining, *(c for c in (self.connection, self._opening) if c is not None)]

    def ping_busy_connections(self) -> None:
        """Ping the member on every connection that has calls in flight."""
        for connection in self.connections():
            if connection.waiters:
                connection.ping()

    def submit(self, call: AsyncCall, now: float, connect_timeout_s: float) -> None:
        """Send the call, or queue it until a connection is usable."""
        assert call.retry is not None, "the slow path has one"
        connection = self.connection
        if connection is not None and connection.is_buffer_full:
            call.retry.on_buffer_full()
        elif connection is not None and connection.usable:
            suspects_before = max(now - self._options.idle_s, call.retry.suspects_before)
            if connection.waiters or connection.received_at >= suspects_before:
                connection.send(call, now)
                return
            # A half-open connection looks like an idle one: a firewall may have dropped it without notice.
            connection.mark_suspect(max(connect_timeout_s, self._options.connect_timeout_s))
        # The calls in the queue share one attempt to connect, which takes the longest of their times.
        self._connect_timeout_s = max(connect_timeout_s, self._connect_timeout_s if self.queue else 0.0)
        self.queue.append(call)
        self._connect_if_needed()

    def retire(self, connection: Connection | None = None) -> None:
        """Close a connection (by default the current one) after its last answer. The next call opens a new one."""
        if connection is None or connection is self.connection:
            connection, self.connection = self.connection, None
        if connection is not None and not connection.closed.done():
            self.draining.add(connection)
            connection.drain()
        self._connect_if_needed()

    def close(self) -> list[asyncio.Future[RaftKVError]]:
        """Close all connections. Returns a future for each, which is done when it is closed."""
        self._closed = True
        connections = self.connections()
        for connection in connections:
            connection.close()
        return [connection.closed for connection in connections]

    # Callbacks of the connections.

    def on_writable(self, connection: Connection) -> None:
        if connection is not self.connection or not connection.usable:
            return
        self._dispatcher.on_link_writable(self, self._take_queue())

    def on_outdated_limits(self, connection: Connection, call: AsyncCall) -> None:
        self.retire(connection)
        self._dispatcher.on_link_outdated(self, call)

    def on_late_read(self, took_s: float) -> None:
        self._dispatcher.on_link_late(self, took_s)

    def on_slow(self, connection: Connection, notice: Answer) -> None:
        self._dispatcher.on_link_slow(connection, notice)

    def on_closed(self, connection: Connection, calls: list[AsyncCall], error: RaftKVError) -> None:
        self.draining.discard(connection)
        was_current = connection is self.connection
        if was_current:
            self.connection = None
        if connection.wire.handshake is not None:
            if (was_current or calls) and not self._closed:
                debug("%s: connection lost with %d calls on it: %s", self.address, len(calls), error)
            self._dispatcher.on_link_lost(self, calls, error)
        if was_current:
            self._connect_if_needed()

    # Connecting.

    def _connect_if_needed(self) -> None:
        if self.queue and self.connection is None and self._task is None:
            self._task = self._dispatcher.spawn(self._connect())

    async def _connect(self) -> None:
        connection = self._opening = Connection(self, self._dispatcher.new_wire(), self._options)
        try:
            await connection.open(self.address, self._connect_timeout_s)
        except RaftKVError as error:
            self._task = self._opening = None
            self._dispatcher.on_link_failed(self._take_queue(), error)
            return
        self._task = self._opening = None
        self.connection = connection
        lifetime_s = self._options.draw_lifetime_s(draw())
        connection.timers.append(self._loop.call_later(lifetime_s, self.retire, connection))
        self._dispatcher.on_link_ready(self, self._take_queue())

    def _take_queue(self) -> list[AsyncCall]:
        calls, self.queue = self.queue, []
        return calls
