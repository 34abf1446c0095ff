"""Sends changes as server-sent events. A stream is written at most twice a second, however many keys change.

The event `change` says that something has changed. The event `lost` says that changes were missed or too many to list,
and makes the browser reload its data.
"""

import asyncio
import json
from contextlib import contextmanager
from typing import Any, Callable, Final, Iterator, Protocol

from aiohttp import web

from raftkv.common.units import Revision
from raftkv.errors import AuthOldRevision, InvalidRequest, Overloaded, PermissionDenied, RaftKVError, UserEmpty
from raftkv.server.console.call import from_id, may_read, readable, to_id
from raftkv.server.console.catalog import JOBS, LOCKS, POOLS, TRAINING
from raftkv.server.console.responses import HEADERS, NOT_STORED
from raftkv.server.console.state import ConsoleState
from raftkv.server.protocols.http.cors import SERVER
from raftkv.server.replica.watch_service import Batch
from raftkv.wire import builders
from raftkv.wire.commands import prefix_range_end
from raftkv.wire.identity import Caller

INTERVAL_S: Final = 0.5
# After this many intervals without a message, a comment line is sent, so that the server notices a broken connection.
SILENT_INTERVALS_MAX: Final = 30
KEYS_MAX: Final = 200  # If more keys change within an interval, the event `lost` is sent instead of the changes.
OPENING_TIMEOUT_MS: Final = 5_000
WRITE_TIMEOUT_S: Final = 30.0  # A browser that reads nothing for this long is disconnected.
STREAMS_MAX: Final = 500
STREAMS_PER_USER_MAX: Final = 100
# A user's permissions can split a prefix into many ranges. At most this many are watched; changes in the others are not
# reported.
RANGES_MAX: Final = 100

_CHANGE: Final = b"event: change\ndata: {}\n\n"
_LOST: Final = b"event: lost\ndata: {}\n\n"


class _Source(Protocol):
    """Collects changes. `has_ended` becomes true when the user may no longer see them."""

    has_ended: bool

    def take(self) -> bytes:
        """Return the server-sent events for the changes since the last call."""
        ...

    def close(self) -> None: ...


async def serve(
    console: ConsoleState, request: web.BaseRequest, caller: Caller, is_logged_out: Callable[[], bool]
) -> web.StreamResponse:
    """Send events until the browser disconnects or logs out. Any RaftKVError is raised before the stream starts."""
    with _counted(console, caller.user):
        subject = request.query.get("of")
        source: _Source = (
            _PrefixChanges(console, caller, from_id(request.query.get("prefix", "")))
            if subject is None
            else _SubjectChanges(console, caller, subject)
        )
        try:
            return await _send(console, request, source, is_logged_out)
        finally:
            source.close()


@contextmanager
def _counted(console: ConsoleState, user: str | None) -> Iterator[None]:
    """Count a stream while it is open. Raises Overloaded if there are too many."""
    streams = console.streams
    if streams.total() >= STREAMS_MAX or (user is not None and streams[user] >= STREAMS_PER_USER_MAX):
        raise Overloaded(
            f"a member serves {STREAMS_MAX} event streams at most, and {STREAMS_PER_USER_MAX} for each user: "
            "use another member"
        )
    streams[user] += 1
    try:
        yield
    finally:
        streams[user] -= 1
        if not streams[user]:
            del streams[user]


async def _send(
    console: ConsoleState, request: web.BaseRequest, source: _Source, is_logged_out: Callable[[], bool]
) -> web.StreamResponse:
    # X-Accel-Buffering tells an nginx proxy to forward each event at once instead of buffering it.
    headers = {**HEADERS, **NOT_STORED, **SERVER, "Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}
    response = web.StreamResponse(headers=headers)
    await response.prepare(request)
    await response.write(b"retry: 1000\n\n")
    silent_intervals = 0
    while not (source.has_ended or console.api.view.is_closing):
        await asyncio.sleep(INTERVAL_S)
        if is_logged_out():
            break
        messages = source.take()
        silent_intervals = 0 if messages else silent_intervals + 1
        if silent_intervals == SILENT_INTERVALS_MAX:
            messages, silent_intervals = b":\n\n", 0
        if messages:
            try:
                async with asyncio.timeout(WRITE_TIMEOUT_S):
                    await response.write(messages)
            except TimeoutError:
                if request.transport is not None:
                    request.transport.abort()
                break
    return response


class _SubjectChanges:
    """Reports that a key of one subject (locks, jobs, pools or training) has changed, if the user may read it."""

    def __init__(self, console: ConsoleState, caller: Caller, subject: str) -> None:
        if subject not in (LOCKS, JOBS, POOLS, TRAINING):
            raise InvalidRequest(f"of must be one of {LOCKS}, {JOBS}, {POOLS}, {TRAINING}, not {subject!r}")
        self.has_ended = False
        self._console = console
        self._caller = caller
        self._subject = subject
        self._message = b""
        self._unreadable_keys = 0
        console.catalog.add_listener(subject, self._on_change)

    def _on_change(self, key: bytes) -> None:
        if may_read(self._console.api.service, self._caller, key):
            self._message = _CHANGE
        else:
            self._unreadable_keys += 1
            if self._unreadable_keys < KEYS_MAX:
                return
            self._message = _LOST
        # A message is now pending, and further changes would add nothing. So stop listening until `take` collects it.
        self._console.catalog.remove_listener(self._subject, self._on_change)

    def take(self) -> bytes:
        message, self._message, self._unreadable_keys = self._message, b"", 0
        if message:
            self._console.catalog.add_listener(self._subject, self._on_change)
        try:
            self._console.api.service.access.check_caller(*self._caller)
        except RaftKVError:
            self.has_ended = True
        return message

    def close(self) -> None:
        self._console.catalog.remove_listener(self._subject, self._on_change)


class _PrefixChanges:
    """Collects the changed keys below a prefix that the user may read.

    It opens one watch (replica/watch_service.py) for each readable range of the prefix, and receives their events.
    """

    takes_events = True

    def __init__(self, console: ConsoleState, caller: Caller, prefix: bytes) -> None:
        self.has_ended = False
        self._console, self._api = console, console.api
        self._caller = caller
        parts = self._api.service.access.readable_parts(*caller, prefix or b"\0", prefix_range_end(prefix))
        if not parts:
            raise PermissionDenied()
        self._ranges = parts[:RANGES_MAX]
        self._commands = [builders.watch(*part) for part in self._ranges]
        # This maps a watch's tag (its index in `_commands`) to its watcher, or to None while it is being opened.
        self._watchers: dict[int, Any] = {}
        self._is_closed = self._is_lost = False
        self._changes: dict[bytes, tuple[str, Revision]] = {}
        self._open()
        console.page_watches.add(self)

    def includes(self, key: bytes) -> int:
        """How many of this stream's open watches cover the key."""
        ranges = [self._ranges[tag] for tag, watcher in self._watchers.items() if watcher is not None]
        return sum(start <= key and (end == b"\0" or key < end) for start, end in ranges)

    def _open(self) -> None:
        """Open the watches that are missing."""
        deadline_ms = self._api.service.deadline(OPENING_TIMEOUT_MS)
        for tag, command in enumerate(self._commands):
            if tag not in self._watchers:
                self._watchers[tag] = None
                self._api.service.watch_service.open(command, self, tag, deadline_ms, self._caller)

    def take(self) -> bytes:
        if len(self._watchers) < len(self._commands):
            self._open()
        is_lost, self._is_lost = self._is_lost, False
        changes, self._changes = self._changes, {}
        if is_lost:
            return _LOST
        return b"".join(
            b"event: change\ndata: %s\n\n"
            % json.dumps({"key": readable(key), "id": to_id(key), "kind": kind, "revision": revision}).encode()
            for key, (kind, revision) in changes.items()
        )

    def close(self) -> None:
        self._is_closed = True
        self._console.page_watches.discard(self)
        for watcher in self._watchers.values():
            if watcher is not None:
                self._api.service.watch_service.close(watcher)

    # The watch service calls these methods for this stream's watches.

    def on_created(self, tag: int, watcher: Any, revision: Revision) -> None:
        if self._is_closed:
            self._api.service.watch_service.close(watcher)
        else:
            self._watchers[tag] = watcher

    def on_events(self, tag: int, batch: Batch) -> None:
        if self._is_lost:
            return
        for kind, items, _ in batch.items():
            self._changes[items[0]] = "delete" if kind else "put", items[2]
        if len(self._changes) > KEYS_MAX:
            self._is_lost = True
            self._changes.clear()

    def on_progress(self, tag: int, revision: Revision) -> None:
        """Do nothing, because progress is never requested."""

    def on_canceled(self, tag: int, error: RaftKVError) -> None:
        """Handle a watch that was cancelled, because this member has no leader or the permission was revoked."""
        self._watchers.pop(tag, None)
        self._is_lost = True
        self.has_ended |= isinstance(error, PermissionDenied | AuthOldRevision | UserEmpty)
