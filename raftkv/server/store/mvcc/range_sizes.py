"""Tracks how many bytes of current keys and values a set of key ranges holds, to enforce a role's quota.

The keys that exist already are counted in steps, in key order, while writes go on. A change counts if its key is before
the position of that scan; otherwise the scan will see it. Sizes are not stored: each member counts for itself.
"""

from bisect import bisect_left, bisect_right
from typing import Callable, Final, Iterable, Sequence, TypeAlias

from raftkv.server.store.mvcc.records import HEADER_BYTES, unpack_header

Range: TypeAlias = tuple[bytes, bytes | None]  # an end of None is the end of the key space
Scan: TypeAlias = Callable[[bytes, bytes | None], tuple[list[bytes], bytes | None]]

# A quota charges each key a fixed overhead, for headers and free space in pages. It also charges the key's bytes
# several times, because the tables HEAD and LEASES store further copies of the key. Data of any shape then takes at
# most about 3.5 times the space that it is charged for (docs/teams.md).
KEY_OVERHEAD_BYTES: Final = 256
KEY_COPIES: Final = 3


def charge(key_bytes: int, value_bytes: int) -> int:
    """The bytes that a key and its value are charged against a quota."""
    return KEY_OVERHEAD_BYTES + KEY_COPIES * key_bytes + value_bytes


def size_of(record: bytes | None) -> int:
    """The bytes that a record counts against a quota. 0 for None."""
    if record is None:
        return 0
    key_bytes: int = unpack_header(record)[6]
    return charge(key_bytes, len(record) - HEADER_BYTES - key_bytes)


class RangeSize:
    """The total bytes in some sorted, disjoint key ranges. `resume` is the next key to count, or None when done."""

    __slots__ = ("_position", "ranges", "resume", "size_bytes")

    def __init__(self, ranges: Sequence[Range]) -> None:
        self.ranges = ranges
        self.size_bytes = 0
        self.resume: bytes | None = ranges[0][0] if ranges else None
        self._position = 0

    def step(self, scan: Scan) -> None:
        """Count the next keys."""
        assert self.resume is not None, "some keys are not counted yet"
        records, self.resume = scan(self.resume, self.ranges[self._position][1])
        self.size_bytes += sum(map(size_of, records))
        if self.resume is None:
            self._position += 1
            if self._position < len(self.ranges):
                self.resume = self.ranges[self._position][0]


class RangeSizes:
    """Finds each RangeSize whose ranges contain a key, by one bisection."""

    __slots__ = ("_sizes", "_starts")

    def __init__(self, sizes: Iterable[RangeSize]) -> None:
        ranges = [(start, end, size) for size in sizes for start, end in size.ranges]
        starts = sorted({b"", *(start for start, _, _ in ranges), *(end for _, end, _ in ranges if end is not None)})
        self._starts = starts
        self._sizes: list[list[RangeSize]] = [[] for _ in starts]
        for start, end, size in ranges:
            for position in range(bisect_left(starts, start), len(starts) if end is None else bisect_left(starts, end)):
                self._sizes[position].append(size)

    def containing(self, key: bytes) -> Sequence[RangeSize]:
        return self._sizes[bisect_right(self._starts, key) - 1]

    def change(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        """Update the sizes after a key's record changed from `old` to `new`. None means that the key is absent."""
        for size in self.containing(key):
            if size.resume is None or key < size.resume:
                size.size_bytes += size_of(new) - size_of(old)
