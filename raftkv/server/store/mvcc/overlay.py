"""An overlay: an in-memory layer of changes that are applied but not yet committed to the keyspace (the tables).

Only apply writes to it. Once frozen for a commit, it never changes, so the commit thread can read it without a lock.
Keys are kept in a few sorted runs of decreasing length. So a put costs one list append, and a range read only sorts the
keys added since the previous range read.
"""

from bisect import bisect_left
from typing import Final

from raftkv.common.units import Revision
from raftkv.server.store.mvcc.records import POSITION_BYTES

RECORD_OVERHEAD_BYTES: Final = 300  # The memory that one event needs beyond its own bytes, as measured.
INDEX_BYTES: Final = 20  # The disk space of the index entries that locate one event.

MISSING: Final = b"\0missing"
"""The marker for a key that a layer has no entry for. It is compared by identity. None marks a deleted key."""


class Overlay:
    """One in-memory layer of changes.

    `head` maps each changed key to its newest record, or to None if it is deleted. `log` has all events in order.
    `past` maps a key to pointers, which give the positions of its superseded versions and tombstones.
    """

    __slots__ = ("deleted_revision", "head", "log", "past", "runs", "size_bytes", "superseded_bytes", "unsorted")

    def __init__(self) -> None:
        self.head: dict[bytes, bytes | None] = {}
        self.log: list[bytes] = []
        # For each key, the positions of its old versions in the history. Most keys have only one, which is stored
        # without a list.
        self.past: dict[bytes, bytes | list[bytes]] = {}
        self.unsorted: list[bytes] = []  # The changed keys that are not yet in the sorted lists of `runs`.
        # Sorted lists of keys. No key is in two lists, and each list is more than twice as long as the next.
        self.runs: list[list[bytes]] = []
        self.size_bytes = 0
        # The size of the versions that this layer's events have superseded, plus its tombstones.
        self.superseded_bytes = 0
        self.deleted_revision: Revision = 0  # The revision of the last delete in this layer.

    @property
    def growth_bytes(self) -> int:
        """About how many bytes a commit of this layer adds to the history (LOG) and to the current keys (HEAD)."""
        events_bytes = self.size_bytes - len(self.log) * (RECORD_OVERHEAD_BYTES - INDEX_BYTES)
        return events_bytes + max(0, events_bytes - self.superseded_bytes)

    def add(self, key: bytes, record: bytes, newest: bytes | None) -> None:
        """Add one event. `newest` is the record of the key from now on, None after a delete."""
        head = self.head
        if key not in head:
            self.unsorted.append(key)
        head[key] = newest
        self.log.append(record)
        self.size_bytes += len(record) + RECORD_OVERHEAD_BYTES

    def supersede(self, key: bytes, pointer: bytes) -> None:
        """Record where a superseded version or a tombstone of `key` is in the history.

        `pointer` is the position and kind of that event. The pointers of a key are added in ascending order.
        """
        held = self.past.get(key)
        if held is None:
            self.past[key] = pointer
        elif type(held) is list:
            held.append(pointer)
        else:
            self.past[key] = [held, pointer]  # type: ignore[list-item]

    def event_at(self, position: bytes) -> bytes | None:
        """The event at a position (12 bytes). None if it is not in this layer."""
        log = self.log
        number = bisect_left(log, position)  # an event begins with its position
        return log[number] if number < len(log) and log[number].startswith(position) else None

    def pointers(self, key: bytes) -> list[bytes]:
        """Where this layer's superseded versions and tombstones of `key` are in the history, oldest first."""
        held = self.past.get(key)
        if held is None:
            return []
        return held if isinstance(held, list) else [held]

    def began_without(self, key: bytes) -> bool:
        """Whether `key` did not exist yet when this layer was started. The key must be deleted in this layer."""
        return self.pointers(key)[0] >= self.log[0][:POSITION_BYTES]

    def release(self, events_max: int) -> bool:
        """Free some events of a layer that is no longer used. Returns True when none are left.

        Freeing a whole layer at once would block the event loop for tens of milliseconds.
        """
        if self.runs:
            self.runs.pop()
        for table in (self.head, self.past):
            for _ in range(min(events_max, len(table))):
                table.popitem()
        del self.log[-events_max:]
        return not (self.runs or self.log or self.head or self.past)

    def sort_keys(self) -> None:
        """Sort the newly added keys, and merge them into the sorted key lists in `runs`."""
        if not self.unsorted:
            return
        merged, self.unsorted = self.unsorted, []
        length = len(merged)
        while self.runs and len(self.runs[-1]) <= 2 * length:
            length += len(self.runs[-1])
            merged += self.runs.pop()
        merged.sort()
        self.runs.append(merged)

    def has_key_in(self, start: bytes, end: bytes | None) -> bool:
        """Whether this layer has a put or a delete of a key in [start, end)."""
        if self.unsorted:
            self.sort_keys()
        for run in self.runs:
            position: int = bisect_left(run, start)
            if position < len(run) and (end is None or run[position] < end):
                return True
        return False

    def window(self, start: bytes, end: bytes | None, items_max: int) -> tuple[list[bytes], bytes | None]:
        """The changed keys in [start, end), sorted, including deleted ones.

        The second result is the first key that was left out because of `items_max`, or None.
        """
        self.sort_keys()
        found: list[bytes] = []
        for run in self.runs:
            low = bisect_left(run, start)
            high = len(run) if end is None else bisect_left(run, end, low)
            found += run[low : min(high, low + items_max + 1)]
        found.sort()
        if len(found) <= items_max:
            return found, None
        return found[:items_max], found[items_max]
