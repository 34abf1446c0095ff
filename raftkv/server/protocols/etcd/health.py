"""gRPC's health service.

The status is SERVING until the member shuts down, even without a leader, because a restart would not help then.

Use /readyz to decide whether clients should be sent to this member.
"""

import asyncio
from typing import AsyncGenerator, Final

from raftkv.server.protocols.etcd.handlers import RpcCall, RpcError
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.wire.etcd import health_pb2 as pb
from raftkv.wire.etcd.statuses import NOT_FOUND

_Status = pb.HealthCheckResponse
THE_WHOLE_SERVER: Final = ""


async def check(server: EtcdServer, call: RpcCall, request: pb.HealthCheckRequest) -> pb.HealthCheckResponse:
    if request.service != THE_WHOLE_SERVER:
        raise RpcError(NOT_FOUND, "unknown service")
    return _response(server)


async def watch(
    server: EtcdServer, call: RpcCall, request: pb.HealthCheckRequest
) -> AsyncGenerator[pb.HealthCheckResponse]:
    """Stream the health status: first the current one, then each change."""
    if request.service == THE_WHOLE_SERVER:
        yield _response(server)
        if not server.api.view.closing.is_set():
            await server.api.view.closing.wait()
            yield _response(server)
    else:
        yield pb.HealthCheckResponse(status=_Status.SERVICE_UNKNOWN)
    await asyncio.Event().wait()  # The status cannot change again, so wait until the call is cancelled.


def _response(server: EtcdServer) -> pb.HealthCheckResponse:
    return pb.HealthCheckResponse(status=_Status.NOT_SERVING if server.api.view.closing.is_set() else _Status.SERVING)
