"""One gRPC connection of an etcd client: every HTTP/2 stream becomes a call of the etcd API.

A call that is a single command goes to the CommandBatcher: the commands of one read of the socket become one batch, and
the responses of one log entry leave in one write. Any other call opens its Procedure (server/protocols/etcd/server.py).

No call starts before its caller is authenticated. Bytes that wait for that, or for the rest of their message, are
counted and limited. Reading from the socket pauses while too many requests are in flight. The framing is in
raftkv/wire/http2.
"""

import asyncio
from collections import deque
from dataclasses import dataclass
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any, Callable, Final, cast

from google.protobuf.message import DecodeError, Message

from raftkv.common.limits import MIB
from raftkv.common.units import Milliseconds
from raftkv.errors import DeadlineExceeded, NotLeader, Overloaded, RaftKVError, ShuttingDown
from raftkv.server.protocols.budgets.answers import AnswerHolder
from raftkv.server.protocols.budgets.buffers import BufferBudget, BufferingConnection
from raftkv.server.protocols.etcd.command_batcher import CommandBatcher
from raftkv.server.protocols.etcd.grpc.keepalive import KeepaliveMonitor
from raftkv.server.protocols.etcd.handlers import Reply, RpcHandler, status_of_exception
from raftkv.server.protocols.etcd.message_items import SMALL_BYTES, check_items, message_bytes_max
from raftkv.server.protocols.etcd.rpc_stats import MethodCounts
from raftkv.server.protocols.etcd.server import Procedure, requires_leader, stream_status
from raftkv.server.protocols.etcd.services import PROCEDURES
from raftkv.server.protocols.etcd.translate.long_ranges import LongRange, protobuf_parts
from raftkv.server.protocols.etcd.translate.methods import Method
from raftkv.server.replica.reads import LARGE_ANSWER_BYTES
from raftkv.server.transport.addresses import remote_address, remote_host
from raftkv.server.transport.socket_write import socket_of, write_now
from raftkv.server.transport.tls import common_name_of
from raftkv.wire.etcd.statuses import (
    CANCELED,
    DEADLINE_PASSED,
    INTERNAL,
    RESOURCE_EXHAUSTED,
    UNKNOWN,
    DroppedAnswerStatus,
    Status,
    status_of,
)
from raftkv.wire.http2 import frames
from raftkv.wire.http2.connection import Connection
from raftkv.wire.http2.grpc import (
    OK_TRAILERS,
    RESPONSE_HEADERS,
    UNSUPPORTED_MEDIA_TYPE,
    Failure,
    MessageError,
    MessageReader,
    RequestHead,
    failure_trailers,
    prefix_of,
    prefixed,
    read_head,
    trailers_only,
    unknown_method,
)
from raftkv.wire.http2.headers import Field
from raftkv.wire.http2.streams import Stream
from raftkv.wire.identity import ANONYMOUS, Caller, at_address

if TYPE_CHECKING:
    from raftkv.server.protocols.etcd.grpc.server import GrpcServer


# A closing connection is aborted after this time if its client does not read the last responses.
CLOSE_TIMEOUT_S: Final = 1.0
# A gRPC connection may process requests for this many time slices (budgets/time_slices.py) before it yields to the
# event loop. gRPC calls take longer than requests of raftkv's native protocol, and gain more from being batched.
SLICES: Final = 4
# The time spent on a socket read of at least this size counts against the time slice that all connections share
# (budgets/time_slices.py).
LARGE_READ_BYTES: Final = 32 * 1024
_SERVICES: Final = frozenset(path[1:].partition("/")[0] for path in PROCEDURES)
_NO_MESSAGE: Final = Status(INTERNAL, "a request message is expected")
_WATCH: Final = "/etcdserverpb.Watch/Watch"
_TOO_MANY: Final = Status(RESOURCE_EXHAUSTED, "etcdserver: too many requests")
_TOO_MUCH_INFLATED: Final = Overloaded(
    "compressed requests expand to more data than gzip_bytes_per_second_max allows: try again later"
)
_TIMED_OUT: Final = status_of(DeadlineExceeded())
_PING: Final = frames.frame(frames.PING, 0, 0, b"raftkv\0\0")


class RoutedRequest:
    """A request's parsed HTTP/2 headers and the gRPC method that they name. Equal headers share one cached object."""

    __slots__ = (
        "client_version",
        "counts",
        "failure",
        "head",
        "is_from_python",
        "is_stream",
        "needs_caller",
        "procedure",
        "wants_leader",
    )

    def __init__(
        self,
        head: RequestHead,
        procedure: Method | Procedure | None,
        counts: MethodCounts | None,
        failure: Failure | None,
    ) -> None:
        self.head = head
        self.procedure = procedure
        self.counts = counts
        self.failure = failure
        self.is_stream = procedure is not None and is_stream(procedure)
        self.client_version = head.metadata.get("client-api-version")
        self.is_from_python = "grpc-python" in head.metadata.get("user-agent", "")
        self.needs_caller = not head.path.startswith("/grpc.health.")  # Health checks skip authentication.
        self.wants_leader = requires_leader(head.metadata)


class PendingAuthCall:
    """A call of a procedure whose caller is not authenticated yet."""

    __slots__ = ("counts", "data", "routed")

    def __init__(self, routed: RoutedRequest, counts: MethodCounts) -> None:
        self.routed = routed
        self.counts = counts
        self.data = bytearray()  # The request bytes that arrived during authentication.

    @property
    def waiting_bytes(self) -> int:
        return len(self.data)


@dataclass(slots=True, eq=False)
class CommandCall:
    """A call that translates to one raftkv command. It is submitted once it is fully received and authenticated."""

    method: Method
    counts: MethodCounts
    timeout_ms: Milliseconds
    is_gzip: bool
    is_from_python: bool
    caller: Caller | None = None  # It is None until the caller is authenticated.
    # A reader is needed only if the message is compressed or does not fill exactly one DATA frame.
    reader: MessageReader | None = None
    request: Any = None  # The decoded request, while it waits for authentication.
    held_bytes: int = 0
    is_submitted: bool = False

    @property
    def waiting_bytes(self) -> int:
        return self.held_bytes + (self.reader.waiting_bytes if self.reader is not None else 0)


class ProcedureCall:
    """A running call of a Procedure. It implements RpcCall (server/protocols/etcd/handlers.py) for gRPC."""

    def __init__(
        self, connection: "GrpcConnection", stream: Stream, routed: RoutedRequest, caller: Caller, reader: MessageReader
    ) -> None:
        procedure, counts = routed.procedure, routed.counts
        assert isinstance(procedure, Procedure), "commands go to the batcher"
        assert counts is not None, "every served method has counters"
        self.path: Final = procedure.path
        self.metadata: Final = routed.head.metadata
        self.caller: Final = caller
        self.timeout_ms: Final = routed.head.timeout_ms
        self.counts = counts
        self.reader: Final = reader
        self._procedure = procedure
        self._connection = connection
        self._stream = stream
        self._handler: RpcHandler | None = None
        self._has_sent_headers = False
        self._has_ended = False
        self._deadline: asyncio.TimerHandle | None = None

    def open(self) -> None:
        """Start the handler and the client's deadline."""
        if self.timeout_ms:
            self._deadline = self._connection.loop.call_later(self.timeout_ms / 1000, self._on_deadline)
        self._run(self._open_handler)

    def _open_handler(self) -> None:
        self._handler = self._procedure.open(self._connection.server, self)

    @property
    def waiting_bytes(self) -> int:
        return self.reader.waiting_bytes

    # The connection reports the client's messages and other stream events through these methods.

    def on_messages(self, messages: list[bytes]) -> None:
        for data in messages:
            handler = self._handler
            if self._has_ended or handler is None:
                return
            self.counts.received += 1
            try:
                check_items(data, self._procedure.request, self._connection.server.api.limits)
                message = self._procedure.request.FromString(data)
            except (RaftKVError, DecodeError) as error:
                self.abort(undecoded_status(error, self._procedure))
                return
            self._run(partial(handler.on_message, message))

    def on_half_close(self) -> None:
        if self.reader.waiting_bytes:
            self.abort(truncated_message_status(self._procedure))
        elif self._handler is not None and not self._has_ended:
            self._run(self._handler.on_half_close)

    def on_writable(self) -> None:
        if self._handler is not None and not self._has_ended and self.takes_messages:
            self._run(self._handler.on_writable)

    def on_reset(self) -> None:
        """The client cancelled the call, or the connection is lost."""
        if not self._has_ended:
            self._has_ended = True
            self.counts.handled[CANCELED] += 1
            self._release()

    def _on_deadline(self) -> None:
        if not self._has_ended:
            self.abort(DEADLINE_PASSED)

    def _run(self, step: Callable[[], None]) -> None:
        """Run a callback of the handler. An exception fails the call with its status."""
        try:
            step()
        except Exception as error:
            self.abort(status_of_exception(error))

    def abort(self, status: Status) -> None:
        """Finish the call with `status`, and tell the handler that it is over."""
        self.end(status)
        self._release()

    def _release(self) -> None:
        self._cancel_deadline()
        handler, self._handler = self._handler, None
        if handler is not None:
            handler.on_abort()

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    # The RpcCall interface (handlers.py), which the procedure's handler uses.

    @property
    def takes_messages(self) -> bool:
        connection = self._connection
        return (
            self._stream.queued_bytes <= connection.server.api.limits.watch_buffer_bytes_max
            and connection.takes_answers
        )

    def reply(self, message: Reply) -> None:
        if self._has_ended:
            return
        data = message if isinstance(message, bytes) else message.SerializeToString()
        http2 = self._connection.http2
        if not self._has_sent_headers:
            self._has_sent_headers = True
            http2.send_headers(self._stream, RESPONSE_HEADERS)
        http2.send_data(self._stream, prefixed(data))
        if len(data) > LARGE_ANSWER_BYTES:
            self._connection.server.answer_budget.hold(self._connection, len(data))
        self.counts.sent += 1
        self._connection.schedule_flush()

    def end(self, status: Status | None = None) -> None:
        if self._has_ended:
            return
        self._has_ended = True
        self._cancel_deadline()
        self.counts.handled[0 if status is None else status.number] += 1
        if status is None:
            block = OK_TRAILERS if self._has_sent_headers else RESPONSE_HEADERS + OK_TRAILERS
        else:
            failure = Failure(*status)
            block = failure_trailers(failure) if self._has_sent_headers else trailers_only(failure)
        self._connection.http2.end(self._stream, block)
        self._connection.schedule_flush()


def undecoded_status(error: Exception, procedure: Method | Procedure) -> Status:
    """The status for a message that has too many fields or is malformed. A malformed one gets grpc-go's error text."""
    if isinstance(error, RaftKVError):
        return status_of(error)
    what = "failed to unmarshal the received message" if is_stream(procedure) else "error unmarshalling request:"
    return Status(INTERNAL, f"grpc: {what} {error}")


def truncated_message_status(procedure: Method | Procedure) -> Status:
    """The status for a body that ends within a message. As in grpc-go, it is Unknown for a unary call."""
    return Status(INTERNAL if is_stream(procedure) else UNKNOWN, "unexpected EOF")


def is_stream(procedure: Method | Procedure) -> bool:
    """Whether either side may send any number of messages."""
    return isinstance(procedure, Procedure) and (procedure.client_streaming or procedure.server_streaming)


class GrpcConnection(asyncio.Protocol, BufferingConnection, AnswerHolder):
    """One connection, from its HTTP/2 preface on.

    It is also the Listener of its HTTP/2 streams and the ResponseWriter of its batcher.
    """

    def __init__(self, grpc_server: "GrpcServer") -> None:
        server = self.server = grpc_server.server
        limits = self._limits = server.api.limits
        self.loop: Final = asyncio.get_running_loop()
        self._grpc_server = grpc_server
        self._batcher = CommandBatcher(server, self, in_bytes=True)
        self._counts = server.calls
        self._message_bytes_max = message_bytes_max(limits)
        self._buffer_budget = BufferBudget(
            limits.http2_partial_bytes_max, grpc_server.buffer_budget, name="http2_partial_bytes_max"
        )
        self._inflate_budget = grpc_server.inflate_budget
        self._time_slices = grpc_server.time_slices
        # The time at which this connection's time slice ends. HTTP/2 frames that are still unprocessed then wait for a
        # later iteration of the event loop.
        self._slice_ends_s = 0.0
        self._awaits_slice = False  # True while `_continue` is scheduled to process deferred HTTP/2 frames.
        self._waiting_bytes = 0  # The bytes of unprocessed HTTP/2 frames that are charged to `_buffer_budget`.
        self.http2: Connection[RoutedRequest] = Connection(
            self,
            self._route,
            streams_max=limits.http2_streams_max,
            ping_interval_ms_min=grpc_server.keepalive.interval_ms_min,
        )
        self._sender = self.http2.sender
        self._certificate_name = ""  # The name in the client's certificate; "" if it has none.
        self._address = ""
        self._caller = ANONYMOUS  # The last call's user and client address, cached for the next call.
        self._transport: asyncio.Transport | None = None
        self._descriptor = -1
        self._is_receiving = False  # While this is true, output is left to the write at the end of `_receive`.
        self._flush_handle: asyncio.Handle | None = None
        self._transport_takes = True
        self._long_answers: dict[int, deque[bytes]] = {}  # The unsent parts of long answers, by stream id.
        self._reading_paused = False
        self._keepalive: KeepaliveMonitor | None = None
        self._close_timer: asyncio.TimerHandle | None = None

    # The callbacks of asyncio.Protocol.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        stream = cast(asyncio.Transport, transport)  # uvloop's transports do not subclass asyncio.Transport
        self._transport = stream
        self._descriptor = socket_of(stream)
        self._batcher.host = remote_host(stream.get_extra_info("peername"))
        self._address = remote_address(stream)
        self._caller = at_address(ANONYMOUS, self._address)
        self._certificate_name = common_name_of(stream)
        stream.set_write_buffer_limits(high=self._limits.connection_write_buffer_bytes_max)
        self._grpc_server.add(self)
        self._keepalive = KeepaliveMonitor(
            self.loop,
            self._grpc_server.keepalive,
            settings_received=lambda: self.http2.settings_received,
            ping=self._ping,
            abort=stream.abort,
        )

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._grpc_server.remove(self)
        if self._keepalive is not None:
            self._keepalive.stop()
            self._keepalive = None  # This breaks a reference cycle. The garbage collector runs too rarely to rely on.
        if self._close_timer is not None:
            self._close_timer.cancel()
        self._is_receiving = True  # This keeps `schedule_flush` from scheduling further writes.
        self._buffer_budget.add(-self._waiting_bytes)
        self._waiting_bytes = 0
        self.http2.connection_lost()
        self._batcher.close()

    def data_received(self, data: bytes) -> None:
        limits = self.server.api.limits
        # The limits of the cluster can change while the connection is open.
        if limits is not self._limits:
            self._limits, self._message_bytes_max = limits, message_bytes_max(limits)
        now = self.loop.time()
        if self._keepalive is not None:
            self._keepalive.received_at = now
        self._counts.received_bytes += len(data)
        # Connections share a time slice in each event loop iteration. Once it is used up, a large read is only
        # buffered, and `_continue` processes it in a later iteration. If the buffer budget has no room for the data, it
        # is processed now.
        if len(data) >= LARGE_READ_BYTES and self._time_slices.is_over and self._buffer_budget.has_room(len(data)):
            self.http2.suspend()
        self._receive(data, int(now * 1000))

    def _continue(self) -> None:
        """Process the deferred HTTP/2 frames, now that this connection gets event loop time again."""
        self._awaits_slice = False
        if self._transport is None or self._transport.is_closing() or self._is_full():
            return
        self._receive(None, int(self.loop.time() * 1000))

    def _receive(self, data: bytes | None, now_ms: Milliseconds) -> None:
        """Process `data`, or the deferred frames if `data` is None. Then submit the commands and write the output."""
        began_s = perf_counter()
        self._slice_ends_s = began_s + SLICES * self._time_slices.slice_s
        self._is_receiving = True
        if data is None:
            self.http2.resume(now_ms)
        else:
            self.http2.receive(data, now_ms)
        self._count_waiting()
        self._batcher.flush()
        self._is_receiving = False
        self._write()
        if self.http2.has_failed:
            self._close()
        self._update_reading()
        # All connections share one time slice per event loop iteration. Only the time spent on deferred frames and on
        # large socket reads is charged to it.
        if data is None or len(data) >= LARGE_READ_BYTES:
            self._time_slices.use(began_s)

    def _count_waiting(self) -> None:
        """Charge the bytes of unprocessed HTTP/2 frames to the buffer budget.

        Nothing is refused here even if the budget is exceeded, because it is normal for a socket read to end in the
        middle of a frame. If the client then stalls, the client port closes the connection through `end_unfinished`.
        """
        waiting_bytes = self.http2.waiting_bytes
        if waiting_bytes != self._waiting_bytes:
            self._buffer_budget.add(waiting_bytes - self._waiting_bytes)
            self._waiting_bytes = waiting_bytes

    def _close(self) -> None:
        transport = self._transport
        if transport is not None and not transport.is_closing():
            transport.close()  # The transport first sends its buffered output.
            self._close_timer = self.loop.call_later(CLOSE_TIMEOUT_S, transport.abort)

    def pause_writing(self) -> None:
        self._transport_takes = False
        self._update_reading()

    def resume_writing(self) -> None:
        self._transport_takes = True
        self._update_reading()
        for stream in list(self.http2.streams.values()):
            self.on_writable(stream)
        self.server.api.service.run_queue.schedule()

    # Reading and writing the socket.

    def schedule_flush(self) -> None:
        """Schedule a write of the queued frames, unless `_receive` is running and will write them."""
        if not self._is_receiving and self._flush_handle is None:
            self._flush_handle = self.loop.call_soon(self._on_flush)

    def _on_flush(self) -> None:
        self._flush_handle = None
        self._write()

    def _write(self) -> None:
        transport = self._transport
        if transport is None:
            return
        data = self.http2.data_to_send()
        if data:
            self._counts.sent_bytes += len(data)
            write_now(transport, self._descriptor, data)

    def _ping(self) -> None:
        self._sender.send_control(_PING)
        self._write()

    @property
    def takes_answers(self) -> bool:
        """False while responses would only queue up, because the transport or the flow-control window is full."""
        return (
            self._transport_takes and self._sender.queued_bytes <= self._limits.connection_write_buffer_bytes_max
        ) or self._transport is None

    def _update_reading(self) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        must_pause = self._is_full()
        # Deferred HTTP/2 frames must be processed before the socket is read again. Their processing is scheduled only
        # once the connection has sent enough responses to be below its limits (`_is_full`).
        if self.http2.is_suspended:
            if not must_pause and not self._awaits_slice:
                self._awaits_slice = True
                self._time_slices.wait(self._continue)
            must_pause = True
        if must_pause != self._reading_paused:
            self._reading_paused = must_pause
            if must_pause:
                transport.pause_reading()
            else:
                transport.resume_reading()

    def _is_full(self) -> bool:
        """Whether reading must pause, because too many requests are in flight or the client reads no responses."""
        batcher, limits = self._batcher, self._limits
        # While responses wait for the client's flow-control window, reading must continue, so that WINDOW_UPDATE frames
        # are received.
        waits_for_window = self._sender.queued_bytes > limits.connection_write_buffer_bytes_max
        return not self._transport_takes or (
            not waits_for_window
            and (
                batcher.in_flight > limits.connection_in_flight_requests_max
                or batcher.in_flight_bytes > limits.connection_in_flight_bytes_max
            )
        )

    # Incoming requests. The HTTP/2 layer reports them through its Listener interface (raftkv/wire/http2).

    def _route(self, fields: list[Field]) -> RoutedRequest:
        head = read_head(fields)
        procedure = PROCEDURES.get(head.path)
        failure = head.refusal
        if procedure is None:
            failure = unknown_method(head.path, _SERVICES)
        return RoutedRequest(head, procedure, self._counts.of(head.path) if procedure else None, failure)

    def on_request(self, stream: Stream, routed: RoutedRequest) -> None:
        # If this connection has used up its time slice, this request still starts, but the following frames wait for a
        # later iteration of the event loop.
        if perf_counter() > self._slice_ends_s:
            self.http2.suspend()
        procedure, counts = routed.procedure, routed.counts
        if not routed.head.is_grpc:
            self.http2.end(stream, UNSUPPORTED_MEDIA_TYPE)
            return
        if procedure is None or counts is None:
            assert routed.failure is not None, "an unknown method has a failure"
            self.http2.end(stream, trailers_only(routed.failure))
            return
        counts.started += 1
        self._counts.note_request(routed.client_version, is_stream=routed.is_stream)
        status = self._refusal(routed)
        if status is not None:
            self._refuse(stream, counts.handled, status)
            return
        call = (
            PendingAuthCall(routed, counts)
            if isinstance(procedure, Procedure)
            else CommandCall(procedure, counts, routed.head.timeout_ms, routed.head.is_gzip, routed.is_from_python)
        )
        stream.context = call
        if stream.end_stream_received and type(call) is CommandCall:
            self._refuse(stream, counts.handled, _NO_MESSAGE)
            return
        on_authenticated = partial(self._on_authenticated, stream, call)
        if routed.needs_caller:
            self.server.authenticate(routed.head.metadata, self._certificate_name, on_authenticated)
        else:
            on_authenticated(ANONYMOUS)

    def _refusal(self, routed: RoutedRequest) -> Status | None:
        """The status with which a call is refused before it starts; None if it may start."""
        if routed.failure is not None:
            return Status(*routed.failure)
        if self._batcher.in_flight > 2 * self._limits.connection_in_flight_requests_max:
            return _TOO_MANY
        if self._sender.queued_bytes > 2 * self._limits.connection_write_buffer_bytes_max:
            return _TOO_MANY  # The client does not open its flow-control window for the queued responses.
        return self.server.refusal(routed.head.metadata) if routed.wants_leader else None

    def _on_authenticated(
        self, stream: Stream, call: CommandCall | PendingAuthCall, found: Caller | RaftKVError
    ) -> None:
        """Continue or refuse a call once its caller is known.

        This usually runs within `on_request`. It runs later if this member has not yet applied the log entry that
        created the caller's auth token.
        """
        if stream.context is not call:
            return
        if isinstance(found, RaftKVError):
            self._release_buffers(call)
            status = status_of(found)
            if type(call) is PendingAuthCall and call.routed.is_stream:
                status = stream_status(found, call.routed.head.metadata)
            self._refuse(stream, call.counts.handled, status)
        elif type(call) is CommandCall:
            caller = call.caller = self._with_address(found)
            if call.request is not None:
                request, call.request = call.request, None
                self._release_buffers(call)
                self._batcher.submit(stream.id, call.method, request, caller, call.timeout_ms)
        elif type(call) is PendingAuthCall:
            self._open(stream, call, self._with_address(found))
        if not self._is_receiving:
            self._batcher.flush()
            self.schedule_flush()

    def _with_address(self, caller: Caller) -> Caller:
        if caller != self._caller:
            self._caller = at_address(caller, self._address)
        return self._caller

    def _open(self, stream: Stream, pending: PendingAuthCall, caller: Caller) -> None:
        data = bytes(pending.data)
        self._release_buffers(pending)
        reader = self._new_reader(pending.routed.head.is_gzip)
        call = stream.context = ProcedureCall(self, stream, pending.routed, caller, reader)
        call.open()
        if data:
            self.on_data(stream, data)
        elif stream.end_stream_received:
            call.on_half_close()

    def on_data(self, stream: Stream, data: bytes) -> None:
        call = stream.context
        # What happens to the data depends on the call. A call that translates to one command collects its one message.
        # A call with a running handler passes on each message. A call that waits for authentication before its handler
        # starts only buffers the bytes. A refused call drops them.
        if type(call) is CommandCall:
            self._receive_command(stream, call, data)
        elif type(call) is ProcedureCall:
            if perf_counter() > self._slice_ends_s:
                self.http2.suspend()
            messages = self._read_messages(stream, call, call.reader, data)
            if messages is not None:
                call.on_messages(messages)
                if stream.end_stream_received:
                    call.on_half_close()
                    self._release_buffers(call)
        elif type(call) is PendingAuthCall:
            call.data += data
            if not self._buffer_budget.add(len(data)) or len(call.data) > self._message_bytes_max:
                self._end_call(stream, call, self._too_much_waits())

    def _receive_command(self, stream: Stream, call: CommandCall, data: bytes) -> None:
        reader = call.reader
        if reader is None:
            # Nearly always, one frame holds exactly one uncompressed message. That case needs no MessageReader.
            if (
                stream.end_stream_received
                and data[:1] == b"\0"
                and int.from_bytes(data[1:5], "big") == len(data) - 5 <= self._message_bytes_max
            ):
                self._submit_command(stream, call, data[5:])
                return
            reader = call.reader = self._new_reader(call.is_gzip)
        messages = self._read_messages(stream, call, reader, data)
        if messages is None or call.is_submitted:
            return
        if messages:
            self._submit_command(stream, call, messages[0])
        elif stream.end_stream_received:
            self._end_call(stream, call, truncated_message_status(call.method) if reader.waiting_bytes else _NO_MESSAGE)

    def _submit_command(self, stream: Stream, call: CommandCall, message: bytes) -> None:
        call.counts.received += 1
        try:
            if len(message) > SMALL_BYTES:
                check_items(message, call.method.request, self._limits)
            request = call.method.request.FromString(message)
        except (RaftKVError, DecodeError) as error:
            self._end_call(stream, call, undecoded_status(error, call.method))
            return
        call.is_submitted = True
        if call.caller is not None:
            self._batcher.submit(stream.id, call.method, request, call.caller, call.timeout_ms)
            return
        # The caller is not authenticated yet, so `_on_authenticated` submits the request.
        call.request, call.held_bytes = request, len(message)
        if not self._buffer_budget.add(call.held_bytes):
            self._end_call(stream, call, self._too_much_waits())

    def _new_reader(self, is_gzip: bool) -> MessageReader:
        return MessageReader(self._message_bytes_max, may_inflate=self._may_inflate if is_gzip else None)

    def _may_inflate(self, size_bytes: int) -> bool:
        if self._inflate_budget.take(self.http2.now_ms, size_bytes):
            return True
        self.server.status_of_refusal(_TOO_MUCH_INFLATED)
        return False

    def _read_messages(
        self, stream: Stream, call: CommandCall | ProcedureCall, reader: MessageReader, data: bytes
    ) -> list[bytes] | None:
        """Feed `data` to the reader, and return the complete messages.

        Returns None after failing the call, if the data is invalid or exceeds a limit.
        """
        before_bytes = reader.waiting_bytes
        try:
            messages = reader.feed(data)
        except MessageError as error:
            self._buffer_budget.add(reader.waiting_bytes - before_bytes)
            self._end_call(stream, call, Status(*error.failure))
            return None
        more_bytes = reader.waiting_bytes - before_bytes
        if more_bytes and not self._buffer_budget.add(more_bytes):
            self._end_call(stream, call, self._too_much_waits())
            return None
        return messages

    def _too_much_waits(self) -> Status:
        return self.server.status_of_refusal(self._buffer_budget.refusal())

    def _end_call(self, stream: Stream, call: CommandCall | ProcedureCall | PendingAuthCall, status: Status) -> None:
        self._release_buffers(call)
        if isinstance(call, ProcedureCall):
            call.abort(status)
        else:
            self._refuse(stream, call.counts.handled, status)

    def _refuse(self, stream: Stream, handled: list[int], status: Status) -> None:
        """Fail a call to which no response was sent yet."""
        stream.context = None
        handled[status.number] += 1
        self.http2.end(stream, trailers_only(Failure(*status)))

    def on_reset(self, stream: Stream) -> None:
        call = stream.context
        stream.context = None
        self._long_answers.pop(stream.id, None)
        if call is None:
            return
        self._release_buffers(call)
        if isinstance(call, ProcedureCall):
            call.on_reset()
            return
        call.counts.handled[CANCELED] += 1
        self._batcher.forget(stream.id)

    def on_writable(self, stream: Stream) -> None:
        call = stream.context
        if isinstance(call, ProcedureCall):
            call.on_writable()
        elif stream.id in self._long_answers:
            self._send_part(stream)

    def _release_buffers(self, call: CommandCall | ProcedureCall | PendingAuthCall) -> None:
        """Drop the call's buffered request bytes, and subtract them from the buffer budget."""
        self._buffer_budget.add(-call.waiting_bytes)
        if type(call) is PendingAuthCall:
            call.data.clear()
            return
        assert isinstance(call, CommandCall | ProcedureCall), "there are three kinds of calls"
        if call.reader is not None:
            call.reader.clear()
        if type(call) is CommandCall:
            call.held_bytes = 0

    # Outgoing responses. The CommandBatcher delivers them through its ResponseWriter interface.

    def on_response(self, tag: int, response: Reply) -> None:
        stream = self.http2.streams.get(tag)
        if stream is None:
            return
        counts = stream.context.counts
        counts.handled[0] += 1
        counts.sent += 1
        data = response if type(response) is bytes else cast(Message, response).SerializeToString()
        self.http2.respond(stream, RESPONSE_HEADERS, prefixed(data), OK_TRAILERS)
        if len(data) > LARGE_ANSWER_BYTES:
            self.server.answer_budget.hold(self, len(data))

    def on_long_range(self, tag: int, long_range: LongRange) -> None:
        self.on_parts(tag, protobuf_parts(long_range))

    def on_parts(self, tag: int, parts: list[bytes]) -> None:
        stream = self.http2.streams.get(tag)
        if stream is None:
            return
        size_bytes = sum(map(len, parts))
        if size_bytes <= MIB:
            self.on_response(tag, b"".join(parts))
            return
        self._long_answers[tag] = deque([prefix_of(size_bytes) + parts[0], *parts[1:]])
        self.server.answer_budget.hold(self, size_bytes)
        self.http2.send_headers(stream, RESPONSE_HEADERS)
        self._send_part(stream)

    def _send_part(self, stream: Stream) -> None:
        """Send the next part of a long answer once the previous part has left the send queue (see `on_writable`)."""
        parts = self._long_answers.get(stream.id)
        if parts is None or stream.queued_bytes or not self._transport_takes:
            return
        self.http2.send_data(stream, parts.popleft())
        if parts:
            if not stream.queued_bytes:
                self.loop.call_soon(self._send_part, stream)
        else:
            del self._long_answers[stream.id]
            counts = stream.context.counts
            counts.handled[0] += 1
            counts.sent += 1
            self.http2.end(stream, OK_TRAILERS)
        self.schedule_flush()

    @property
    def unread_bytes(self) -> int:
        if self._transport is None:
            return 0
        waiting_bytes = sum(sum(map(len, parts)) for parts in self._long_answers.values())
        return waiting_bytes + self._sender.queued_bytes + self._transport.get_write_buffer_size()

    def end_unread(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def on_failure(self, tag: int, status: Status) -> None:
        stream = self.http2.streams.get(tag)
        if stream is None:
            return
        call = stream.context
        if status is _TIMED_OUT and 0 < call.timeout_ms <= self.server.api.request_timeout_ms:
            status = DEADLINE_PASSED  # The client's deadline expired no later than the server's request timeout.
        elif isinstance(status, DroppedAnswerStatus) and call.is_from_python:
            # Python's clients get `Unknown`, so that they do not take `FailedPrecondition` for a refusal of the write.
            status = Status(UNKNOWN, status.text.removeprefix("etcdserver: "))
        self._refuse(stream, call.counts.handled, status)

    def on_batch_end(self) -> None:
        if not self._is_receiving:
            self._write()
            self._update_reading()

    # Called by the client port.

    @property
    def unfinished_bytes(self) -> int:
        """The buffered request bytes: incomplete HTTP/2 frames and messages, and calls that wait for authentication.

        The client port uses this to detect stalled clients. It is 0 while the server has paused reading, because the
        client is not the cause of the delay then.
        """
        return 0 if self._reading_paused else self._buffer_budget.bytes

    def end_unfinished(self, error: Overloaded) -> None:
        """Close the connection. Most clients open another one at once, and repeat the calls that are safe to retry."""
        self.http2.fail(frames.ENHANCE_YOUR_CALM, error.message)
        self._count_waiting()
        self._write()
        self._close()

    # Called by GrpcServer.

    def end_streams_without_leader(self) -> None:
        """Fail the calls that require a leader (metadata `hasleader`), because none has been known for too long."""
        status = status_of(NotLeader())
        for stream in list(self.http2.streams.values()):
            call = stream.context
            if isinstance(call, ProcedureCall) and requires_leader(call.metadata):
                call.abort(status)

    def announce_shutdown(self) -> None:
        """Ask the client to open new calls on another connection. Calls that are already on their way are served.

        Watches are closed at once. If they stayed open and the process were killed after the GOAWAY, Go's client would
        get the status `Unknown` and never reopen them.
        """
        self.http2.announce_shutdown()
        for stream in list(self.http2.streams.values()):
            if isinstance(call := stream.context, ProcedureCall) and call.path == _WATCH:
                call.abort(status_of(ShuttingDown()))
        self.schedule_flush()

    def refuse_new(self) -> None:
        """Refuse new calls, once the client has had time to read the GOAWAY of `announce_shutdown`."""
        self.http2.refuse_new()
        self.schedule_flush()
