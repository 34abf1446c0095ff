"""A real etcd with one member. Requests go over gRPC; errors are returned as number and text.

One process serves many stories. Between two of them, all its data is deleted and compacted.
"""

from typing import Any

import grpc

from raftkv.server.protocols.etcd.translate.methods import BY_PATH, Method
from raftkv.wire.etcd import kv_pb2 as kv
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import Status
from tests.support.etcd import EtcdCluster

START_SECONDS_MAX = 60.0
CALL_SECONDS_MAX = 30.0
WATCH_SECONDS_MAX = 300.0  # A watch lasts for a whole story, which has hundreds of calls.


class Etcd:
    """One process. A context manager that ends it and deletes its data."""

    def __init__(self) -> None:
        self.compact_revision = -1
        self.revision = 1
        # The cheapest hash, because stories of users have many logins.
        self._cluster = EtcdCluster(1, flags={"bcrypt-cost": "4"})
        self.endpoint = self._cluster.endpoints
        self.client_url = f"http://{self.endpoint}"
        try:
            self._cluster["n1"].start()
            self._cluster.wait_ready(START_SECONDS_MAX)
        except BaseException:
            self._cluster.close()
            raise
        self._channel = grpc.insecure_channel(self.endpoint)
        self._calls: dict[str, Any] = {}

    def __enter__(self) -> "Etcd":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._channel.close()
        self._cluster.close()

    def call(self, method: Method, request: Any) -> Any:
        """The response, or the status of the error."""
        try:
            return self._stub(method)(request, timeout=CALL_SECONDS_MAX)
        except grpc.RpcError as error:
            return Status(error.code().value[0], error.details())

    def _stub(self, method: Method) -> Any:
        if method.path not in self._calls:
            is_stream = method.path.endswith("KeepAlive")
            make = self._channel.stream_stream if is_stream else self._channel.unary_unary
            call = make(
                method.path,
                request_serializer=method.request.SerializeToString,
                response_deserializer=method.response_type.FromString,
            )
            one = (lambda request, timeout: next(call(iter([request]), timeout=timeout))) if is_stream else call
            self._calls[method.path] = one
        return self._calls[method.path]

    def reset(self) -> None:
        """Delete all keys, leases and history. Only the revision stays."""
        self.alarm(rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, alarm=rpc.NOSPACE))
        for lease in self.call(BY_PATH["/etcdserverpb.Lease/LeaseLeases"], rpc.LeaseLeasesRequest()).leases:
            self.call(BY_PATH["/etcdserverpb.Lease/LeaseRevoke"], rpc.LeaseRevokeRequest(ID=lease.ID))
        deleted = self.call(BY_PATH["/etcdserverpb.KV/DeleteRange"], rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        self.revision = deleted.header.revision
        self.call(BY_PATH["/etcdserverpb.KV/Compact"], rpc.CompactionRequest(revision=self.revision))
        self.compact_revision = self.revision  # by this compaction, or by an earlier one at the same place

    def alarm(self, request: rpc.AlarmRequest) -> None:
        """Raise or clear the alarm for space, whatever the size of the data."""
        call = self._channel.unary_unary(
            "/etcdserverpb.Maintenance/Alarm",
            request_serializer=rpc.AlarmRequest.SerializeToString,
            response_deserializer=rpc.AlarmResponse.FromString,
        )
        call(request, timeout=CALL_SECONDS_MAX)

    def watch(self, request: rpc.WatchCreateRequest) -> "EtcdWatch":
        """Start a watch with its own stream."""
        make = self._channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=rpc.WatchRequest.SerializeToString,
            response_deserializer=rpc.WatchResponse.FromString,
        )
        return EtcdWatch(make(iter([rpc.WatchRequest(create_request=request)]), timeout=WATCH_SECONDS_MAX))


class EtcdWatch:
    """One watch: its first responses, and the events received so far."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self.began = [next(stream)]
        self.events: list[kv.Event] = []

    def read_until(self, revision: int) -> list[kv.Event]:
        """All events up to this revision, or fewer if the stream ends. Duplicates and wrong order are kept."""
        while not self.events or self.events[-1].kv.mod_revision < revision:
            try:
                response = next(self._stream)
            except grpc.RpcError:
                break
            assert not response.canceled, response
            self.events += response.events
        return self.events

    def read_end(self) -> None:
        """Read the response that cancels the watch, as one of its first responses."""
        self.began.append(next(self._stream))

    def close(self) -> None:
        self._stream.cancel()


def rpc_range(**fields: Any) -> rpc.RangeRequest:
    """A range over everything."""
    return rpc.RangeRequest(**{"key": b"\0", "range_end": b"\0", **fields})
