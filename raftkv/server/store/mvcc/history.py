"""Reads events in order from any position that is not compacted, from memory and from the history table (LOG).

Each call reads a limited number of events, so that the event loop can do other work in between.
"""

from bisect import bisect_left
from typing import Final

from raftkv.common.units import Revision
from raftkv.server.store.keyspace.keyspace import LOG
from raftkv.server.store.mvcc.event_pages import puts_of_page, unpack_page
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.overlay import Overlay
from raftkv.server.store.mvcc.records import POSITION, POSITION_BYTES, PUT_EVENT, revision_of

_PAGES_PER_READ: Final = 4
# `read_puts` examines at most this many in-memory events for each put that the caller asks for. Skipping that many
# deletes takes about as long as the caller needs to process one put.
_PASSED_PER_PUT: Final = 8
_unpack_position = POSITION.unpack_from


def position_of(revision: Revision, sub: int = 0) -> bytes:
    """The position of an event as 12 bytes that sort in the order of events."""
    return POSITION.pack(revision, sub)


def read_events(mvcc: Mvcc, position: bytes, events_max: int, bytes_max: int) -> tuple[list[bytes], bytes | None]:
    """Events from `position` on, at least one if there is any, and the position to continue at.

    That position is None if there are no more events. It points into the middle of a revision only if that revision may
    have more events.
    """
    assert events_max > 0 and not mvcc.sub, "no command is in progress"
    revision, sub = _unpack_position(position)
    found: list[bytes] = []
    size = 0
    while revision <= mvcc.revision and len(found) < events_max and size < bytes_max:
        layer = _layer_at(mvcc, revision)
        if layer is None:
            records, revision, sub = _read_pages(mvcc, revision, sub, events_max - len(found), bytes_max - size)
            found += records
            size += sum(map(len, records))
            continue
        log = layer.log
        number = bisect_left(log, POSITION.pack(revision, sub))
        while number < len(log) and len(found) < events_max and size < bytes_max:
            found.append(log[number])
            size += len(log[number])
            number += 1
        if number < len(log):
            revision, sub = _unpack_position(log[number])
        else:
            revision, sub = revision_of(log[-1]) + 1, 0
    return found, None if revision > mvcc.revision else POSITION.pack(revision, sub)


def read_puts(mvcc: Mvcc, position: bytes, puts_max: int, bytes_max: int) -> tuple[list[bytes], bytes | None]:
    """Like `read_events`, but deletes are skipped quickly, so a call may return no event.

    The limits are approximate.
    """
    assert not mvcc.sub, "no command is in progress"
    layer = _layer_at(mvcc, revision_of(position))
    if layer is not None:
        first = bisect_left(layer.log, position)
        end = first + puts_max * _PASSED_PER_PUT
        found = [event for event in layer.log[first:end] if event[POSITION_BYTES] == PUT_EVENT]
        if len(found) > puts_max:
            return found[:puts_max], _position_in(found[puts_max])
        is_left = end < len(layer.log)
        following = _position_in(layer.log[end]) if is_left else position_of(revision_of(layer.log[-1]) + 1)
    else:
        page = mvcc.keyspace.floor(LOG, position)
        window = mvcc.keyspace.window(LOG, position if page is None else page[0], None, puts_max, bytes_max)
        found, following = [], window.resume or position_of(_first_in_overlays(mvcc))
        for key, data in window.items:
            if len(found) >= puts_max:
                following = key
                break
            found += [event for event in puts_of_page(data) if event >= position]
    return found, None if revision_of(following) > mvcc.revision else following


def _layer_at(mvcc: Mvcc, revision: Revision) -> Overlay | None:
    """The overlay (in-memory layer of changes) that contains this revision. None if it is in the keyspace."""
    for layer in (mvcc.active, mvcc.frozen):
        if layer is not None and layer.log and revision_of(layer.log[0]) <= revision:
            return layer
    return None


def _first_in_overlays(mvcc: Mvcc) -> Revision:
    for layer in (mvcc.frozen, mvcc.active):
        if layer is not None and layer.log:
            return revision_of(layer.log[0])
    return mvcc.revision + 1


def _read_pages(
    mvcc: Mvcc, revision: Revision, sub: int, events_max: int, bytes_max: int
) -> tuple[list[bytes], Revision, int]:
    """Read committed events. Returns them, and the revision and sub revision to continue at.

    After the last committed event, reading continues at the first revision that is still only in memory.
    """
    keyspace = mvcc.keyspace
    position = POSITION.pack(revision, sub)
    page = keyspace.floor(LOG, position)
    start = position if page is None else page[0]
    window = keyspace.window(LOG, start, None, _PAGES_PER_READ, bytes_max)
    events = [event for _, data in window.items for event in unpack_page(data)]
    low = bisect_left(events, position, key=_position_in)
    found: list[bytes] = []
    size = 0
    for number in range(low, len(events)):
        if len(found) >= events_max or size >= bytes_max:
            following: tuple[Revision, int] = _unpack_position(events[number])
            return found, *following
        found.append(events[number])
        size += len(found[-1])
    if window.resume is not None:
        at: tuple[Revision, int] = _unpack_position(window.resume)
        if found:
            last, last_sub = _unpack_position(found[-1])
            # `at` is the key of the next page of events. Compaction removes events without changing a page's key, so
            # that key may be lower than events that were just read. `max` prevents reading them twice.
            at = max(at, (last, last_sub + 1))
        return found, *at
    return found, _first_in_overlays(mvcc), 0


def _position_in(event: bytes) -> bytes:
    return event[:POSITION_BYTES]
