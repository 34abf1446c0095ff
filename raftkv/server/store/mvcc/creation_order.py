"""The keys of some ranges in the order of their creation, for locks, elections and other queues of keys.

A waiter asks for the key created right before its own, and an observer for the oldest one (etcd's WithLastCreate and
WithFirstCreate). Without this index, each such request would read and sort the keys of all waiters. Inside a
transaction, every member would do so. A range is indexed when a request first asks for its order, and is then updated
as keys are created and deleted. This is a cache in the memory of one member: nothing replicated depends on it.
"""

from bisect import bisect_left, bisect_right, insort
from itertools import takewhile
from typing import Final, Iterator

from raftkv.common.units import Revision
from raftkv.server.store.sorted_keys import SortedKeys
from raftkv.wire.queue_entries import may_be_entry

RANGES_MAX = 1_024
# The limit on the number of indexed keys. The largest range does not count towards it. Above this limit or RANGES_MAX,
# the oldest range is evicted.
KEYS_MAX = 1_000_000

_BLOCKS_FREED_PER_STEP: Final = 8
_REVISION_BYTES: Final = 8
_AFTER_ALL: Final = b"\xff"


def _position(revision: Revision, key: bytes = b"") -> bytes:
    """A sort key: by revision, then by key. A negative revision, which a request may give as a bound, sorts first."""
    return max(revision, 0).to_bytes(_REVISION_BYTES) + key


class OrderedRange:
    """The index of one key range. `resume` is the first key that is not indexed yet, or None once all keys are."""

    __slots__ = ("end", "positions", "resume", "start")

    def __init__(self, start: bytes, end: bytes | None) -> None:
        self.start = start
        self.end = end
        self.resume: bytes | None = start
        self.positions = SortedKeys()

    def __len__(self) -> int:
        return len(self.positions)

    def ascending(self, oldest: Revision, newest: Revision) -> Iterator[bytes]:
        """The keys whose create revision is from `oldest` to `newest`, oldest first. A bound of 0 means no bound."""
        return self._between(_position(oldest), _position(newest + 1) if newest else _AFTER_ALL)

    def descending(self, oldest: Revision, newest: Revision) -> Iterator[bytes]:
        """As `ascending`, newest first. Keys that were created at the same revision stay in key order."""
        low, high = _position(oldest), _position(newest + 1) if newest else _AFTER_ALL
        while (last := self.positions.last_before(high)) is not None and last >= low:
            yield from self._between(last[:_REVISION_BYTES], high)
            high = last[:_REVISION_BYTES]

    def _between(self, low: bytes, high: bytes) -> Iterator[bytes]:
        assert self.resume is None, "the range is complete"
        for position in takewhile(high.__gt__, self.positions.starting_at(low)):
            yield position[_REVISION_BYTES:]


class CreationOrder:
    """The indexed ranges of one store. They do not overlap: a new range replaces those that it overlaps.

    With `entries_only`, each range is the prefix of a lock, and holds only the keys that can belong to a holder or
    waiter of that lock (wire/queue_entries.py). A key stays in the index until it is deleted.
    """

    __slots__ = ("_entries_only", "_forgotten", "_keys", "_ranges", "_starts")

    def __init__(self, *, entries_only: bool = False) -> None:
        self._entries_only = entries_only
        self._starts: list[bytes] = []
        self._ranges: dict[bytes, OrderedRange] = {}  # The ranges by start key, oldest first.
        self._keys = 0
        # The key lists of evicted ranges. They are freed a few at a time, because freeing a million keys at once would
        # block the event loop.
        self._forgotten: list[list[bytes]] = []

    def ranges(self) -> list[OrderedRange]:
        return list(self._ranges.values())

    def get_or_add(self, start: bytes, end: bytes | None) -> OrderedRange:
        """The index of the range [start, end), which is created if needed. It may not have all keys yet."""
        del self._forgotten[-_BLOCKS_FREED_PER_STEP:]
        found = self._ranges.get(start)
        if found is not None and found.end == end:
            return found
        first = max(0, bisect_right(self._starts, start) - 1)
        for name in self._starts[first : len(self._starts) if end is None else bisect_left(self._starts, end)]:
            held = self._ranges[name]
            if held.end is None or held.end > start:
                self._remove(held)
        self._make_room()
        insort(self._starts, start)
        added = self._ranges[start] = OrderedRange(start, end)
        return added

    def _make_room(self) -> None:
        """Evict the oldest ranges from the index until there is room for a new one.

        The range with the most keys is never evicted. It may be a queue of a million jobs, which would have to be read
        again after each eviction.
        """
        if len(self._ranges) < RANGES_MAX and self._keys < KEYS_MAX:
            return
        longest = max(self._ranges.values(), key=len)
        for ordered in [each for each in self._ranges.values() if each is not longest]:
            if len(self._ranges) < RANGES_MAX and self._keys - len(longest) < KEYS_MAX:
                break
            self._remove(ordered)

    def add(self, ordered: OrderedRange, key: bytes, revision: Revision, lease: int) -> None:
        """Add a key with its create revision to a range, unless the range has it already."""
        if not self._entries_only or may_be_entry(key[ordered.start.rfind(b"/") + 1 :], lease):
            self._keys -= len(ordered)
            ordered.positions.add(_position(revision, key))
            self._keys += len(ordered)

    def created(self, key: bytes, revision: Revision, lease: int = 0) -> None:
        """Note that a key was created at this revision.

        An index with `entries_only` holds only the keys of a lock's holders and waiters, and recognizes them by their
        lease. For such an index, call this again when the key gets a lease.
        """
        if self._starts and (ordered := self._range_of(key)) is not None:
            self.add(ordered, key, revision, lease)

    def deleted(self, key: bytes, revision: Revision) -> None:
        """Remove a deleted key from the index. `revision` is the key's create revision."""
        if self._starts and (ordered := self._range_of(key)) is not None:
            self._keys -= len(ordered)
            ordered.positions.discard(_position(revision, key))
            self._keys += len(ordered)

    def _range_of(self, key: bytes) -> OrderedRange | None:
        """The range that contains `key`. None if there is none, or if building its index has not reached `key` yet."""
        position = bisect_right(self._starts, key) - 1
        if position < 0:
            return None
        ordered = self._ranges[self._starts[position]]
        if (ordered.end is not None and key >= ordered.end) or (ordered.resume is not None and key >= ordered.resume):
            return None
        return ordered

    def _remove(self, ordered: OrderedRange) -> None:
        del self._ranges[ordered.start]
        del self._starts[bisect_left(self._starts, ordered.start)]
        self._keys -= len(ordered)
        self._forgotten += ordered.positions.take_blocks()
