"""Bounds the answers to writes before the writes are proposed.

A committed entry cannot wait for memory, so apply drops answers beyond a limit per entry (store/answer_size.py). The
leader therefore fills an entry only with writes whose answers certainly fit. The weight of a write is an upper bound of
its answer: what its keys hold now, plus what the writes before it can add. If the keys cannot be measured cheaply, the
cluster's limits give the bound. Both branches of a transaction count, because either may run.
"""

from typing import Final, NamedTuple, Sequence

from raftkv.common.limits import KIB, MIB
from raftkv.errors import RaftKVError
from raftkv.server.replica.groups import Group
from raftkv.server.store.answer_size import ITEM_BYTES, answer_bytes_max
from raftkv.server.store.mvcc.ranges import RECORD_COST_BYTES, range_bound
from raftkv.server.store.mvcc.records import HEADER_BYTES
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
    TXN,
    Command,
    prefix_range_end,
    unwrap,
    walk,
)

_RANGE_KEYS_MAX: Final = 32  # The keys that the first look at a range lists.
_WIDE_RANGE_KEYS_MAX: Final = 2_048  # A range with more keys is not measured.
_LIMITED_RANGE_KEYS_MAX: Final = 512  # The same for a range with a limit, which is cheap to apply.
_LOOKUPS_MAX: Final = 4_096  # Measuring blocks the event loop, so it stops after this many keys per entry.
_NEVER_DELETE: Final = frozenset({PUT, RANGE, TXN, LEASE_GRANT})


class AnswerLimits(NamedTuple):
    """The sizes that pace large answers. They change no answer. The simulator uses tiny ones."""

    entry_bytes_max: int = 32 * MIB  # The weight of an entry, unless it has only one write with a weight.
    small_bytes_max: int = 64 * KIB  # An answer of this size never waits for memory.
    piece_bytes: int = 1 * MIB  # A follower fetches a larger answer in pieces of this size.


class _Returned:
    """The keys that one operation may return. A `limit` or `bytes_max` of 0 means that there is none."""

    __slots__ = ("bytes_max", "has_values", "is_head", "is_past", "is_take", "key", "limit", "range_end")

    def __init__(self, key: bytes, range_end: bytes, limit: int = 0, bytes_max: int = 0) -> None:
        self.key = key
        self.range_end = range_end
        self.limit = max(limit, 0) if range_end else 1
        self.bytes_max = bytes_max
        self.has_values = True
        self.is_head = False  # Whether the keys are returned in ascending order, without a filter.
        self.is_past = False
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
        self,
        store: Store,
        limits: AnswerLimits,
        is_readable: bool,
        pending_bytes: int | None,
        has_pending_deletes: bool,
    ) -> None:
        """`pending_bytes` is the most that unapplied entries can add to any keys, or None if that is not known."""
        self._store = store
        self._limits = limits
        self._settings = store.cluster.settings
        self._write_bytes_max = answer_bytes_max(self._settings)
        self._lookups_left = _LOOKUPS_MAX if is_readable else 0
        self._knows_growth = pending_bytes is not None
        self._growth_bytes = pending_bytes or 0
        self._has_pending_deletes = has_pending_deletes
        self._keys: set[bytes] = set()
        self._range_bytes: dict[tuple[bytes, bytes, int, bool, bool], int | None] = {}
        self._weight_bytes = 0
        self.is_full = False
        self.moves_keys = False
        self.may_delete = False
        self.has_met_large = False  # Whether the last `add` stopped at an answer that it measured as large.

    def add(self, group: Group, only_small: bool) -> int:
        """Add the first writes of the group, as many as fit. Returns their number."""
        self._growth_bytes += group.size_bytes
        self.has_met_large = False
        session = self._store.sessions.get(group.session) if group.session else None
        for position, command in enumerate(group.commands):
            returned = self._returned_by(command)
            if not returned:
                continue
            # A grant stays with the write after it, so that the TTL of a LEASED_TXN counts from its write.
            count = position - 1 if position and group.commands[position - 1][0] == LEASE_GRANT else position
            if self.is_full:
                return count
            could_measure = self._lookups_left > 0
            if only_small and not self._seems_small(returned):
                self.has_met_large = could_measure
                self._growth_bytes -= 0 if count else group.size_bytes
                return count
            weight_bytes = min(self._write_bytes_max, sum([self._weight_of(each) for each in returned]))
            if session is not None:  # A retry gets the stored answer, whatever its keys hold now.
                weight_bytes = max(weight_bytes, session.large.get(command[1], 0))
            total_bytes = self._weight_bytes + weight_bytes
            if self._weight_bytes and total_bytes + self._growth_bytes > self._limits.entry_bytes_max:
                self.is_full = True
                return count
            self._weight_bytes = total_bytes
            inner = unwrap(command)
            if inner[0] == TAKE and inner[5]:  # TakeCommand. The size of the request says nothing about moved values.
                self.moves_keys, self._knows_growth = True, False
        return len(group.commands)

    def _returned_by(self, command: Command) -> list[_Returned]:
        found: list[_Returned] = []
        for operation in walk(command):
            kind: int = operation[0]
            if kind not in _NEVER_DELETE:
                self.may_delete = True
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
                    read.has_values, read.is_past = not flags & KEYS_ONLY, revision > 0
                    is_ascending = sort_order != SORT_DESCEND and sort_target == SORT_KEY
                    read.is_head = is_ascending and not flags & ENTRIES_ONLY and not any(filters)
                    found.append(read)
            elif kind == TAKE:
                _, _, _, prefix, limit, new_prefix = operation  # TakeCommand
                bytes_max = self._settings.session_answer_bytes_max // 4 + limit * len(new_prefix)
                found.append(_Returned(prefix, prefix_range_end(prefix), limit, bytes_max))
                found[-1].is_take = True
        return found

    def _weight_of(self, returned: _Returned) -> int:
        # A take usually empties a long queue, which has too many keys to measure.
        if not self._knows_growth or returned.is_take or returned.is_past:
            return self._bound_by_limits(returned)
        if returned.range_end and returned.limit:
            return self._weight_of_limited(returned)
        size_bytes = self._measure_range(returned) if returned.range_end else self._measure(returned, False)
        if size_bytes is None:
            return self._bound_by_limits(returned)
        if not returned.range_end and returned.key not in self._keys:
            # Different keys cannot grow by the same bytes, so `add` counts the growth once for all of them.
            self._keys.add(returned.key)
            return size_bytes
        return max(size_bytes, ITEM_BYTES, min(size_bytes + self._growth_bytes, self._bound_by_limits(returned)))

    def _weight_of_limited(self, returned: _Returned) -> int:
        bound_bytes = self._bound_by_limits(returned)
        if self._weight_bytes + bound_bytes <= self._limits.entry_bytes_max // 4:
            return bound_bytes  # Measuring pays only in a burst.
        size_bytes = self._measure_range(returned)
        return bound_bytes if size_bytes is None else min(bound_bytes, size_bytes + self._growth_bytes)

    def _measure_range(self, returned: _Returned) -> int | None:
        """Like `_measure`, for all keys that a range may return. Equal ranges of an entry are measured once."""
        # After a deletion, any later key may be among the first ones.
        is_head = returned.is_head and returned.limit > 0 and not (self.may_delete or self._has_pending_deletes)
        name = (returned.key, returned.range_end, returned.limit, returned.has_values, is_head)
        if name not in self._range_bytes:
            size_bytes = self._measure(returned, False, _RANGE_KEYS_MAX, is_head)
            if size_bytes is None:
                keys_max = _LIMITED_RANGE_KEYS_MAX if returned.limit else _WIDE_RANGE_KEYS_MAX
                size_bytes = self._measure(returned, False, keys_max, is_head)
            self._range_bytes[name] = size_bytes
        return self._range_bytes[name]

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
            size_bytes = self._measure(each, 0 < each.limit <= _RANGE_KEYS_MAX)
            left_bytes -= self._bound_by_limits(each) if size_bytes is None else size_bytes
            if left_bytes < 0:
                return False
        return True

    def _measure(
        self, returned: _Returned, is_sample_enough: bool, keys_max: int = _RANGE_KEYS_MAX, is_head: bool = False
    ) -> int | None:
        """The size of the keys in the applied state, or None if they cannot be measured cheaply."""
        if self._lookups_left <= 0 or returned.is_past:
            return None
        keys, size_bytes = [returned.key], 0
        self._lookups_left -= _RANGE_KEYS_MAX if returned.range_end else 1
        try:
            if returned.range_end:
                end = range_bound(returned.key, returned.range_end)
                listed, resume = self._store.list_keys(returned.key, keys_max, end)
                self._lookups_left -= max(min(len(listed), keys_max) - _RANGE_KEYS_MAX, 0)
                are_first_enough = is_sample_enough or (is_head and len(listed) >= returned.limit)
                if resume is not None and not are_first_enough:
                    return None
                keys = sorted(listed)[: returned.limit] if are_first_enough else list(listed)
            for key in keys:
                size_bytes += ITEM_BYTES + len(key) + (self._store.value_bytes(key) if returned.has_values else 0)
        except RaftKVError:
            return None  # The store is damaged. Apply reports that if it reads these keys.
        return size_bytes
