"""Parses etcd's responses, and translates between its Watch messages and the client's commands and answers."""

from functools import cache
from typing import Any

from raftkv.client.etcd.messages import kv_items
from raftkv.client.etcd.retry import UNAVAILABLE, classify
from raftkv.wire.commands import FAILED, OK, Answer, Command
from raftkv.wire.etcd import kv_pb2
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.pool import POOL, message
from raftkv.wire.layouts import WatchCommand
from raftkv.wire.protocol import WATCH_CREATE, WATCH_EVENTS
from raftkv.wire.watching import NO_DELETE, NO_PUT, WATCH_PREV_KV


@cache
def parser(path: str) -> Any:
    """The function that parses the response of this procedure."""
    service, _, method = path[1:].partition("/")
    answer = POOL.FindServiceByName(service).methods_by_name[method].output_type
    return message(answer.full_name).FromString


def watch_request(command: Command, watch_id: int = 0) -> Any:
    """Translate a WATCH_CREATE command to etcd's request."""
    watch = WatchCommand(*command)
    filters: list[Any] = [number for flag, number in ((NO_PUT, 0), (NO_DELETE, 1)) if watch.flags & flag]
    create = rpc.WatchCreateRequest(
        key=watch.key,
        range_end=watch.range_end,
        start_revision=watch.start_revision,
        prev_kv=bool(watch.flags & WATCH_PREV_KV),
        progress_notify=True,
        fragment=True,
        watch_id=watch_id,
        filters=filters,
    )
    return rpc.WatchRequest(create_request=create)


def watch_answer(response: Any) -> Answer:
    """Translate a response of a Watch stream to an answer.

    The answer has the revision of the last event. The header has the store's revision, which is too high for a watch
    that is still catching up.
    """
    if response.canceled:
        if response.compact_revision:
            details = {"compact_revision": response.compact_revision}
            return [FAILED, "compacted", False, "the next events of the watch are compacted", details]
        error = classify(UNAVAILABLE, _reason(response) or "the watch was cancelled").error
        return [FAILED, error.code, False, error.message, {}]
    if response.created:
        return [OK, WATCH_CREATE, response.header.revision]
    events = [event_items(event) for event in response.events]
    revision = events[-1][1][2] if events else response.header.revision
    return [OK, WATCH_EVENTS, revision, response.fragment, events]  # WatchEvents


def _reason(response: Any) -> str:
    """Return why etcd cancelled a watch, without gRPC's prefix such as "rpc error: code = PermissionDenied desc = "."""
    text = str(response.cancel_reason)
    return text.partition(" desc = ")[2] or text


def event_items(event: Any) -> list[Any]:
    deleted = event.type == kv_pb2.Event.DELETE
    previous = kv_items(event.prev_kv) if event.HasField("prev_kv") else None
    return [int(deleted), kv_items(event.kv), previous]
