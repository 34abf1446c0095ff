"""Ranges that are known to have no key, so that a scan does not walk over the same deleted keys again.

Scans must skip a deleted key until the store commits. The head of a busy queue has thousands of them, and every
worker's scan would skip them all. So a scan records the gap that it has crossed. Creating a key in a gap shortens it.
This is a cache in the memory of one member: nothing replicated depends on it.
"""

from bisect import bisect_left, bisect_right

BOUNDS_MAX = 4_096  # All gaps are dropped once they have this many start and end keys in total.


class Gaps:
    """Key ranges [start, end) that are known to be empty. They neither overlap nor touch."""

    __slots__ = ("_bounds",)

    def __init__(self) -> None:
        # The bounds ascend: start, end, start, end, ... So a key is in a gap if its bisection index is odd.
        self._bounds: list[bytes] = []

    def skip(self, key: bytes) -> bytes:
        """The end of the empty range that contains `key`, or `key` itself if no known empty range contains it."""
        position = bisect_right(self._bounds, key)
        return self._bounds[position] if position % 2 else key

    def add(self, start: bytes, end: bytes) -> None:
        """Record that there is no key in [start, end)."""
        assert start < end, "a gap is not empty"
        if len(self._bounds) >= BOUNDS_MAX:
            self._bounds.clear()
        low, high = bisect_left(self._bounds, start), bisect_right(self._bounds, end)
        self._bounds[low:high] = ([] if low % 2 else [start]) + ([] if high % 2 else [end])

    def created(self, key: bytes) -> None:
        """Note that a key was created. If it is inside a gap, that gap now ends at the key."""
        position = bisect_right(self._bounds, key)
        if position % 2 and self._bounds[position - 1] == key:
            del self._bounds[position - 1 : position + 1]
        elif position % 2:
            self._bounds[position] = key
