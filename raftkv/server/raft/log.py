"""The in-memory log (3.5): the entries after `start_index`, and how many of them are durable.

Everything up to `start_index` is compacted. The term of that index is kept, because a leader needs it for the first
AppendEntries after it. The entries after `journaled_index` have not been handed to the journal yet. `durable_index` is
the last index that the journal has reported as saved. If entries are replaced while their save is running, that save
counts only for the entries before the replaced suffix. This file knows nothing about roles, votes or peers.
"""

from bisect import bisect_right
from collections import deque
from dataclasses import dataclass
from typing import Final, Sequence

from raftkv.common.units import Index, NodeId, Term
from raftkv.server.raft.messages import Entry

ENTRY_OVERHEAD_BYTES: Final = 24
"""What an entry costs on the wire besides its data: index, term, kind and the lengths."""


def entry_bytes(entry: Entry) -> int:
    """The size of an entry, as counted for the limits on message size and on bytes in flight."""
    return len(entry.data) + ENTRY_OVERHEAD_BYTES


def _term_of_entry(entry: Entry) -> Term:
    return entry.term


@dataclass(slots=True)
class PendingSave:
    """A write to the journal (WAL) that is still running. The fields say what is durable once it finishes."""

    save_id: int
    last_index: Index
    term: Term
    vote: NodeId


class RaftLog:
    """Entries `start_index + 1` to `last_index` without gaps."""

    __slots__ = (
        "_entries",
        "_saves",
        "durable_index",
        "held_bytes",
        "journaled_index",
        "last_index",
        "start_index",
        "start_term",
    )

    def __init__(self, start_index: Index, start_term: Term, entries: Sequence[Entry]) -> None:
        """A log whose `entries` are all durable, as after a restart."""
        self.start_index = start_index
        self.start_term = start_term
        self.last_index = start_index
        self.held_bytes = 0
        self._entries: list[Entry] = []
        self._saves: deque[PendingSave] = deque()
        self.append(entries)
        self.journaled_index = self.last_index
        self.durable_index = self.last_index

    @property
    def last_term(self) -> Term:
        return self._entries[-1].term if self._entries else self.start_term

    def term_of(self, index: Index) -> Term:
        """The term of the entry at `index`, which must be in the log or be the last compacted entry."""
        assert self.start_index <= index <= self.last_index, f"term of {index} is not known (3.5)"
        return self._entries[index - self.start_index - 1].term if index > self.start_index else self.start_term

    def matches(self, index: Index, term: Term) -> bool:
        """The consistency check of AppendEntries: whether the log holds `index` with `term`."""
        return self.start_index <= index <= self.last_index and self.term_of(index) == term

    def is_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Whether a candidate's log, given by its end, is at least as complete as this one (3.6.1)."""
        own_term = self.last_term
        return last_term > own_term or (last_term == own_term and last_index >= self.last_index)

    def entry(self, index: Index) -> Entry:
        assert self.start_index < index <= self.last_index, f"entry {index} is not held"
        return self._entries[index - self.start_index - 1]

    def slice(self, first: Index, last: Index, bytes_max: int, *, at_least_one: bool = True) -> tuple[list[Entry], int]:
        """Entries from `first` up to `last` that fit into `bytes_max`, and their size.

        With `at_least_one` the first entry always fits: an entry larger than the bound must still get through.
        """
        assert first > self.start_index, "compacted entries cannot be read (5.1)"
        if first == last == self.last_index and at_least_one:
            newest = self._entries[-1]  # The usual case is one new entry per batch.
            return [newest], len(newest.data) + ENTRY_OVERHEAD_BYTES
        entries: list[Entry] = []
        size_bytes = 0
        for position in range(first - self.start_index - 1, min(last, self.last_index) - self.start_index):
            entry = self._entries[position]
            size = len(entry.data) + ENTRY_OVERHEAD_BYTES
            if size_bytes + size > bytes_max and (entries or not at_least_one):
                break
            entries.append(entry)
            size_bytes += size
        return entries, size_bytes

    def last_index_not_after(self, index: Index, term: Term) -> Index:
        """The last index at or before `index` whose term is at most `term`. Two logs can agree only up to it (3.5).

        Terms never decrease along a log, so this skips whole terms at a time. Stops at `start_index`.
        """
        if index <= self.start_index:
            return index
        position = min(index, self.last_index) - self.start_index
        return self.start_index + bisect_right(self._entries, term, hi=position, key=_term_of_entry)

    def first_retained_index(self, entries_max: int, bytes_max: int) -> Index:
        """The first index of the longest log suffix within both limits, or `last_index + 1` if that suffix is empty."""
        count, held_bytes = len(self._entries), self.held_bytes
        position = 0
        while position < count and (count - position > entries_max or held_bytes > bytes_max):
            held_bytes -= entry_bytes(self._entries[position])
            position += 1
        return self.start_index + position + 1

    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries at the end."""
        term = self._entries[-1].term if self._entries else self.start_term
        for entry in entries:
            assert entry.index == self.last_index + 1, "a log has no gaps (3.5)"
            assert entry.term >= term, "terms never decrease along a log (3.5)"
            self._entries.append(entry)
            self.last_index = entry.index
            self.held_bytes += len(entry.data) + ENTRY_OVERHEAD_BYTES
            term = entry.term

    def truncate_from(self, index: Index) -> None:
        """Drop the entries from `index` on: a new leader replaces them (3.5)."""
        assert self.start_index < index <= self.last_index, "only entries that are held can be replaced (3.5)"
        position = index - self.start_index - 1
        self.held_bytes -= sum(map(entry_bytes, self._entries[position:]))
        del self._entries[position:]
        self.last_index = index - 1
        self._forget_saved_after(index - 1)

    def compact(self, index: Index) -> None:
        """Drop the entries up to `index` (5.1); they are durable in the state machine."""
        assert index <= self.durable_index, "an entry is compacted only after it is durable (5.1)"
        if index <= self.start_index:
            return
        term = self.term_of(index)
        count = index - self.start_index
        self.held_bytes -= sum(map(entry_bytes, self._entries[:count]))
        del self._entries[:count]
        self.start_index, self.start_term = index, term

    def restore(self, index: Index, term: Term) -> None:
        """Replace the log up to `index` by a snapshot. Later entries stay only if the log matches the snapshot (5.3).

        Saving a snapshot clears the journal (the WAL), so the entries that stay are handed to the journal again.
        """
        assert index > self.start_index, "a snapshot never takes the log back (5.3)"
        kept = self._entries[index - self.start_index :] if self.matches(index, term) else []
        self._forget_saved_after(min(self.durable_index, index))
        self._entries = []
        self.held_bytes = 0
        self.start_index, self.start_term, self.last_index = index, term, index
        self.append(kept)
        self.journaled_index = index

    @property
    def end(self) -> str:
        """The index and term of the last entry, formatted for log messages."""
        return position(self.last_index, self.last_term)

    def take_unjournaled(self) -> list[Entry]:
        """Return the entries that were not yet handed to the journal, and mark them as handed over."""
        if self.journaled_index == self.last_index:
            return []
        assert self.start_index <= self.journaled_index < self.last_index, "the journal follows the log"
        entries = self._entries[self.journaled_index - self.start_index :]
        self.journaled_index = self.last_index
        return entries

    def save_started(self, save_id: int, term: Term, vote: NodeId) -> None:
        """Record the start of WAL write `save_id`. It covers `term`, `vote` and all entries given to the WAL so far."""
        assert not self._saves or save_id > self._saves[-1].save_id, "save ids grow"
        self._saves.append(PendingSave(save_id, self.journaled_index, term, vote))

    def save_finished(self, save_id: int) -> PendingSave | None:
        """Record that the save `save_id` is durable, and with it all earlier saves.

        Returns the last of the finished saves, or None if none was pending.
        """
        last: PendingSave | None = None
        while self._saves and self._saves[0].save_id <= save_id:
            last = self._saves.popleft()
            self.durable_index = max(self.durable_index, last.last_index)
        assert self.durable_index <= self.last_index, "only what the log holds can be durable (3.8)"
        return last

    def _forget_saved_after(self, index: Index) -> None:
        """Mark the entries after `index` as not saved, even if a running or finished WAL write covers their indexes."""
        self.journaled_index = min(self.journaled_index, index)
        self.durable_index = min(self.durable_index, index)
        for save in self._saves:
            save.last_index = min(save.last_index, index)


def position(index: Index, term: Term) -> str:
    """Format an index and a term for log messages."""
    return f"{index} (term {term})"
