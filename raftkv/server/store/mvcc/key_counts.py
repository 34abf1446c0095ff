"""How many keys a large range has, without walking it each time.

The key space is divided into blocks. The number of keys in a block is unknown until a count needs it; from then on each
created or deleted key changes it. Each bound of a counted range starts a block, so a repeated count only adds up
numbers. This is a cache in the memory of one member: nothing replicated depends on it.
"""

from bisect import bisect_left, bisect_right
from typing import Callable, TypeAlias

BOUNDS_MAX = 16_384  # All counts are dropped once requests have added more than this many block boundaries.

# A function that counts some of the keys in [start, end). It returns their number and the key to continue at, or None
# if it has reached `end`.
ScanKeys: TypeAlias = Callable[[bytes, bytes | None], tuple[int, bytes | None]]


class KeyCounts:
    """The number of keys per block. A block is the key range from one key in `_starts` up to the next."""

    __slots__ = ("_bounds", "_counts", "_starts")

    def __init__(self) -> None:
        self._bounds = 0
        self._starts: list[bytes] = [b"\0"]
        self._counts: list[int | None] = [None]

    def change(self, key: bytes, by: int) -> None:
        """Update the count for a key that was created (`by` is 1) or deleted (`by` is -1)."""
        block = bisect_right(self._starts, key) - 1
        count = self._counts[block]
        if count is not None:
            self._counts[block] = count + by

    def count(self, start: bytes, end: bytes | None, scan_keys: ScanKeys) -> int | None:
        """The number of keys in [start, end), where start < end.

        A call scans at most one block. It returns None if the count is not finished; call it again then.
        """
        if self._bounds > BOUNDS_MAX:
            self._bounds, self._starts, self._counts = 0, [b"\0"], [None]
        first = self._begin_block(start)
        last = len(self._starts) if end is None else self._begin_block(end)
        counts = self._counts[first:last]
        if None not in counts:
            return sum(filter(None, counts))
        block = first + counts.index(None)
        stop = self._starts[block + 1] if block + 1 < len(self._starts) else None
        self._counts[block], resume = scan_keys(self._starts[block], stop)
        if resume is not None:
            self._starts.insert(block + 1, resume)
            self._counts.insert(block + 1, None)
        return None

    def _begin_block(self, key: bytes) -> int:
        """The number of the block that starts at `key`. If there is none, the block that contains the key is split."""
        block = bisect_left(self._starts, key)
        if block == len(self._starts) or self._starts[block] != key:
            self._starts.insert(block, key)
            self._counts.insert(block, None)
            self._counts[block - 1] = None
            self._bounds += 1
        return block
