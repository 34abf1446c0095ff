"""Watch streams of etcd's API on a member of a MiniCluster: ids, order, refusals, fragments, progress, and how they
end.
"""

import asyncio
from itertools import pairwise
from typing import Any

import pytest

from raftkv.common.limits import Limits
from raftkv.server.protocols.etcd.command_batcher import CommandBatcher
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.protocols.etcd.services import PROCEDURES
from raftkv.server.protocols.etcd.translate.methods import BY_PATH
from raftkv.server.protocols.etcd.watch import DUPLICATE_ID, PROGRESS_REQUESTS_MAX, WatchStream
from raftkv.wire.etcd import rpc_pb2 as rpc
from tests.support.member_loop import Run
from tests.support.waiting import eventually
from tests.unit.server.protocols.etcd.calls import RecordingCall, RecordingWriter, ServerRig

PUT = BY_PATH["/etcdserverpb.KV/Put"]
DELETE = BY_PATH["/etcdserverpb.KV/DeleteRange"]
TXN = BY_PATH["/etcdserverpb.KV/Txn"]
COMPACT = BY_PATH["/etcdserverpb.KV/Compact"]


class WatchClient:
    """One watch stream, and a writer."""

    def __init__(
        self, rig: ServerRig, server: EtcdServer | None = None, metadata: dict[str, str] | None = None
    ) -> None:
        self.rig = rig
        self.call = RecordingCall(metadata)
        self.stream = WatchStream(server or rig.server, self.call)
        self._writer = RecordingWriter()
        self._batcher = CommandBatcher(rig.server, self._writer)
        self._tag = 0

    def create(self, key: bytes = b"k", **fields: Any) -> None:
        self.stream.on_message(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=key, **fields)))

    def cancel(self, watch_id: int) -> None:
        self.stream.on_message(rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=watch_id)))

    def ask_progress(self) -> None:
        self.stream.on_message(rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()))

    def do(self, *calls: Any) -> None:
        """All of them in one entry."""
        for method, request in calls:
            self._tag += 1
            self._batcher.submit(self._tag, method, request)
        self._batcher.flush()
        self.rig.cluster.settle()
        assert not self._writer.failures

    def put(self, *pairs: tuple[bytes, bytes]) -> None:
        self.do(*((PUT, rpc.PutRequest(key=key, value=value)) for key, value in pairs))

    def received(self) -> list[rpc.WatchResponse]:
        """What has come since the last time."""
        self.rig.cluster.settle()
        replies, self.call.replies = self.call.replies, []
        return [
            rpc.WatchResponse.FromString(reply)
            if isinstance(reply, bytes)
            else rpc.WatchResponse.FromString(reply.SerializeToString())
            for reply in replies
        ]


def summaries(responses: list[rpc.WatchResponse]) -> list[tuple[int, int, list[bytes]]]:
    """Watch id, header revision, and what its events put or delete."""
    return [
        (response.watch_id, response.header.revision, [event.kv.value or event.kv.key for event in response.events])
        for response in responses
    ]


def test_ids_created_first_events_and_the_end() -> None:
    client = WatchClient(ServerRig())
    client.create()
    client.create(watch_id=7)
    client.create(b"\0", range_end=b"\0")
    responses = client.received()
    assert [(r.watch_id, r.created, r.canceled, r.header.revision) for r in responses] == [
        (0, True, False, 1),
        (7, True, False, 1),
        (1, True, False, 1),
    ]
    assert responses[0].header.member_id == client.rig.leader.node_id
    client.put((b"k", b"1"))
    assert summaries(client.received()) == [(0, 2, [b"1"]), (7, 2, [b"1"]), (1, 2, [b"1"])]
    client.cancel(0)
    client.cancel(0)
    client.cancel(99)
    (ended,) = client.received()
    assert (ended.watch_id, ended.canceled, ended.created, ended.compact_revision) == (0, True, False, 0)
    client.create(watch_id=0)
    client.create(watch_id=7)
    first, second = client.received()
    assert (first.watch_id, first.created) == (2, True), "an id is not given twice"
    assert (second.watch_id, second.created, second.canceled) == (-1, True, True)
    assert second.cancel_reason == DUPLICATE_ID
    client.cancel(7)
    client.create(watch_id=7)
    assert [(r.watch_id, r.created, r.canceled) for r in client.received()] == [(7, False, True), (7, True, False)]
    client.stream.on_half_close()
    client.put((b"k", b"2"))
    assert sorted(summaries(client.received())) == [(1, 3, [b"2"]), (2, 3, [b"2"]), (7, 3, [b"2"])]
    assert not client.call.ended


def test_the_first_given_id_is_skipped_by_the_counter() -> None:
    client = WatchClient(ServerRig())
    client.create(watch_id=1)
    client.create()
    client.create()
    assert [response.watch_id for response in client.received()] == [1, 0, 2]


def test_refusals_are_sent_in_the_order_of_the_requests() -> None:
    client = WatchClient(ServerRig())
    client.create()
    client.create(b"b", range_end=b"a")
    client.create(watch_id=5)
    client.create(watch_id=5)
    client.create(start_revision=-3)
    client.create(b"k" * 20_000)
    client.stream.on_message(rpc.WatchRequest())
    client.create(b"", range_end=b"\0")
    responses = client.received()
    assert [(r.watch_id, r.canceled, r.cancel_reason) for r in responses] == [
        (0, False, ""),
        (-1, True, "mvcc: watcher range is empty"),
        (5, False, ""),
        (-1, True, DUPLICATE_ID),
        (-1, True, "etcdserver: mvcc: required revision has been compacted"),
        (-1, True, "etcdserver: request is too large"),
        (1, False, ""),
    ]
    assert all(response.created for response in responses)


def test_each_revision_is_one_response_and_history_is_one() -> None:
    client = WatchClient(ServerRig())
    client.create()
    client.create(b"a", range_end=b"z", prev_kv=True, filters=[rpc.WatchCreateRequest.NODELETE])
    client.received()
    client.put((b"k", b"1"), (b"b", b"2"), (b"k", b"3"))
    assert summaries(client.received()) == [
        (0, 2, [b"1"]),
        (0, 4, [b"3"]),
        (1, 2, [b"1"]),
        (1, 3, [b"2"]),
        (1, 4, [b"3"]),
    ]
    client.do((DELETE, rpc.DeleteRangeRequest(key=b"k")), (PUT, rpc.PutRequest(key=b"c", value=b"4")))
    responses = client.received()
    assert summaries(responses) == [(0, 5, [b"k"]), (1, 6, [b"4"])]
    assert responses[0].events[0].type == 1
    client.create(b"a", range_end=b"z", start_revision=3, prev_kv=True)
    created, past = client.received()
    assert (created.watch_id, created.created, created.header.revision) == (2, True, 6)
    assert summaries([past]) == [(2, 6, [b"2", b"3", b"k", b"4"])]
    assert past.events[1].prev_kv.value == b"1"
    assert past.events[2].prev_kv.value == b"3"


def test_a_watch_from_a_future_revision_gets_no_earlier_events() -> None:
    client = WatchClient(ServerRig())
    client.create(start_revision=4)
    client.received()
    client.put((b"k", b"1"), (b"k", b"2"), (b"k", b"3"))
    assert summaries(client.received()) == [(0, 4, [b"3"])]


def test_a_watch_of_compacted_history() -> None:
    client = WatchClient(ServerRig())
    client.put((b"k", b"1"), (b"k", b"2"), (b"k", b"3"))
    client.do((COMPACT, rpc.CompactionRequest(revision=3)))
    client.create(start_revision=2)
    client.create(start_revision=3)
    began, ended, other, past = client.received()
    assert (began.watch_id, began.created, began.canceled) == (0, True, False)
    assert (ended.watch_id, ended.canceled, ended.compact_revision, ended.header.revision) == (0, True, 3, 0)
    assert (ended.cancel_reason, len(ended.events)) == ("", 0)
    assert summaries([other, past]) == [(1, 4, []), (1, 4, [b"2", b"3"])]
    client.create(watch_id=5, start_revision=2)
    client.create(watch_id=5)
    responses = client.received()
    client.cancel(5)
    client.cancel(5)
    client.create(watch_id=5)
    client.cancel(5)
    client.create(watch_id=5, start_revision=2)
    client.cancel(5)
    client.create(watch_id=5)
    responses += client.received()
    assert [(r.watch_id, r.created, r.canceled) for r in responses] == [
        (5, True, False),
        (5, False, True),
        (-1, True, True),
        (5, False, True),
        *[(5, True, False), (5, False, True)] * 2,
        (5, True, False),
    ]
    assert responses[2].cancel_reason == DUPLICATE_ID, "as in etcd its id is in use until it is canceled"


def test_history_compacted_under_a_slow_client() -> None:
    client = WatchClient(ServerRig())
    client.create()
    client.received()
    client.call.takes_messages = False
    client.put((b"k", b"1"), (b"k", b"2"), (b"k", b"3"))
    client.do((COMPACT, rpc.CompactionRequest(revision=4)))
    client.call.takes_messages = True
    client.stream.on_writable()
    client.rig.cluster.pass_time(25)
    (ended,) = client.received()
    assert (ended.watch_id, ended.canceled, ended.compact_revision) == (0, True, 4)
    assert not client.call.ended


def test_a_slow_client_is_sent_nothing_and_then_all_of_it() -> None:
    client = WatchClient(ServerRig())
    client.create()
    client.received()
    client.call.takes_messages = False
    for number in range(20):
        client.put((b"k", b"%d" % number))
    assert not client.received()
    client.call.takes_messages = True
    client.stream.on_writable()
    client.rig.cluster.pass_time(25)
    events = [value for _, _, values in summaries(client.received()) for value in values]
    assert events == [b"%d" % number for number in range(20)]


@pytest.mark.parametrize("fragment", [False, True])
@pytest.mark.parametrize("history", [False, True])
def test_one_revision_is_one_response_or_fragments(fragment: bool, history: bool) -> None:
    rig = ServerRig(Limits(watch_fragment_bytes=64 * 1024))
    client = WatchClient(rig)
    keys = [b"k%02d" % number for number in range(40)]
    if not history:
        client.create(b"k", range_end=b"l", fragment=fragment, prev_kv=True)
    for key in keys:
        client.put((key, b"v" * 100_000))
    client.received()
    client.do((DELETE, rpc.DeleteRangeRequest(key=b"k", range_end=b"l")))
    if history:
        client.create(b"k", range_end=b"l", fragment=fragment, prev_kv=True, start_revision=42)
    responses = [response for response in client.received() if response.events]
    assert [event.kv.key for response in responses for event in response.events] == keys
    assert all(len(event.prev_kv.value) == 100_000 for response in responses for event in response.events)
    assert {(response.watch_id, response.header.revision) for response in responses} == {(0, 42)}
    if fragment:
        assert [response.fragment for response in responses] == [True, False]
        assert max(response.ByteSize() for response in responses) < 2 * 1024 * 1024
    else:
        assert [response.fragment for response in responses] == [False]


@pytest.mark.parametrize("history", [False, True])
def test_the_fragments_of_a_response_are_sent_consecutively(history: bool) -> None:
    """Go's client keeps one incomplete response per stream."""
    client = WatchClient(ServerRig(Limits(watch_fragment_bytes=64 * 1024)))
    keys = [b"k%02d" % number for number in range(60)]
    for key in keys:
        client.put((key, b"v" * 100_000))
    start_revision = 0
    if history:
        start_revision = client.rig.leader.storage.store.revision + 1
        client.do((DELETE, rpc.DeleteRangeRequest(key=b"k", range_end=b"l")))
    for _ in range(3):
        client.create(b"k", range_end=b"l", fragment=True, prev_kv=True, start_revision=start_revision)
    client.create(b"other")
    if not history:
        client.do((DELETE, rpc.DeleteRangeRequest(key=b"k", range_end=b"l")))
    client.put((b"other", b""))
    client.ask_progress()
    responses = client.received()
    for before, response in pairwise(responses):
        assert not before.fragment or (response.watch_id, bool(response.events)) == (before.watch_id, True)
    for watch_id in range(3):
        parts = [response for response in responses if response.watch_id == watch_id and response.events]
        assert [part.fragment for part in parts] == [True, True, False]
        assert [event.kv.key for part in parts for event in part.events] == keys


def test_watchers_of_one_event_share_its_encoding() -> None:
    client = WatchClient(ServerRig())
    for _ in range(3):
        client.create()
    client.received()
    client.put((b"k", b"v"))
    client.rig.cluster.settle()
    first, second, third = client.call.replies
    assert isinstance(first, bytes) and isinstance(second, bytes) and isinstance(third, bytes)
    assert second == b"\x10\x01" + first
    assert third == b"\x10\x02" + first


def test_progress_comes_behind_all_events_and_only_with_watches() -> None:
    client = WatchClient(ServerRig())
    client.ask_progress()
    assert not client.received(), "a stream without watches"
    client.put((b"k", b"1"), (b"k", b"2"))
    client.create(start_revision=2)
    client.ask_progress()
    client.ask_progress()
    created, past, progress, again = client.received()
    assert (created.created, summaries([past])) == (True, [(0, 3, [b"1", b"2"])])
    assert (progress.watch_id, progress.header.revision, len(progress.events)) == (-1, 3, 0)
    assert again == progress
    client.call.takes_messages = False
    client.put((b"k", b"3"))
    client.ask_progress()
    assert not client.received(), "not while a watch is behind"
    client.call.takes_messages = True
    client.stream.on_writable()
    client.rig.cluster.pass_time(25)
    assert summaries(client.received()) == [(0, 4, [b"3"]), (-1, 4, [])]


def test_progress_requests_of_a_stream_that_is_behind_are_limited() -> None:
    client = WatchClient(ServerRig())
    client.create()
    client.received()
    client.call.takes_messages = False
    client.put((b"k", b"1"))
    for _ in range(10 * PROGRESS_REQUESTS_MAX):
        client.ask_progress()
    assert not client.received()
    client.call.takes_messages = True
    client.stream.on_writable()
    client.rig.cluster.pass_time(25)
    _, *progress = client.received()
    assert len(progress) == 1 + PROGRESS_REQUESTS_MAX
    client.ask_progress()
    assert len(client.received()) == 1


def test_idle_watches_get_progress_responses(run: Run) -> None:
    async def scenario() -> None:
        client = WatchClient(ServerRig(Limits(etcd_watch_progress_interval_ms=20)))
        client.create(progress_notify=True)
        client.create(b"x")
        client.received()
        responses: list[rpc.WatchResponse] = []
        while not responses:
            await asyncio.sleep(0.005)
            responses = client.received()
        assert set(map(str, summaries(responses))) == {"(0, 1, [])"}, "several, if more than one interval has passed"
        client.stream.on_abort()
        client.call.replies.clear()
        await asyncio.sleep(0.05)
        assert not client.call.replies

    run(scenario())


def test_a_watch_is_cancelled_before_it_starts(run: Run) -> None:
    client = WatchClient(ServerRig())
    client.create()
    client.cancel(0)
    assert [(r.created, r.canceled) for r in client.received()] == [(True, False), (False, True)]
    client.put((b"k", b"1"))
    assert not client.received()


def test_the_end_of_a_call_closes_its_watches() -> None:
    client = WatchClient(ServerRig())
    client.create()
    client.received()
    client.create()
    client.stream.on_abort()
    client.put((b"k", b"1"))
    client.create()
    assert not client.received()
    assert client.rig.leader.storage.watches.count == 0


@pytest.mark.parametrize(
    ("metadata", "text"),
    [({}, "etcdserver: request timed out"), ({"hasleader": "true"}, "etcdserver: no leader")],
)
def test_streams_end_when_the_member_cannot_deliver_events(run: Run, metadata: dict[str, str], text: str) -> None:
    """Go's client reopens a stream after any `Unavailable` except `no leader`."""

    async def scenario() -> None:
        rig = ServerRig(size=3)
        client = WatchClient(rig, metadata=metadata)
        client.create()
        client.create()
        client.received()
        rig.cluster.cut.update(rig.cluster.ids)
        rig.cluster.pass_time(5_000)
        assert client.call.ended == [(14, text)]
        assert rig.leader.storage.watches.count == 0

    run(scenario())


def test_a_stream_outlasts_the_wait_for_the_answers_to_a_pre_vote(run: Run) -> None:
    """When its leader hangs, a follower has not heard from any member for an election timeout."""

    async def scenario() -> None:
        rig = ServerRig(size=3)
        server = rig.of(rig.cluster.followers()[0])
        client = WatchClient(rig, server=server, metadata={"hasleader": "true"})
        client.create()
        rig.cluster.pass_time(200)
        client.received()
        rig.cluster.cut.update(rig.cluster.ids)
        while server.api.view.knows_leader:
            rig.cluster.pass_time(100)
        rig.cluster.pass_time(500)
        assert client.call.ended == []
        rig.cluster.pass_time(1_000)
        assert client.call.ended == [(14, "etcdserver: no leader")]

    run(scenario())


def test_streams_end_with_the_member() -> None:
    client = WatchClient(ServerRig())
    client.create()
    client.received()
    client.rig.leader.service.begin_shutdown()
    assert client.call.ended == [(14, "etcdserver: server stopped")]


def test_watches_wait_for_a_leader_in_order(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig(size=3)
        follower = next(member for member in rig.cluster.members.values() if member is not rig.leader)
        rig.cluster.cut.update(rig.cluster.ids)
        rig.cluster.pass_time(5_000)
        client = WatchClient(rig, rig.of(follower))
        client.create(b"a")
        client.create(b"b", range_end=b"a")
        client.create(b"c")
        assert not client.received(), "they wait"
        rig.cluster.cut.clear()
        rig.cluster.elect()
        while len(client.call.replies) < 3:
            await asyncio.sleep(0.005)
            rig.cluster.pass_time(25)
        assert [(r.watch_id, r.created, r.canceled) for r in client.received()] == [
            (0, True, False),
            (-1, True, True),
            (1, True, False),
        ]

    run(scenario())


def test_watches_wait_no_longer_than_a_request(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig(size=3)
        rig.cluster.cut.update(rig.cluster.ids)
        rig.cluster.pass_time(5_000)
        client = WatchClient(rig)
        client.create()
        rig.cluster.pass_time(3_000)
        await asyncio.sleep(0.05)
        assert not client.call.ended
        rig.cluster.pass_time(4_100)
        await eventually(lambda: client.call.ended)
        assert client.call.ended == [(14, "etcdserver: request timed out")]

    run(scenario())


def test_the_watch_procedure_has_its_gateway_route() -> None:
    assert PROCEDURES["/etcdserverpb.Watch/Watch"].gateway == ("/watch",)


@pytest.mark.parametrize("fragment", [False, True])
@pytest.mark.parametrize(
    ("ends", "bytes_max", "cancelled"),
    [([b"l"], 4_000_000, 0), ([b"l"], 2_000_000, 1), ([b"l", b"l"], 4_000_000, 0), ([b"l", b"m"], 4_000_000, 1)],
    ids=["it fits", "too large", "watches of one range share it", "too large together"],
)
def test_a_watch_is_cancelled_if_there_is_no_memory_to_collect_a_revision(
    run: Run, ends: list[bytes], bytes_max: int, cancelled: int, fragment: bool
) -> None:
    async def main() -> None:
        client = WatchClient(ServerRig())
        budget = client.rig.server.answer_budget
        budget.whole_bytes_max = bytes_max
        client.put(*((b"k%02d" % number, bytes(100_000)) for number in range(30)))
        for end in ends:
            client.create(range_end=end, prev_kv=True, fragment=fragment)
        client.received()
        client.do((DELETE, rpc.DeleteRangeRequest(key=b"k", range_end=b"l")))
        responses = client.received()
        reasons = [response.cancel_reason for response in responses if response.canceled]
        assert len(reasons) == cancelled
        assert all("watch without prev_kv" in reason for reason in reasons)
        assert sum(len(response.events) for response in responses) == 30 * (len(ends) - cancelled)
        assert budget.collected_bytes == 0

    run(main())
