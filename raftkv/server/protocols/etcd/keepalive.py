"""LeaseKeepAlive: a stream for any number of leases. Each request has one response, in the order of the requests.

The response for a lease that does not exist has TTL 0, and the stream goes on. The stream is closed with an error only
if no leader answers in time. Requests that arrived before the client stopped sending are still answered.

The requests of all streams within one iteration of the event loop are combined into one request to the leader. This
matters because a client renews a lease about three times per TTL, and a member may have ten thousand leases. Renewing a
lease twice does no harm, so a request whose answer was lost is sent again.
"""

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import Protocol, Sequence

from raftkv.common.units import Milliseconds
from raftkv.errors import PermissionDenied, RaftKVError
from raftkv.server.api.local import LocalApi
from raftkv.server.protocols.etcd.handlers import RpcCall, RpcError
from raftkv.server.protocols.etcd.translate.responses import HeaderIds, lease_keep_alive_response
from raftkv.server.replica.groups import SINK_READY, Group
from raftkv.wire import builders
from raftkv.wire.commands import FAILED, OK, Answer, error_of
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import RESOURCE_EXHAUSTED, status_of
from raftkv.wire.identity import Caller


class KeepAliveServer(Protocol):
    """The part of EtcdServer that a stream uses. Importing EtcdServer here would be circular."""

    api: LocalApi
    keepalives: "KeepAliveBatcher"


class KeepAliveStream:
    """Handles one LeaseKeepAlive stream (it implements RpcHandler)."""

    def __init__(self, server: KeepAliveServer, call: RpcCall) -> None:
        self._server = server
        self._call = call
        self._requests: deque[_Request] = deque()
        self._is_half_closed = False
        self._has_ended = False
        self._stop_error: RaftKVError | None = None
        server.api.on_stop.add(self._on_stop)

    def on_message(self, message: rpc.LeaseKeepAliveRequest) -> None:
        if self._has_ended:
            return
        if len(self._requests) >= self._server.api.limits.connection_in_flight_requests_max:
            self._release()
            raise RpcError(RESOURCE_EXHAUSTED, "etcdserver: too many requests")
        request = _Request(self, message)
        self._requests.append(request)
        self._server.keepalives.add(request, self._call.caller)

    def on_half_close(self) -> None:
        self._is_half_closed = True
        self.send_responses()

    def on_writable(self) -> None:
        self.send_responses()

    def on_abort(self) -> None:
        self._release()

    def _release(self) -> None:
        self._has_ended = True
        self._requests.clear()
        self._server.api.on_stop.discard(self._on_stop)

    def _on_stop(self, error: RaftKVError) -> None:
        """This member stops. Close the stream after the pending responses, so that the client reopens it elsewhere."""
        self._stop_error = error
        self.send_responses()

    def send_responses(self) -> None:
        """Send the ready responses in request order. Stop at the first request that is still unanswered."""
        while self._requests and (response := self._requests[0].response) is not None and not self._has_ended:
            if not self._call.takes_messages:
                return
            self._requests.popleft()
            self._call.reply(response)
        if self._requests or self._has_ended:
            return
        if self._is_half_closed:
            self._release()
            self._call.end()
        elif self._stop_error is not None:
            self.fail(self._stop_error)

    def fail(self, error: RaftKVError) -> None:
        """No leader answered: close the stream, so that the client tries another member."""
        if not self._has_ended:
            self._release()
            self._call.end(status_of(error))


@dataclass(slots=True)
class _Request:
    stream: KeepAliveStream
    message: rpc.LeaseKeepAliveRequest
    response: rpc.LeaseKeepAliveResponse | None = None


class KeepAliveBatcher:
    """Combines the lease keep-alives that this member receives into batches for the leader, separately per user."""

    def __init__(self, api: LocalApi) -> None:
        self._api = api
        self._added: dict[Caller, list[_Request]] = {}

    def add(self, request: _Request, caller: Caller) -> None:
        """Queue the request. All requests of this iteration of the event loop are sent together."""
        if not self._added:
            asyncio.get_running_loop().call_soon(self._send_added)
        self._added.setdefault(caller, []).append(request)

    def _send_added(self) -> None:
        added, self._added = self._added, {}
        api, size = self._api, self._api.limits.keep_alive_leases_max
        deadline_ms = api.service.deadline(api.request_timeout_ms)
        for caller, requests in added.items():
            for start in range(0, len(requests), size):
                _Batch(api, requests[start : start + size]).send(caller, deadline_ms)


@dataclass(slots=True)
class _Batch:
    """Several keep-alives, sent to the leader as one request. This object also receives the answer."""

    api: LocalApi
    requests: Sequence[_Request]
    sink_state = SINK_READY

    def send(self, caller: Caller, deadline_ms: Milliseconds) -> None:
        command = builders.keep_alive([self._renewable(request.message.ID) for request in self.requests])
        self.api.service.forward(Group(self, [0], [command], deadline_ms=deadline_ms, caller=caller))

    def _renewable(self, lease_id: int) -> int:
        """The lease id to send to the leader for renewal.

        A lease that predates a restore from backup or a disaster recovery is sent as 0, which the leader reports as
        expired. Its client may have lost its locks. The expiry is the only way to tell it so, because clients of etcd
        do not notice that the cluster id has changed.
        """
        lease = self.api.view.leases.get(lease_id)
        return 0 if lease is not None and lease.is_restored else lease_id

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        (answer,) = answers
        if answer[0] != FAILED:
            (_, revision, ttls_ms), ids = answer, HeaderIds(*self.api.view.header_ids)
            for request, ttl_ms in zip(self.requests, ttls_ms, strict=True):
                request.response = lease_keep_alive_response(request.message, [OK, revision, [ttl_ms]], ids)
                request.stream.send_responses()
            return
        error = error_of(answer)
        if isinstance(error, PermissionDenied) and len(self.requests) > 1:
            # Each request is retried alone, so that one denied lease does not fail the others.
            for request in self.requests:
                _Batch(self.api, [request]).send(group.caller, group.deadline_ms)
        elif not self.api.service.leader_wait.keeps(group, answer):
            for request in self.requests:
                request.stream.fail(error)
