"""The keys of some ranges in the order of their creation, for locks, elections and other queues of keys.

A waiter asks for the key created right before its own, and an observer for the oldest one (etcd's WithLastCreate and
WithFirstCreate). Without this, each of a thousand waiters would have all others read and sorted, on every member if it
asks in a transaction. A range is added when somebody asks for its order; from then on created and deleted keys change
it. This is a cache in the memory of one member: nothing replicated depends on it.
"""

from bisect import bisect_left, bisect_right, insort
from typing import Final, Iterator

from raftkv.common.units import Revision

RANGES_MAX: Final = 1_024
KEYS_MAX: Final = 1_000_000  # of all ranges; over a limit, the range that was added first is forgotten

Entry = tuple[Revision, bytes]


class OrderedRange:
    """One range. `resume`: the first key that was not added yet; None when it is complete.

    While keys are added, they are in several sorted parts, each more than twice as long as the next.
    """

    __slots__ = ("_parts", "end", "resume", "start")

    def __init__(self, start: bytes, end: bytes | None) -> None:
        self.start = start
        self.end = end
        self.resume: bytes | None = start
        self._parts: list[list[Entry]] = [[]]

    def __len__(self) -> int:
        return sum(map(len, self._parts))

    @property
    def entries(self) -> list[Entry]:
        """All keys, oldest first, once the range is complete."""
        assert self.resume is None, "the range is complete"
        return self._parts[0]

    def extend(self, entries: list[Entry], resume: bytes | None) -> None:
        """Add the next keys of the range."""
        added = sorted(entries)
        while self._parts and (resume is None or len(self._parts[-1]) <= 2 * len(added)):
            added = self._parts.pop() + added
            added.sort()  # merges two sorted parts
        self._parts.append(added)
        self.resume = resume

    def add(self, entry: Entry) -> None:
        """Add a key that was created."""
        insort(self._parts[-1], entry)

    def remove(self, entry: Entry) -> None:
        """Remove a key that was deleted."""
        for part in self._parts:
            position = bisect_left(part, entry)
            if position < len(part) and part[position] == entry:
                del part[position]
                return
        raise AssertionError("the order has every key of its range")

    def ascending(self, oldest: Revision, newest: Revision) -> Iterator[bytes]:
        """The keys created in these revisions (0: no bound), oldest first."""
        for position in range(*self._slice(oldest, newest)):
            yield self.entries[position][1]

    def descending(self, oldest: Revision, newest: Revision) -> Iterator[bytes]:
        """As `ascending`, newest first. Keys that were created at the same revision stay in key order."""
        low, high = self._slice(oldest, newest)
        while high > low:
            first = bisect_left(self.entries, (self.entries[high - 1][0], b""))
            for position in range(first, high):
                yield self.entries[position][1]
            high = first

    def _slice(self, oldest: Revision, newest: Revision) -> tuple[int, int]:
        low = bisect_left(self.entries, (oldest, b"")) if oldest else 0
        return low, bisect_left(self.entries, (newest + 1, b"")) if newest else len(self.entries)


class CreationOrder:
    """The ranges of one store. They do not overlap: a new one replaces those that it touches."""

    __slots__ = ("_keys", "_ranges", "_starts")

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._ranges: dict[bytes, OrderedRange] = {}  # by start, in the order in which they were added
        self._keys = 0

    def get_or_add(self, start: bytes, end: bytes | None) -> OrderedRange:
        """The range [start, end). It may be incomplete."""
        found = self._ranges.get(start)
        if found is not None and found.end == end:
            return found
        first = max(0, bisect_right(self._starts, start) - 1)
        for name in self._starts[first : len(self._starts) if end is None else bisect_left(self._starts, end)]:
            held = self._ranges[name]
            if held.end is None or held.end > start:
                self._remove(held)
        while self._ranges and (len(self._ranges) >= RANGES_MAX or self._keys >= KEYS_MAX):
            self._remove(next(iter(self._ranges.values())))
        insort(self._starts, start)
        added = self._ranges[start] = OrderedRange(start, end)
        return added

    def extend(self, ordered: OrderedRange, entries: list[Entry], resume: bytes | None) -> None:
        """Add the next keys of a range that is incomplete."""
        ordered.extend(entries, resume)
        self._keys += len(entries)

    def created(self, key: bytes, revision: Revision) -> None:
        """A key was created at this revision."""
        ordered = self._range_of(key)
        if ordered is not None:
            ordered.add((revision, key))
            self._keys += 1

    def deleted(self, key: bytes, revision: Revision) -> None:
        """A key that was created at this revision was deleted."""
        ordered = self._range_of(key)
        if ordered is not None:
            ordered.remove((revision, key))
            self._keys -= 1

    def _range_of(self, key: bytes) -> OrderedRange | None:
        """The range that has to know this key."""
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
