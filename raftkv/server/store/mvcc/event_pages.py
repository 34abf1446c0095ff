"""Pages of the history table LOG. A page is one LMDB record with many events: 16 KiB is written as fast as 100 B.

A page consists of a count, the offset of each event, and the events (records.py) in order of position. Its key is the
position of its first event, and stays the same if compaction removes that event. Members commit at different times, so
their pages differ. Nothing that must be equal on all members may depend on pages.
"""

import struct
from bisect import bisect_right
from itertools import accumulate
from typing import Final, Iterator, Sequence

from raftkv.server.store.keyspace.keyspace import Item
from raftkv.server.store.mvcc.records import POSITION_BYTES, PUT_EVENT

PAGE_BYTES: Final = 16 * 1024
PAGE_EVENTS_MAX: Final = 1024

_U32: Final = struct.Struct(">I")


def pack_pages(events: Sequence[bytes]) -> Iterator[Item]:
    """Pack events into pages of (key, value). An event that is larger than a page has its own."""
    ends = list(accumulate(map(len, events)))
    start = done_bytes = 0
    while start < len(events):
        end = bisect_right(ends, done_bytes + PAGE_BYTES, start, min(start + PAGE_EVENTS_MAX, len(events)))
        end = max(end, start + 1)
        yield _pack_page(events[start:end])
        start, done_bytes = end, ends[end - 1]


def unpack_page(page: bytes) -> list[bytes]:
    """All events of a page."""
    (count,) = _U32.unpack_from(page)
    offsets = struct.unpack_from(f">{count}I", page, _U32.size)
    return [page[start:end] for start, end in zip(offsets, (*offsets[1:], len(page)), strict=True)]


def puts_of_page(page: bytes) -> list[bytes]:
    """The put events of a page. For a page of deletes, this is several times faster than `unpack_page`."""
    (count,) = _U32.unpack_from(page)
    offsets: list[int] = [*struct.unpack_from(f">{count}I", page, _U32.size), len(page)]
    return [page[offsets[n] : offsets[n + 1]] for n in range(count) if page[offsets[n] + POSITION_BYTES] == PUT_EVENT]


def find_event(page: bytes, position: bytes) -> bytes | None:
    """The event at a position (revision and sub revision, 12 bytes), or None if the page does not have it."""
    assert len(position) == POSITION_BYTES, "a position is revision and sub"
    (count,) = _U32.unpack_from(page)
    low, high = 0, count
    while low < high:
        middle = (low + high) // 2
        (offset,) = _U32.unpack_from(page, _U32.size * (1 + middle))
        here = page[offset : offset + POSITION_BYTES]
        if here == position:
            end = _U32.unpack_from(page, _U32.size * (2 + middle))[0] if middle + 1 < count else len(page)
            return page[offset:end]
        if here < position:
            low = middle + 1
        else:
            high = middle
    return None


def repack_page(events: Sequence[bytes]) -> bytes:
    """A page with these events, for example those that are left after a compaction."""
    count = len(events)
    first = _U32.size * (1 + count)
    offsets = accumulate(map(len, events[:-1]), initial=first)
    return b"".join((struct.pack(f">{1 + count}I", count, *offsets), *events))


def _pack_page(events: Sequence[bytes]) -> Item:
    return events[0][:POSITION_BYTES], repack_page(events)
