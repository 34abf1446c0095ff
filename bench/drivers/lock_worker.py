"""One client process of locks.py: `lock_worker.py PRODUCT ADDRESS`. It imports only its own product.

It connects, prints `ready`, and reads a time of the monotonic clock. Until then it acquires and releases one lock
without a pause. At the end it prints the times at which it held the lock, as JSON.
"""

import json
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

NAME = "bench-lock"
ETCD_LEASE_S = 3600  # longer than any measurement, so it needs no renewal


@contextmanager
def raftkv_lock(address: str) -> Iterator[Any]:
    import raftkv

    with raftkv.Client(address) as kv:
        yield kv.lock(NAME)


@contextmanager
def etcd_lock(address: str) -> Iterator[Any]:
    """etcd's Lock service: one call acquires the lock and one releases it. The process has one lease for all."""
    import grpc

    from raftkv.wire.etcd import lock_pb2, rpc_pb2

    with grpc.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)]) as channel:
        grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        lock = channel.unary_unary("/v3lockpb.Lock/Lock")
        unlock = channel.unary_unary("/v3lockpb.Lock/Unlock")
        granted = grant(rpc_pb2.LeaseGrantRequest(TTL=ETCD_LEASE_S).SerializeToString())
        lease = rpc_pb2.LeaseGrantResponse.FromString(granted).ID
        request = lock_pb2.LockRequest(name=NAME.encode(), lease=lease).SerializeToString()

        class Lock:
            def __enter__(self) -> None:
                self.key = lock_pb2.LockResponse.FromString(lock(request)).key

            def __exit__(self, *exc_info: object) -> None:
                unlock(lock_pb2.UnlockRequest(key=self.key).SerializeToString())

        yield Lock()


def main(product: str, address: str) -> None:
    with {"raftkv": raftkv_lock, "etcd": etcd_lock}[product](address) as lock:
        with lock:  # the first use connects, and imports what the lock needs
            pass
        print("ready", flush=True)
        end = float(sys.stdin.readline())
        held_at = []
        while time.monotonic() < end:
            with lock:
                held_at.append(time.monotonic())
    print(json.dumps({"held_at": held_at}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
