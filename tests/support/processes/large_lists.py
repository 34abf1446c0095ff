"""Clients that list all keys at once, through each protocol, and keep only the size of what they read."""

import http.client
import os
import socket
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Callable

import grpc

import raftkv
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv_jepsen.machines.node import Node

VALUE_BYTES = 60_000
TIMEOUT_S = 150.0
EVERYTHING = b'{"key": "AA==", "range_end": "AA=="}'


def fill(endpoints: str, keys: int) -> int:
    """Returns the size of all values."""
    with raftkv.Client(endpoints, timeout=30) as kv:
        for number in range(keys):
            kv.put(f"item/{number:06d}", os.urandom(VALUE_BYTES))
    return keys * VALUE_BYTES


def list_native(endpoint: str) -> int:
    with raftkv.Client(endpoint, timeout=60) as kv:
        return sum(len(found.value) for found in kv.scan())


def list_gateway(endpoint: str) -> int:
    connection = http.client.HTTPConnection(endpoint, timeout=TIMEOUT_S)
    try:
        connection.request("POST", "/v3/kv/range", EVERYTHING)
        response = connection.getresponse()
        size_bytes = 0
        while part := response.read(1 << 20):
            size_bytes += len(part)
        assert response.status == 200, size_bytes
        return size_bytes * 3 // 4
    finally:
        connection.close()


def list_grpc(endpoint: str) -> int:
    options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
    with grpc.insecure_channel(endpoint, options=options) as channel:
        call = channel.unary_unary(
            "/etcdserverpb.KV/Range",
            request_serializer=rpc.RangeRequest.SerializeToString,
            response_deserializer=len,
        )
        size_bytes: int = call(rpc.RangeRequest(key=b"\0", range_end=b"\0"), timeout=TIMEOUT_S)
        return size_bytes


LISTERS: dict[str, Callable[[str], int]] = {"native": list_native, "gateway": list_gateway, "gRPC": list_grpc}


def list_at_once(nodes: list[Node], list_all: Callable[[str], int], clients: int) -> list[int]:
    """What each client has read, in bytes."""
    with ThreadPoolExecutor(clients) as pool:
        lists: list[Future[int]] = [
            pool.submit(list_all, nodes[number % len(nodes)].client_endpoint) for number in range(clients)
        ]
        return [found.result() for found in lists]


def ask_without_reading(node: Node) -> socket.socket:
    """A client of the gateway that never reads its answer."""
    host, port = node.client_endpoint.rsplit(":", 1)
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.connect((host, int(port)))
    head = f"POST /v3/kv/range HTTP/1.1\r\nHost: {host}\r\nContent-Length: {len(EVERYTHING)}\r\n\r\n"
    connection.sendall(head.encode() + EVERYTHING)
    return connection
