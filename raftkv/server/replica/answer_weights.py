"""Bounds the answers to writes before the writes are proposed.

A committed entry cannot wait for memory, so apply drops answers beyond a limit per entry (store/answer_size.py). The
leader therefore fills an entry only with writes whose answers certainly fit. The weight of a write is an upper bound of
its answer: what its keys hold now, plus what the writes before it can add to them (pending_changes.py). A past revision
cannot change, so it is measured in the history. If the keys cannot be measured cheaply, the cluster's limits give the
bound. Both branches of a transaction count, because either may run.
"""

from typing import Final, NamedTuple, Sequence

from raftkv.common.limits import KIB, MIB
from raftkv.common.units import Revision
from raftkv.errors import RaftKVError
from raftkv.server.replica.groups import Group
from raftkv.server.replica.pending_changes import PendingChanges
from raftkv.server.replica.write_pace import OF_UNKNOWN_COST
from raftkv.server.store.answer_size import ITEM_BYTES, answer_bytes_max
from raftkv.server.store.mvcc.ranges import RECORD_COST_BYTES, range_bound
from raftkv.server.store.mvcc.records import HEADER_BYTES, key_of
from raftkv.server.store.store import Store
from raftkv.wire.commands import (
    COUNT_ONLY,
    DELETE_RANGE,
    ENTRIES_ONLY,
    KEYS_ONLY,
    LEASE_GRANT,
    PREV_KV,
    PUT,
    RANGE,
    SORT_DESCEND,
    SORT_KEY,
    TAKE,
    Command,
    prefix_range_end,
    walk,
)

_RANGE_KEYS_MAX: Final = 32  # The keys that the first look at a range lists.
_WIDE_RANGE_KEYS_MAX: Final = 2_048  # A range with more keys is not measured.
_LIMITED_RANGE_KEYS_MAX: Final = 512  # The same for a range with a limit or at a past revision.
_LOOKUPS_MAX: Final = 4_096  # Measuring blocks the event loop, so it stops after this many keys per entry.
_SAMPLE: Final = -1  # See `_measure`.
_RANGE_LOOKUPS: Final = 4  # Opening a range takes as long as looking up this many keys.
_PAST_LOOKUPS: Final = 4  # The same for finding one version in the history.


class AnswerLimits(NamedTuple):
    """The sizes that pace large answers. They change no answer. The simulator uses tiny ones."""

    entry_bytes_max: int = 32 * MIB  # The weight of an entry, unless it has only one write with a weight.
    small_bytes_max: int = 64 * KIB  # An answer of this size never waits for memory.
    piece_bytes: int = 1 * MIB  # A follower fetches a larger answer in pieces of this size.


class _Returned:
    """The keys that one operation may return. A `limit` or `bytes_max` of 0 means that there is none."""

    __slots__ = ("bytes_max", "has_values", "is_head", "is_take", "key", "limit", "range_end", "revision")

    def __init__(self, key: bytes, range_end: bytes, limit: int = 0, bytes_max: int = 0) -> None:
        self.key = key
        self.range_end = range_end
        self.limit = max(limit, 0) if range_end else 1
        self.bytes_max = bytes_max
        self.has_values = True
        self.is_head = False  # Whether the keys are returned in ascending order, without a filter.
        self.revision: Revision = 0  # An applied revision, or 0 if pending writes can change the result.
        self.is_take = False


def are_plain_puts(groups: Sequence[Group]) -> bool:
    """Whether all writes are puts without flags, which need not be weighed."""
    for group in groups:
        for command in group.commands:
            if command[0] != PUT or command[5]:  # PutCommand
                return False
    return True


class EntryWeight:
    """Weighs the writes of one entry, in their order."""

    def __init__(
        self, store: Store, limits: AnswerLimits, is_readable: bool, pending: PendingChanges | None, writes_max: int
    ) -> None:
        """`pending` has the writes of all unapplied entries, or is None if they are not known.

        write_pace.py explains `writes_max`.
        """
        self._writes_left = writes_max
        self._store = store
        self._limits = limits
        self._settings = store.cluster.settings
        self._write_bytes_max = answer_bytes_max(self._settings)
        self._lookups_left = _LOOKUPS_MAX if is_readable else 0
        self._pending = pending
        self._measured: dict[tuple[bytes, bytes, Revision, int, bool, int, int], int | None] = {}
        self.weight_bytes = 0
        self.is_full = False
        self.has_met_large = False  # Whether the last `add` stopped at an answer that it measured as large.

    def add(self, group: Group, only_small: bool) -> int:
        """Add the first writes of the group, as many as fit. Returns their number."""
        count = self._add(group, only_small)
        # The plain puts of one client do not push the transaction of another into the next entry.
        if not OF_UNKNOWN_COST.isdisjoint([command[0] for command in group.commands[:count]]):
            self._writes_left -= count
        return count

    def _add(self, group: Group, only_small: bool) -> int:
        self.has_met_large = False
        session = self._store.sessions.get(group.session) if group.session else None
        for position, command in enumerate(group.commands):
            # A grant stays with the write after it, so that the TTL of a LEASED_TXN counts from its write.
            count = position - 1 if position and group.commands[position - 1][0] == LEASE_GRANT else position
            if count >= self._writes_left and command[0] in OF_UNKNOWN_COST:
                self.is_full = True
                return count
            if self._pending is not None:
                self._pending.add(command)
            returned = self._returned_by(command)
            if not returned:
                continue
            if self.is_full:
                return count
            could_measure = self._lookups_left > 0
            if only_small and not self._seems_small(returned):
                self.has_met_large = could_measure
                return count
            weight_bytes = min(self._write_bytes_max, self._weight_of_all(returned))
            if session is not None:  # A retry gets the stored answer, whatever its keys hold now.
                weight_bytes = max(weight_bytes, session.large.get(command[1], 0))
            total_bytes = self.weight_bytes + weight_bytes
            if self.weight_bytes and total_bytes > self._limits.entry_bytes_max:
                self.is_full = True
                return count
            self.weight_bytes = total_bytes
        return len(group.commands)

    def _returned_by(self, command: Command) -> list[_Returned]:
        found: list[_Returned] = []
        for operation in walk(command):
            kind: int = operation[0]
            if kind == PUT:
                _, _, key, _, _, flags = operation  # PutCommand
                if flags & PREV_KV:
                    found.append(_Returned(key, b""))
            elif kind == DELETE_RANGE:
                _, _, key, range_end, flags = operation  # DeleteCommand
                if flags & PREV_KV:
                    found.append(_Returned(key, range_end))
            elif kind == RANGE:
                _, flags, key, range_end, limit, revision, sort_order, sort_target, *filters = operation  # RangeCommand
                if not flags & COUNT_ONLY:
                    read = _Returned(key, range_end, limit, self._settings.range_reply_bytes_max)
                    read.has_values = not flags & KEYS_ONLY
                    read.revision = revision if 0 < revision <= self._store.revision else 0
                    is_ascending = sort_order != SORT_DESCEND and sort_target == SORT_KEY
                    read.is_head = is_ascending and not flags & ENTRIES_ONLY and not any(filters)
                    found.append(read)
            elif kind == TAKE:
                _, _, _, prefix, limit, new_prefix = operation  # TakeCommand
                bytes_max = self._settings.session_answer_bytes_max // 4 + limit * len(new_prefix)
                found.append(_Returned(prefix, prefix_range_end(prefix), limit, bytes_max))
                found[-1].is_take = True
        return found

    def _weight_of_all(self, returned: list[_Returned]) -> int:
        weight_bytes = 0
        for each in returned:
            bound_bytes = self._bound_by_limits(each)
            # Measuring pays only in a burst. A take usually empties a long queue, which has too many keys to measure.
            is_burst = self.weight_bytes + weight_bytes + bound_bytes > self._limits.entry_bytes_max // 4
            size_bytes = self._bound_by_keys(each) if is_burst and not each.is_take else None
            weight_bytes += bound_bytes if size_bytes is None else min(size_bytes, bound_bytes)
        return weight_bytes

    def _bound_by_keys(self, returned: _Returned) -> int | None:
        first = returned.limit if returned.is_head and returned.range_end else 0
        growth_bytes: int | None = 0
        if not returned.revision:
            if self._pending is None:
                return None
            growth_bytes = self._pending.growth_bytes(returned.key, returned.range_end, returned.limit)
            deleted = self._pending.deleted_keys(returned.key, returned.range_end) if first else 0
            if deleted != 0:
                # Each deletion brings a later key to the front. Rounding up lets many writes share one measurement.
                first = 0 if deleted is None else 1 << (first + deleted).bit_length()
        if growth_bytes is None:
            return None
        size_bytes = self._measure(returned, first, _RANGE_KEYS_MAX)
        if size_bytes is None:
            keys_max = _LIMITED_RANGE_KEYS_MAX if returned.limit or returned.revision else _WIDE_RANGE_KEYS_MAX
            size_bytes = self._measure(returned, first, keys_max)
        return None if size_bytes is None else size_bytes + growth_bytes

    def _bound_by_limits(self, returned: _Returned) -> int:
        settings = self._settings
        # Clients of etcd may store a value as large as a request.
        record_bytes = settings.key_bytes_max + (settings.request_bytes_max if returned.has_values else 0)
        bound_bytes = returned.limit * (record_bytes + ITEM_BYTES) or self._write_bytes_max
        if returned.bytes_max:  # The first record is returned even if it is larger.
            count = returned.bytes_max // (HEADER_BYTES + RECORD_COST_BYTES) + 1
            count = min(count, returned.limit or count)
            return min(bound_bytes, max(returned.bytes_max, record_bytes) + count * ITEM_BYTES)
        return bound_bytes

    def _seems_small(self, returned: list[_Returned]) -> bool:
        """Whether the answer is probably small. This estimate lets locks and queues work while large answers wait."""
        left_bytes = self._limits.small_bytes_max
        for each in returned:
            size_bytes = self._measure(each, _SAMPLE if 0 < each.limit <= _RANGE_KEYS_MAX else 0, _RANGE_KEYS_MAX)
            left_bytes -= self._bound_by_limits(each) if size_bytes is None else size_bytes
            if left_bytes < 0:
                return False
        return True

    def _measure(self, returned: _Returned, first: int, keys_max: int) -> int | None:
        """The size of the largest keys that the limit allows, or None if they cannot be measured cheaply.

        They are chosen among the `first` keys of the range (0: among all). `_SAMPLE` accepts the first that are found.
        """
        name = (
            returned.key,
            returned.range_end,
            returned.revision,
            returned.limit,
            returned.has_values,
            first,
            keys_max,
        )
        if name not in self._measured and self._lookups_left > 0:
            try:
                if returned.revision:
                    sizes = self._past_sizes(returned, first, keys_max)
                else:
                    sizes = self._current_sizes(returned, first, keys_max)
            except RaftKVError:
                sizes = None  # The store is damaged. Apply reports that if it reads these keys.
            if sizes is not None and 0 < returned.limit < len(sizes):
                sizes = sorted(sizes)[-returned.limit :]
            self._measured[name] = None if sizes is None else sum(sizes) + len(sizes) * ITEM_BYTES
        return self._measured.get(name)

    def _current_sizes(self, returned: _Returned, first: int, keys_max: int) -> list[int] | None:
        store = self._store
        keys: list[bytes] | None = [returned.key]
        self._lookups_left -= 1
        if returned.range_end:
            work = store.work
            listed, resume = store.list_keys(returned.key, keys_max, range_bound(returned.key, returned.range_end))
            self._lookups_left -= _RANGE_LOOKUPS + min(max(len(listed), store.work - work), keys_max)
            keys = _candidates(sorted(listed), resume is None, first, returned.limit)
        if keys is None:
            return None
        return [len(key) + (store.value_bytes(key) if returned.has_values else 0) for key in keys]

    def _past_sizes(self, returned: _Returned, first: int, keys_max: int) -> list[int] | None:
        store = self._store
        if returned.revision < store.compact_revision:
            return []  # The write fails if it executes this range.
        work = store.work
        found, is_complete = store.records_at(returned.key, returned.range_end, returned.revision, keys_max)
        self._lookups_left -= _PAST_LOOKUPS * max(len(found), 1) + store.work - work  # The values were read, too.
        records = _candidates(found, is_complete, first, returned.limit)
        if records is None:
            return None
        return [len(each) - HEADER_BYTES if returned.has_values else len(key_of(each)) for each in records]


def _candidates(found: list[bytes], is_complete: bool, first: int, limit: int) -> list[bytes] | None:
    """Select the `first` of the keys or records that were found at the start of a range. None if some are missing."""
    if first == _SAMPLE:
        return found[:limit]
    if 0 < first <= len(found):
        return found[:first]
    return found if is_complete else None
