"""The CommandBatcher of the etcd API, and procedures that are coroutines."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Any

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import KeyEmpty
from raftkv.server.protocols.etcd.command_batcher import CommandBatcher
from raftkv.server.protocols.etcd.coroutine_handlers import server_streaming, unary
from raftkv.server.protocols.etcd.handlers import RpcCall, RpcError
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.protocols.etcd.services import GATEWAY, PROCEDURES
from raftkv.server.protocols.etcd.translate.long_ranges import protobuf_part
from raftkv.server.protocols.etcd.translate.methods import BY_PATH
from raftkv.wire.commands import PUT, decode_batch
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.identity import Caller
from tests.support.member_loop import Run
from tests.support.waiting import eventually
from tests.unit.server.protocols.etcd.calls import CLUSTER_ID, RecordingCall, RecordingWriter, ServerRig

PUT_METHOD = BY_PATH["/etcdserverpb.KV/Put"]
RANGE_METHOD = BY_PATH["/etcdserverpb.KV/Range"]
GRANT_METHOD = BY_PATH["/etcdserverpb.Lease/LeaseGrant"]
TTL_METHOD = BY_PATH["/etcdserverpb.Lease/LeaseTimeToLive"]


def in_loop(run: Run, scenario: Callable[[], None]) -> None:
    async def main() -> None:
        scenario()

    run(main())


def test_commands_of_one_read_share_an_entry_and_a_batch_of_responses() -> None:
    rig, writer = ServerRig(), RecordingWriter()
    batcher = CommandBatcher(rig.server, writer)
    for tag in range(1, 6):
        batcher.submit(tag, PUT_METHOD, rpc.PutRequest(key=b"k%d" % tag, value=b"v"))
    assert batcher.in_flight == 5
    entries_before = len(entries_of(rig))
    batcher.flush()
    rig.cluster.settle()
    assert len(entries_of(rig)) == entries_before + 1
    assert [writer.responses[tag].header.revision for tag in range(1, 6)] == [2, 3, 4, 5, 6]
    assert writer.responses[1].header.cluster_id == CLUSTER_ID
    assert writer.batches == 1
    assert batcher.in_flight == 0
    assert batcher.in_flight_bytes == 0


def entries_of(rig: ServerRig) -> list[Any]:
    return [entry for save in rig.leader.journal.saves for entry in save[1]]


def test_an_invalid_request_fails_alone_and_at_once() -> None:
    rig, writer = ServerRig(), RecordingWriter()
    batcher = CommandBatcher(rig.server, writer)
    batcher.submit(1, PUT_METHOD, rpc.PutRequest(value=b"v"))
    batcher.submit(2, PUT_METHOD, rpc.PutRequest(key=b"k"))
    assert writer.failures[1] == (3, "etcdserver: key is not provided")
    batcher.flush()
    rig.cluster.settle()
    assert set(writer.responses) == {2}


def test_a_command_that_apply_refuses_has_its_status() -> None:
    rig, writer = ServerRig(), RecordingWriter()
    batcher = CommandBatcher(rig.server, writer)
    batcher.submit(1, PUT_METHOD, rpc.PutRequest(key=b"k", lease=5))
    batcher.flush()
    rig.cluster.settle()
    assert writer.failures[1] == (5, "etcdserver: requested lease not found")


def test_a_follower_forwards_writes_and_lease_requests_and_answers_reads() -> None:
    rig, writer = ServerRig(size=3), RecordingWriter()
    follower = next(member for member in rig.cluster.members.values() if member is not rig.leader)
    batcher = CommandBatcher(rig.of(follower), writer)
    batcher.submit(1, PUT_METHOD, rpc.PutRequest(key=b"k", value=b"v"))
    batcher.submit(2, GRANT_METHOD, rpc.LeaseGrantRequest(TTL=60, ID=9))
    batcher.flush()
    rig.cluster.settle()
    batcher.submit(3, TTL_METHOD, rpc.LeaseTimeToLiveRequest(ID=9))
    batcher.submit(4, RANGE_METHOD, rpc.RangeRequest(key=b"k"))
    batcher.flush()
    rig.cluster.settle()
    batcher.submit(5, RANGE_METHOD, rpc.RangeRequest(key=b"k", serializable=True))
    batcher.flush()  # what is applied here, at once
    assert not writer.failures
    assert writer.responses[1].header.member_id == follower.raft.node_id
    assert writer.responses[3].grantedTTL == 60
    assert [key_value.value for key_value in writer.responses[4].kvs] == [b"v"]
    assert writer.responses[5].count == 1


def test_a_range_longer_than_one_answer_comes_whole(run: Run) -> None:
    async def scenario() -> None:
        rig, writer = ServerRig(Limits(range_reply_bytes_max=4096)), RecordingWriter()
        batcher = CommandBatcher(rig.server, writer)
        for tag in range(100):
            batcher.submit(tag, PUT_METHOD, rpc.PutRequest(key=b"k%03d" % tag, value=b"v" * 1000))
        batcher.flush()
        rig.cluster.settle()
        batcher.submit(1000, RANGE_METHOD, rpc.RangeRequest(key=b"k", range_end=b"l"))
        batcher.submit(1001, RANGE_METHOD, rpc.RangeRequest(key=b"k", range_end=b"l", limit=50, sort_order=2))
        batcher.submit(1002, RANGE_METHOD, rpc.RangeRequest(key=b"k", range_end=b"l", sort_target=4))
        batcher.flush()
        while len(writer.responses) < 102 or not writer.failures:
            rig.cluster.settle()
            await asyncio.sleep(0)
        assert [key_value.key for key_value in writer.responses[1000].kvs] == [b"k%03d" % i for i in range(100)]
        assert (writer.responses[1000].count, writer.responses[1000].more) == (100, False)
        assert [key_value.key for key_value in writer.responses[1001].kvs] == [b"k%03d" % i for i in range(99, 49, -1)]
        assert writer.responses[1001].more
        assert writer.failures[1002].text == "etcdserver: request is too large"

    run(scenario())


def test_a_long_range_is_encoded_over_many_turns(run: Run) -> None:
    async def scenario() -> None:
        rig, writer = ServerRig(), RecordingWriter()
        sizes: list[int] = []

        def encode_part(key_values: Any) -> bytes:
            sizes.append(len(key_values))
            return protobuf_part(key_values)

        batcher = CommandBatcher(rig.server, writer, encode_part=encode_part)
        for tag in range(1_700):
            batcher.submit(tag, PUT_METHOD, rpc.PutRequest(key=b"k%04d" % tag, value=b"v"))
        batcher.flush()
        rig.cluster.settle()
        for tag in (2_000, 2_001, 2_002):
            batcher.submit(
                tag, RANGE_METHOD, rpc.RangeRequest(key=b"k", range_end=b"l", limit=0 if tag < 2_002 else 400)
            )
        batcher.flush()
        rig.cluster.settle()
        assert set(writer.responses) - set(range(1_700)) == {2_002}, "the short one is answered, the others are begun"
        batcher.forget(2_001)
        await eventually(lambda: 2_000 in writer.responses, interval_s=0)
        assert [key_value.key for key_value in writer.responses[2_000].kvs] == [b"k%04d" % i for i in range(1_700)]
        assert (
            writer.responses[2_000].count,
            writer.responses[2_000].more,
            writer.responses[2_000].header.revision,
        ) == (
            1_700,
            False,
            1_701,
        )
        assert sizes == [500, 500, 500, 200]
        assert (len(writer.responses[2_002].kvs), writer.responses[2_002].more) == (400, True)
        assert not batcher.in_flight

    run(scenario())


def test_callers_do_not_share_a_group() -> None:
    rig, writer = ServerRig(), RecordingWriter()
    batcher = CommandBatcher(rig.server, writer)
    for tag, user in enumerate(["ann", "ann", "bob"]):
        batcher.submit(tag, PUT_METHOD, rpc.PutRequest(key=b"k%d" % tag), Caller(user, 4))
    batcher.flush()
    rig.cluster.settle()
    groups = [group for entry in entries_of(rig) if entry.kind == 1 for group in decode_batch(entry.data)[1]]
    assert [(user, revision, len(commands)) for *_, user, revision, commands in groups if user] == [
        ("ann", 4, 2),
        ("bob", 4, 1),
    ]


def test_responses_for_a_closed_connection_are_dropped() -> None:
    rig, writer = ServerRig(), RecordingWriter()
    batcher = CommandBatcher(rig.server, writer)
    batcher.submit(1, PUT_METHOD, rpc.PutRequest(key=b"a"))
    batcher.submit(2, PUT_METHOD, rpc.PutRequest(key=b"b"))
    batcher.flush()
    batcher.forget(1)
    rig.cluster.settle()
    assert set(writer.responses) == {2}
    batcher.submit(3, PUT_METHOD, rpc.PutRequest(key=b"c"))
    batcher.flush()
    batcher.close()
    rig.cluster.settle()
    assert set(writer.responses) == {2}
    assert batcher.in_flight_bytes == 0


def test_one_command_can_be_awaited(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig()
        answer = await rig.server.api.execute([PUT, 0, b"k", b"v", 0, 0])
        assert answer[1] == 2
        with pytest.raises(KeyEmpty):
            await rig.server.api.execute([PUT, 0, b"", b"v", 0, 0])

    run(scenario())


def test_a_coroutine_responds_fails_and_is_cancelled(run: Run) -> None:
    async def scenario() -> None:
        canceled = asyncio.Event()

        async def answer(server: EtcdServer, call: RpcCall, request: Any) -> rpc.StatusResponse:
            if request.key == b"refuse":
                raise RpcError(2, "election: no leader")
            if request.key == b"wait":
                try:
                    await asyncio.Event().wait()
                except asyncio.CancelledError:
                    canceled.set()
                    raise
            await server.api.execute([PUT, 0, request.key, b"", 0, 0])
            return rpc.StatusResponse(version="3")

        rig = ServerRig()
        opened = unary(answer)
        calls = {key: RecordingCall() for key in (b"good", b"", b"refuse", b"wait")}
        receivers = {key: opened(rig.server, call) for key, call in calls.items()}
        for key, receiver in receivers.items():
            receiver.on_message(rpc.PutRequest(key=key))
            receiver.on_half_close()
        await eventually(lambda: calls[b"good"].ended, interval_s=0)
        assert calls[b"good"].replies == [rpc.StatusResponse(version="3")]
        assert calls[b"good"].ended == [None]
        assert calls[b""].ended == [(3, "etcdserver: key is not provided")]
        assert calls[b"refuse"].ended == [(2, "election: no leader")]
        receivers[b"wait"].on_abort()
        await canceled.wait()
        assert calls[b"wait"].ended == []

    run(scenario())


def test_a_stream_pauses_while_the_client_does_not_read(run: Run) -> None:
    async def scenario() -> None:
        async def count(server: EtcdServer, call: RpcCall, request: Any) -> AsyncGenerator[rpc.StatusResponse]:
            for number in range(4):
                yield rpc.StatusResponse(leader=number)

        call = RecordingCall()
        call.takes_messages = False
        receiver = server_streaming(count)(ServerRig().server, call)
        receiver.on_message(rpc.StatusRequest())
        for _ in range(20):
            await asyncio.sleep(0)
        assert len(call.replies) == 1
        call.takes_messages = True
        receiver.on_writable()
        await eventually(lambda: call.ended, interval_s=0)
        assert call.replies == [rpc.StatusResponse(leader=number) for number in range(4)]

    run(scenario())


def test_every_procedure_has_one_path_of_each_kind() -> None:
    assert all(path == procedure.path for path, procedure in PROCEDURES.items())
    assert len(GATEWAY) == sum(len(procedure.gateway) for procedure in PROCEDURES.values())
