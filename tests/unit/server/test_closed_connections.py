"""A closed connection is freed at once, without the garbage collector.

A member collects its older generations so rarely (main.py) that tens of thousands of closed connections would stay.
"""

import asyncio
import contextlib
import gc
import struct

import h2.connection
import h2.events
import pytest

import raftkv
from raftkv.server.protocols.etcd.grpc.connection import GrpcConnection
from raftkv.server.protocols.native.connection import NativeConnection
from raftkv.server.protocols.native.watch import NativeWatches
from raftkv.wire.etcd import rpc_pb2
from raftkv.wire.http2.connection import Connection
from tests.support.waiting import eventually
from tests.unit.server.running_server import server

__all__ = ["server"]


@pytest.fixture
def no_collection():
    """Only objects that are created from now on are listed by `gc.get_objects`, and no cycle is freed."""
    gc.disable()
    gc.freeze()
    yield
    gc.unfreeze()
    gc.enable()


def connection_objects():
    kinds = (NativeConnection, NativeWatches, GrpcConnection, Connection)
    return [type(found).__name__ for found in gc.get_objects() if type(found) in kinds]


@contextlib.asynccontextmanager
async def native_watch(port):
    async with raftkv.connect(f"127.0.0.1:{port}", timeout=20) as kv, kv.watch("watched") as events:
        await kv.put("watched", "value")
        await anext(aiter(events))
        yield


@contextlib.asynccontextmanager
async def grpc_watch(port):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    client = h2.connection.H2Connection()
    client.initiate_connection()
    calls = {
        1: ("Watch/Watch", rpc_pb2.WatchRequest(create_request={"key": b"watched"})),
        3: ("KV/Put", rpc_pb2.PutRequest(key=b"watched")),
        5: ("KV/Range", rpc_pb2.RangeRequest(key=b"watched")),
    }
    for stream, (method, request) in calls.items():
        head = {":method": "POST", ":scheme": "http", ":authority": "member", ":path": f"/etcdserverpb.{method}"}
        client.send_headers(stream, [*head.items(), ("content-type", "application/grpc"), ("te", "trailers")])
        body = request.SerializeToString()
        client.send_data(stream, struct.pack(">BI", 0, len(body)) + body, end_stream=method != "Watch/Watch")
    writer.write(client.data_to_send())
    async with asyncio.timeout(20):
        while calls:
            assert not reader.at_eof()
            for event in client.receive_data(await reader.read(4096)):
                if type(event) is h2.events.DataReceived:
                    calls.pop(event.stream_id, None)
    yield
    writer.close()


@pytest.mark.slow
@pytest.mark.parametrize("watch", [native_watch, grpc_watch])
async def test_a_closed_connection_is_freed_at_once(server, no_collection, watch):
    async with watch(server.client_port._servers[0].sockets[0].getsockname()[1]):
        assert connection_objects()
    await eventually(lambda: not connection_objects())
