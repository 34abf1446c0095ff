"""gRPC's health and reflection services as procedures."""

import asyncio

import pytest

from raftkv.server.protocols.etcd.handlers import RpcError
from raftkv.server.protocols.etcd.reflection import WAITING_MAX
from raftkv.server.protocols.etcd.server import Procedure
from raftkv.server.protocols.etcd.services import PROCEDURES
from raftkv.wire.etcd import health_pb2 as health
from raftkv.wire.etcd import reflection_pb2 as reflection
from raftkv.wire.etcd.statuses import Status
from tests.support.member_loop import Run
from tests.support.waiting import eventually
from tests.unit.server.protocols.etcd.calls import RecordingCall, ServerRig, opened, unary

SERVING = health.HealthCheckResponse(status=health.HealthCheckResponse.SERVING)
NOT_SERVING = health.HealthCheckResponse(status=health.HealthCheckResponse.NOT_SERVING)


def test_a_member_is_serving_until_it_shuts_down(run: Run) -> None:
    async def scenario() -> None:
        server = ServerRig().server
        check, watch = "/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"
        assert await unary(server, check, health.HealthCheckRequest()) == SERVING
        unknown = await unary(server, check, health.HealthCheckRequest(service="etcdserverpb.KV"))
        assert unknown == Status(5, "unknown service")
        call, receiver = opened(server, watch, health.HealthCheckRequest())
        other, _ = opened(server, watch, health.HealthCheckRequest(service="x"))
        for _ in range(10):
            await asyncio.sleep(0)
        assert call.replies == [SERVING]
        server.api.view.closing.set()
        await eventually(lambda: len(call.replies) >= 2, interval_s=0)
        assert call.replies == [SERVING, NOT_SERVING]
        assert await unary(server, check, health.HealthCheckRequest()) == NOT_SERVING
        assert other.replies == [health.HealthCheckResponse(status=health.HealthCheckResponse.SERVICE_UNKNOWN)]
        assert not other.ended
        receiver.on_abort()

    run(scenario())


def test_reflection_responds_as_fast_as_the_client_reads(run: Run) -> None:
    async def scenario() -> None:
        procedure = PROCEDURES["/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"]
        assert isinstance(procedure, Procedure)
        call = RecordingCall()
        receiver = procedure.open(ServerRig().server, call)
        request_ = reflection.ServerReflectionRequest(list_services="")
        receiver.on_message(request_)
        assert len(call.replies) == 1
        call.takes_messages = False
        for _ in range(WAITING_MAX):
            receiver.on_message(request_)
        with pytest.raises(RpcError):
            receiver.on_message(request_)
        receiver.on_half_close()
        assert (len(call.replies), call.ended) == (1, [])
        call.takes_messages = True
        receiver.on_writable()
        assert (len(call.replies), call.ended) == (1 + WAITING_MAX, [None])

    run(scenario())
