"""A program that relays calls to an etcd, and leaves only the keys in the response to a read with `keys_only`.

That is all that etcd promises. Releases up to 3.6 also send the revisions and the lease, and 3.7 sends the revisions.
The argument is etcd's HOST:PORT. The program prints its own, and exits when its standard input is closed.
"""

import asyncio
import sys

import grpc.aio

from raftkv.client.etcd import rpcs
from raftkv.wire.etcd import kv_pb2
from raftkv.wire.etcd import rpc_pb2 as rpc

OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.http2.max_ping_strikes", 0),
]


def strip_range(request, response):
    if request.keys_only:
        for kv in response.kvs:
            kv.CopyFrom(kv_pb2.KeyValue(key=kv.key))


def strip_txn(request, response):
    branch = request.success if response.succeeded else request.failure
    for asked, given in zip(branch, response.responses, strict=True):
        if asked.HasField("request_range"):
            strip_range(asked.request_range, given.response_range)
        elif asked.HasField("request_txn"):
            strip_txn(asked.request_txn, given.response_txn)


READS = {
    rpcs.RANGE: (rpc.RangeRequest, rpc.RangeResponse, strip_range),
    rpcs.TXN: (rpc.TxnRequest, rpc.TxnResponse, strip_txn),
}


class Relay(grpc.GenericRpcHandler):
    def __init__(self, channel):
        self._channel = channel

    def service(self, details):
        path = details.method

        async def relay(requests, context):
            metadata = [pair for pair in context.invocation_metadata() if pair[0] in ("token", "hasleader")]
            try:
                if path in READS:
                    request_type, response_type, strip = READS[path]
                    request = await anext(requests)
                    data = await self._channel.unary_unary(path)(request, metadata=metadata)
                    response = response_type.FromString(data)
                    strip(request_type.FromString(request), response)
                    yield response.SerializeToString()
                else:
                    call = self._channel.stream_stream(path)(requests, metadata=metadata)
                    context.add_done_callback(lambda _: call.cancel())
                    async for data in call:
                        yield data
            except grpc.aio.AioRpcError as error:
                await context.abort(error.code(), error.details())

        return grpc.stream_stream_rpc_method_handler(relay)


async def main(target):
    async with grpc.aio.insecure_channel(target, OPTIONS) as channel:
        server = grpc.aio.server(handlers=[Relay(channel)], options=OPTIONS)
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        print(f"127.0.0.1:{port}", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        await server.stop(None)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
