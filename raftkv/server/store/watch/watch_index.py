"""Finds the watched ranges that contain a key, without checking every watcher.

Watchers of the same range share a WatchedRange. A watched single key costs one look-up, and prefixes cost one look-up
per distinct prefix length. All other ranges are in an interval tree. With ten thousand ranges in the tree, matching an
event takes a few microseconds, and so does adding or removing a range.
"""

from random import Random
from typing import TYPE_CHECKING

from raftkv.wire.commands import prefix_range_end

if TYPE_CHECKING:
    from raftkv.server.store.watch.watcher import Batch, Event, Watcher

PREFIX_LENGTHS_MAX = 64

_Range = tuple[bytes, bytes | None]


class WatchedRange:
    """One range with its watchers, and the queue of events for the watchers that are not lagging.

    The events of this range are numbered from 0, and a watcher's `cursor` is the number of the next one that it needs.
    `base` is the number of the first event that is still in the queue.
    """

    __slots__ = ("base", "batches", "dirty", "end", "events", "live", "prev_wanted", "size_bytes", "start", "watchers")

    def __init__(self, start: bytes, end: bytes | None) -> None:
        self.start = start
        self.end = end
        self.watchers: dict[Watcher, None] = {}
        self.live = 0
        self.prev_wanted = 0
        self.events: list[Event] = []
        self.base = 0
        self.size_bytes = 0
        self.dirty = False
        # The batches already built from `events`, by watcher cursor and flags. Watchers with the same pair share them.
        self.batches: dict[tuple[int, int], list[Batch]] = {}

    @property
    def next_cursor(self) -> int:
        return self.base + len(self.events)

    def clear(self) -> None:
        """Clear the queue: all live watchers have received its events."""
        self.base += len(self.events)
        self.events = []
        self.size_bytes = 0
        self.batches.clear()


class WatchIndex:
    """All watched ranges."""

    __slots__ = ("_exact", "_prefixes", "_random", "_ranges", "_tree")

    def __init__(self) -> None:
        self._exact: dict[bytes, WatchedRange] = {}
        self._prefixes: dict[int, dict[bytes, WatchedRange]] = {}
        self._ranges: dict[_Range, WatchedRange] = {}
        self._tree: _Node | None = None  # The interval tree of the ranges in `_ranges`.
        # The interval tree stays balanced through random node priorities, which clients must not be able to predict.
        # The result of `match` does not depend on them.
        self._random = Random()

    def get_or_create(self, start: bytes, end: bytes | None) -> WatchedRange:
        """The WatchedRange from `start` to `end`. `end` None: to the end of all keys."""
        kind, name = _kind_of(start, end)
        if kind == _EXACT:
            return self._exact.setdefault(name, WatchedRange(start, end))
        length = len(name)
        if kind == _PREFIX and (length in self._prefixes or len(self._prefixes) < PREFIX_LENGTHS_MAX):
            return self._prefixes.setdefault(length, {}).setdefault(name, WatchedRange(start, end))
        watched = self._ranges.get((start, end))
        if watched is None:
            watched = self._ranges[start, end] = WatchedRange(start, end)
            self._tree = _insert(self._tree, _Node(watched, self._random.random()))
        return watched

    def remove(self, watched: WatchedRange) -> None:
        """Remove a range without watchers."""
        assert not watched.watchers, "the range has no watchers"
        kind, name = _kind_of(watched.start, watched.end)
        if self._ranges.get((watched.start, watched.end)) is watched:
            del self._ranges[watched.start, watched.end]
            self._tree = _remove(self._tree, _sort_key(watched))
        elif kind == _EXACT:
            del self._exact[name]
        else:
            table = self._prefixes[len(name)]
            del table[name]
            if not table:
                del self._prefixes[len(name)]

    def match(self, key: bytes) -> list[WatchedRange]:
        """The watched ranges that contain the key."""
        found: list[WatchedRange] = []
        watched = self._exact.get(key)
        if watched is not None:
            found.append(watched)
        for length, table in self._prefixes.items():
            watched = table.get(key[:length])
            if watched is not None and length <= len(key):
                found.append(watched)
        if self._tree is not None:
            _find(self._tree, key, found)
        return found


_EXACT, _PREFIX, _OTHER = 0, 1, 2


def _kind_of(start: bytes, end: bytes | None) -> tuple[int, bytes]:
    if end == start + b"\0":
        return _EXACT, start
    if end is None and start == b"\0":
        return _PREFIX, b""  # The empty prefix matches every key.
    prefix_end = prefix_range_end(start)
    if end == (None if prefix_end == b"\0" else prefix_end):
        return _PREFIX, start
    return _OTHER, b""


# The interval tree is a treap: ordered by the start of the ranges, and a heap by random priorities, which keeps it
# balanced.


class _Node:
    __slots__ = ("end_max", "key", "left", "priority", "right", "watched")

    def __init__(self, watched: WatchedRange, priority: float) -> None:
        self.watched = watched
        self.key = _sort_key(watched)
        self.priority = priority
        self.left: _Node | None = None
        self.right: _Node | None = None
        self.end_max = watched.end  # the greatest end in this subtree; None: to the end of all keys

    def update(self) -> None:
        """Recompute `end_max` after a change of the node's children."""
        end_max = self.watched.end
        for child in (self.left, self.right):
            if child is not None and end_max is not None:
                end_max = None if child.end_max is None else max(end_max, child.end_max)
        self.end_max = end_max


def _sort_key(watched: WatchedRange) -> tuple[bytes, bool, bytes]:
    return watched.start, watched.end is None, watched.end or b""


def _find(node: _Node | None, key: bytes, found: list[WatchedRange]) -> None:
    """Append the ranges that contain the key, in their order."""
    if node is None or (node.end_max is not None and node.end_max <= key):
        return  # All ranges in this subtree end before the key.
    _find(node.left, key, found)
    watched = node.watched
    if watched.start <= key:
        if watched.end is None or key < watched.end:
            found.append(watched)
        _find(node.right, key, found)


def _insert(node: _Node | None, new: _Node) -> _Node:
    """Insert a node into the tree `node`, and return the new root."""
    if node is None:
        return new
    if new.priority > node.priority:
        new.left, new.right = _split(node, new.key)
        new.update()
        return new
    if new.key < node.key:
        node.left = _insert(node.left, new)
    else:
        node.right = _insert(node.right, new)
    node.update()
    return node


def _remove(node: _Node | None, key: tuple[bytes, bool, bytes]) -> _Node | None:
    """Remove the node with this key from the tree `node`, and return the new root."""
    assert node is not None, "the range is in the tree"
    if node.key == key:
        return _join(node.left, node.right)
    if key < node.key:
        node.left = _remove(node.left, key)
    else:
        node.right = _remove(node.right, key)
    node.update()
    return node


def _split(node: _Node | None, key: tuple[bytes, bool, bytes]) -> tuple[_Node | None, _Node | None]:
    """Split a tree into the nodes before the key and those after it."""
    if node is None:
        return None, None
    if node.key < key:
        node.right, behind = _split(node.right, key)
        node.update()
        return node, behind
    before, node.left = _split(node.left, key)
    node.update()
    return before, node


def _join(before: _Node | None, behind: _Node | None) -> _Node | None:
    """Join two trees. All nodes of `before` must sort before those of `behind`."""
    if before is None or behind is None:
        return before or behind
    if before.priority > behind.priority:
        before.right = _join(before.right, behind)
        before.update()
        return before
    behind.left = _join(before, behind.left)
    behind.update()
    return behind
