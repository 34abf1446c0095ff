"""Console routes for Celery queues: their lengths, their oldest messages, and the messages that workers hold."""

import time

from raftkv.client.recipes.celery_queues import CeleryQueue, read_details, read_queues
from raftkv.common.printable import printable
from raftkv.errors import KeyNotFound
from raftkv.server.console.call import Json, RouteCall, from_id, lease_name, may_read, page, readable, to_id
from raftkv.wire.commands import prefix_range_end


async def list_(call: RouteCall) -> Json:
    """List the Celery queues under the key prefixes that the user may read, sorted by prefix and name."""
    limit, after = call.limit, call.after
    prefixes = await call.console.celery_prefixes.get()
    queues: list[CeleryQueue] = []
    for prefix in prefixes or ():
        if may_read(call.console.api.service, call.caller, prefix, prefix_range_end(prefix)):
            queues += await read_queues(call.kv, prefix)
    rest = sorted((queue for queue in queues if _key(queue) > after), key=_key)
    following = _key(rest[limit - 1]) if limit < len(rest) else None
    return page(map(_row, rest[:limit]), following, len(queues)) | {"complete": prefixes is not None}


async def show(call: RouteCall, queue_id: str) -> Json:
    """One queue, the workers that hold messages from it, and the `limit` messages that have been held longest."""
    prefix, _, name = from_id(queue_id).partition(b"/\0")
    found = await read_details(call.kv, prefix + b"/", name.decode(errors="replace"), call.limit)
    if found is None:
        raise KeyNotFound(f"there is no Celery queue {readable(name)!r}")
    holders = [
        {"holder": printable(one.name), "lease": lease_name(one.lease), "alive": one.is_alive, "held": one.held}
        for one in found.holders
    ]
    messages = [
        {
            "holder": printable(one.holder.name),
            "lease": lease_name(one.holder.lease),
            "revision": one.revision,
            "since": call.time_of(one.revision),
            "sent": one.sent_s,
            "task": one.task and printable(one.task),
            "task_id": one.task_id and printable(one.task_id),
            "eta": one.eta and printable(one.eta),
        }
        for one in found.messages
    ]
    return _row(found.queue) | {"holders": holders, "messages": messages}


def _key(queue: CeleryQueue) -> bytes:
    return queue.prefix + b"\0" + queue.name.encode()


def _row(queue: CeleryQueue) -> Json:
    return {
        "name": printable(queue.name),
        "id": to_id(_key(queue)),
        "prefix": readable(queue.prefix[:-1]),
        "waiting": queue.waiting,
        "held": queue.held,
        "oldest_sent": queue.oldest_sent_s,
        "oldest_seconds": round(queue.oldest_age_s(time.time()), 3),
        "temporary": queue.is_temporary,
    }
