"""The content of the committed log: every event by revision, and every key as of any revision. The checks of the data
model use it.

It is filled by a replay of the whole log on a store that is never compacted, and has its own lists, so it does not
depend on a member's watches or history.
"""

from bisect import bisect_left, bisect_right
from typing import Any, Sequence

from raftkv.common.units import Revision
from raftkv.server.store.mvcc.records import DELETE_EVENT, POSITION_BYTES, key_of, key_value, revision_of

Items = list[Any]
"""A key-value: [key, create_revision, mod_revision, version, lease, value]."""


class Ledger:
    """Keeps the events that it is fed."""

    def __init__(self) -> None:
        self.events: dict[Revision, list[bytes]] = {}
        self.compact_revision: Revision = -1
        """The last one: below it a member may say that it is gone."""
        self.revision: Revision = 1
        self._versions: dict[bytes, tuple[list[Revision], list[Items | None]]] = {}
        self._keys: list[bytes] | None = None

    def feed(self, records: Sequence[bytes]) -> None:
        for record in records:
            revision, key = revision_of(record), key_of(record)
            self.events.setdefault(revision, []).append(record)
            revisions, versions = self._versions.setdefault(key, ([], []))
            revisions.append(revision)
            versions.append(None if record[POSITION_BYTES] == DELETE_EVENT else key_value(record))
            self.revision = revision
        self._keys = None

    def at(self, key: bytes, revision: Revision) -> Items | None:
        """A key as it was once everything up to `revision` was done."""
        revisions, versions = self._versions.get(key, ([], []))
        position = bisect_right(revisions, revision)
        return versions[position - 1] if position else None

    def range_at(self, start: bytes, end: bytes | None, revision: Revision) -> list[Items]:
        """All keys of a range (None: to the end) as they were, in order."""
        if self._keys is None:
            self._keys = sorted(self._versions)
        keys = self._keys
        chosen = keys[bisect_left(keys, start) : len(keys) if end is None else bisect_left(keys, end)]
        return [items for items in (self.at(key, revision) for key in chosen) if items is not None]
