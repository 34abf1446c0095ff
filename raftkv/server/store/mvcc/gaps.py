"""Ranges that are known to have no key, so that a scan does not walk over the same deleted keys again.

A deleted key stays in the way of scans until the store commits. At the beginning of a busy queue there are thousands of
them, and each worker would pass all. A scan notes the gap that it has crossed; a created key ends it. This is a cache
in the memory of one member: nothing replicated depends on it.
"""

from bisect import bisect_left, bisect_right

BOUNDS_MAX = 4_096  # over it, everything is forgotten


class Gaps:
    """Ranges [start, end) that neither overlap nor touch."""

    __slots__ = ("_bounds",)

    def __init__(self) -> None:
        self._bounds: list[bytes] = []  # ascending: start, end, start, ... So a key is in a gap if its position is odd

    def skip(self, key: bytes) -> bytes:
        """The first key from this one on that may exist."""
        position = bisect_right(self._bounds, key)
        return self._bounds[position] if position % 2 else key

    def add(self, start: bytes, end: bytes) -> None:
        """There is no key in [start, end)."""
        assert start < end, "a gap is not empty"
        if len(self._bounds) >= BOUNDS_MAX:
            self._bounds.clear()
        low, high = bisect_left(self._bounds, start), bisect_right(self._bounds, end)
        self._bounds[low:high] = ([] if low % 2 else [start]) + ([] if high % 2 else [end])

    def created(self, key: bytes) -> None:
        """The gap with this key, if there is one, ends at it now."""
        position = bisect_right(self._bounds, key)
        if position % 2 and self._bounds[position - 1] == key:
            del self._bounds[position - 1 : position + 1]
        elif position % 2:
            self._bounds[position] = key
