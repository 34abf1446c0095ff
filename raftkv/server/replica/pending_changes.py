"""Bounds what writes that are not applied yet can change in a range of keys.

Any of these writes may fail or take another branch. The bounds hold in each case, and also between the writes.
"""

from bisect import bisect_left, insort
from typing import Final

from raftkv.server.store.answer_size import ITEM_BYTES
from raftkv.server.store.mvcc.ranges import range_bound
from raftkv.wire.commands import (
    APPEND,
    DELETE_RANGE,
    INCREMENT,
    KEY_FIELD,
    LEASE_GRANT,
    PUT,
    RANGE,
    TAKE,
    TXN,
    Command,
    walk,
)
from raftkv.wire.layouts import AppendCommand, DeleteCommand, TakeCommand
from raftkv.wire.pools import KEY_PREFIX, POOL_WRITES

_NUMBER_BYTES_MAX: Final = 20  # The longest value that INCREMENT stores.
_SUMMED_KEYS_MAX: Final = 64  # If a range has more written keys, each counts as much as the largest of all writes.
_CHANGE_NO_KEY: Final = frozenset({RANGE, TXN, LEASE_GRANT})


class PendingChanges:
    """The keys that a sequence of writes may store or delete. Ranges are given as in requests."""

    def __init__(self, commands: list[Command]) -> None:
        self._unread = commands  # They are indexed at the next query, because most entries need none.
        self._growth_bytes: dict[bytes, int] = {}
        self._largest_bytes = 0
        self._total_bytes = 0
        self._written: list[bytes] = []  # This list and the next are sorted.
        self._deleted: list[bytes] = []
        self._may_delete_any = False
        # Takes that move keys, and commands of pools, store values whose size the command does not show.
        self._unknown_prefixes: set[bytes] = set()

    def add(self, command: Command) -> None:
        """Append a write. The order must be that of the log."""
        self._unread.append(command)

    def growth_bytes(self, key: bytes, range_end: bytes, limit: int) -> int | None:
        """The most that the writes add to an answer with `limit` keys of a range (0: all), or None if it is unknown."""
        self._index()
        for prefix in self._unknown_prefixes:
            end = range_bound(key, range_end)
            if key.startswith(prefix) or (key < prefix and (end is None or prefix < end)):
                return None
        if not range_end:
            return self._growth_bytes.get(key, 0)
        start, count = _span(self._written, key, range_end)
        if count > _SUMMED_KEYS_MAX:
            return min(self._total_bytes, min(count, limit or count) * self._largest_bytes)
        sizes = sorted([self._growth_bytes[each] for each in self._written[start : start + count]], reverse=True)
        return sum(sizes[: limit or count])

    def deleted_keys(self, key: bytes, range_end: bytes) -> int | None:
        """The most keys that the writes delete in a range, or None if that is unknown."""
        self._index()
        return None if self._may_delete_any else _span(self._deleted, key, range_end)[1]

    def _index(self) -> None:
        for command in self._unread:
            for operation in walk(command):
                kind: int = operation[0]
                if kind == PUT:
                    _, _, key, value, _, _ = operation  # PutCommand
                    self._grow(key, len(value), False)
                elif kind == APPEND:
                    self._grow(operation[KEY_FIELD], len(AppendCommand(*operation).value), True)
                elif kind == INCREMENT:
                    self._grow(operation[KEY_FIELD], _NUMBER_BYTES_MAX, False)
                elif kind == DELETE_RANGE and not DeleteCommand(*operation).range_end:
                    insort(self._deleted, operation[KEY_FIELD])
                elif kind not in _CHANGE_NO_KEY:
                    self._may_delete_any = True
                    if kind == TAKE and (new_prefix := TakeCommand(*operation).new_prefix):
                        self._unknown_prefixes.add(new_prefix)
                    elif kind in POOL_WRITES:
                        self._unknown_prefixes.add(KEY_PREFIX)
        self._unread.clear()

    def _grow(self, key: bytes, value_bytes: int, is_appended: bool) -> None:
        before = self._growth_bytes.get(key, 0)
        if not before:
            insort(self._written, key)
        after = max(before + value_bytes if is_appended else before, ITEM_BYTES + len(key) + value_bytes)
        self._growth_bytes[key] = after
        self._total_bytes += after - before
        self._largest_bytes = max(self._largest_bytes, after)


def _span(keys: list[bytes], key: bytes, range_end: bytes) -> tuple[int, int]:
    """The position of a range in the sorted `keys`, and the number of them in it."""
    start, end = bisect_left(keys, key), range_bound(key, range_end)
    return start, (len(keys) if end is None else bisect_left(keys, end, start)) - start
