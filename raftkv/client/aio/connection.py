"""Connections to one member, on asyncio.

MemberConnection connects, does the handshake and logs in. Connection carries calls; watch.py has the class for watches.
Connection is the hot path of the asyncio client: all requests of one event loop iteration are sent in one write, after
one session acknowledgement, and a lone request is sent at once. Answers are matched to calls by request id. A call is a
slotted object and a future, without a task or a timer. A cancelled call stays in `waiters` until its answer arrives or
its attempt times out or fails, because only then is its sequence number finished. links.py and dispatcher.py decide
where a call is sent next.
"""

import asyncio
from typing import Callable, Final, Protocol, cast

from raftkv.client.aio.home_loop import detach_from_parent
from raftkv.client.aio.stall_timeout import StallTolerantTimeout
from raftkv.client.options import Options
from raftkv.client.process.name_lookup import note_accepting, resolve_async
from raftkv.client.sansio.call_errors import connect_error, connection_lost_error, no_handshake_error
from raftkv.client.sansio.endpoints import LATE_READ_S, Handshake, Route, split_address
from raftkv.client.sansio.protocol import (
    HELLO_ID,
    LOGIN_TIMEOUT_S,
    READ_BYTES,
    TIMEOUT_MS_MAX,
    TRANSFER_BYTES_MIN,
    ClientProtocol,
    oversize,
)
from raftkv.client.sansio.retry import READ, Retry
from raftkv.client.sansio.session import ClientSession
from raftkv.client.sansio.tracing import RetryListener
from raftkv.errors import RaftKVError
from raftkv.wire.commands import OK, Answer, Command
from raftkv.wire.protocol import BACKLOG_ID, MEMBERS_ID, SLOW_ID

FAR_S: Final = 0.05
"""A longer round trip is subtracted from the time that the leader gets for a write."""


class AsyncCall:
    """One call of the application, across all its attempts."""

    __slots__ = (
        "attempt_deadline",
        "command",
        "deadline",
        "future",
        "kind",
        "on_retry",
        "retry",
        "sent_at",
        "sequence",
        "session",
        "started_at",
    )

    def __init__(
        self,
        command: Command,
        kind: int,
        future: asyncio.Future[Answer],
        now: float,
        deadline: float,
        attempt_deadline: float,
    ) -> None:
        self.command = command
        self.kind = kind
        self.future = future
        self.started_at = now
        self.sent_at = now
        self.deadline = deadline
        self.attempt_deadline = attempt_deadline
        self.retry: Retry | None = None  # created when the first attempt fails
        self.on_retry: RetryListener | None = None
        self.session: ClientSession | None = None
        self.sequence = 0

    def finish(self) -> None:
        """Release the call's sequence number in its session. The call will not be sent again."""
        if self.sequence and self.session is not None:
            self.session.finish(self.sequence)
            self.sequence = 0

    def fail(self, error: BaseException) -> None:
        """Fail the call with an error, unless it was cancelled."""
        self.finish()
        if not self.future.done():
            self.future.set_exception(error)


class MemberConnection(asyncio.Protocol):
    """A connection to one member."""

    def __init__(self, wire: ClientProtocol, options: Options) -> None:
        loop = asyncio.get_running_loop()
        self.wire = wire
        self.received_at = loop.time()
        self.route = Route()
        """It has the round-trip time. The dispatcher replaces it with the cluster view's."""
        self.closed: asyncio.Future[RaftKVError] = loop.create_future()
        """Resolves when the connection has closed. Its result is the reason."""
        self._options = options
        self._time = loop.time
        self._transport: asyncio.Transport | None = None
        self._timeout = StallTolerantTimeout(options.connect_timeout_s)
        # Set when the handshake has finished or has failed.
        self._handshake_ended = asyncio.Event()
        self._reason: RaftKVError | None = None
        self._address = ""
        self._hello_sent_at: float | None = None  # until the member's first bytes arrive

    @property
    def handshake(self) -> Handshake:
        """What the member at the other end has said about itself."""
        assert self.wire.handshake is not None, "an open connection is greeted"
        return self.wire.handshake

    async def open(self, address: str, timeout_s: float = 0.0) -> None:
        """Connect, wait for the greeting, and log in. `timeout_s` can extend the time for each of the first two steps.

        Raises Unreachable, ClusterMismatch, ProtocolError, or the error of a refused login.
        """
        self._address = address
        timeout_s = max(timeout_s, self._options.connect_timeout_s)
        try:
            async with self._timeout:
                self._timeout.restart(timeout_s)
                await self._connect(*split_address(address), timeout_s)
                if self._hello_sent_at is not None:
                    self._timeout.restart(timeout_s)
                await self._handshake_ended.wait()
            if self.wire.broken is not None or self.closed.done():
                raise self.wire.broken or self.closed.result()
            self.wire.greeted_by.add(address)
        except BaseException as error:
            self.close()
            if isinstance(error, (OSError, UnicodeError)):
                raise connect_error(error) from None
            raise

    async def _connect(self, host: str, port: int, timeout_s: float) -> None:
        """Connect to the first address of the host that accepts the connection.

        The addresses share the connect timeout, so that an address that drops packets leaves time for the next.
        """
        loop = asyncio.get_running_loop()
        failure = OSError(f"{host} has no address")
        found = await resolve_async(host, port)
        for *_, target in found:
            is_last = target is found[-1][4]
            try:
                async with asyncio.timeout(None if is_last else timeout_s / len(found)):
                    await loop.create_connection(lambda: self, target[0], port, **self._options.arguments(host))
                if len(found) > 1:
                    note_accepting(host, port, target)
                return
            except OSError as error:
                failure = error
        raise failure

    def ping(self) -> None:
        """Send a ping. Its answer, like any other, updates `received_at`."""
        self._write(self.wire.ping(self._options.connect_timeout_s))

    def close(self, reason: RaftKVError | None = None) -> None:
        """Close at once, without waiting for a member that does not read. Requests in flight are lost."""
        self._reason = self._reason or reason
        if self._transport is not None:
            self._transport.abort()
        elif not self.closed.done():
            self.closed.set_result(self._reason or connection_lost_error(None))  # it was never open

    def detach_from_parent(self) -> None:
        """In a forked child: detach from the socket, which belongs to the parent."""
        detach_from_parent(self._transport)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        stream = cast(asyncio.Transport, transport)  # uvloop's transports do not subclass asyncio.Transport
        self._transport = stream
        if hasattr(stream, "max_size"):  # asyncio's own transports have this attribute, uvloop's do not
            stream.max_size = READ_BYTES
        self._hello_sent_at = self._time()
        stream.write(self.wire.greeting(self._options.connect_timeout_s))

    def data_received(self, data: bytes) -> None:
        self._receive(data)

    def connection_lost(self, exc: Exception | None) -> None:
        stream, self._transport = self._transport, None
        error = self._reason or self.wire.broken
        if error is None and self.wire.handshake is None:
            is_encrypted = stream is not None and stream.get_extra_info("sslcontext") is not None
            error = no_handshake_error(exc, is_encrypted, self._address in self.wire.greeted_by)
        if not self.closed.done():
            self.closed.set_result(error or connection_lost_error(exc))
        self._handshake_ended.set()

    def _receive(self, data: bytes) -> list[tuple[int, Answer]]:
        """Decode received bytes and advance the handshake and the login. Returns all other answers."""
        if self._hello_sent_at is not None:
            self.route.round_trip_s, self._hello_sent_at = self._time() - self._hello_sent_at, None
        answers = self.wire.receive(data)
        if reply := self.wire.take_reply():
            self._write(reply)
            self._timeout.restart(LOGIN_TIMEOUT_S)
        if self.wire.handshake is not None or self.wire.broken is not None:
            self._handshake_ended.set()
        return answers

    def _write(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)


class ConnectionOwner(Protocol):
    """The callbacks by which a Connection reports to its link."""

    @property
    def on_answers(self) -> Callable[["Connection", list[tuple[AsyncCall, Answer]] | None], None]:
        """Called when answers have arrived, with the calls whose answer is an error."""

    def on_outdated_limits(self, connection: "Connection", call: AsyncCall) -> None:
        """The call exceeds the size limit from this connection's handshake, which may have been raised since."""

    def on_late_read(self, took_s: float) -> None:
        """A linearizable read was answered after more than LATE_READ_S."""

    def on_slow(self, connection: "Connection", notice: Answer) -> None:
        """The member reports that it is slow or far behind."""

    def on_writable(self, connection: "Connection") -> None:
        """The connection may take calls again."""

    def on_closed(self, connection: "Connection", calls: list[AsyncCall], error: RaftKVError) -> None:
        """The connection was closed. These calls had been sent on it."""


class Connection(MemberConnection):
    """Carries the calls of a link."""

    def __init__(self, link: ConnectionOwner, wire: ClientProtocol, options: Options) -> None:
        super().__init__(wire, options)
        self.waiters: dict[int, AsyncCall] = {}
        """The calls that await an answer, by request id, in the order in which they were sent."""
        self.usable = False
        """Whether the connection accepts calls.

        That is so if the handshake is done, the write buffer is not full, and the connection is not draining, broken,
        or suspected to be broken.
        """
        self.draining = False
        self.is_buffer_full = False
        """Whether the write buffer is full, because the link or the member takes the requests too slowly."""
        self.served_writes = 0
        self.last_write: AsyncCall | None = None
        """During `on_answers`: how many writes have just been served, and the last one that was answered."""
        self.backlog_at = float("-inf")
        """When the member has last reported that writes wait for it."""
        self.progress_at = float("-inf")
        """When the transfer of large requests or answers has last made progress."""
        self._write_served_at = self._served_write_sent_at = float("-inf")
        self.timers: list[asyncio.TimerHandle] = []
        """The link's timers for this connection. They are cancelled when the connection closes."""
        self._link = link
        self._opened_at = asyncio.get_running_loop().time()
        self._call_soon = asyncio.get_running_loop().call_soon
        self._out: list[bytes] = []
        self._flushing = False
        # True if the last write held a single request. The next lone request is then sent without waiting for others.
        self._sends_one = False
        self._suspect: asyncio.TimerHandle | None = None

    # Sending calls.

    def send(self, call: AsyncCall, now: float) -> None:
        """Send the call, in one write with the other calls of this event loop iteration.

        The call fails if its request cannot be encoded.
        """
        wire = self.wire
        command = call.command
        retry = call.retry
        if retry is not None and retry.on_sending(now, self.handshake):
            command = wire.forward(command, call.session)
        request_id = wire.last_id + 1
        remaining_s = call.deadline - now
        if self.route.round_trip_s > FAR_S and call.session is not None:
            # The leader's refusal must arrive before the deadline. A slow handshake inflates the round trip.
            remaining_s -= min(self.route.round_trip_s, remaining_s / 4)
        # This is ClientProtocol.request, inlined: the function calls would be a fifth of what a put costs here.
        try:
            frame = wire.pack(
                (request_id, int(remaining_s * 1000) + 1 if remaining_s < 1e6 else TIMEOUT_MS_MAX, command)
            )
        except Exception as error:  # msgpack cannot encode the request: only this call fails, not the connection
            call.fail(error)
            return
        if len(frame) > wire.unchecked_bytes_max and (refusal := oversize(command, len(frame), self.handshake)):
            # A connection that is older than the call may have outdated limits, so the call gets a new connection.
            if self._opened_at < call.started_at and wire.may_fit_now(command):
                self._link.on_outdated_limits(self, call)
            else:
                # An earlier attempt may have been sent before the limit was lowered.
                refusal.may_have_happened = retry is not None and retry.uncertain
                call.fail(refusal)
            return
        wire.last_id = request_id
        call.sent_at = now
        self.waiters[request_id] = call
        self._out.append(frame)
        if not self._flushing:
            if self._sends_one and len(self.waiters) == 1:
                self._flush()
            else:
                self._flushing = True
                self._call_soon(self._flush)

    def ping_if_silent(self, since: float) -> None:
        """Send a ping if nothing was received after `since`, although a request was already in flight then.

        The caller ensures that at least one request is in flight.
        """
        if max(self.received_at, next(iter(self.waiters.values())).sent_at) <= since:
            self.ping()

    def progress_of(self, call: AsyncCall) -> float:
        """When the call was sent, or has last come closer to its answer.

        A write does so while earlier ones are served: through another member, it would wait for the same leader. If
        later writes are served, it may have been lost.
        """
        is_behind = call.session is not None and self._served_write_sent_at <= call.sent_at
        return max(call.sent_at, self.progress_at, self._write_served_at if is_behind else call.sent_at)

    def mark_suspect(self, timeout_s: float) -> None:
        """Accept no calls until the member has answered a ping, and close if it does not. Used after an idle time."""
        self._suspect = asyncio.get_running_loop().call_later(timeout_s, self.close)
        self.timers.append(self._suspect)
        self._update_usable()
        self.ping()

    def drain(self) -> None:
        """Take no more calls, and close after the last answer."""
        self.draining = True
        self._update_usable()
        if not self.waiters:
            self.close()

    def _flush(self) -> None:
        self._flushing = False
        out = self._out
        self._sends_one = len(out) == 1
        self._out = []
        notice = self.wire.notice()
        self._write(notice + b"".join(out) if notice else b"".join(out) if len(out) > 1 else out[0])

    # asyncio.Protocol.

    def data_received(self, data: bytes) -> None:
        wire = self.wire
        now = self.received_at = self._time()
        if len(data) >= TRANSFER_BYTES_MIN:
            self.progress_at = now
        if self.usable:
            messages = wire.decode(data)
        else:
            messages = self._receive(data)
            suspect, self._suspect = self._suspect, None
            self._update_usable()
            if suspect is not None:
                suspect.cancel()
                self._link.on_writable(self)
        failed: list[tuple[AsyncCall, Answer]] | None = None
        waiters, call, late_s, served, write = self.waiters, None, 0.0, 0, None
        served_in_backlog = -1
        for message in messages:
            try:
                request_id, answer = message
                call = waiters.pop(request_id, None)
                status = answer[0]
            except (TypeError, ValueError, LookupError):
                wire.refuse(message)
                break
            if call is None:
                if request_id == 0:
                    wire.refuse(message)
                    break
                if request_id == HELLO_ID:
                    self.progress_at = now
                elif request_id == BACKLOG_ID:
                    served_in_backlog = served
                elif request_id == SLOW_ID:
                    self._link.on_slow(self, answer)
                elif request_id == MEMBERS_ID and wire.on_members is not None:
                    wire.on_members(answer)
                continue  # the answer to a ping, or to a call that has been sent to another member since
            if status == OK:
                session = call.session
                if session is not None:
                    session.registered = True
                    session.finish(call.sequence)
                    served, write = served + 1, call
                elif now - call.started_at > LATE_READ_S and call.kind == READ:
                    late_s = now - call.started_at
                if call.retry is not None:
                    call.retry.on_served()
                future = call.future
                if not future.done():
                    future.set_result(answer)
            elif failed is None:
                failed = [(call, answer)]
            else:
                failed.append((call, answer))
        if call is not None and now - call.sent_at < self.route.round_trip_s:
            self.route.round_trip_s = now - call.sent_at
        if late_s:
            self._link.on_late_read(late_s)
        # A report counts only if no later answer lacks one. A busy program reads reports of a backlog that is over.
        if served_in_backlog == served:
            self.backlog_at = now
        if write is not None:
            self._write_served_at, self._served_write_sent_at = now, write.sent_at
        self.served_writes, self.last_write = served, write
        self._link.on_answers(self, failed)
        self.last_write = None  # It may hold a large value.
        if wire.broken is not None or (self.draining and not waiters):
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.usable = False
        self.draining = True
        for timer in self.timers:
            timer.cancel()
        self.timers.clear()
        calls = list(self.waiters.values())
        self.waiters.clear()
        self._link.on_closed(self, calls, self.closed.result())

    def pause_writing(self) -> None:
        self.is_buffer_full = True
        self._update_usable()

    def resume_writing(self) -> None:
        self.is_buffer_full = False
        self._update_usable()
        self._link.on_writable(self)

    def _update_usable(self) -> None:
        self.usable = (
            self.wire.handshake is not None
            and self.wire.broken is None
            and not (self.draining or self.is_buffer_full or self._suspect)
        )
