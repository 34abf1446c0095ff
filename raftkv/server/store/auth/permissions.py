"""The ranges that a user may read and write: the union of the permissions of its roles, searched by bisection.

A range is permitted if the union covers all of it, so two adjacent grants permit a range that spans both. A range that
is empty or ends before it starts contains no key, and only root may use it.
"""

from bisect import bisect_right
from typing import Final, Iterable

from raftkv.wire.users import READ, READWRITE, WRITE

_OPEN_END: Final = b"\0"
Permission = tuple[int, bytes, bytes]  # kind, key, range_end


class Coverage:
    """A union of ranges: sorted, disjoint and not adjacent. An end of None is the end of the key space."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]]) -> None:
        starts: list[bytes] = []
        ends: list[bytes | None] = []
        for start, end in sorted(((key, _end(key, range_end)) for key, range_end in ranges), key=lambda pair: pair[0]):
            if end is not None and end <= start:
                continue
            if starts and ((last := ends[-1]) is None or start <= last):
                ends[-1] = None if last is None or end is None else max(last, end)
            else:
                starts.append(start)
                ends.append(end)
        self._starts = starts
        self._ends = ends

    def ranges(self) -> list[tuple[bytes, bytes | None]]:
        """The start and the end of each range, in order."""
        return list(zip(self._starts, self._ends, strict=True))

    def covers_key(self, key: bytes) -> bool:
        position = bisect_right(self._starts, key) - 1
        if position < 0:
            return False
        end = self._ends[position]
        return end is None or key < end

    def covered_until(self, key: bytes) -> bytes | None:
        """The first key from this one on that is in none of the ranges. None if there is no such key."""
        position = bisect_right(self._starts, key) - 1
        end = self._ends[position] if position >= 0 else key
        return None if end is None else max(end, key)

    def covers(self, key: bytes, range_end: bytes) -> bool:
        """Whether every key of [key, range_end) is covered. An empty range_end means the key alone, as in requests."""
        if not range_end:
            return self.covers_key(key)
        position = bisect_right(self._starts, key) - 1
        if position < 0:
            return False
        end, wanted = self._ends[position], _end(key, range_end)
        if wanted is None:
            return end is None
        return key < wanted and (end is None or wanted <= end)

    def parts(self, key: bytes, range_end: bytes) -> list[tuple[bytes, bytes]]:
        """The parts of [key, range_end) that lie within this object's ranges, each as a (key, range_end) pair."""
        wanted = _end(key, range_end)
        found: list[tuple[bytes, bytes]] = []
        for start, end in zip(self._starts, self._ends, strict=True):
            first = max(start, key)
            last = wanted if end is None else end if wanted is None else min(end, wanted)
            if last is None or first < last:
                found.append((first, _OPEN_END if last is None else last))
        return found

    def covers_all(self, keys: Iterable[bytes]) -> bool:
        """Whether each of these keys lies in one of the ranges."""
        if len(self._starts) == 1 and self._ends[0] is None and self._starts[0] <= _OPEN_END:
            return True
        return all(map(self.covers_key, keys))


class Grants:
    """The permissions of one user."""

    __slots__ = ("is_root", "read", "roles", "user", "write")

    def __init__(self, user: str, roles: Iterable[str], permissions: Iterable[Permission], *, is_root: bool) -> None:
        kept = list(permissions)
        self.user = user
        self.roles = frozenset(roles)
        self.is_root = is_root
        self.read = Coverage((key, end) for kind, key, end in kept if kind in (READ, READWRITE))
        self.write = Coverage((key, end) for kind, key, end in kept if kind in (WRITE, READWRITE))


def is_valid_range(key: bytes, range_end: bytes) -> bool:
    """Whether a permission for this range contains any key."""
    return bool(key) and (not range_end or range_end == _OPEN_END or key < range_end)


def _end(key: bytes, range_end: bytes) -> bytes | None:
    if not range_end:
        return key + b"\0"
    return None if range_end == _OPEN_END else range_end
