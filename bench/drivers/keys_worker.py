"""One client process of keys.py: `python -m drivers.keys_worker PRODUCT LOAD LEADER FOLLOWER`.

For each line with a number of seconds on stdin, it runs the load for so long and prints its figure as JSON.
"""

import asyncio
import json
import random
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import count
from queue import SimpleQueue
from statistics import mean
from typing import Any

import grpc
import uvloop

import raftkv
from drivers.load import closed_loop
from drivers.target import connect
from drivers.worker import Spec, operation_of
from raftkv.wire.etcd import lock_pb2, rpc_pb2

Burst = Callable[[float], float]
VALUE = bytes(128)
TTL_S = 3600  # No lease expires during a later measurement.
PAUSE_S = (0.025, 0.050)  # The range is one tick wide, so that lone puts meet each phase of the leader's ticks.


def rate(operation: Callable[[], object], seconds: float) -> float:
    began, done = time.monotonic(), 0
    while (took_s := time.monotonic() - began) < seconds:
        operation()
        done += 1
    return done / took_s


def channel_to(stack: ExitStack, address: str) -> Any:
    return stack.enter_context(grpc.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)]))


def raftkv_leases(stack: ExitStack, load: str, leader: str) -> Burst:
    kv, numbers = stack.enter_context(raftkv.Client(leader)), count()

    def hold() -> None:
        with kv.lock(f"bench-lock-{next(numbers)}"):
            pass

    return partial(rate, hold if load == "lock" else partial(kv.put, "bench-ttl", VALUE, ttl=TTL_S))


def etcd_leases(stack: ExitStack, load: str, leader: str) -> Burst:
    """The fewest calls that etcd needs. A put leaves the key's old lease behind, and a revoke releases the lock."""
    channel, numbers = channel_to(stack, leader), count()
    grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant", rpc_pb2.LeaseGrantRequest.SerializeToString)
    revoke = channel.unary_unary("/etcdserverpb.Lease/LeaseRevoke", rpc_pb2.LeaseRevokeRequest.SerializeToString)
    put = channel.unary_unary("/etcdserverpb.KV/Put", rpc_pb2.PutRequest.SerializeToString)
    lock = channel.unary_unary("/v3lockpb.Lock/Lock", lock_pb2.LockRequest.SerializeToString)

    def operation() -> None:
        lease = rpc_pb2.LeaseGrantResponse.FromString(grant(rpc_pb2.LeaseGrantRequest(TTL=TTL_S))).ID
        if load == "lock":
            lock(lock_pb2.LockRequest(name=b"bench-lock-%d" % next(numbers), lease=lease))
            revoke(rpc_pb2.LeaseRevokeRequest(ID=lease))
        else:
            put(rpc_pb2.PutRequest(key=b"bench-ttl", value=VALUE, lease=lease))

    return partial(rate, operation)


def events(stack: ExitStack, leader: str, follower: str) -> Burst:
    """The mean time in ms until a put is answered and its event has arrived.

    All products are asked by gRPC, because a channel stays with its member.
    """
    put = channel_to(stack, leader).unary_unary("/etcdserverpb.KV/Put", rpc_pb2.PutRequest.SerializeToString)
    watch = channel_to(stack, follower).stream_stream(
        "/etcdserverpb.Watch/Watch", rpc_pb2.WatchRequest.SerializeToString, rpc_pb2.WatchResponse.FromString
    )
    requests: SimpleQueue[Any] = SimpleQueue()
    requests.put(rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"bench-event")))
    stack.callback(requests.put, None)
    responses = watch(iter(requests.get, None))
    next(responses)  # The first response says that the watch is created.

    def delay_ms() -> float:
        time.sleep(random.uniform(*PAUSE_S))
        began = time.monotonic()
        put(rpc_pb2.PutRequest(key=b"bench-event", value=VALUE))
        next(response for response in responses if response.events)
        return 1000 * (time.monotonic() - began)

    return lambda seconds: mean(delay_ms() for _ in range(max(1, round(seconds / mean(PAUSE_S)))))


def puts(stack: ExitStack, in_flight: int, leader: str) -> Burst:
    spec = Spec(driver="raftkv", endpoints=[leader], shape="closed", keys=10_000)
    runner = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop))
    target = runner.run(connect(spec.driver, spec.endpoints))
    stack.callback(lambda: runner.run(target.close()))
    put, numbers = operation_of(spec, target), count()

    def burst(seconds: float) -> float:
        began, first = time.monotonic(), next(numbers) + 1
        outcome = runner.run(closed_loop(lambda _: put(next(numbers)), in_flight, seconds, 0))
        if outcome.errors:
            sys.exit(f"{outcome.errors} requests failed: {outcome.error_example}")
        return (next(numbers) - first) / (time.monotonic() - began)

    return burst


def main(product: str, load: str, leader: str, follower: str) -> None:
    with ExitStack() as stack:
        if load == "event":
            burst = events(stack, leader, follower)
        elif load.startswith("put-"):
            burst = puts(stack, int(load.removeprefix("put-")), leader)
        else:
            burst = (etcd_leases if product == "etcd" else raftkv_leases)(stack, load, leader)
        for line in sys.stdin:
            print(json.dumps(burst(float(line))), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
