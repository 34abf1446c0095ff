"""The state of one watch, and the batches of events that are sent to its connection (the sink).

Batches never change, because many watchers may share one. The hub (delivery.py) decides when a watcher receives which
events.
"""

from dataclasses import dataclass, field
from typing import Any, Protocol, Sequence

from raftkv.common.units import Milliseconds, Revision
from raftkv.errors import RaftKVError
from raftkv.server.store.auth.access import Access
from raftkv.server.store.mvcc.records import DELETE_EVENT, POSITION_BYTES, PUT_EVENT, key_of, key_value, revision_of
from raftkv.server.store.watch.watch_index import WatchedRange
from raftkv.wire import builders
from raftkv.wire.watching import NO_DELETE, NO_PUT, WATCH_PREV_KV


class Event:
    """One change of a key. `prev`: the previous record, set only if a watcher has requested it."""

    __slots__ = ("position", "prev", "record")

    def __init__(self, record: bytes) -> None:
        self.record = record
        self.position = record[:POSITION_BYTES]
        self.prev: bytes | None = None

    def items(self, with_prev: bool) -> list[Any]:
        """The event as in wire/control_layouts.py. A delete has only key and mod_revision.

        A put that creates its key has no previous key-value, even if the same transaction has deleted the key before.
        """
        record = self.record
        prev = key_value(self.prev) if with_prev and self.prev is not None else None
        if record[POSITION_BYTES] == DELETE_EVENT:
            return [DELETE_EVENT, [key_of(record), 0, revision_of(record), 0, 0, b""], prev]
        items = key_value(record)
        return [PUT_EVENT, items, None if items[1] == items[2] else prev]


@dataclass(slots=True, eq=False)
class Batch:
    """Events that are delivered together.

    `encoded` caches the encoded batch for each client protocol, so that watchers can share it. `more` means that
    further events of the last revision follow. `live` means that the events are new, not read from history. `revision`
    is the revision of the last event, or the store's revision.
    """

    events: Sequence[Event]
    more: bool
    with_prev: bool
    revision: Revision
    size_bytes: int = 0
    live: bool = False
    encoded: dict[str, Any] = field(default_factory=dict)

    def items(self) -> list[list[Any]]:
        """[kind, key-value, previous key-value or None] per event, as in wire/control_layouts.py."""
        return [event.items(self.with_prev) for event in self.events]


class WatchSink(Protocol):
    """Receives the events of watchers. Implemented by the connections of each client protocol."""

    @property
    def takes_events(self) -> bool:
        """False while the connection cannot send more events."""
        ...

    def on_events(self, tag: int, batch: Batch) -> None: ...

    def on_progress(self, tag: int, revision: Revision) -> None:
        """All events up to this revision were delivered."""
        ...

    def on_canceled(self, tag: int, error: RaftKVError) -> None:
        """The watch was cancelled. No more events follow."""
        ...


@dataclass(slots=True, eq=False)
class Watcher:
    """One watch.

    A watcher is either lagging or live (etcd: unsynced or synced). A lagging one reads history at `position`. For a
    live one, `position` is None, and `cursor` is the number of its next event in the queue of its WatchedRange.
    """

    watched: WatchedRange
    sink: WatchSink
    tag: int
    flags: int
    user: str | None = None
    auth_revision: int = 0
    # The value of Access.generation when the user's permission was last confirmed. A different value means that
    # permissions may have changed.
    access_generation: int = 0
    position: bytes | None = None
    cursor: int = 0
    first_revision: Revision = 0  # Events before this revision are not delivered.
    unfinished_revision: Revision = 0  # The revision whose events were only partly delivered so far, or 0.
    queued: bool = False
    needs_room: bool = False  # Its next events from history are large, and the member had no memory for them.
    idle_since_ms: Milliseconds = 0

    def check_access(self, access: Access) -> RaftKVError | None:
        """Check whether the user may still read the range. Returns the error if not."""
        start, end = self.watched.start, self.watched.end
        try:
            access.check(builders.watch(start, b"\0" if end is None else end), self.user, self.auth_revision)
        except RaftKVError as error:
            return error
        self.access_generation = access.generation
        return None

    @property
    def history_position(self) -> bytes:
        """The position in the store's history at which a watcher that has fallen behind continues reading."""
        assert self.position is not None, "a lagging watcher has a position"
        return self.position

    def wanted(self, events: Sequence[Event]) -> Sequence[Event]:
        """The events that pass the watcher's filters."""
        flags = self.flags
        if self.first_revision:
            events = [event for event in events if revision_of(event.record) >= self.first_revision]
        if flags & (NO_PUT | NO_DELETE):
            events = [
                event
                for event in events
                if not flags & (NO_DELETE if event.record[POSITION_BYTES] == DELETE_EVENT else NO_PUT)
            ]
        return events


def split_into_batches(
    watcher: Watcher, events: Sequence[Event], fragment_bytes: int, *, more: bool, live: bool = False
) -> list[Batch]:
    """Filter events and split them into batches of limited size.

    `more`: the last revision has more events after these.
    """
    events = watcher.wanted(events)
    with_prev = bool(watcher.flags & WATCH_PREV_KV)
    batches: list[Batch] = []
    start = size = 0
    for number, event in enumerate(events):
        size += len(event.record) + (len(event.prev) if with_prev and event.prev is not None else 0)
        last = number + 1 == len(events)
        if not last and size < fragment_bytes:
            continue
        revision = revision_of(event.record)
        goes_on = more if last else revision_of(events[number + 1].record) == revision
        batches.append(
            Batch(
                events[start : number + 1],
                more=goes_on,
                with_prev=with_prev,
                revision=revision,
                size_bytes=size,
                live=live,
            )
        )
        start, size = number + 1, 0
    return batches
