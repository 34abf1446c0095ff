"""Keep-alive streams of etcd's API, and commands that wait for a leader."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import DeadlineExceeded, LeadershipLost, NoQuorum, NotLeader, OutcomeUnknown, ShuttingDown
from raftkv.server.protocols.etcd.command_batcher import CommandBatcher
from raftkv.server.protocols.etcd.handlers import RpcError
from raftkv.server.protocols.etcd.keepalive import KeepAliveStream, _Batch
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.protocols.etcd.translate.methods import BY_PATH
from raftkv.server.replica.leader_wait import is_retriable
from raftkv.wire.commands import PUT, RANGE
from raftkv.wire.etcd import rpc_pb2 as rpc
from tests.support.member_loop import Run
from tests.support.waiting import eventually
from tests.unit.server.protocols.etcd.calls import RecordingCall, RecordingWriter, ServerRig

PUT_METHOD = BY_PATH["/etcdserverpb.KV/Put"]
RANGE_METHOD = BY_PATH["/etcdserverpb.KV/Range"]
TTL_METHOD = BY_PATH["/etcdserverpb.Lease/LeaseTimeToLive"]
GRANT_METHOD = BY_PATH["/etcdserverpb.Lease/LeaseGrant"]


def grant(rig: ServerRig, *leases: int) -> None:
    writer = RecordingWriter()
    batcher = CommandBatcher(rig.server, writer)
    for lease in leases:
        batcher.submit(lease, GRANT_METHOD, rpc.LeaseGrantRequest(TTL=60, ID=lease))
    batcher.flush()
    rig.cluster.settle()
    assert len(writer.responses) == len(leases)


def keep(stream: KeepAliveStream, *leases: int) -> None:
    for lease in leases:
        stream.on_message(rpc.LeaseKeepAliveRequest(ID=lease))


async def pass_time_until(rig: ServerRig, condition: Callable[[], object]) -> None:
    await eventually(condition, step=lambda: rig.cluster.pass_time(25))


def answers(call: RecordingCall) -> list[tuple[int, int]]:
    return [(reply.ID, reply.TTL) for reply in call.replies if isinstance(reply, rpc.LeaseKeepAliveResponse)]


def test_responses_are_in_order_and_an_unknown_lease_has_ttl_0(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig()
        grant(rig, 5, 6)
        call = RecordingCall()
        stream = KeepAliveStream(rig.server, call)
        keep(stream, 6, 99, 5, 6)
        await pass_time_until(rig, lambda: len(call.replies) == 4)
        assert answers(call) == [(6, 60), (99, 0), (5, 60), (6, 60)]
        keep(stream, 5)
        stream.on_half_close()
        assert not call.ended, "what was asked is answered first"
        await pass_time_until(rig, lambda: call.ended)
        assert (answers(call)[4:], call.ended) == ([(5, 60)], [None])

    run(scenario())


def test_a_restored_lease_is_answered_as_one_that_has_ended(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig()
        grant(rig, 5)
        rig.server.api.view.leases.mark_as_restored()
        grant(rig, 6)
        call = RecordingCall()
        keep(KeepAliveStream(rig.server, call), 5, 6)
        await pass_time_until(rig, lambda: len(call.replies) == 2)
        assert answers(call) == [(5, 0), (6, 60)]

    run(scenario())


def test_a_member_that_stops_answers_and_ends_the_stream(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig()
        grant(rig, 5)
        idle, busy = RecordingCall(), RecordingCall()
        KeepAliveStream(rig.server, idle)
        keep(KeepAliveStream(rig.server, busy), 5)
        rig.server.api.end_waits()
        stopped = (14, "etcdserver: server stopped")
        assert (idle.ended, busy.ended) == ([stopped], [])
        await pass_time_until(rig, lambda: busy.ended)
        assert (answers(busy), busy.ended) == ([(5, 60)], [stopped])
        assert not rig.server.api.on_stop

    run(scenario())


def test_streams_of_one_turn_share_a_request_to_the_leader(run: Run, monkeypatch) -> None:
    async def scenario() -> None:
        rig = ServerRig(Limits(keep_alive_leases_max=3))
        grant(rig, *range(1, 6))
        asked: list[Any] = []
        on_answers = _Batch.on_answers

        def recording(batcher: _Batch, group: Any, answers: Any) -> None:
            asked.append(group.commands)
            on_answers(batcher, group, answers)

        monkeypatch.setattr(_Batch, "on_answers", recording)
        calls = [RecordingCall() for _ in range(5)]
        for lease, call in enumerate(calls, 1):
            keep(KeepAliveStream(rig.server, call), lease)
        await pass_time_until(rig, lambda: all(call.replies for call in calls))
        assert [len(commands[0][1]) for commands in asked] == [3, 2]
        assert [answers(call) for call in calls] == [[(lease, 60)] for lease in range(1, 6)]

    run(scenario())


def test_responses_wait_for_a_client_that_does_not_read(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig()
        grant(rig, 5)
        call = RecordingCall()
        call.takes_messages = False
        stream = KeepAliveStream(rig.server, call)
        keep(stream, 5)
        stream.on_half_close()
        for _ in range(10):
            rig.cluster.pass_time(25)
            await asyncio.sleep(0)
        assert not call.replies and not call.ended
        call.takes_messages = True
        stream.on_writable()
        assert (answers(call), call.ended) == ([(5, 60)], [None])

    run(scenario())


def test_too_many_keep_alives_at_once_end_the_stream(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig(Limits(connection_in_flight_requests_max=4))
        stream = KeepAliveStream(rig.server, RecordingCall())
        keep(stream, 1, 2, 3, 4)
        with pytest.raises(RpcError, match="too many requests"):
            keep(stream, 5)
        stream.on_abort()
        rig.cluster.settle()

    run(scenario())


def test_keep_alives_survive_the_loss_of_the_leader(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig(size=3)
        grant(rig, 5)
        follower = rig.cluster.followers()[0]
        call = RecordingCall()
        stream = KeepAliveStream(rig.of(follower), call)
        rig.cluster.cut.add(rig.leader.node_id)
        keep(stream, 5)  # forwarded to a leader that has failed
        await pass_time_until(rig, lambda: call.replies or call.ended)
        assert (answers(call), call.ended) == ([(5, 60)], [])

    run(scenario())


def test_keep_alives_without_a_leader_end_in_time(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig(size=3)
        rig.cluster.cut.update(rig.cluster.ids)
        rig.cluster.pass_time(5_000)
        call = RecordingCall()
        keep(KeepAliveStream(rig.server, call), 5)
        await pass_time_until(rig, lambda: call.ended)
        assert call.ended == [(14, "etcdserver: request timed out")]
        assert not rig.server.api.service.leader_wait

    run(scenario())


class Waiters:
    """A follower without a connection to the others, with a pending write, read and lease request."""

    def __init__(self) -> None:
        self.rig = ServerRig(size=3)
        grant(self.rig, 9)
        self.server = self.rig.of(self.rig.cluster.followers()[0])
        self.writer = RecordingWriter()
        self.batcher = CommandBatcher(self.server, self.writer)
        self.rig.cluster.cut.update(self.rig.cluster.ids)
        self.rig.cluster.pass_time(5_000)
        assert not self.server.api.view.knows_leader

    def ask(self, timeout_ms: int = 0) -> None:
        self.batcher.submit(1, PUT_METHOD, rpc.PutRequest(key=b"k", value=b"v"), timeout_ms=timeout_ms)
        self.batcher.submit(2, RANGE_METHOD, rpc.RangeRequest(key=b"k"), timeout_ms=timeout_ms)
        self.batcher.submit(3, TTL_METHOD, rpc.LeaseTimeToLiveRequest(ID=9), timeout_ms=timeout_ms)
        self.batcher.flush()


def test_commands_wait_for_a_leader_and_are_done_once(run: Run) -> None:
    async def scenario() -> None:
        waiters = Waiters()
        waiters.ask()
        asked = asyncio.ensure_future(waiters.server.api.execute([PUT, 0, b"other", b"", 0, 0]))
        read = asyncio.ensure_future(waiters.server.api.execute([RANGE, 0, b"k", b"", 0, 0, 0, 0, 0, 0, 0, 0]))
        given_up = asyncio.ensure_future(waiters.server.api.execute([PUT, 0, b"given up", b"", 0, 0]))
        await asyncio.sleep(0.1)
        given_up.cancel()
        assert len(waiters.server.api.service.leader_wait) == 6
        assert waiters.batcher.in_flight_bytes
        waiters.rig.cluster.cut.clear()
        await pass_time_until(waiters.rig, lambda: len(waiters.writer.responses) == 3 and asked.done() and read.done())
        assert waiters.writer.responses[3].grantedTTL == 60
        assert not waiters.writer.failures and not waiters.batcher.in_flight_bytes and not waiters.batcher.in_flight
        found = await waiters.server.api.execute([RANGE, 1, b"\0", b"\0", 0, 0, 0, 0, 0, 0, 0, 0])
        assert sorted((items[0], items[3]) for items in found[2]) == [(b"k", 1), (b"other", 1)]

    run(scenario())


def test_commands_wait_until_their_deadline(run: Run) -> None:
    async def scenario() -> None:
        waiters = Waiters()
        waiters.ask(timeout_ms=1_000)
        await pass_time_until(waiters.rig, lambda: len(waiters.writer.failures) == 3)
        assert set(waiters.writer.failures.values()) == {(14, "etcdserver: request timed out")}
        task = asyncio.ensure_future(waiters.server.api.execute([PUT, 0, b"k", b"", 0, 0]))
        await pass_time_until(waiters.rig, task.done)
        with pytest.raises(DeadlineExceeded):
            await task
        assert not waiters.server.api.service.leader_wait and not waiters.batcher.in_flight_bytes

    run(scenario())


def test_a_cancelled_command_that_waits_for_a_leader_is_not_carried_out(run: Run) -> None:
    async def scenario() -> None:
        waiters = Waiters()
        waiters.batcher.submit(1, PUT_METHOD, rpc.PutRequest(key=b"a"))
        waiters.batcher.submit(2, PUT_METHOD, rpc.PutRequest(key=b"b"))
        waiters.batcher.flush()
        waiters.batcher.submit(3, PUT_METHOD, rpc.PutRequest(key=b"c"))
        waiters.batcher.flush()
        waiters.batcher.forget(1)
        waiters.batcher.forget(3)
        waiters.rig.cluster.cut.clear()
        await pass_time_until(waiters.rig, lambda: waiters.writer.responses)
        found = await waiters.server.api.execute([RANGE, 1, b"\0", b"\0", 0, 0, 0, 0, 0, 0, 0, 0])
        assert [items[0] for items in found[2]] == [b"b"]
        assert not waiters.batcher.in_flight_bytes

    run(scenario())


def test_few_commands_wait_for_a_leader_and_they_fail_at_shutdown(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig(Limits(pending_writes_max=2), size=3)
        rig.cluster.cut.update(rig.cluster.ids)
        rig.cluster.pass_time(5_000)
        writer = RecordingWriter()
        batcher = CommandBatcher(rig.server, writer)
        for tag in range(3):
            batcher.submit(tag, PUT_METHOD, rpc.PutRequest(key=b"k"))
            batcher.flush()
        assert writer.failures == {2: (14, "etcdserver: no leader")}
        rig.leader.service.begin_shutdown()
        await pass_time_until(rig, lambda: len(writer.failures) == 3)
        assert writer.failures[0] == (14, "etcdserver: server stopped")

    run(scenario())


def test_thousands_of_waiting_commands_are_retried_in_portions_and_once_each(run: Run) -> None:
    async def scenario() -> None:
        waiters = Waiters()
        for tag in range(5_000):
            waiters.batcher.submit(
                tag, PUT_METHOD, rpc.PutRequest(key=b"k%d" % tag), timeout_ms=0 if tag % 5 else 1_000
            )
            waiters.batcher.flush()
        assert len(waiters.server.api.service.leader_wait) == 5_000
        waiters.rig.cluster.pass_time(2_000)
        await pass_time_until(waiters.rig, lambda: len(waiters.writer.failures) == 1_000)
        assert {tag % 5 for tag in waiters.writer.failures} == {0}
        waiters.rig.cluster.cut.clear()
        await pass_time_until(waiters.rig, lambda: len(waiters.writer.responses) == 4_000)
        found = await waiters.server.api.execute([RANGE, 1, b"\0", b"\0", 0, 0, 0, 0, 0, 0, 0, 0])
        assert (len(found[2]), {items[3] for items in found[2]}) == (4_000, {1})
        assert not waiters.batcher.in_flight_bytes and not waiters.server.api.service.leader_wait

    run(scenario())


def test_which_errors_wait() -> None:
    assert all(is_retriable(error) for error in (NotLeader(), NoQuorum(), ShuttingDown()))
    for error in (OutcomeUnknown(), LeadershipLost(), NoQuorum(may_have_happened=True)):
        assert not is_retriable(error)
        assert is_retriable(error, is_idempotent=True)
    assert not is_retriable(DeadlineExceeded(may_have_happened=True), is_idempotent=True)


def test_a_call_that_needs_a_leader_is_not_refused_during_a_failover() -> None:
    """Clients of a leader that has crashed arrive just then, and Go's client gives up a watch after `no leader`."""
    rig = ServerRig(size=3)
    server = rig.of(rig.cluster.followers()[0])
    rig.cluster.pass_time(200)
    rig.cluster.cut.update(rig.cluster.ids)
    while server.api.view.knows_leader:
        rig.cluster.pass_time(100)
    assert server.refusal({"hasleader": "true"}) is None
    rig.cluster.pass_time(2_000)
    assert server.refusal({"hasleader": "true"}) == (14, "etcdserver: no leader")


def test_a_call_that_needs_a_leader_now() -> None:
    rig = ServerRig(size=3)
    server: EtcdServer = rig.server
    assert server.refusal({"hasleader": "true"}) is None
    rig.cluster.cut.update(rig.cluster.ids)
    rig.cluster.pass_time(5_000)
    assert server.refusal({"hasleader": "true"}) == (14, "etcdserver: no leader")
    assert server.refusal({"hasleader": "false"}) is None
    assert server.refusal({}) is None
