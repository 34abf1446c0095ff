"""A member does no work for callers who have gone, and finishes the reads of those who wait. Time is virtual."""

import asyncio
from unittest.mock import Mock

import msgpack
import pytest

from raftkv.server.protocols.etcd.command_batcher import CommandBatcher
from raftkv.server.protocols.etcd.translate.methods import BY_PATH
from raftkv.server.protocols.etcd.translate.requests import range_command
from raftkv.server.protocols.native.connection import NativeConnection
from raftkv.server.replica import service
from raftkv.server.replica.groups import Group
from raftkv.wire.commands import GET, OK, PUT
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.protocol import HELLO, PREFACE, PROTOCOL_VERSION
from tests.unit.server.protocols.etcd.calls import RecordingWriter, ServerRig
from tests.unit.server.replica.minicluster import TICK_MS
from tests.unit.server.replica.response_sinks import ResponseRecorder

KEYS = 5_000
SCAN_MS = 250
RANGE_METHOD, PUT_METHOD = BY_PATH["/etcdserverpb.KV/Range"], BY_PATH["/etcdserverpb.KV/Put"]
SCAN = rpc.RangeRequest(key=b"k", range_end=b"l", sort_target="MOD", sort_order="DESCEND", limit=1)


class SlowMember:
    """A member that needs SCAN_MS to scan its keys."""

    def __init__(self, role="leader"):
        rig = ServerRig(size=1 if role == "leader" else 2)
        self.cluster = rig.cluster
        member = rig.leader if role == "leader" else rig.cluster.followers()[0]
        self.server, self.service, self.store = rig.of(member), member.service, member.storage.store
        puts = [[PUT, 0, b"k%04d" % number, b"", 0, 0] for number in range(KEYS)]
        rig.leader.service.submit_writes(Group(request_ids=[0] * KEYS, commands=puts, deadline_ms=1 << 40))
        rig.cluster.pass_time(200)
        self.writer = RecordingWriter()
        self.batcher = CommandBatcher(self.server, self.writer)
        self._affordable = self.store.keys_scanned

    def work(self, duration_ms):
        """Let the time pass, and return the number of keys that were scanned."""
        before, cluster = self.store.keys_scanned, self.cluster
        for _ in range(duration_ms // TICK_MS):
            cluster.now_ms += TICK_MS
            self._affordable = min(self._affordable, self.store.keys_scanned) + KEYS * TICK_MS // SCAN_MS
            for member in cluster.members.values():
                member.tick()
            for _ in range(10):
                if self.store.keys_scanned < self._affordable:
                    cluster.turn_once()
        return self.store.keys_scanned - before

    def scan_by_etcd(self, tags, timeout_ms=0, request=SCAN):
        for tag in tags:
            self.batcher.submit(tag, RANGE_METHOD, request, timeout_ms=timeout_ms)
        self.batcher.flush()


@pytest.fixture(params=["leader", pytest.param("follower", marks=pytest.mark.slow)])
def member(request):
    return SlowMember(request.param)


@pytest.mark.slow
async def test_each_native_read_of_a_batch_has_its_own_deadline(member, monkeypatch):
    monkeypatch.setattr(member.server.api, "view", Mock(hello=dict))
    received = msgpack.Unpacker()
    transport = Mock(write=received.feed, get_extra_info=lambda *_: None, is_closing=lambda: False)
    connection = NativeConnection(member.server.api)
    connection.connection_made(transport)
    requests = [(1, 0, [HELLO, {"protocol": PROTOCOL_VERSION}])]
    requests += [(number, 500, range_command(SCAN)) for number in range(2, 14)] + [(14, 60_000, range_command(SCAN))]
    connection.data_received(PREFACE + b"".join(map(msgpack.packb, requests)))
    member.work(2_000)
    assert member.work(500) == 0
    answers = dict(received)
    assert len(answers) == 14
    assert [answers[number][0] == OK for number in (2, 13, 14)] == [True, False, True]
    connection.connection_lost(None)


@pytest.mark.parametrize("how", ["deadline", "cancellation"])
def test_only_the_etcd_calls_whose_callers_wait_are_continued(member, how):
    member.batcher.submit(100, RANGE_METHOD, SCAN)
    member.scan_by_etcd(range(40), 500 if how == "deadline" else 0)
    member.work(100)
    if how == "cancellation":
        for tag in range(40):
            member.batcher.forget(tag)
    member.work(2_000)
    assert member.work(500) == 0
    assert 100 in member.writer.responses
    assert member.batcher.in_flight == 0


@pytest.mark.slow
@pytest.mark.parametrize("timeout_ms", [0, 2_700])
def test_the_request_timeout_of_the_member_does_not_stop_a_burst(member, timeout_ms):
    member.server.api.request_timeout_ms = 500
    member.scan_by_etcd(range(10), timeout_ms)
    member.work(2_700)
    assert len(member.writer.responses) == 10


async def test_a_read_of_an_http_handler_runs_until_the_handler_is_cancelled(member):
    calls = [asyncio.create_task(member.server.api.execute(range_command(SCAN), timeout_ms=300)) for _ in range(12)]
    await asyncio.sleep(0)
    member.work(1_000)
    for call in calls[:-1]:
        call.cancel()
    assert member.work(3_000) <= 1.1 * KEYS
    assert (await calls[-1])[0] == OK


def test_a_pause_before_a_read_arrives_does_not_count_against_it():
    member = SlowMember()
    member.cluster.now_ms += 20_000
    member.scan_by_etcd([1], 1_000)
    member.cluster.turn_once()
    member.work(500)
    assert 1 in member.writer.responses


@pytest.mark.long
def test_steady_overload_keeps_a_goodput_and_starves_no_patient_read():
    member, sinks, in_time = SlowMember(), [], 0
    # Each read scans the keys eight times, which takes 2 s. One arrives per second, with a timeout of 25 s.
    command = BY_PATH["/etcdserverpb.KV/Txn"].command(rpc.TxnRequest(success=[rpc.RequestOp(request_range=SCAN)] * 8))
    patient = ResponseRecorder()
    for second in range(100):
        sinks.append(ResponseRecorder())
        member.service.submit(Group(sinks[-1], [0], [command], deadline_ms=member.service.deadline(25_000)))
        if second == 40:
            member.service.submit(Group(patient, [0], [command], deadline_ms=member.service.deadline(0)))
        before = sum(len(sink.answers) for sink in sinks[-25:])
        member.work(1_000)
        if second >= 60:
            in_time += sum(len(sink.answers) for sink in sinks[-25:]) - before
    assert in_time >= 12, "the capacity is 20"
    assert patient.answers


def test_a_scan_takes_short_steps_only_beside_writes():
    member = SlowMember()
    member.scan_by_etcd([1])
    while not member.writer.responses:
        before = member.store.keys_scanned
        member.cluster.turn_once()
        assert member.store.keys_scanned - before <= 1_024
    member.work(2_000)
    member.scan_by_etcd([2])
    for _ in range(5):
        member.cluster.turn_once()
    assert 2 in member.writer.responses


def test_a_short_list_does_not_wait_until_long_scans_have_finished():
    member = SlowMember()
    for tag in range(12):
        member.scan_by_etcd([tag])
    member.scan_by_etcd([100], request=rpc.RangeRequest(key=b"k", range_end=b"k1500", sort_order="DESCEND", limit=1))
    while 100 not in member.writer.responses:
        member.cluster.turn_once()
    assert len(member.writer.responses) <= 2


@pytest.mark.parametrize("how", ["deadline", "cancellation", "closed connection", "cancelled handler"])
@pytest.mark.parametrize("queued_ms", [0, 2_000])
async def test_a_write_does_not_stay_queued_for_a_caller_who_has_gone(how, queued_ms, monkeypatch):
    rig, writer = ServerRig(), RecordingWriter()
    batcher = CommandBatcher(rig.server, writer)
    with monkeypatch.context() as patch:
        patch.setattr(service, "ENTRIES_IN_FLIGHT_MAX", 0)
        if how == "cancelled handler":
            call = asyncio.create_task(rig.server.api.execute([PUT, 0, b"gone", b"", 0, 0]))
            await asyncio.sleep(0)
            call.cancel()
            await asyncio.wait([call])
        else:
            batcher.submit(1, PUT_METHOD, rpc.PutRequest(key=b"gone"), timeout_ms=500 if how == "deadline" else 0)
        if how == "cancellation":
            batcher.flush()
            batcher.forget(1)
        elif how == "closed connection":
            batcher.flush()
            batcher.close()
            batcher = CommandBatcher(rig.server, writer)
        for tag in (2, 3):
            batcher.submit(tag, PUT_METHOD, rpc.PutRequest(key=b"wanted"))
        batcher.flush()
        batcher.forget(3)
        rig.cluster.pass_time(queued_ms)
    rig.cluster.pass_time(100)
    assert 2 in writer.responses
    assert (rig.leader.storage.store.read([GET, 0, b"gone"])[2] is None) == bool(queued_ms)
