"""Keys with revisions: put, delete, get and scan, at the newest or an older revision.

The data model is that of etcd's mvcc package: everything that one command changes has one revision, and a sub revision
orders the events inside it. The data is in three layers: the active overlay, the frozen overlay and the keyspace. A key
is read from the newest layer that contains it. Superseded versions are searched in the same order, because those in a
newer layer are newer.
"""

from bisect import bisect_left
from operator import itemgetter
from typing import Collection, Final, Iterator, Mapping, Sequence

from raftkv.common.units import Revision
from raftkv.server.store.keyspace.keyspace import HEAD, LOG, PAST, Keyspace
from raftkv.server.store.leases.leases import Leases
from raftkv.server.store.mvcc import version_index
from raftkv.server.store.mvcc.creation_order import CreationOrder, OrderedRange
from raftkv.server.store.mvcc.event_pages import find_event
from raftkv.server.store.mvcc.gaps import Gaps
from raftkv.server.store.mvcc.key_counts import KeyCounts
from raftkv.server.store.mvcc.overlay import MISSING, RECORD_OVERHEAD_BYTES, Overlay
from raftkv.server.store.mvcc.range_sizes import RangeSizes
from raftkv.server.store.mvcc.records import (
    DELETE_EVENT,
    GENERATION,
    HEADER,
    HEADER_BYTES,
    POINTER_BYTES,
    POSITION,
    POSITION_BYTES,
    PUT_EVENT,
    create_revision_of,
    key_of,
    lease_of,
    revision_of,
)
from raftkv.server.store.stats import StoreStats
from raftkv.server.store.steps import BYTES_PER_WORK, CHECKED_READ_WORK, KEYS_PER_STEP, OPERATION_WORK, WORK_PER_STEP
from raftkv.wire.commands import Command

_SLICE_BYTES_MAX = 1024 * 1024  # One step of a scan reads about this much from the keyspace at most.
# Keys are counted in blocks of this many keys. Counting one block takes a few milliseconds if it is read from disk.
KEYS_PER_BLOCK = 512
# Listing this many keys without values takes as long as scanning one with its value.
_KEYS_LISTED_PER_SCANNED: Final = 4
_SUB_MAX: Final = 0xFFFF_FFFF
_NO_KEYS: Final[Mapping[bytes, bytes | None]] = {}

assert (PUT_EVENT, DELETE_EVENT) == (0, 1), "the sum of kinds is the number of deletes"
_kind_of: Final = itemgetter(POSITION_BYTES)
_record_of: Final = itemgetter(1)
_pack_header: Final = HEADER.pack
_unpack_generation: Final = GENERATION.unpack_from


class Indexes:
    """In-memory indexes of the current keys, which answer some ranges without a scan."""

    __slots__ = ("counts", "entries", "gaps", "order")

    def __init__(self) -> None:
        self.counts = KeyCounts()
        self.gaps = Gaps()
        self.order = CreationOrder()
        # Like `order`, but it indexes only the keys of a lock's holders and waiters. It is created only when a lock's
        # prefix turns out to contain unrelated keys too.
        self.entries: CreationOrder | None = None

    def created(self, key: bytes, revision: Revision) -> None:
        """Update the indexes for a key that was created at `revision`."""
        self.counts.change(key, 1)
        self.gaps.created(key)
        self.order.created(key, revision)
        if self.entries is not None:
            self.entries.created(key, revision)

    def deleted(self, key: bytes, revision: Revision) -> None:
        """Update the indexes for a deleted key. `revision` is the key's create revision."""
        self.counts.change(key, -1)
        self.order.deleted(key, revision)
        if self.entries is not None:
            self.entries.deleted(key, revision)


class Mvcc:
    """The multi-version key-value map: the current keys and their history.

    `revision` is that of the last finished command. Changes of a command in progress have the next one.
    """

    __slots__ = (
        "_committed_history_bytes",
        "_deleted_revision",
        "_step_began_at",
        "active",
        "bytes_scanned",
        "compact_revision",
        "events",
        "frozen",
        "indexes",
        "is_applying",
        "is_step_short",
        "keys_per_step",
        "keys_scanned",
        "keyspace",
        "leases",
        "revision",
        "sizes",
        "stats",
        "sub",
        "work",
    )

    def __init__(self, keyspace: Keyspace, revision: Revision, compact_revision: Revision, leases: Leases) -> None:
        assert revision >= 1, "an empty store has revision 1"
        assert compact_revision <= revision, "the compacted revision exists"
        self.keyspace = keyspace
        self.leases = leases  # Every put and delete of a leased key updates the key list of its lease.
        self.indexes: Indexes | None = None  # The indexes are created when a request first needs one.
        self.sizes: RangeSizes | None = None  # Bytes per key range, tracked only while some role has a byte quota.
        self.active = Overlay()
        self.frozen: Overlay | None = None
        self.revision = revision
        self.compact_revision = compact_revision
        # The tables contain no delete that is newer than this revision. So a scan at this or a later revision need not
        # search the table of old versions (PAST) for deleted keys.
        self._deleted_revision = revision
        self._committed_history_bytes = 0
        self.sub = 0
        # True while a large log entry is only partly applied. The store must not be read then.
        self.is_applying = False
        self.keys_per_step = KEYS_PER_STEP
        self.keys_scanned = 0  # The keys that range reads have scanned so far. It approximates the time they took.
        self.work = 0  # All other work of commands so far, in the same unit (steps.py).
        self._step_began_at = 0
        self.is_step_short = False  # True during `Store.step_briefly`.
        # The size of the committed records that scans have moved past so far, whether they returned them or not.
        self.bytes_scanned = 0
        # The events of the log entry that is being applied. They are added to the store's digest, the running checksum
        # that shows whether members have diverged.
        self.events: list[bytes] = []
        # watch/delivery.py replaces this object with its own, so that the counters survive when the store is replaced.
        self.stats = StoreStats()

    @property
    def history_bytes_added(self) -> int:
        """The size of all versions that were superseded since the store was opened, and of the tombstones."""
        frozen_bytes = 0 if self.frozen is None else self.frozen.superseded_bytes
        return self._committed_history_bytes + frozen_bytes + self.active.superseded_bytes

    def begin_step(self) -> None:
        """Call this before a command or a read is started or continued."""
        self._step_began_at += self.step_work()

    def step_work(self) -> int:
        """The work since `begin_step`."""
        return self.keys_scanned + self.work + self.keyspace.checked_reads * CHECKED_READ_WORK - self._step_began_at

    def has_worked_a_step(self) -> bool:
        """Count one more operation. Returns True if it is time to yield."""
        self.work += OPERATION_WORK
        return self.step_work() >= WORK_PER_STEP

    def count_bytes(self, size_bytes: int) -> None:
        """Count the work of copying this many bytes."""
        self.work += size_bytes // BYTES_PER_WORK

    def count_events(self, events: Sequence[bytes]) -> None:
        """Update the statistics with events of the log entry that was just applied."""
        deletes = sum(map(_kind_of, events))
        self.stats.deletes += deletes
        self.stats.puts += len(events) - deletes

    def drop_frozen(self) -> None:
        """Drop the frozen overlay (an in-memory layer of changes), once a commit has written it to the keyspace."""
        assert self.frozen is not None, "there is a frozen overlay"
        self._deleted_revision = max(self._deleted_revision, self.frozen.deleted_revision)
        self._committed_history_bytes += self.frozen.superseded_bytes
        self.frozen = None

    def is_recent(self, revision: Revision) -> bool:
        """Whether no delete after `revision` has been committed to the tables yet.

        A scan at `revision` is then as fast as a current one, because it need not search the history for deleted keys.
        """
        return revision >= self._deleted_revision

    def get(self, key: bytes) -> bytes | None:
        """The newest record of a key. None if the key does not exist."""
        record = self.active.head.get(key, MISSING)
        if record is MISSING:
            if self.frozen is not None:
                record = self.frozen.head.get(key, MISSING)
            if record is MISSING:
                record = self.keyspace.get(HEAD, key)
        if record is not None:
            self.work += len(record) // BYTES_PER_WORK
        return record

    def value_bytes(self, key: bytes) -> int:
        """The size of a key's newest value, or 0. A large value is not read from disk for that."""
        is_in_memory = key in self.active.head or (self.frozen is not None and key in self.frozen.head)
        record_bytes = len(self.get(key) or b"") if is_in_memory else self.keyspace.size_of(HEAD, key)
        return max(0, record_bytes - HEADER_BYTES - len(key))

    def put_all(self, commands: Sequence[Command]) -> range:
        """Apply puts that have no lease and no flags, each as a complete command. Returns their revisions.

        This equals calling `put_over` and `finish` for each put, but one loop is faster. It stops early once the old
        records were a step's work, so it may return fewer revisions. The new records do not count, because the size of
        an entry bounds them.
        """
        assert not self.sub, "no other command is in progress"
        active = self.active
        head, past = active.head, active.past
        records: list[bytes] = []
        frozen = _NO_KEYS if self.frozen is None else self.frozen.head
        first = revision = self.revision + 1
        size_bytes = superseded_bytes = 0
        sizes, keyspace = self.sizes, self.keyspace
        superseded_bytes_max, checked_reads = WORK_PER_STEP * BYTES_PER_WORK, keyspace.checked_reads
        for _, _, key, value, _, _ in commands:  # PutCommand
            old = head.get(key, MISSING)
            if old is MISSING:
                active.unsorted.append(key)
                old = frozen.get(key, MISSING)
                if old is MISSING:
                    old = keyspace.get(HEAD, key)
                    if keyspace.checked_reads != checked_reads:
                        checked_reads = keyspace.checked_reads
                        superseded_bytes_max -= CHECKED_READ_WORK * BYTES_PER_WORK
            if old is None:
                if self.indexes is not None:
                    self.indexes.created(key, revision)
                record = _pack_header(revision, 0, PUT_EVENT, revision, 1, 0, len(key)) + key + value
            else:
                create_revision, version, lease = _unpack_generation(old, POINTER_BYTES)
                if lease:
                    self.leases.detach(lease, key)
                record = _pack_header(revision, 0, PUT_EVENT, create_revision, version + 1, 0, len(key)) + key + value
                superseded_bytes += len(old)
                older = past.get(key)
                if older is None:
                    past[key] = old[:POINTER_BYTES]
                elif isinstance(older, list):
                    older.append(old[:POINTER_BYTES])
                else:
                    past[key] = [older, old[:POINTER_BYTES]]
            if sizes is not None:
                sizes.change(key, old, record)
            head[key] = record
            records.append(record)
            size_bytes += len(record)
            revision += 1
            if superseded_bytes >= superseded_bytes_max:
                break
        self.work += superseded_bytes // BYTES_PER_WORK
        active.log += records
        self.events += records
        active.size_bytes += size_bytes + len(records) * RECORD_OVERHEAD_BYTES
        active.superseded_bytes += superseded_bytes
        self.revision = revision - 1
        return range(first, revision)

    def put_over(self, old: bytes | None, key: bytes, value: bytes, lease: int) -> None:
        """Put a key whose previous record `old` the caller has just read (None: the key does not exist)."""
        active = self.active
        revision = self.revision + 1
        held_by = 0
        header: bytes
        if old is None:
            if self.indexes is not None:
                self.indexes.created(key, revision)
            header = _pack_header(revision, self.sub, PUT_EVENT, revision, 1, lease, len(key))
        else:
            create_revision, version, held_by = _unpack_generation(old, POINTER_BYTES)
            header = _pack_header(revision, self.sub, PUT_EVENT, create_revision, version + 1, lease, len(key))
            active.supersede(key, old[:POINTER_BYTES])
            active.superseded_bytes += len(old)
        record = header + key + value
        self.work += len(record) // BYTES_PER_WORK
        if self.sizes is not None:
            self.sizes.change(key, old, record)
        active.add(key, record, record)
        self.events.append(record)
        self.sub += 1
        if lease != held_by:
            if held_by:
                self.leases.detach(held_by, key)
            if lease:
                self.leases.attach(lease, key)
                if self.indexes is not None and self.indexes.entries is not None:
                    self.indexes.entries.created(key, create_revision_of(record), lease)

    def delete(self, records: Sequence[bytes]) -> None:
        """Delete keys that exist, given by their newest records."""
        self.count_bytes(sum(map(len, records)))
        for record in records:
            self.delete_key(key_of(record), record)

    def delete_key(self, key: bytes, record: bytes) -> None:
        """Delete a key whose newest record the caller has just read."""
        active = self.active
        revision = active.deleted_revision = self.revision + 1
        create_revision, _, lease = _unpack_generation(record, POINTER_BYTES)
        header: bytes = _pack_header(revision, self.sub, DELETE_EVENT, 0, 0, 0, len(key))
        tombstone = header + key
        pointers = [record[:POINTER_BYTES], header[:POINTER_BYTES]]
        older = active.past.get(key)
        if older is None:
            active.past[key] = pointers
        elif isinstance(older, list):
            older += pointers
        else:
            active.past[key] = [older, *pointers]
        active.add(key, tombstone, None)
        active.superseded_bytes += len(record) + len(tombstone)
        self.events.append(tombstone)
        self.sub += 1
        if self.indexes is not None:
            self.indexes.deleted(key, create_revision)
        if self.sizes is not None:
            self.sizes.change(key, record, None)
        if lease:
            self.leases.detach(lease, key)

    def finish(self) -> Revision:
        """Finish the command in progress. Returns the revision, which is increased if the command changed anything."""
        if self.sub:
            self.revision += 1
            self.sub = 0
        return self.revision

    def revision_in_progress(self) -> Revision:
        """The revision that a range in a transaction reports: `revision + 1` once the transaction has changed a key."""
        return self.revision + 1 if self.sub else self.revision

    def get_at(self, key: bytes, revision: Revision) -> bytes | None:
        """The record of a key at `revision`, which must not be compacted."""
        record = self.get(key)
        if record is not None and revision_of(record) <= revision:
            return record
        return self._superseded(key, revision)

    def is_unused(self, start: bytes, end: bytes | None) -> bool:
        """Whether the range has no committed key and no uncommitted put or delete. This is faster than a scan."""
        if self.active.has_key_in(start, end) or (self.frozen is not None and self.frozen.has_key_in(start, end)):
            return False
        return self.keyspace.is_empty(HEAD, start, end)

    def scan(
        self,
        start: bytes,
        end: bytes | None,
        revision: Revision | None,
        items_max: int,
        deleted: Sequence[bytes] | None = None,
    ) -> tuple[list[bytes], bytes | None]:
        """One step of a scan over the keys that exist at `revision` (None: now, including changes in progress).

        Returns their records in key order, and the key to continue at (None at the end). A step reads about `items_max`
        keys. `deleted`: the keys that were deleted after `revision`, in order. With them, PAST need not be searched.
        """
        at_head = revision is None or (revision == self.revision and not self.sub)
        if at_head and self.indexes is not None:
            start = self.indexes.gaps.skip(start)
        if end is not None and start >= end:
            return [], None
        window = self.keyspace.window(HEAD, start, end, items_max, _SLICE_BYTES_MAX)
        stop = end if window.resume is None else window.resume
        if revision is None or at_head:
            newest: dict[bytes, bytes | None] = dict(window.items)
            keys, cut = self._overlay(newest, start, stop, items_max)
            records = [record for key in keys if (record := newest[key]) is not None]
            # The scan began with deleted keys. Their range is recorded as empty, so that later scans skip it.
            if keys and newest[keys[0]] is None:
                following = key_of(records[0]) if records else cut or window.resume
                self._indexes().gaps.add(start, following or keys[-1] + b"\0")
        else:
            if deleted is not None:
                older, cut = _between(deleted, start, stop, items_max)
            else:
                older, cut = ([], None) if self.is_recent(revision) else self._past_keys(start, stop, items_max)
            newest = dict.fromkeys(older)
            newest.update(window.items)
            keys, cut = self._overlay(newest, start, stop if cut is None else cut, items_max, cut)
            records, unread = self._records_at(revision, keys, newest)
            if unread is not None:
                cut = unread
        size_bytes = sum(map(len, map(_record_of, window.items)))
        self.count_bytes(size_bytes)
        if cut is not None:
            size_bytes -= sum(map(len, map(_record_of, window.items[bisect_left(window.items, (cut, b"")) :])))
        self.bytes_scanned += size_bytes
        return records, window.resume if cut is None else cut

    def _records_at(
        self, revision: Revision, keys: Sequence[bytes], newest: dict[bytes, bytes | None]
    ) -> tuple[list[bytes], bytes | None]:
        """The records that `keys` had at a past revision, and the first key that is left for the next step, if any."""
        records: list[bytes] = []
        history_bytes = 0  # The window's limit on bytes does not cover the versions that are read from history.
        for key in keys:
            if history_bytes >= _SLICE_BYTES_MAX:
                return records, key
            record = newest[key]
            if record is None or revision_of(record) > revision:
                record = self._superseded(key, revision)
                history_bytes += 0 if record is None else len(record)
            if record is not None:
                records.append(record)
        return records, None

    def scan_keys(self, start: bytes, end: bytes | None, items_max: int) -> tuple[int, bytes | None]:
        """Like `list_keys`, but returns the number of keys instead of the keys."""
        keys, resume = self.list_keys(start, end, items_max)
        return len(keys), resume

    def list_keys(self, start: bytes, end: bytes | None, items_max: int) -> tuple[Collection[bytes], bytes | None]:
        """Like `scan` at the current revision, but reads no values, and the keys are in no order."""
        if end is not None and start >= end:
            return (), None
        keys, resume = self.keyspace.keys(HEAD, start, end, items_max)
        changed: dict[bytes, bytes | None] = {}
        for layer in (self.frozen, self.active):
            if layer is not None and layer.head:
                names, left_out = layer.window(start, end if resume is None else resume, items_max)
                if left_out is not None:
                    resume = left_out
                for key in names:
                    changed[key] = layer.head[key]
        self.keys_scanned += len(keys) // _KEYS_LISTED_PER_SCANNED + len(changed)
        if not changed:
            return keys, resume
        held = set(keys if resume is None else keys[: bisect_left(keys, resume)])
        for key, record in changed.items():
            if record is None:
                held.discard(key)
            elif resume is None or key < resume:
                held.add(key)
        return held, resume

    def count_keys(self, start: bytes, end: bytes | None) -> int | None:
        """The current number of keys in a range, including changes in progress. None: not done yet, call it again."""
        return self._indexes().counts.count(start, end, lambda first, stop: self.scan_keys(first, stop, KEYS_PER_BLOCK))

    def in_creation_order(self, start: bytes, end: bytes | None, entries_only: bool) -> OrderedRange:
        """The index of a range by create revision, including changes in progress.

        Each call adds more keys, until the index is complete.
        """
        indexes = self._indexes()
        order = indexes.order
        if entries_only:
            order = indexes.entries = indexes.entries or CreationOrder(entries_only=True)
        ordered = order.get_or_add(start, end)
        if ordered.resume is not None:
            records, ordered.resume = self.scan(ordered.resume, end, None, self.keys_per_step)
            for record in records:
                order.add(ordered, key_of(record), create_revision_of(record), lease_of(record))
        return ordered

    def _indexes(self) -> Indexes:
        if self.indexes is None:
            self.indexes = Indexes()
        return self.indexes

    def _overlay(
        self,
        merged: dict[bytes, bytes | None],
        start: bytes,
        stop: bytes | None,
        items_max: int,
        cut: bytes | None = None,
    ) -> tuple[list[bytes], bytes | None]:
        """Apply the uncommitted changes in [start, stop) to `merged`, which maps keys to records.

        Returns the sorted keys of `merged`, and the key at which the scan must continue.
        """
        for layer in (self.frozen, self.active):
            if layer is not None and layer.head:
                keys, left_out = layer.window(start, stop, items_max)
                if left_out is not None:
                    stop = cut = left_out
                head = layer.head
                for key in keys:
                    merged[key] = head[key]
        self.keys_scanned += len(merged)
        ordered = sorted(merged)
        if cut is not None:
            del ordered[bisect_left(ordered, cut) :]
        return ordered, cut

    def _superseded(self, key: bytes, revision: Revision) -> bytes | None:
        """The record that a key had at `revision`, or None. The key must have been overwritten or deleted since."""
        for layer in (self.active, self.frozen):
            pointer = version_index.newest_of(layer.pointers(key), revision) if layer is not None else None
            if pointer is not None:
                return self._event_at(pointer)
        encoded = version_index.encode_key(key)
        item = self.keyspace.floor(PAST, encoded + POSITION.pack(revision, _SUB_MAX))
        if item is None or item[0][:-POSITION_BYTES] != encoded:
            return None
        return self._event_at(version_index.newest_pointer(item, revision))

    def events_of(self, key: bytes, events_max: int) -> list[tuple[Revision, bytes | None]]:
        """The last events of a key that are not compacted, newest first.

        Each is a revision and a record. The record is None for a deletion.
        """
        newest = self.get(key)
        found: list[tuple[Revision, bytes | None]] = [] if newest is None else [(revision_of(newest), newest)]
        for pointer in self._pointers(key):
            # Stop after the version that was current at `compact_revision`. The index may still list older events that
            # compaction has already removed.
            if len(found) >= events_max or (found and found[-1][0] <= self.compact_revision):
                break
            found.append((revision_of(pointer), self._event_at(pointer)))
        return found

    def _pointers(self, key: bytes) -> Iterator[bytes]:
        """The pointers to superseded versions and tombstones of a key, newest first."""
        for layer in (self.active, self.frozen):
            if layer is not None:
                yield from reversed(layer.pointers(key))
        encoded = version_index.encode_key(key)
        position = version_index.LAST_POSITION
        while True:
            item = self.keyspace.floor(PAST, encoded + position)
            if item is None or item[0][:-POSITION_BYTES] != encoded:
                return
            yield from reversed(version_index.unpack_pointers(item)[1])
            position = (int.from_bytes(item[0][-POSITION_BYTES:]) - 1).to_bytes(POSITION_BYTES)

    def _event_at(self, pointer: bytes) -> bytes | None:
        """The record that a pointer refers to. None for a tombstone."""
        if pointer[POSITION_BYTES] == DELETE_EVENT:
            return None
        position = pointer[:POSITION_BYTES]
        for layer in (self.active, self.frozen):
            record = layer.event_at(position) if layer is not None else None
            if record is not None:
                self.count_bytes(len(record))
                return record
        page = self.keyspace.floor(LOG, position)
        record = find_event(page[1], position) if page is not None else None
        assert record is not None, "an event stays in LOG as long as PAST points to it"
        self.count_bytes(len(record))
        return record

    def _past_keys(self, start: bytes, end: bytes | None, keys_max: int) -> tuple[list[bytes], bytes | None]:
        """Up to `keys_max` keys that have old versions in table PAST, in order, and the next such key (or None)."""
        found: list[bytes] = []
        position = version_index.seek_key(start)
        while True:
            window = self.keyspace.window(PAST, position, None, 1, 1)
            if not window.items:
                return found, None
            key, encoded = version_index.decode_item(window.items[0])
            position = encoded + version_index.LAST_POSITION
            if version_index.is_long(encoded):
                # The table stores a long key as a prefix plus a hash, so keys with the same prefix are out of order.
                # All of them are read and sorted.
                group, position = self._past_group(encoded[: version_index.PLAIN_KEY_BYTES])
            else:
                group = [key]
            for member in group:
                if end is not None and member >= end:
                    return found, None
                if member >= start:
                    if len(found) >= keys_max:
                        return found, member
                    found.append(member)

    def _past_group(self, prefix: bytes) -> tuple[list[bytes], bytes]:
        """The sorted long keys that begin with `prefix` and have old versions, and the table key to continue at.

        The table of old versions (PAST) stores a long key as a prefix plus a hash, so these keys are unsorted there.
        """
        group: list[bytes] = []
        position = prefix
        while True:
            window = self.keyspace.window(PAST, position, None, 1, 1)
            if not window.items or not window.items[0][0].startswith(prefix):
                return sorted(group), position
            key, encoded = version_index.decode_item(window.items[0])
            assert version_index.is_long(encoded), "only long keys are stored under a truncated prefix"
            group.append(key)
            position = encoded + version_index.LAST_POSITION


def _between(keys: Sequence[bytes], start: bytes, end: bytes | None, keys_max: int) -> tuple[list[bytes], bytes | None]:
    """Up to `keys_max` of the sorted `keys` in [start, end), and the first key of the range that was left out."""
    low, high = bisect_left(keys, start), len(keys) if end is None else bisect_left(keys, end)
    if high - low <= keys_max:
        return list(keys[low:high]), None
    return list(keys[low : low + keys_max]), keys[low + keys_max]
