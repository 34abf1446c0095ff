"""HashKV: a checksum of everything that can be read at a revision. Members with the same data have the same checksum.

It does not cover the file, because compaction removes superseded versions at a different pace on each member. It covers
the keys at the compacted revision in key order, then all later events up to the revision in order. It is computed in
steps between other work. The value differs from etcd's, which covers etcd's own encoding.

`hash_piece` does the same for a piece (about 64 KiB of keys or events), so that members can compare a large store
little by little.
"""

import struct
from itertools import takewhile
from typing import Final

from raftkv.common.units import Revision
from raftkv.errors import Overloaded
from raftkv.server.store.mvcc.history import position_of, read_events
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.ranges import (
    HEAD_ITEMS_PER_STEP,
    RangeCursor,
    ReplyBudget,
    check_revision,
    compacted,
)
from raftkv.server.store.mvcc.records import (
    DELETE_EVENT,
    POSITION,
    POSITION_BYTES,
    create_revision_of,
    key_of,
    key_value,
    revision_of,
)
from raftkv.server.support.checksums import crc32
from raftkv.wire import builders
from raftkv.wire.commands import KeyValueItems

EVENTS_PER_STEP: Final = 512
BYTES_PER_STEP: Final = 512 * 1024
PAGE_BYTES: Final = 512 * 1024
PIECE_BYTES: Final = 64 * 1024
# `hash_piece` reads keys in batches of this size until it has PIECE_BYTES of data. With typical records of the job
# queue, one batch is about PIECE_BYTES, so few keys are read in vain.
PIECE_KEYS_READ: Final = 96
# A hash at a past revision must include the keys that were deleted since, so the later events are searched for deletes.
# These two limits bound that search to tens of milliseconds.
LATER_EVENTS_MAX: Final = 32 * 1024
LATER_BYTES_MAX: Final = 32 * 1024 * 1024
# A piece is hashed in one step of the event loop. Its scans also read keys that do not count towards PIECE_BYTES: those
# that were created after the revision, and those whose deletion is not committed yet. These two limits bound that work.
PIECE_SCANS_MAX: Final = LATER_EVENTS_MAX // PIECE_KEYS_READ
SKIPPED_BYTES_MAX: Final = 2 * 1024 * 1024
# A `place` says where `hash_piece` starts. It is one of these two bytes, followed by a key or by the position of an
# event.
_KEYS, _EVENTS = b"k", b"e"
FIRST_KEYS: Final = b""
FIRST_EVENTS: Final = _EVENTS + position_of(0)
_KEY_VALUE: Final = struct.Struct(">QQQqI")


class ContentHash:
    """One hash in progress. Call `step` until it returns True. Then `checksum` is the hash at `revision`.

    If the store is compacted meanwhile, the computation restarts from the new compacted revision.
    """

    def __init__(self, mvcc: Mvcc, revision: Revision) -> None:
        """`revision`: 0 or less means the current one. Raises FutureRevision, Compacted."""
        if revision > 0:
            check_revision(mvcc, revision)
        self._mvcc = mvcc
        self.revision: Revision = revision if revision > 0 else mvcc.revision
        self._restart()

    def _restart(self) -> None:
        self.compact_revision: Revision = self._mvcc.compact_revision
        self.checksum = 0
        self._range: RangeCursor | None = None
        self._position: bytes | None = position_of(max(self.compact_revision, 0) + 1)
        if self.compact_revision > 0:
            self._range = self._range_from(b"\0")

    def _range_from(self, key: bytes) -> RangeCursor:
        command = builders.range_(key, b"\0", revision=self.compact_revision, counted=False)
        return RangeCursor(self._mvcc, command, PAGE_BYTES)

    def step(self) -> bool:
        """Continue for a few milliseconds.

        Returns True when done. Raises Compacted if the revision was compacted meanwhile.
        """
        if self._mvcc.compact_revision != self.compact_revision:
            check_revision(self._mvcc, self.revision)
            self._restart()
        if self._range is not None:
            self._hash_range(self._range)
        elif self._position is not None:
            self._hash_events(self._position)
        return self._range is None and self._position is None

    def _hash_range(self, cursor: RangeCursor) -> None:
        if not cursor.step():
            return
        _, _, kvs, more, _ = cursor.answer()  # RangeAnswer
        self.checksum = crc32(b"".join(map(_pack_key_value, kvs)), self.checksum)
        self._range = self._range_from(kvs[-1][0] + b"\0") if more else None

    def _hash_events(self, position: bytes) -> None:
        records, following = read_events(self._mvcc, position, EVENTS_PER_STEP, BYTES_PER_STEP)
        within = [record for record in records if revision_of(record) <= self.revision]
        self.checksum = crc32(b"".join(within), self.checksum)
        self._position = following if len(within) == len(records) else None


def hash_piece(mvcc: Mvcc, revision: Revision, place: bytes) -> tuple[int, bytes]:
    """Hash about PIECE_BYTES of keys or events from the position `place` on. Returns the checksum and next place.

    Calls that start at the place FIRST_KEYS hash the keys at the revision. Calls that start at FIRST_EVENTS hash the
    events up to it. After the last key the next place is FIRST_EVENTS, and after the last event it is FIRST_KEYS. Equal
    data gives the same checksum and next place. Members compare these results even if they run different versions of
    raftkv, so the computation must never change.

    Raises Compacted (`after_compaction` gives the next place), FutureRevision, or Overloaded (retry with a newer
    revision).
    """
    check_revision(mvcc, revision)
    kind, start = place[:1] or _KEYS, place[1:]
    if kind == _KEYS:
        return _hash_keys(mvcc, revision, start or b"\0")
    if revision_of(start) <= mvcc.compact_revision:
        raise compacted(revision_of(start), mvcc.compact_revision)
    records, _ = read_events(mvcc, start, EVENTS_PER_STEP, PIECE_BYTES)
    within = [record for record in records if revision_of(record) <= revision]
    if not within:
        return 0, FIRST_KEYS
    last_revision, sub = POSITION.unpack(within[-1][:POSITION_BYTES])
    return crc32(b"".join(within)), _EVENTS + position_of(last_revision, sub + 1)


def _hash_keys(mvcc: Mvcc, revision: Revision, start: bytes) -> tuple[int, bytes]:
    deleted = _deleted_after(mvcc, revision)
    budget, records = ReplyBudget(0, PIECE_BYTES), list[bytes]()
    following: bytes | None = start
    scans = skipped_bytes = 0
    while following is not None and not budget.more:
        # The piece cannot end early, because all members must end it at the same key. A retry at a newer revision
        # succeeds once the deletions are committed.
        if scans >= PIECE_SCANS_MAX or skipped_bytes >= SKIPPED_BYTES_MAX:
            raise Overloaded(f"too much was deleted or written around revision {revision}")
        before_bytes = mvcc.bytes_scanned
        found, following = mvcc.scan(following, None, revision, PIECE_KEYS_READ, deleted)
        scans += 1
        skipped_bytes += max(0, mvcc.bytes_scanned - before_bytes - sum(map(len, found)))
        records += budget.take(found)
    checksum = crc32(b"".join(_pack_key_value(key_value(record)) for record in records))
    return checksum, _KEYS + key_of(records[-1]) + b"\0" if budget.more else FIRST_EVENTS


def _deleted_after(mvcc: Mvcc, revision: Revision) -> list[bytes]:
    """The keys that were deleted after `revision` and that a scan would miss, in order. Raises Overloaded.

    They are taken from the events after `revision`. Those are few, because `revision` is only a fraction of a second
    old. A RANGE would instead search all keys that have a history, which can be millions.
    """
    if mvcc.is_recent(revision):
        return []
    events, following = read_events(mvcc, position_of(revision + 1), LATER_EVENTS_MAX, LATER_BYTES_MAX)
    if following is not None:
        raise Overloaded(f"too much was written after revision {revision}")
    return sorted({key_of(event) for event in events if event[POSITION_BYTES] == DELETE_EVENT})


def behind_new_keys(mvcc: Mvcc, revision: Revision, place: bytes, created_after: Revision) -> tuple[bytes, bool]:
    """Advance the hashing position `place` past consecutive keys that were created after `created_after`.

    Returns the new position, and whether more such keys may follow. One call takes a few milliseconds. Raises
    Compacted, FutureRevision.
    """
    check_revision(mvcc, revision)
    # A scan at an old revision normally searches the history for keys that were deleted since. Here it is acceptable to
    # miss those keys, so `()` is passed as the list of deleted keys, which saves the search.
    records, following = mvcc.scan(place[1:] or b"\0", None, revision, HEAD_ITEMS_PER_STEP, ())
    new = list(takewhile(lambda record: create_revision_of(record) > created_after, records))
    if following is not None and len(new) == len(records):
        return _KEYS + following, True
    # Hashing continues right after the last skipped key, not at the next key that this member has. If other members
    # have a key between the two, their next checksum then differs and reveals it.
    return _KEYS + key_of(new[-1]) + b"\0" if new else place, False


def after_compaction(place: bytes, compact_revision: Revision) -> bytes:
    """The position at which to continue hashing after `hash_piece` has raised Compacted."""
    return place if place[:1] != _EVENTS else max(place, _EVENTS + position_of(compact_revision + 1))


def _pack_key_value(items: KeyValueItems) -> bytes:
    key, create_revision, mod_revision, version, lease, value = items  # KeyValueFields
    packed: bytes = _KEY_VALUE.pack(create_revision, mod_revision, version, lease, len(key)) + key + value
    return packed
