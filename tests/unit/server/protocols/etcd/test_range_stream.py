"""KV.RangeStream: its parts, merged, are the response of Range."""

from typing import Any

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import Compacted
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.wire.commands import COMPACT, DELETE_RANGE, PUT
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import Status, status_of
from tests.support.member_loop import Run
from tests.support.waiting import eventually
from tests.unit.server.protocols.etcd.calls import ServerRig, opened

PATH = "/etcdserverpb.KV/RangeStream"
KEYS = [b"k%04d" % number for number in range(1_200)]


async def streamed(server: EtcdServer, request: rpc.RangeRequest) -> list[rpc.RangeResponse] | Status:
    call, _ = opened(server, PATH, request)
    await eventually(lambda: call.ended, interval_s=0)
    (status,) = call.ended
    replies: list[Any] = call.replies
    return [reply.range_response for reply in replies] if status is None else status


async def filled(limits: Limits | None = None) -> ServerRig:
    rig = ServerRig(limits)
    for key in KEYS:
        await rig.server.api.execute([PUT, 0, key, key * 20, 0, 0])
    return rig


def merged(parts: list[rpc.RangeResponse]) -> rpc.RangeResponse:
    whole = rpc.RangeResponse()
    for part in parts:
        whole.MergeFrom(part)
    return whole


@pytest.mark.parametrize("range_reply_bytes_max", [4 * 1024 * 1024, 20_000])
def test_the_parts_are_the_whole_range(run: Run, range_reply_bytes_max: int) -> None:
    async def scenario() -> None:
        rig = await filled(Limits(range_reply_bytes_max=range_reply_bytes_max))
        for limit, more in ((0, False), (700, True), (1_200, False), (1, True)):
            parts = await streamed(rig.server, rpc.RangeRequest(key=b"k", range_end=b"l", limit=limit))
            assert isinstance(parts, list)
            assert all(part.kvs and not part.HasField("header") and not part.count for part in parts[:-1])
            whole = merged(parts)
            assert [kv.key for kv in whole.kvs] == KEYS[: limit or None]
            assert all(kv.value == kv.key * 20 for kv in whole.kvs)
            assert (whole.count, whole.more, whole.header.revision) == (1_200, more, 1_201)

    run(scenario())


def test_a_range_without_keys_and_a_count(run: Run) -> None:
    async def scenario() -> None:
        rig = await filled()
        (nothing,) = await streamed(rig.server, rpc.RangeRequest(key=b"x"))
        assert (nothing.count, nothing.more, nothing.header.revision, len(nothing.kvs)) == (0, False, 1_201, 0)
        (count,) = await streamed(rig.server, rpc.RangeRequest(key=b"k", range_end=b"l", count_only=True))
        assert (count.count, count.more, len(count.kvs)) == (1_200, False, 0)

    run(scenario())


def test_all_parts_are_of_one_revision(run: Run) -> None:
    """Keys that are deleted during the stream are still in it; after a compaction it fails."""

    async def scenario(compacts: bool) -> None:
        rig = await filled(Limits(range_reply_bytes_max=20_000))
        call, handler = opened(rig.server, PATH, rpc.RangeRequest(key=b"k", range_end=b"l"))
        call.takes_messages = False
        await eventually(lambda: call.replies, interval_s=0)
        deleted = await rig.server.api.execute([DELETE_RANGE, 0, b"k", b"l", 0])
        if compacts:
            await rig.server.api.execute([COMPACT, 0, deleted[1]])
        call.takes_messages = True
        handler.on_writable()
        await eventually(lambda: call.ended, interval_s=0)
        if compacts:
            assert call.ended == [status_of(Compacted())]
        else:
            replies: list[Any] = call.replies
            whole = merged([reply.range_response for reply in replies])
            assert ([kv.key for kv in whole.kvs], whole.header.revision) == (KEYS, 1_201)

    run(scenario(False))
    run(scenario(True))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"key": b""}, (3, "etcdserver: key is not provided")),
        ({"sort_order": 2}, (12, "RangeStream does not support custom sort orders")),
        ({"sort_order": 1, "sort_target": 4}, (12, "RangeStream does not support custom sort orders")),
        ({"sort_target": 4}, (12, "RangeStream does not support custom sort orders")),
        ({"min_mod_revision": 1}, (12, "RangeStream does not support revision filters")),
        ({"revision": 9}, (11, "etcdserver: mvcc: required revision is a future revision")),
    ],
)
def test_refusals(run: Run, fields: dict[str, Any], expected: tuple[int, str]) -> None:
    async def scenario() -> None:
        assert await streamed(ServerRig().server, rpc.RangeRequest(**{"key": b"k", **fields})) == expected

    run(scenario())
