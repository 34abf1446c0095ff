"""Console routes that list keys by prefix, optionally as folders, and show a key's history, lease and watches."""

from base64 import b64encode
from contextlib import suppress
from typing import Final

from raftkv.client.recipes.base.paging import ranges_of
from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.sansio.txn import Range
from raftkv.common.units import Revision
from raftkv.errors import InvalidRequest, KeyNotFound, LeaseNotFound, RaftKVError
from raftkv.server.console.call import Json, RouteCall, from_id, lease_name, page, readable, text_or_none, to_id
from raftkv.server.store.mvcc.records import value_of
from raftkv.wire.commands import prefix_range_end

VALUE_BYTES_MAX: Final = 256 * 1024
PAST_VALUE_BYTES_MAX: Final = 4 * 1024
HISTORY_MAX: Final = 50
# A page ends early once its values add up to this size. The values are read only to show their sizes.
PAGE_BYTES_MAX: Final = 16 * 1024 * 1024
# A listing shows all keys with a common prefix as one folder, so it needs only the first of them. After a folder, the
# next read fetches only this many keys, because another folder probably follows.
FOLDER_KEYS: Final = 4


async def list_(call: RouteCall) -> Json:
    """List the keys with a prefix.

    With a delimiter such as "/", keys that are equal up to the next delimiter are shown as one folder, as in S3.
    """
    prefix, delimiter = from_id(call.query.get("prefix", "")), call.query.get("delimiter", "").encode()
    limit, end = call.limit, prefix_range_end(prefix)
    access = call.console.api.service.access
    parts = access.readable_parts(*call.caller, prefix or b"\0", end)
    items: list[Json] = []
    start, read_bytes = call.after, 0
    for part, part_end in parts:
        following: bytes | None = max(start, part)
        batch = limit
        while following is not None and (part_end == b"\0" or following < part_end):
            if len(items) >= limit or read_bytes >= PAGE_BYTES_MAX:
                return page(items, following, await call.count(*parts))
            found = await _read(call, following, part_end, min(batch, limit - len(items)))
            following = found.kvs[-1].key + b"\0" if found.more else None
            read_bytes, batch = read_bytes + sum(len(kv.value) for kv in found.kvs), limit
            for kv in found.kvs:
                folder = _folder_of(kv.key, prefix, delimiter)
                if folder is not None:
                    items.append({"folder": True, "key": readable(folder), "id": to_id(folder)})
                    # The next read skips the rest of this folder.
                    following = start = prefix_range_end(folder)
                    if following == b"\0":
                        return page(items, None, await call.count(*parts))
                    batch = FOLDER_KEYS
                    break
                items.append(_item(kv))
    hint = {} if items or call.after else await _hint_for_plain_prefix(call, prefix)
    return page(items, None, await call.count(*parts)) | hint


async def _hint_for_plain_prefix(call: RouteCall, prefix: bytes) -> Json:
    """Explain an empty list if keys start with the id itself. A word such as "big" is a valid id by chance."""
    text = to_id(prefix).encode()
    with suppress(RaftKVError):  # The user may have no right to read these keys.
        if text and (await _read(call, text, prefix_range_end(text), 1)).kvs:
            return {
                "hint": f"prefix takes URL-safe base64: for the keys that start with {text.decode()!r}, "
                f"write prefix={to_id(text)}; /kv/KEY reads one key without base64"
            }
    return {}


async def _read(call: RouteCall, start: bytes, end: bytes, limit: int) -> RangeResult:
    """Read up to `limit` keys from `start` on; fewer if their values exceed limits.range_reply_bytes_max."""
    wanted = Range(start, end, limit=limit, counted=False)
    (found,) = ranges_of(await call.kv.txn().then(wanted).commit())
    return found


def _folder_of(key: bytes, prefix: bytes, delimiter: bytes) -> bytes | None:
    position = key.find(delimiter, len(prefix)) if delimiter else -1
    return None if position < 0 else key[: position + len(delimiter)]


def _item(kv: KeyValue) -> Json:
    return {
        "folder": False,
        "key": readable(kv.key),
        "id": to_id(kv.key),
        "size": len(kv.value),
        "version": kv.version,
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "lease": lease_name(kv.lease),
    }


async def show(call: RouteCall, key_id: str) -> Json:
    """Return the details of one key, for its page in the console."""
    key = from_id(key_id)
    if not key:
        raise InvalidRequest("the id of the key is empty")
    found = await call.kv.get_kv(key)
    view = call.console.api.view
    events = await view.events_of(key, HISTORY_MAX)
    if found is None and not events:
        raise KeyNotFound(f"there is no key {readable(key)!r}")
    kv = found or KeyValue(key, 0, events[0][0], 0, 0, b"")
    return {
        **_item(kv),
        **_value(kv.value, VALUE_BYTES_MAX),
        "exists": found is not None,
        "modified": call.time_of(kv.mod_revision),
        "lease": await _lease(call, kv.lease),
        "watchers": view.count_watches(key) - sum(page.includes(key) for page in call.console.page_watches),
        "history": [_event(call, revision, record) for revision, record in events],
        "history_from": max(0, view.facts().compact_revision),
    }


def _event(call: RouteCall, revision: Revision, record: bytes | None) -> Json:
    value = b"" if record is None else value_of(record)
    return {
        "revision": revision,
        "deleted": record is None,
        "time": call.time_of(revision),
        **_value(value, PAST_VALUE_BYTES_MAX),
    }


def _value(value: bytes, bytes_max: int) -> Json:
    part = value[:bytes_max]
    return {
        "size": len(value),
        "value": text_or_none(part, is_cut=len(part) < len(value)),
        "value_base64": b64encode(part).decode(),
        "cut": len(value) > len(part),
    }


async def _lease(call: RouteCall, lease: int) -> Json | None:
    if not lease:
        return None
    try:
        found = await call.kv.lease_ttl(lease)
    except LeaseNotFound:
        return None
    except RaftKVError:
        return {"id": lease_name(lease), "ttl": None, "left": None}
    return {"id": lease_name(lease), "ttl": found.ttl, "left": found.remaining}
