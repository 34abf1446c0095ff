"""Counts the bytes of keys and of history by prefix, in short steps and in bounded memory.

The store changes between the steps, so the figures are approximate under load. The history of a prefix is the size of
all its events minus the size of its current records.
"""

import re
from typing import Final, NamedTuple

from raftkv.common.units import Revision
from raftkv.server.store.mvcc.history import position_of
from raftkv.server.store.mvcc.records import key_of, revision_of
from raftkv.server.store.store import Store

ITEMS_PER_STEP: Final = 512
BYTES_PER_STEP: Final = 1024 * 1024
PREFIX_BYTES_MAX: Final = 64
# A root is a prefix of one path segment, such as `jobs/`. When there are this many roots, the half that uses the least
# space is merged into one total, `_rest`.
ROOTS_MAX: Final = 1_024
# A branch is a prefix of two segments, such as `jobs/mail/`. If `jobs/` has more branches than this, only its total is
# kept.
BRANCHES_MAX: Final = 16

# Matches the first one or two segments of a key, each with its separator (`/` or `:`): `a/` for `a/b`, and `a/b/` for
# `a/b/c`. A key without a separator is its own prefix.
_PARTS: Final = re.compile(rb"([/:]*[^/:]*[/:]?)(?:[^/:]*[/:])?")


class PrefixUsage(NamedTuple):
    """The usage of one prefix.

    `prefix` is None for the sum of everything that is not listed. A key is counted once, for the longest listed prefix.
    """

    prefix: bytes | None
    keys: int
    live_bytes: int
    history_bytes: int


Counts = list[int]  # For one prefix: the number of keys, the bytes of their records, and the bytes of all events.


class Census:
    """Counts the bytes used per key prefix, in one pass over all keys and over the events up to a revision."""

    def __init__(self, revision: Revision) -> None:
        self._revision = revision
        self._next_key: bytes | None = b"\0"
        self._next_position: bytes | None = position_of(0)
        self._roots: dict[bytes, dict[bytes, Counts]] = {}
        self._folded: set[bytes] = set()
        self._rest: Counts = [0, 0, 0]

    @property
    def is_complete(self) -> bool:
        """Whether all keys and events have been counted."""
        return self._next_position is None

    def step(self, store: Store) -> None:
        """Count for about a millisecond. Do not call it while a log entry is partly applied."""
        if self._next_key is not None:
            records, self._next_key = store.list_records(self._next_key, ITEMS_PER_STEP)
            for record in records:
                counts = self._counts_of(record)
                counts[0] += 1
                counts[1] += len(record)
                if revision_of(record) > self._revision:
                    # This record was written after the census began. The pass over the events will not reach it, so its
                    # event is counted here.
                    counts[2] += len(record)
        elif self._next_position is not None:
            events, self._next_position = store.list_events(self._next_position, ITEMS_PER_STEP, BYTES_PER_STEP)
            for event in events:
                if revision_of(event) > self._revision:
                    self._next_position = None
                    break
                self._counts_of(event)[2] += len(event)

    def _counts_of(self, record: bytes) -> Counts:
        parts = _PARTS.match(key_of(record), 0, PREFIX_BYTES_MAX)
        assert parts is not None, "the pattern matches every key"
        root = parts[1]
        branches = self._roots.get(root)
        if branches is None:
            if len(self._roots) >= ROOTS_MAX:
                self._drop_smaller_half()
            branches = self._roots[root] = {}
        prefix = root if root in self._folded else parts[0]
        if prefix not in branches and len(branches) >= BRANCHES_MAX:
            self._folded.add(root)
            self._roots[root] = {root: _sum(list(branches.values()))}
            return self._roots[root][root]
        return branches.setdefault(prefix, [0, 0, 0])

    def _drop_smaller_half(self) -> None:
        sizes = {root: sum(counts[1] + counts[2] for counts in held.values()) for root, held in self._roots.items()}
        dropped = sorted(sizes, key=sizes.__getitem__)[: ROOTS_MAX // 2]
        self._folded.difference_update(dropped)
        self._rest = _sum([self._rest, *(counts for root in dropped for counts in self._roots.pop(root).values())])

    def largest(self, prefixes_max: int) -> list[PrefixUsage]:
        """The prefixes that use the most space so far, followed by one total for any other prefixes."""
        found = [item for branches in self._roots.values() for item in branches.items()]
        found.sort(key=lambda item: -max(item[1][1], item[1][2]))
        rest = _sum([self._rest, *(counts for _, counts in found[prefixes_max:])])
        rows: list[tuple[bytes | None, Counts]] = [*found[:prefixes_max], (None, rest)]
        return [
            PrefixUsage(prefix, keys, live_bytes, max(0, events_bytes - live_bytes))
            for prefix, (keys, live_bytes, events_bytes) in rows
            if keys or events_bytes
        ]


def _sum(rows: list[Counts]) -> Counts:
    return [sum(column) for column in zip(*rows, strict=True)]
