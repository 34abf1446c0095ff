"""Translates etcd's watches: requests, events, and the responses when a watch cannot start or is cancelled.

server/protocols/etcd/watch.py keeps the state of a watch stream. It assigns watch ids, reports progress, and groups
events into responses by revision.
"""

from typing import Any, Final, Sequence

from raftkv.errors import Compacted, RaftKVError
from raftkv.server.protocols.etcd.translate.responses import HeaderIds, fill_key_value, header
from raftkv.wire import builders
from raftkv.wire.commands import Command
from raftkv.wire.etcd import kv_pb2 as kv
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import INVALID_ARGUMENT, PERMISSION_DENIED, UNAUTHENTICATED, status_of
from raftkv.wire.watching import NO_DELETE, NO_PUT, WATCH_PREV_KV

NO_WATCH: Final = -1  # the id in the response to a watch that did not start
_TO_THE_END: Final = b"\0"
_AUTH_CODES: Final = frozenset({"permission_denied", "invalid_auth_token", "user_empty", "auth_old_revision"})
_GO_NAMES: Final = {
    INVALID_ARGUMENT: "InvalidArgument",
    PERMISSION_DENIED: "PermissionDenied",
    UNAUTHENTICATED: "Unauthenticated",
}
_FILTERS: Final = {rpc.WatchCreateRequest.NOPUT: NO_PUT, rpc.WatchCreateRequest.NODELETE: NO_DELETE}


def watch_command(request: rpc.WatchCreateRequest) -> Command:
    """Translate etcd's request for a new watch into raftkv's WATCH_CREATE command.

    `watch_id`, `fragment` and `progress_notify` concern only the stream (server/protocols/etcd/watch.py).
    """
    flags = 0
    if request.prev_kv:
        flags |= WATCH_PREV_KV
    for unwanted in request.filters:  # unknown filters are ignored
        flags |= _FILTERS.get(unwanted, 0)
    return builders.watch(request.key, request.range_end, start_revision=request.start_revision, flags=flags)


def event(items: Sequence[Any]) -> kv.Event:
    """Convert a native event, [kind, key-value, previous key-value or None], into etcd's Event."""
    kind, now, before = items
    made = kv.Event(type=kind)
    fill_key_value(made.kv, now)
    if before is not None:
        fill_key_value(made.prev_kv, before)
    return made


def is_empty(request: rpc.WatchCreateRequest) -> bool:
    """Whether the range of the watch is empty. An empty key stands for the first possible key."""
    end = request.range_end
    return end not in (b"", _TO_THE_END) and (request.key or b"\0") >= end


def refusal(
    request: rpc.WatchCreateRequest, watch_id: int, error: RaftKVError, ids: HeaderIds, revision: int
) -> list[rpc.WatchResponse]:
    """The responses to a watch that cannot start. `watch_id` is the id that the watch would have had.

    If its start revision was compacted, the watch is reported as created and then at once as cancelled. The second
    response tells the client the oldest revision that it can watch from.
    """
    its_header = header(ids, revision)
    if isinstance(error, Compacted) and request.start_revision >= 0 and not is_empty(request):
        return [
            rpc.WatchResponse(header=its_header, watch_id=watch_id, created=True),
            compacted(watch_id, error, ids),
        ]
    reason = "mvcc: watcher range is empty" if is_empty(request) else _reason(error)
    return [rpc.WatchResponse(header=its_header, watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=reason)]


def _reason(error: RaftKVError) -> str:
    """The cancel reason. Clients of etcd expect authentication errors in the format of Go's gRPC."""
    status = status_of(error)
    if error.code in _AUTH_CODES:
        return f"rpc error: code = {_GO_NAMES[status.number]} desc = {status.text}"
    return status.text


def compacted(watch_id: int, error: Compacted, ids: HeaderIds) -> rpc.WatchResponse:
    """The response that cancels a watch whose history was compacted.

    As in etcd, the header has no revision: clients use `compact_revision`.
    """
    return rpc.WatchResponse(
        header=header(ids, 0),
        watch_id=watch_id,
        canceled=True,
        compact_revision=error.details["compact_revision"],
    )
