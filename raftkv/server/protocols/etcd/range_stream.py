"""KV.RangeStream, new in etcd 3.7: a range in parts, so that neither side holds all of it.

The last part has the header and the count.
"""

import asyncio
from typing import AsyncGenerator, Final

from raftkv.server.api.local import check_command
from raftkv.server.protocols.etcd.handlers import RpcCall, RpcError
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.protocols.etcd.translate.long_ranges import KEYS_PER_TURN, next_page
from raftkv.server.protocols.etcd.translate.requests import range_command
from raftkv.server.protocols.etcd.translate.responses import fill_key_value, stamp
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import UNIMPLEMENTED
from raftkv.wire.layouts import RangeAnswer, view

# A part of this size plus one more value fits into the 4 MiB that gRPC clients accept by default.
PART_BYTES: Final = 1024 * 1024


async def range_stream(
    server: EtcdServer, call: RpcCall, request: rpc.RangeRequest
) -> AsyncGenerator[rpc.RangeStreamResponse]:
    """Stream a range in several responses. The range is read in pages, all at the revision of the first page."""
    check_command(range_command(request), server.api.limits)
    # Only ascending order by key is supported. Any other sort target is refused even if `sort_order` is NONE, because
    # etcd's Range treats NONE as ascending order by that target.
    if request.sort_target != rpc.RangeRequest.KEY or request.sort_order == rpc.RangeRequest.DESCEND:
        raise RpcError(UNIMPLEMENTED, "RangeStream does not support custom sort orders")
    if (
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    ):
        raise RpcError(UNIMPLEMENTED, "RangeStream does not support revision filters")
    request.sort_order = rpc.RangeRequest.NONE  # Keys are returned in ascending order even without a sort.
    command = range_command(request)
    answer = await server.api.execute(command, call.caller, call.timeout_ms)
    revision, count = view(RangeAnswer, answer).revision, view(RangeAnswer, answer).total
    part, size_bytes = rpc.RangeStreamResponse(), 0
    while True:
        for items in view(RangeAnswer, answer).kvs:
            if len(part.range_response.kvs) >= KEYS_PER_TURN or size_bytes >= PART_BYTES:
                yield part
                await asyncio.sleep(0)  # This lets other requests run.
                part, size_bytes = rpc.RangeStreamResponse(), 0
            fill_key_value(part.range_response.kvs.add(), items)
            size_bytes += len(items[0]) + len(items[5])  # key and value
        # Later pages need no ReadIndex, because this member has applied the revision of the first page.
        following = next_page(command, answer, serializable=True)
        if following is None:
            break
        command, answer = following, await server.api.execute(following, call.caller, call.timeout_ms)
    last = part.range_response
    stamp(last.header, server.header_ids(), revision)
    last.more, last.count = view(RangeAnswer, answer).more, count
    yield part
