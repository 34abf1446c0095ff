"""Shows the items of a plain queue (`kv.queue`) in the same JSON format as jobs."""

import time
from typing import Final

from raftkv.client.recipes.base.paging import ranges_of
from raftkv.client.recipes.queue import PRIORITY_MAX, AsyncQueue, item_number
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Get
from raftkv.errors import InvalidRequest, JobNotFound, JobState
from raftkv.server.console.call import PAGE_S, Json, RouteCall, page, readable, text_or_none, to_id
from raftkv.wire.commands import prefix_range_end

WAITING: Final = "waiting"
RUNNING: Final = "running"
FAILED: Final = "failed"
_TABLES: Final = {None: b"i/", WAITING: b"i/", RUNNING: b"c/", FAILED: b"x/"}
_VALUE_LISTED: Final = 120
ITEMS_READ: Final = 200


async def list_(call: RouteCall, name: bytes) -> Json:
    """The items in the order of the queue."""
    state, search = call.query.get("state") or None, call.query.get("search", "").casefold()
    if state not in _TABLES:
        raise InvalidRequest(f"state must be one of {WAITING}, {RUNNING}, {FAILED}, not {state!r}")
    table = name + b"/" + _TABLES[state]
    total = None if state == WAITING or search else await call.kv.count(table)
    start, deadline = max(table, call.after), time.monotonic() + PAGE_S
    items: list[Json] = []
    while True:
        found = await call.kv.range(start, prefix_range_end(table), limit=ITEMS_READ, keys_only=True, counted=False)
        for kv in found.kvs:
            row = await _row(call, name, kv.key[len(table) :])
            if row is not None and state in (None, row["state"]) and search in row["summary"].casefold():
                items.append(row)
            if len(items) == call.limit or time.monotonic() > deadline:
                return page(items, kv.key + b"\0", total)
        if not found.more:
            return page(items, None, total)
        start = found.kvs[-1].key + b"\0"


async def _read(call: RouteCall, name: bytes, item: bytes) -> tuple[KeyValue, str, KeyValue | None, int] | None:
    """The item's key-value, its state, the key by which a consumer has claimed it, and the number of claims so far."""
    prefix = name + b"/"
    done = await call.kv.txn().then(*(Get(prefix + table + item) for table in (b"i/", b"x/", b"c/", b"n/"))).commit()
    here, failed, claim, count = (found.kvs[0] if found.kvs else None for found in ranges_of(done))
    if here is not None:
        return here, RUNNING if claim else WAITING, claim, here.version - 1
    return None if failed is None else (failed, FAILED, None, int(count.value) if count else 0)


async def _row(call: RouteCall, name: bytes, item: bytes) -> Json | None:
    found = await _read(call, name, item)
    priority = item.partition(b"/")[0]
    if found is None or not item_number(item):
        return None
    kv, state, claim, attempts = found
    return {
        "job": readable(item),
        "id": to_id(item),
        "state": state,
        "submitted": call.time_of(kv.create_revision),
        "started": None if claim is None else call.time_of(claim.create_revision),
        "ended": None,
        "worker": None if claim is None else readable(claim.value),
        "attempts": attempts,
        "progress": "",
        "priority": PRIORITY_MAX - int(priority),
        "error": "",
        "summary": readable(kv.value[:_VALUE_LISTED]),
    }


async def show(call: RouteCall, name: bytes, item: bytes) -> Json:
    """Return the details of one item of a plain queue."""
    row = await _row(call, name, item)
    found = await _read(call, name, item)
    if row is None or found is None:
        raise JobNotFound(f"there is no item {readable(item)!r}: a worker may have completed it")
    why = {
        WAITING: "It waits for a worker.",
        FAILED: 'It was claimed too often without success. "Run again" returns it to the queue.',
    }
    return {
        **row,
        "payload": text_or_none(found[0].value) or readable(found[0].value),
        "result": "",
        "why": why.get(row["state"]),
        "history": [],
        "actions": ["cancel", "retry"] if row["state"] == FAILED else ["cancel"],
    }


async def change(call: RouteCall, name: bytes, item: bytes, action: str) -> Json:
    """Remove an item (cancel), or return a failed one to the queue (retry)."""
    queue = AsyncQueue(call.kv, name)
    if action == "cancel":
        row = await show(call, name, item)
        await queue.remove(item)
        return row | {"state": "cancelled", "why": None, "actions": []}
    if action != "retry" or not await queue.retry(item):
        raise JobState("only a failed item is returned to the queue, and no item is released")
    return await show(call, name, item)
