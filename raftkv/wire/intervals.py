"""Checks that a transaction writes no key twice.

As in etcd, a put in a nested transaction is not checked against the deletes of later nested transactions.
The writes in both branches of a nested transaction are checked for conflicts with the other operations. The two
branches may write the same key, because only one of them runs.
"""

from bisect import bisect_right
from typing import Any, Iterable, Sequence

from raftkv.errors import DuplicateKey
from raftkv.wire.commands import DELETE_RANGE, KEY_FIELD, PUT, RANGE, TXN


class Intervals:
    """A union of half-open key intervals, kept disjoint and sorted, so that a lookup is one binary search."""

    __slots__ = ("ends", "keys", "starts")

    def __init__(self) -> None:
        self.keys: set[bytes] = set()  # Most intervals are a single key; those are kept in a set.
        self.starts: list[bytes] = []
        self.ends: list[bytes] = []

    def add(self, start: bytes, end: bytes) -> None:
        """Add [start, end). An interval with end <= start is ignored.

        As in etcd's duplicate-key check, this includes an `end` of b"\\0", which elsewhere means "no upper bound".
        """
        if start >= end:
            return
        low = bisect_right(self.starts, start)
        if low and self.ends[low - 1] >= start:
            low -= 1
            start = self.starts[low]
        high = bisect_right(self.starts, end)
        if high > low:
            end = max(end, self.ends[high - 1])
        self.starts[low:high] = [start]
        self.ends[low:high] = [end]

    def update(self, other: "Intervals") -> None:
        self.keys |= other.keys
        for number, start in enumerate(other.starts):
            self.add(start, other.ends[number])

    def __contains__(self, key: bytes) -> bool:
        if key in self.keys:
            return True
        if not self.starts:
            return False
        position = bisect_right(self.starts, key) - 1
        return position >= 0 and key < self.ends[position]


def check_intervals(operations: Sequence[Any]) -> tuple[set[bytes], Intervals]:
    """The keys that one branch puts and deletes, including its nested transactions. Raises DuplicateKey."""
    deletes = Intervals()
    own_puts: list[bytes] = []
    nested: list[Any] = []
    for operation in operations:
        kind = operation[0]
        if kind == PUT:
            own_puts.append(operation[KEY_FIELD])
        elif kind == TXN:
            nested.append(operation)
        elif kind == DELETE_RANGE:
            _, _, key, range_end, _ = operation  # DeleteCommand
            if range_end:
                deletes.add(key, range_end)
            else:
                deletes.keys.add(key)
    puts: set[bytes] = set()
    for operation in nested:
        _, _, _, success, failure = operation  # TxnCommand
        puts_then, deletes_then = check_intervals(success)
        # Only one of the two branches runs, so they may share keys. Neither may put a key that was written before.
        if not _only_ranges(failure):
            puts_else, deletes_else = check_intervals(failure)
            puts_then |= puts_else
            deletes_then.update(deletes_else)
        _add_puts(puts, puts_then, deletes)
        deletes.update(deletes_then)
    _add_puts(puts, own_puts, deletes)
    return puts, deletes


def _only_ranges(operations: Sequence[Any]) -> bool:
    for operation in operations:  # noqa: SIM110 (a generator takes several times as long)
        if operation[0] != RANGE:
            return False
    return True


def _add_puts(puts: set[bytes], added: Iterable[bytes], deletes: Intervals) -> None:
    for key in added:
        if key in puts or key in deletes:
            raise DuplicateKey()
        puts.add(key)
