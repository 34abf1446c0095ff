"""Reads Celery's queues for operators: their lengths, their oldest messages, and which worker holds which message.

This module only reads, and needs neither Celery nor kombu. The keys are described in integrations/celery/receiver.py.
Only the headers of a message are used. Its body, which may be a pickle, is never decoded.
"""

import re
from collections import Counter
from contextlib import suppress
from heapq import nsmallest
from itertools import groupby
from typing import Any, AsyncIterator, Final, Iterable, NamedTuple, Sequence
from urllib.parse import quote, unquote

import msgpack

from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import after, page, read
from raftkv.client.recipes.queue_search import key_pages
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Get, Range
from raftkv.common.units import Revision
from raftkv.errors import PermissionDenied
from raftkv.wire.commands import prefix_range_end

DEFAULT_PREFIX: Final = b"celery/"
PAGE_KEYS: Final = 200
MESSAGES_PER_READ: Final = 4  # each message may be as large as a whole request
TEXT_CHARACTERS_MAX: Final = 200

_NAME: Final = rb"[\w.~@:%-]+"
_LEASE: Final = rb"[0-9a-f]{1,16}"
_ID: Final = rb"\d[0-9a-f]{24}"  # the priority, the sender's time in microseconds, and a random number
_ID_BYTES: Final = 25
_WAITING: Final = re.compile(rb"%s/%s" % (_NAME, _ID))
_HELD: Final = re.compile(rb"%s/%s/%s" % (_LEASE, _NAME, _ID))
_BINDING: Final = re.compile(rb"[^/]*/(%s)/[^/]*" % _NAME)
_DECLARED: Final = re.compile(rb"(%s)" % _NAME)
_HOLDER: Final = re.compile(rb"[^ ]*:\d+")
# Keys whose values can show that the prefix is Celery's. Of bindings only those that Celery makes by default count,
# because a binding has an empty value.
_EVIDENCE: Final = re.compile(
    rb"(?P<prefix>.+/)(?:(?P<message>q/%s|u/%s|f/(?:[^/]+\.pidbox|celeryev))|o/(?P<holder>%s)"
    rb"|(?P<binding>b/(?:celery/[^/]+/[^/]*|(?P<name>%s)/(?P=name)/(?P=name))))"
    % (_WAITING.pattern, _HELD.pattern, _LEASE, _NAME),
    re.DOTALL,
)


class CeleryQueue(NamedTuple):
    """The figures of one queue. They take several reads, so a message that moves meanwhile may be miscounted.

    Attributes:
        prefix: The prefix of the broker's keys, including its final slash.
        name: The name of the queue.
        waiting: The number of messages that no worker has taken.
        held: The number of messages that workers have taken and not acknowledged, including workers that have failed.
        oldest_sent_s: When the oldest waiting message was sent, in seconds since 1970 by its sender's clock. None if no
            message waits.
        is_temporary: Whether the queue is deleted when its consumer leaves, like those for replies and events.
    """

    prefix: bytes
    name: str
    waiting: int
    held: int
    oldest_sent_s: float | None
    is_temporary: bool

    def oldest_age_s(self, now_s: float) -> float:
        """How long the oldest message has waited; 0 if none waits, or if its sender's clock is ahead."""
        return 0.0 if self.oldest_sent_s is None else max(now_s - self.oldest_sent_s, 0.0)


class Holder(NamedTuple):
    """A connection that holds messages of a queue.

    Attributes:
        name: HOST:PID of its process.
        lease: The id of its lease.
        is_alive: Whether its lease still exists. If not, its messages return to the queue as soon as any worker with
            this prefix runs.
        held: The number of messages of the queue that it holds.
    """

    name: str
    lease: int
    is_alive: bool
    held: int


class HeldMessage(NamedTuple):
    """A message that a worker has taken and not acknowledged.

    `task`, `task_id` and `eta` come from the headers, and are None if they are missing there.
    """

    holder: Holder
    revision: Revision
    """The revision at which the worker took the message."""
    sent_s: float
    task: str | None
    task_id: str | None
    eta: str | None


class QueueDetails(NamedTuple):
    """One queue with its holders."""

    queue: CeleryQueue
    holders: Sequence[Holder]
    messages: Sequence[HeldMessage]
    """The messages that have been held longest, chosen among the first PAGE_KEYS of each holder."""


class _Folder(NamedTuple):
    """A set of messages whose keys differ only in their ids. `start` is their common prefix."""

    start: bytes
    size: int
    firsts: Sequence[KeyValue]
    """The keys of the messages, without values. If they fill a page, this is only the first page."""


async def find_celery_prefixes(kv: ClientOperations) -> list[bytes]:
    """The prefixes that Celery uses as a broker, among the keys that the user may read. Sorted."""
    found: set[bytes] = set()
    async for keys in key_pages(kv, lambda key: _key_after_table(key, found)):
        tried: set[tuple[bytes, str | None]] = set()
        for entry in keys:
            match = _EVIDENCE.fullmatch(entry.key)
            if match is not None and match["prefix"] not in found and (match["prefix"], match.lastgroup) not in tried:
                tried.add((match["prefix"], match.lastgroup))
                with suppress(PermissionDenied):  # the user may read only a part of this prefix
                    if await _is_evidence(kv, match):
                        found.add(match["prefix"])
    return sorted(found)


def _key_after_table(key: bytes, prefixes: set[bytes]) -> bytes:
    """If `key` is a message or a result below a known prefix, return the key after its table, else b""."""
    tables = (prefix + table for prefix in prefixes if key.startswith(prefix) for table in (b"q/", b"r/", b"u/"))
    return max((prefix_range_end(table) for table in tables if key.startswith(table)), default=b"")


async def _is_evidence(kv: ClientOperations, match: re.Match[bytes]) -> bool:
    """Whether the value of a key that matches _EVIDENCE confirms that Celery has written it."""
    (found,) = await read(kv, Get(match[0]))
    if not found.kvs:
        return False
    value = found.kvs[0].value
    if match["holder"]:
        (alive,) = await read(kv, Get(match["prefix"] + b"w/" + match["holder"]))
        is_alive = any((one.lease, one.value) == (int(match["holder"], 16), value) for one in alive.kvs)
        return is_alive and _HOLDER.fullmatch(value) is not None
    return not value if match["binding"] else _headers(value) is not None


async def read_queues(kv: ClientOperations, prefix: bytes) -> list[CeleryQueue]:
    """The queues below a prefix that have messages or are declared durable, sorted by name.

    Raises PermissionDenied.
    """
    held = Counter[bytes]()
    async for folder in _folders(kv, prefix + b"u/", _HELD):
        held[folder.start.split(b"/")[-2]] += folder.size
    waiting = {
        folder.start.split(b"/")[-2]: (folder.size, await _oldest_sent_s(kv, folder))
        async for folder in _folders(kv, prefix + b"q/", _WAITING)
    }
    lasting, temporary = await _declared(kv, prefix)
    queues = []
    for part in {*held, *waiting, *lasting}:
        size, sent_s = waiting.get(part, (0, None))
        name = unquote(part.decode())
        # Skip names that our transport would have encoded differently: another program has written them.
        if _encoded_name(name) == part:
            queues.append(CeleryQueue(prefix, name, size, held[part], sent_s, part in temporary - lasting))
    return sorted(queues, key=lambda queue: queue.name)


async def read_details(kv: ClientOperations, prefix: bytes, name: str, messages_max: int) -> QueueDetails | None:
    """Read one queue with at most `messages_max` of its held messages. Returns None if there is no such queue.

    Raises PermissionDenied.
    """
    queue = next((queue for queue in await read_queues(kv, prefix) if queue.name == name), None)
    if queue is None:
        return None
    holders: dict[bytes, Holder] = {}
    longest: list[KeyValue] = []
    async for folder in _folders(kv, prefix + b"u/", _HELD):
        number, part = folder.start.split(b"/")[-3:-1]
        if part == _encoded_name(name):
            owner, alive = await read(kv, Get(prefix + b"o/" + number), Get(prefix + b"w/" + number))
            who = owner.kvs[0].value.decode(errors="backslashreplace")[:TEXT_CHARACTERS_MAX] if owner.kvs else ""
            holders[folder.start] = Holder(who, int(number, 16), bool(alive.kvs), folder.size)
            longest = nsmallest(messages_max, [*longest, *folder.firsts], key=lambda entry: entry.create_revision)
    messages = []
    for start in range(0, len(longest), MESSAGES_PER_READ):
        for found in await read(kv, *(Get(entry.key) for entry in longest[start : start + MESSAGES_PER_READ])):
            messages += [_held_message(entry, holders[entry.key[:-_ID_BYTES]]) for entry in found.kvs]
    queue = queue._replace(held=sum(holder.held for holder in holders.values()))
    return QueueDetails(queue, sorted(holders.values()), messages)


async def busiest_queues(kv: ClientOperations, prefixes: Iterable[bytes], queues_max: int) -> list[CeleryQueue]:
    """The `queues_max` durable queues with the most messages, sorted by prefix and name."""
    chosen: list[CeleryQueue] = []
    for prefix in sorted(prefixes):
        chosen += [queue for queue in await read_queues(kv, prefix) if not queue.is_temporary]
        chosen = nsmallest(queues_max, chosen, key=lambda queue: -queue.waiting - queue.held)
    return sorted(chosen, key=lambda queue: (queue.prefix, queue.name))


async def _folders(kv: ClientOperations, table: bytes, shape: re.Pattern[bytes]) -> AsyncIterator[_Folder]:
    """Yield the folders of a table. A folder that fills a page is counted by the member, which caches counts."""
    start = table
    while start:
        (found,) = await read(kv, page(table, start=start, limit=PAGE_KEYS, keys_only=True))
        messages = (entry for entry in found.kvs if shape.fullmatch(entry.key, len(table)))
        groups = [(name, list(keys)) for name, keys in groupby(messages, lambda entry: entry.key[:-_ID_BYTES])]
        folders = [_Folder(name, len(keys), keys) for name, keys in groups]
        start = after(found.kvs[-1]) if found.more else b""
        if found.more and folders and start.startswith(folders[-1].start):
            last = folders.pop()
            if folders:
                start = last.start  # the last folder may be cut, so the next page reads it from its start
            else:
                (counted,) = await read(kv, Range(last.start + b"0", last.start + b":", count_only=True))
                folders, start = [last._replace(size=counted.count)], prefix_range_end(last.start)
        for folder in folders:
            yield folder


async def _oldest_sent_s(kv: ClientOperations, folder: _Folder) -> float | None:
    firsts = folder.firsts
    if folder.size > len(firsts):  # each priority is sorted by time, so the oldest message is the first of one of them
        reads = (page(folder.start + b"%d" % priority, limit=1, keys_only=True) for priority in range(10))
        found = [entry for one in await read(kv, *reads) for entry in one.kvs]
        firsts = [entry for entry in found if re.fullmatch(_ID, entry.key[len(folder.start) :])]
    return min(map(_sent_s, firsts), default=None) if folder.size else None


async def _declared(kv: ClientOperations, prefix: bytes) -> tuple[set[bytes], set[bytes]]:
    """Return the durable queues (declared or bound without a lease) and the temporary ones (bound with a lease)."""
    lasting, temporary = set[bytes](), set[bytes]()
    # A temporary queue has only bindings, and so has a durable one that a release up to 0.3.2 has stored.
    for table, shape in ((prefix + b"d/", _DECLARED), (prefix + b"b/", _BINDING)):
        start = table
        while start:
            (found,) = await read(kv, page(table, start=start, limit=PAGE_KEYS))
            for entry in found.kvs:
                if not entry.value and (match := shape.fullmatch(entry.key, len(table))):
                    (temporary if entry.lease else lasting).add(match[1])
            start = after(found.kvs[-1]) if found.more else b""
    return lasting, temporary


def _encoded_name(name: str) -> bytes:
    """A queue's name as it is encoded in keys."""
    return quote(name, safe="@:").encode()


def _sent_s(message: KeyValue) -> float:
    """The time of sending in a message's id, in seconds since 1970."""
    return int(message.key[-24:-8], 16) / 1e6


def _headers(value: bytes) -> dict[Any, Any] | None:
    """The headers of a message; None if the value is not a message."""
    if value[:1] not in (b".", b"+"):
        return None
    try:
        message = msgpack.unpackb(value[1:], strict_map_key=False, unicode_errors="backslashreplace")
    except (ValueError, TypeError, msgpack.UnpackException):
        return None
    if not isinstance(message, dict) or not {"body", "properties"} <= message.keys():
        return None
    headers = message.get("headers")
    return headers if isinstance(headers, dict) else {}


def _held_message(entry: KeyValue, holder: Holder) -> HeldMessage:
    headers = _headers(entry.value) or {}
    task, task_id, eta = (
        text[:TEXT_CHARACTERS_MAX] if isinstance(text := headers.get(name), str) else None
        for name in ("task", "id", "eta")
    )
    return HeldMessage(holder, entry.create_revision, _sent_s(entry), task, task_id, eta)
