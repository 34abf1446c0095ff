"""Removes compacted history from disk, in rounds of short steps between other work.

Apply refuses reads below the compacted revision at once, on every member alike. This module frees the space later. A
round searches PAST for versions that were superseded at or before that revision, removes their events from the pages of
LOG, then removes their pointers. It only plans the changes; the next commits write them. After a crash they are planned
again. Until its removal, a pointer to a removed event is harmless, because no read follows it.

Commits may add records during a round, but a new round starts only after the previous round is durable. All events of
the compacted revision itself are kept, for a watch that starts there.
"""

from bisect import bisect_left
from heapq import merge
from typing import Final, Iterator

import msgpack

from raftkv.common.units import Revision
from raftkv.server.store.keyspace.keyspace import HEAD, LOG, META, PAST, Item, Keyspace, TableChange
from raftkv.server.store.mvcc import version_index
from raftkv.server.store.mvcc.event_pages import repack_page, unpack_page
from raftkv.server.store.mvcc.records import DELETE_EVENT, POINTER_BYTES, POSITION, POSITION_BYTES

COMPACTED_KEY: Final = b"compacted"

WALK_ITEMS = 128
WALK_BYTES = 128 * 1024
PAGES_PER_STEP = 16
PAGES_BYTES_PER_STEP = 512 * 1024
ROUND_EVENTS_MAX = 50_000
CHANGES_BYTES_MAX = 4 * 1024 * 1024
_PIECE_ITEMS: Final = 64

_IDLE, _WALKING, _REWRITING, _ENDING = "idle", "walking", "rewriting", "ending"


class Compaction:
    """The compaction of one keyspace. `done`: the revision up to which everything has been removed, durably."""

    def __init__(self, keyspace: Keyspace, wanted: Revision) -> None:
        self.done = load_compacted(keyspace)
        self.steps = 0  # The steps taken so far. The leader reads it to see that this member is still compacting.
        self._keyspace = keyspace
        self._wanted = wanted
        self._phase = _IDLE
        self._past = TableChange(PAST, [], [])
        self._buffer = TableChange(LOG, [], [])
        self._buffer_bytes = 0
        self._removed: set[bytes] = set()  # The positions in LOG of the events to remove.
        # The positions in `_removed` are needed in order, but sorting 50,000 at once took 25 ms. So each step sorts
        # those that it has found, and the sorted lists are merged while pages are rewritten.
        self._unsorted: list[bytes] = []
        self._pieces: list[list[bytes]] = []
        self._order: Iterator[bytes] = iter(())
        self._position: bytes | None = None  # The position in the history of the next event to remove.
        self._start_when_wanted()

    def on_durable(self, compact_revision: Revision) -> None:
        """Note that a commit is durable. It includes everything that `take_changes` returned before it.

        `compact_revision`: the compacted revision in that commit.
        """
        self._wanted = max(self._wanted, compact_revision)
        if self._phase == _ENDING and not self._buffer_bytes:
            self._phase = _WALKING
            if self._at_end:
                self.done, self._phase = self._target, _IDLE
        if self._phase == _IDLE:
            self._start_when_wanted()

    @property
    def has_work(self) -> bool:
        """Whether `step` has something to do."""
        return self._phase in (_WALKING, _REWRITING) and self._buffer_bytes < CHANGES_BYTES_MAX

    @property
    def has_changes(self) -> bool:
        """Whether there are changes for a commit."""
        return self._buffer_bytes > 0

    @property
    def wants_commit(self) -> bool:
        """Whether compaction cannot continue until a commit has written its planned changes."""
        return self._buffer_bytes >= CHANGES_BYTES_MAX or (self._phase == _ENDING and self._buffer_bytes > 0)

    def step(self) -> None:
        """Plan more changes, for a millisecond or two."""
        if not self.has_work:
            return
        self.steps += 1
        if self._phase == _WALKING:
            self._walk()
        else:
            self._rewrite_pages()

    def take_changes(self) -> list[TableChange]:
        """The table changes that compaction has planned, for the next commit to write.

        They are returned only once, so the caller must retry a failed commit with the same changes.
        """
        buffer, self._buffer, self._buffer_bytes = self._buffer, TableChange(LOG, [], []), 0
        changes = _split_change(buffer)
        if self._phase == _ENDING:
            gone, self._past = self._past, TableChange(PAST, [], [])
            changes += _split_change(gone)
            if self._at_end:
                changes.append(TableChange(META, [(COMPACTED_KEY, msgpack.packb(self._target))]))
        return changes

    def _start_when_wanted(self) -> None:
        if self._wanted <= max(self.done, 1):  # revision 1 is the empty store, which has no superseded versions
            return
        self._target = self._wanted
        self._below = POSITION.pack(self._target, 0)
        self._through = POSITION.pack(self._target + 1, 0)
        self._phase, self._at_end = _WALKING, False
        self._resume: bytes | None = b"\0"
        self._encoded = self._key = b""
        # A record of the version index (table PAST) lists old versions of one key. Whether the newest of them can be
        # removed depends on the key's next version, which has not been read yet. The record waits here until then, as
        # (record, header of its value, earlier pointers to keep, pointer to the newest version).
        self._undecided: tuple[Item, bytes, list[bytes], bytes] | None = None

    # First phase: search the version index (table PAST) for superseded versions.

    def _walk(self) -> None:
        assert self._resume is not None, "the walk is not finished"
        window = self._keyspace.window(PAST, self._resume, None, WALK_ITEMS, WALK_BYTES)
        for item in window.items:
            key, encoded = version_index.decode_item(item)
            if encoded != self._encoded:
                self._end_key()
                self._encoded, self._key = encoded, key
            self._visit(item)
        self._resume = window.resume
        self._at_end = self._resume is None
        if self._resume is None or self._resume[:-POSITION_BYTES] != self._encoded:
            # All old versions of the current key have been visited. Whether to keep the newest of them must be decided
            # now, because a commit before the next step may overwrite the key and add more old versions.
            self._end_key()
        if self._unsorted:
            self._pieces.append(sorted(self._unsorted))
            self._unsorted = []
        if self._at_end or len(self._removed) >= ROUND_EVENTS_MAX:
            self._order, self._pieces = merge(*self._pieces), []
            self._position = next(self._order, None)
            self._phase = _REWRITING

    def _visit(self, item: Item) -> None:
        """Decide which old versions in one record of the version index (table PAST) can be removed.

        The records of a key are visited oldest first, and the versions in a record are in that order too.
        """
        head, pointers = version_index.unpack_pointers(item)
        in_time = bisect_left(pointers, self._through)
        if not in_time:
            self._decide_last_pointer(superseded=False)
            return
        self._decide_last_pointer(superseded=True)
        kept = [pointer for pointer in pointers[: in_time - 1] if not self._mark_removed(pointer)]
        if in_time == len(pointers):
            self._undecided = (item, head, kept, pointers[-1])
            return
        visible = pointers[in_time - 1]
        if visible[POSITION_BYTES] != DELETE_EVENT or not self._mark_removed(visible):
            kept.append(visible)
        self._rewrite_record(item, head, kept + pointers[in_time:], len(pointers))

    def _end_key(self) -> None:
        """Decide whether to keep the newest of the current key's old versions.

        It is removed if the key's live version (in table HEAD) is at or before the target revision, or if it is a
        tombstone.
        """
        if self._undecided is not None:
            record = self._keyspace.get(HEAD, self._key)
            self._decide_last_pointer(superseded=record is not None and record[:POSITION_BYTES] < self._through)

    def _decide_last_pointer(self, *, superseded: bool) -> None:
        """Keep or remove the old version whose decision was postponed in `_undecided`.

        It is removed if `superseded`: the key has a newer version at or before the target revision. A tombstone is
        removed too, because it is not needed once the older versions are gone.
        """
        if self._undecided is None:
            return
        (item, head, kept, last), self._undecided = self._undecided, None
        count = (len(item[1]) - len(head)) // POINTER_BYTES
        if not ((superseded or last[POSITION_BYTES] == DELETE_EVENT) and self._mark_removed(last)):
            kept = [*kept, last]
        self._rewrite_record(item, head, kept, count)

    def _mark_removed(self, pointer: bytes) -> bool:
        """Mark an event as removed. Returns False for events of the compacted revision itself, which are kept."""
        if pointer >= self._below:
            return False
        position = pointer[:POSITION_BYTES]
        if position not in self._removed:
            self._removed.add(position)
            self._unsorted.append(position)
        return True

    def _rewrite_record(self, item: Item, head: bytes, kept: list[bytes], count: int) -> None:
        if len(kept) == count:
            return
        name = item[0]
        puts, deletes = self._past.puts, self._past.deletes
        assert isinstance(puts, list) and isinstance(deletes, list), "changes are collected in lists"
        if not kept:
            deletes.append(name)
            return
        # The record's key ends with the position of the oldest version that it lists. So removing that version changes
        # the key.
        new_name = name[:-POSITION_BYTES] + kept[0][:POSITION_BYTES]
        if new_name != name:
            deletes.append(name)
        puts.append((new_name, head + b"".join(kept)))

    # Second phase: rewrite the pages of the history (table LOG) without the removed events.

    def _rewrite_pages(self) -> None:
        pages_bytes = 0
        for _ in range(PAGES_PER_STEP):
            if self._position is None:
                self._phase = _ENDING
                self._removed.clear()
                # This forces a commit, which updates the version index (table PAST) and stores the progress.
                self._buffer_bytes += 1
                return
            pages_bytes += self._rewrite_page(self._position)
            if pages_bytes >= PAGES_BYTES_PER_STEP or self._buffer_bytes >= CHANGES_BYTES_MAX:
                return

    def _rewrite_page(self, position: bytes) -> int:
        """Rewrite the page of history events that contains `position`, without the removed events. Returns its size.

        The page keeps its key even if its first event is removed, so `Keyspace.floor` still finds it.
        """
        order, removed = self._order, self._removed
        next_position: bytes | None = position
        page = self._keyspace.floor(LOG, position)
        if page is None:
            # An earlier compaction removed this event, but the member crashed before the version index was updated.
            self._position = next(order, None)
            return 0
        name, data = page
        events = unpack_page(data)
        last = max(events[-1][:POSITION_BYTES], position)
        while next_position is not None and next_position <= last:
            next_position = next(order, None)
        self._position = next_position
        kept = [event for event in events if event[:POSITION_BYTES] not in removed]
        if len(kept) < len(events):
            puts, deletes = self._buffer.puts, self._buffer.deletes
            assert isinstance(puts, list) and isinstance(deletes, list), "changes are collected in lists"
            if kept:
                puts.append((name, repack_page(kept)))
                self._buffer_bytes += len(puts[-1][1])
            else:
                deletes.append(name)
                self._buffer_bytes += len(name)
        return len(data)


def load_compacted(keyspace: Keyspace) -> Revision:
    """The revision up to which compaction has durably removed old versions. -1 if it never has."""
    data = keyspace.get(META, COMPACTED_KEY)
    if data is None:
        return -1
    revision: Revision = msgpack.unpackb(data)
    return revision


def _split_change(change: TableChange) -> list[TableChange]:
    """Split a change into batches, so that writing one does not hold the GIL for long. Deletes come before puts."""
    puts, deletes = change.puts, change.deletes
    pieces = [
        TableChange(change.table, deletes=deletes[start : start + _PIECE_ITEMS])
        for start in range(0, len(deletes), _PIECE_ITEMS)
    ]
    pieces += [
        TableChange(change.table, puts[start : start + _PIECE_ITEMS]) for start in range(0, len(puts), _PIECE_ITEMS)
    ]
    return pieces
