"""Calls and streams of etcd's gRPC API, made with grpcio."""

import queue
from typing import Any

import grpc
import pytest

from raftkv.wire.etcd import rpc_pb2 as rpc
from tests.support.processes.grpc_targets import grpc_target

KV = "/etcdserverpb.KV/"
TIMEOUT_S = 10.0


class Channel:
    """A client of one member, without retries of its own."""

    def __init__(self, endpoint: str) -> None:
        unlimited = [("grpc.max_receive_message_length", -1), ("grpc.enable_retries", 0)]
        self.channel = grpc.insecure_channel(grpc_target(endpoint), options=unlimited)

    def call(self, path: str, request: Any, response: Any, **options: Any) -> Any:
        options.setdefault("timeout", TIMEOUT_S)
        return self.unary(path, response)(request, **options)

    def unary(self, path: str, response: Any) -> Any:
        return self.channel.unary_unary(
            path,
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=response.FromString,
        )

    def put(self, key: bytes, value: bytes = b"", **options: Any) -> rpc.PutResponse:
        return self.call(KV + "Put", rpc.PutRequest(key=key, value=value), rpc.PutResponse, **options)

    def get(self, key: bytes, range_end: bytes = b"", **options: Any) -> rpc.RangeResponse:
        return self.call(KV + "Range", rpc.RangeRequest(key=key, range_end=range_end), rpc.RangeResponse, **options)


class Stream:
    """A watch stream."""

    def __init__(self, channel: Channel, **options: Any) -> None:
        self._requests: queue.Queue[Any] = queue.Queue()
        multi = channel.channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=rpc.WatchResponse.FromString,
        )
        self.responses = multi(iter(self._requests.get, None), timeout=60, **options)

    def create(self, key: bytes, **fields: Any) -> rpc.WatchResponse:
        self._requests.put(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=key, **fields)))
        created = next(self.responses)
        assert created.created
        return created

    def close(self) -> None:
        self._requests.put(None)
        self.responses.cancel()


def refused(call: Any) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.RpcError) as error:
        call()
    return error.value.code(), error.value.details()
