"""GrpcServer without a daemon: late authentication, incomplete messages, keepalive, and the limits that connections
share.
"""

import asyncio
import gzip
from collections.abc import Callable, Mapping
from typing import Any

import h2.config
import h2.connection
import h2.events
import pytest

from raftkv.common.limits import Limits
from raftkv.errors import RaftKVError
from raftkv.server.protocols.budgets.time_slices import TimeSlices
from raftkv.server.protocols.etcd.grpc import keepalive as grpc_keepalive
from raftkv.server.protocols.etcd.grpc.connection import BufferBudget, GrpcConnection
from raftkv.server.protocols.etcd.grpc.keepalive import KeepaliveMonitor, KeepaliveParams
from raftkv.server.protocols.etcd.grpc.server import GrpcServer
from raftkv.server.protocols.etcd.translate.long_ranges import LongRange, protobuf_part
from raftkv.wire.etcd import lock_pb2
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.http2 import frames
from raftkv.wire.http2.flood_guard import TokenBucket
from raftkv.wire.http2.grpc import prefixed
from raftkv.wire.http2.headers import literal
from raftkv.wire.identity import ANONYMOUS
from tests.support.waiting import until
from tests.unit.server.protocols.etcd.calls import ServerRig

PUT, WATCH, LOCK = "/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch", "/v3lockpb.Lock/Lock"


class ClientTransport:
    """A transport that ends in a client made of `h2`."""

    def __init__(self, grpc_server: GrpcServer) -> None:
        self.grpc_server = grpc_server
        self.connection: GrpcConnection = grpc_server()
        self.client = h2.connection.H2Connection(h2.config.H2Configuration(client_side=True))
        self.client.initiate_connection()
        self.trailers: dict[int, dict[str, str]] = {}
        self.bodies: dict[int, bytes] = {}
        self.aborted = False
        transport: Any = self
        self.connection.connection_made(transport)
        self.flush()

    # What a transport is asked for.

    def get_extra_info(self, name: str) -> None:
        return None

    def set_write_buffer_limits(self, high: int) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self.aborted

    def abort(self) -> None:
        self.aborted = True

    close = abort

    def pause_reading(self) -> None:
        pass

    resume_reading = pause_reading

    def write(self, data: bytes) -> None:
        for event in self.client.receive_data(data):
            if isinstance(event, h2.events.TrailersReceived | h2.events.ResponseReceived):
                fields = {str(name, "ascii"): str(value, "ascii") for name, value in map(_as_bytes, event.headers)}
                self.trailers.setdefault(event.stream_id, {}).update(fields)
            elif isinstance(event, h2.events.DataReceived):
                self.bodies[event.stream_id] = self.bodies.get(event.stream_id, b"") + event.data

    def flush(self) -> None:
        """What the client has to say, at once."""
        self.connection.data_received(self.client.data_to_send())

    def send(self, path: str, body: bytes = b"", *, end: bool = True, **metadata: str) -> int:
        stream_id = self.client.get_next_available_stream_id()
        fields = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "x")]
        fields += [("content-type", "application/grpc"), ("te", "trailers")]
        fields += [(name.replace("_", "-"), value) for name, value in metadata.items()]
        self.client.send_headers(stream_id, fields)
        for position in range(0, len(body), 16_384):
            self.client.send_data(stream_id, body[position : position + 16_384])
        if end:
            self.client.end_stream(stream_id)
        self.flush()
        return stream_id

    def status(self, stream_id: int) -> str | None:
        return self.trailers.get(stream_id, {}).get("grpc-status")


def _as_bytes(field: tuple[Any, Any]) -> tuple[bytes, bytes]:
    return tuple(text if isinstance(text, bytes) else text.encode() for text in field)


class Callers:
    """Who calls is known when the test says so."""

    def __init__(self, rig: ServerRig) -> None:
        self.asked: list[Callable[[Any], None]] = []
        rig.server.authenticate = self.ask

    def ask(self, metadata: Mapping[str, str], name: str, found: Callable[[Any], None]) -> None:
        self.asked.append(found)


def put_message(key: bytes = b"k", value: bytes = b"v") -> bytes:
    return prefixed(rpc.PutRequest(key=key, value=value).SerializeToString())


def grpc_server_of(rig: ServerRig, **options: Any) -> GrpcServer:
    # Nothing waits for a turn: some tests send everything without leaving the event loop one.
    return GrpcServer(rig.server, 3_000, time_slices=TimeSlices(slice_s=60), **options)


async def test_a_call_waits_for_its_caller_and_is_served_then() -> None:
    rig = ServerRig()
    callers, grpc_server = Callers(rig), grpc_server_of(rig)
    transport = ClientTransport(grpc_server)
    stream_id = transport.send(PUT, put_message())
    assert transport.status(stream_id) is None
    assert grpc_server.buffer_budget.bytes > 0, "what waits is counted"
    callers.asked[0](ANONYMOUS)
    assert grpc_server.buffer_budget.bytes == 0
    await until(lambda: transport.status(stream_id))
    assert transport.status(stream_id) == "0"
    assert rpc.PutResponse.FromString(transport.bodies[stream_id][5:]).header.revision == 2


async def test_a_call_that_fails_authentication_releases_its_buffers() -> None:
    rig = ServerRig()
    callers, grpc_server = Callers(rig), grpc_server_of(rig)
    transport = ClientTransport(grpc_server)
    ids = [transport.send(PUT, put_message()), transport.send(WATCH, prefixed(b"") * 3, end=False)]
    assert grpc_server.buffer_budget.bytes > 0
    for found in callers.asked:
        found(RaftKVError("no such token"))
    await until(lambda: all(map(transport.status, ids)))
    assert [transport.status(stream_id) for stream_id in ids] == ["2", "2"]
    assert grpc_server.buffer_budget.bytes == 0


async def test_bytes_before_authentication_are_limited_over_all_connections() -> None:
    limits = Limits(http2_partial_bytes_max=300_000, http2_partial_bytes_total_max=500_000)
    rig = ServerRig(limits)
    Callers(rig)
    grpc_server = grpc_server_of(rig)
    transports = [ClientTransport(grpc_server) for _ in range(4)]
    ids = [[transport.send(PUT, put_message(value=b"x" * 50_000)) for _ in range(10)] for transport in transports]
    assert grpc_server.buffer_budget.bytes <= 500_000
    assert transports[0].status(ids[0][0]) is None, "what fits waits"
    assert transports[0].status(ids[0][9]) == "8", "over the bound of a connection"
    assert transports[3].status(ids[3][0]) == "8", "over the bound of all"
    for transport in transports:
        transport.connection.connection_lost(None)
    assert grpc_server.buffer_budget.bytes == 0


async def test_incomplete_messages_are_limited_and_released() -> None:
    limits = Limits(http2_partial_bytes_max=300_000, http2_partial_bytes_total_max=500_000)
    grpc_server = grpc_server_of(ServerRig(limits))
    transports = [ClientTransport(grpc_server) for _ in range(3)]
    for transport in transports:
        for _ in range(10):
            stream_id = transport.send(PUT, put_message(value=b"x" * 60_000)[:50_000], end=False)
    assert grpc_server.buffer_budget.bytes <= 500_000
    assert transports[2].status(stream_id) == "8"
    for transport in transports:
        transport.connection.connection_lost(None)
    assert grpc_server.buffer_budget.bytes == 0


async def test_a_compressed_request_is_served_as_etcd_does_and_a_bomb_is_not() -> None:
    transport = ClientTransport(grpc_server_of(ServerRig()))
    packed = gzip.compress(rpc.PutRequest(key=b"k", value=b"v" * 10_000).SerializeToString())
    stream_id = transport.send(PUT, b"\1" + prefixed(packed)[1:], grpc_encoding="gzip")
    await until(lambda: transport.status(stream_id))
    assert transport.status(stream_id) == "0"
    bomb = gzip.compress(bytes(50_000_000))
    stream_id = transport.send(PUT, b"\1" + prefixed(bomb)[1:], grpc_encoding="gzip")
    assert (
        transport.trailers[stream_id]["grpc-message"] == "grpc: received message larger than max (50000000 vs. 2097152)"
    )
    stream_id = transport.send(PUT, put_message(), grpc_encoding="deflate")
    assert transport.status(stream_id) == "12"
    assert transport.trailers[stream_id]["grpc-accept-encoding"] == "identity,gzip"


async def test_decompressed_bytes_are_limited_per_time() -> None:
    grpc_server = grpc_server_of(ServerRig())
    grpc_server.inflate_budget = TokenBucket(25_000, 1)
    transport = ClientTransport(grpc_server)
    packed = gzip.compress(rpc.PutRequest(key=b"k", value=b"v" * 10_000).SerializeToString())
    ids = [transport.send(PUT, b"\1" + prefixed(packed)[1:], grpc_encoding="gzip") for _ in range(3)]
    plain = transport.send(PUT, put_message())
    await until(lambda: all(map(transport.status, [*ids, plain])))
    assert [transport.status(stream_id) for stream_id in [*ids, plain]] == ["0", "0", "8", "0"]


async def test_shutdown_waits_until_clients_know_of_it() -> None:
    rig = ServerRig()
    grpc_server = grpc_server_of(rig)
    transport = ClientTransport(grpc_server)
    sent = bytearray()
    transport.write = sent.extend  # h2's client sends nothing after it received GOAWAY
    block = b"".join(
        literal(name, value)
        for name, value in ((b":method", b"POST"), (b":path", PUT.encode()), (b"content-type", b"application/grpc"))
    )
    leaving = asyncio.create_task(grpc_server.begin_shutdown())
    await asyncio.sleep(0)
    for stream_id in (1, 3):  # sent before the client knew of the shutdown, and after
        transport.connection.data_received(
            frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, block)
            + frames.frame(frames.DATA, frames.END_STREAM, stream_id, put_message())
        )
        await leaving
    await until(lambda: not transport.connection.http2.streams)
    await asyncio.sleep(0)
    assert rig.server.calls.of(PUT).handled[0] == 1
    assert frames.goaway(1, frames.NO_ERROR, b"shutting down") in sent
    assert frames.rst_stream(3, frames.REFUSED_STREAM) in sent
    transport.connection.connection_lost(None)


async def test_no_watch_is_open_once_a_shutdown_is_announced() -> None:
    """Go's client gives up a watch whose connection breaks after GOAWAY, as it does when the member is killed then."""
    transport = ClientTransport(grpc_server_of(ServerRig()))
    transport.send("/etcdserverpb.Watch/Watch", end=False)
    await until(lambda: transport.connection.http2.streams)
    sent = bytearray()
    transport.write = sent.extend
    transport.connection.announce_shutdown()
    await asyncio.sleep(0)
    assert not transport.connection.http2.streams
    assert sent.index(b"shutting down") < sent.index(b"server stopped")
    transport.connection.connection_lost(None)


async def test_calls_that_are_open_are_shared_among_connections() -> None:
    limits = Limits(http2_streams_max=100, http2_streams_total_max=40)
    grpc_server = grpc_server_of(ServerRig(limits))
    greedy, modest = ClientTransport(grpc_server), ClientTransport(grpc_server)
    for _ in range(60):
        greedy.send(PUT, end=False)
    grpc_server._limit_streams()
    refused = greedy.send(PUT, put_message())
    served = modest.send(PUT, put_message())
    await until(lambda: modest.status(served))
    assert modest.status(served) == "0"
    assert greedy.status(refused) is None
    assert len(greedy.connection.http2.streams) == 60
    greedy.connection.connection_lost(None)
    grpc_server._limit_streams()
    assert modest.connection.http2.streams_max == 100
    modest.connection.connection_lost(None)


async def test_a_call_that_the_server_ends_is_cancelled() -> None:
    """Otherwise a call that waits for a lock would acquire it, although the client was told that there is no leader."""
    transport = ClientTransport(grpc_server_of(ServerRig()))
    held = transport.send(LOCK, prefixed(lock_pb2.LockRequest(name=b"l").SerializeToString()))
    await until(lambda: transport.status(held))
    before = asyncio.all_tasks()
    waiting = transport.send(LOCK, prefixed(lock_pb2.LockRequest(name=b"l").SerializeToString()), hasleader="true")
    (task,) = asyncio.all_tasks() - before
    await asyncio.sleep(0)
    transport.connection.end_streams_without_leader()
    await until(task.done)
    assert task.cancelled()
    await until(lambda: transport.status(waiting))
    assert transport.trailers[waiting]["grpc-message"] == "etcdserver: no leader"


@pytest.mark.parametrize("answers", [True, False])
async def test_a_silent_client_is_pinged_and_disconnected_without_an_answer(
    answers: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grpc_keepalive, "SETTINGS_TIMEOUT_S", 0.001)
    pings, aborted = 0, asyncio.Event()
    watch: KeepaliveMonitor | None = None

    def ping() -> None:
        nonlocal pings
        pings += 1
        if answers and pings < 3 and watch is not None:
            watch.received_at += 0.001

    watch = KeepaliveMonitor(
        asyncio.get_running_loop(), KeepaliveParams(2, 2), settings_received=lambda: True, ping=ping, abort=aborted.set
    )
    async with asyncio.timeout(10):
        await aborted.wait()
    assert pings == (3 if answers else 1)
    watch.stop()


async def test_a_client_without_settings_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_keepalive, "SETTINGS_TIMEOUT_S", 0.001)
    aborted = asyncio.Event()
    KeepaliveMonitor(
        asyncio.get_running_loop(),
        KeepaliveParams(),
        settings_received=lambda: False,
        ping=lambda: None,
        abort=aborted.set,
    )
    async with asyncio.timeout(10):
        await aborted.wait()


def test_a_buffer_budget_counts_towards_the_total() -> None:
    total = BufferBudget(100)
    one, other = BufferBudget(80, total), BufferBudget(80, total)
    assert one.add(80)
    assert not one.add(1)
    assert one.add(-1), "letting go is never too much"
    assert not other.add(30)
    assert (one.bytes, other.bytes, total.bytes) == (80, 30, 110)


async def test_a_long_answer_is_handed_over_in_parts_as_the_client_reads() -> None:
    """A call that the client cancels leaves nothing behind."""
    rig = ServerRig()
    transport = ClientTransport(grpc_server_of(rig))
    connection, client = transport.connection, transport.client
    # Without a request message, so that nothing but the test answers.
    read_id, cancelled_id = (transport.send("/etcdserverpb.KV/Range", end=False) for _ in range(2))
    items = [[b"%d" % number, 2, 2, 1, 0, bytes(700_000)] for number in range(4)]
    for stream_id in (read_id, cancelled_id):
        answer = LongRange([0, 7, [], False, 4], rig.server.header_ids(), protobuf_part)
        for item in items:
            answer.add_page([0, 7, [item], False, 4])
            answer.encode_some()
        connection.on_long_range(stream_id, answer)
    assert connection.unread_bytes > 5_000_000
    client.reset_stream(cancelled_id)
    transport.flush()
    assert connection.unread_bytes < 3_000_000
    acknowledged_bytes = 0
    async with asyncio.timeout(10):
        while transport.status(read_id) is None:
            received_bytes = len(transport.bodies.get(read_id, b""))
            if received_bytes > acknowledged_bytes:
                client.acknowledge_received_data(received_bytes - acknowledged_bytes, read_id)
                acknowledged_bytes = received_bytes
                transport.flush()
            await asyncio.sleep(0)
    body = transport.bodies[read_id]
    assert int.from_bytes(body[1:5], "big") == len(body) - 5
    response = rpc.RangeResponse.FromString(body[5:])
    assert [found.key for found in response.kvs] == [item[0] for item in items]
    assert (response.count, transport.status(read_id), connection.unread_bytes) == (4, "0", 0)
