"""The deterministic state machine of one member: applies log entries, answers reads, and commits its state to disk.

All methods run in the event loop and return at once; only CommitJob.run belongs to the commit thread. Three layers hold
the data: the active overlay receives applied entries, the frozen overlay is being committed, and the keyspace is
durable. `start_commit`, `CommitJob.run` and `finish_commit` move data down by one layer. After a restart, entries that
were not committed are applied again from the log, with the same answers and the same digest.
"""

import struct
from collections import deque
from time import perf_counter
from typing import Any, Callable, Collection, Final, Sequence, TypeAlias
from weakref import WeakSet

from msgpack.exceptions import UnpackException

from raftkv.common.limits import Limits
from raftkv.common.units import Index, Milliseconds, NodeId, Revision, Term
from raftkv.errors import Corruption, InvalidRequest
from raftkv.server.raft.messages import ENTRY_COMMANDS, ENTRY_CONFIGURATION, ENTRY_NOOP, Entry
from raftkv.server.store.answer_size import answer_bytes_max
from raftkv.server.store.apply import apply_batch
from raftkv.server.store.auth.commands import read_auth
from raftkv.server.store.auth.users import load_auth
from raftkv.server.store.commit import CommitJob
from raftkv.server.store.keyspace.keyspace import Keyspace
from raftkv.server.store.leases.leases import Lease, load_leases
from raftkv.server.store.members import Cluster
from raftkv.server.store.meta import StoredState, load_cluster, load_state
from raftkv.server.store.mvcc.compaction import Compaction
from raftkv.server.store.mvcc.creation_order import OrderedRange
from raftkv.server.store.mvcc.creation_ranges import CreationCursor, open_range
from raftkv.server.store.mvcc.hashing import ContentHash, behind_new_keys, hash_piece
from raftkv.server.store.mvcc.history import read_events
from raftkv.server.store.mvcc.history_sizes import HistorySizes
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.overlay import Overlay
from raftkv.server.store.mvcc.ranges import RangeCursor, range_bound
from raftkv.server.store.mvcc.records import key_value, lease_of
from raftkv.server.store.mvcc.txn_cursor import TxnCursor
from raftkv.server.store.pools.pools import load_pools
from raftkv.server.store.pools.reads import QueueCursor, read_pools
from raftkv.server.store.sessions import load_sessions
from raftkv.server.store.state import State
from raftkv.server.store.steps import BYTES_PER_WORK, KEYS_PER_STEP, WORK_PER_STEP, Steps
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.server.support.checksums import crc32
from raftkv.wire.admin_layouts import PoolQueueCommand
from raftkv.wire.commands import GET, KEY_FIELD, LEASES, LIMITS, OK, RANGE, READ_TXN, Answer, Command, decode_batch
from raftkv.wire.key_leases import is_key_lease
from raftkv.wire.pools import POOL_QUEUE, POOL_QUEUE_HEAD, POOL_READS
from raftkv.wire.rows import MemberRecord
from raftkv.wire.settings import LimitsInForce, settings_of
from raftkv.wire.users import AUTH_READS
from raftkv.wire.validate import validate

Cursor: TypeAlias = RangeCursor | CreationCursor | TxnCursor

_SUMMARY: Final = struct.Struct(">QQQQ")
_RELEASED_PER_ENTRY: Final = 1024
# New keys in the active overlay (the in-memory layer of uncommitted changes) are sorted once there are this many. That
# takes about a millisecond.
_UNSORTED_MAX = 4096
# Applying an entry yields to the event loop after every `keys_per_step` changed keys. Passing the entry's events to the
# watches is faster, so that phase yields only if more than this many times `keys_per_step` events are left. Most
# entries therefore never yield.
_STEPS_AT_END: Final = 4
_SESSION_ITEMS: Final = 64  # Freeing a session's memory takes as long as freeing this many key-value records.


class Store:
    """The state machine of one member. Made by `Store.open`."""

    def __init__(
        self, keyspace: Keyspace, limits: Limits, stored: StoredState, keys_per_step: int = KEYS_PER_STEP
    ) -> None:
        cluster = load_cluster(keyspace, settings_of(limits))
        mvcc = Mvcc(keyspace, stored.revision, stored.compact_revision, load_leases(keyspace))
        mvcc.keys_per_step = keys_per_step
        pools = load_pools(keyspace, stored.clock_ms)
        self._state = State(mvcc, load_sessions(keyspace), cluster, load_auth(keyspace), pools, stored.clock_ms)
        self._mvcc = mvcc
        self.auth: Final = self._state.auth  # users and roles
        self.access: Final = self._state.access  # checks permissions against the applied state
        # The leases. Their deadlines are not stored here: the leader's Lessor tracks them.
        self.leases: Final = mvcc.leases
        self.history: Final = HistorySizes(mvcc)
        # The leader reads these three to enforce per-user limits and quotas (replica/shares.py). Callers must not
        # change them.
        self.sessions: Final = self._state.sessions
        self.pools: Final = pools
        self.quota_use: Final = self._state.quota_use
        self.keyspace = keyspace
        self._limits = limits
        self.limits_in_force = LimitsInForce(limits, cluster.settings)
        """This member's limits combined with the cluster's. The object is replaced only when they change."""
        self.applied_index: Index = stored.applied_index
        self.applied_term: Term = stored.applied_term  # The term of the last applied entry.
        self._durable_applied_index: Index = stored.applied_index
        self.digest = stored.digest
        """A checksum over all changes so far.

        Two members with the same applied index and different digests have diverged.
        """
        self._job: CommitJob | None = None  # The job that start_commit has returned, until it is finished.
        # Overlays (in-memory layers of changes) that are now on disk. Their memory is freed in steps.
        self._retired: deque[Overlay] = deque()
        self._steps: Steps[list[list[Answer]]] | None = None  # The generator that continues a partly applied entry.
        # True while an entry is partly applied. The store must not be read then, because commands are atomic.
        self.is_applying = False
        self.step_work = 0  # The work of the last `apply_step`, in the unit of steps.py.
        # Called after each step of apply, with the entry and the step's duration in seconds.
        self.on_step: Callable[[Entry, float], None] | None = None
        self._watches: WatchHub | None = None
        self._cursors: WeakSet[Cursor] = WeakSet()  # The cursors of reads that are in progress.
        self._compaction = Compaction(keyspace, stored.compact_revision)
        self._freezing_compact_revision: Revision = stored.compact_revision
        # A job that waits for the log, or has failed for lack of disk space. start_commit returns it next.
        self._waiting: CommitJob | None = None
        self.is_commit_requested = False  # True from `request_commit` until that commit starts.

    @classmethod
    def open(cls, keyspace: Keyspace, limits: Limits, *, keys_per_step: int = KEYS_PER_STEP) -> "Store":
        """Load the committed state from `keyspace`. Raises Unsupported for a newer format, Corruption.

        `keys_per_step`: how many keys `apply_step` changes at a time. It has no influence on the result.
        """
        keyspace.renew()
        return cls(keyspace, limits, load_state(keyspace), keys_per_step)

    def attach_watch_hub(self, watches: WatchHub) -> None:
        """Send all events to the hub from now on. The hub outlives this store."""
        watches.attach(self._mvcc, self.access)
        self._watches = watches

    def close(self) -> None:
        """Close the keyspace. No commit may be running. Entries that were not committed are still in the log."""
        if self._watches is not None:
            self._watches.detach()
            self._watches = None
        self.keyspace.close()

    # Taking over from another Store object, and freeing a closed one.

    def replace(self, other: "Store") -> None:
        """Take over from `other`, which has applied the same entries.

        Watches, WAIT requests and range reads in progress continue without interruption.

        Afterwards `other` may only be closed and released.
        """
        assert self.applied_index == other.applied_index, "both stores have applied the same entries"
        assert self.digest == other.digest, "the same log makes the same state"
        assert self._steps is None and other._steps is None, "no entry is applied in part"
        self._mvcc.leases.take_over(other._mvcc.leases)
        self.auth.take_over(other.auth)
        self.on_step, self._cursors = other.on_step, other._cursors
        for cursor in self._cursors:
            cursor.switch_store(self._mvcc)
        watches, other._watches = other._watches, None
        if watches is not None:
            watches.switch_store(self._mvcc, self.access)
            self._watches = watches

    def release(self, items_max: int) -> bool:
        """Free part of the memory of a closed store. Returns True when almost nothing is left.

        Freeing all of it at once would block the event loop for as long as loading it did.
        """
        mvcc, state = self._mvcc, self._state
        for layer in (mvcc.active, mvcc.frozen, *self._retired):
            if layer is not None and not layer.release(items_max):
                return False
        return state.sessions.release(1 + items_max // _SESSION_ITEMS) and mvcc.leases.release(items_max)

    # Progress and size of the store: log index, revision, clock, and bytes in memory and on disk.

    @property
    def durable_applied_index(self) -> Index:
        """Everything up to this index is committed in the keyspace. Log compaction never goes beyond it."""
        return self._durable_applied_index

    @property
    def clock_ms(self) -> Milliseconds:
        """The replicated clock: the latest time recorded in any applied batch of writes."""
        return self._state.clock_ms

    @property
    def revision(self) -> Revision:
        return self._mvcc.revision

    @property
    def compact_revision(self) -> Revision:
        """Reads below this revision are refused. -1: nothing was ever compacted."""
        return self._mvcc.compact_revision

    @property
    def has_room(self) -> bool:
        """False while the uncommitted data exceeds its limit. No more writes may be accepted then.

        It is always True during a partly applied entry, because no commit can free memory until that entry is finished.
        """
        if self._steps is not None:
            return True
        active, frozen = self._mvcc.active, self._mvcc.frozen
        size, records = active.size_bytes, len(active.log)
        if frozen is not None:
            size += frozen.size_bytes
            records += len(frozen.log)
        return size <= self._limits.overlay_bytes_max and records <= self._limits.overlay_records_max

    @property
    def overlay_bytes(self) -> int:
        """The size of the in-memory changes that are not yet being written to disk.

        When it reaches limits.commit_bytes, a commit to disk is due.
        """
        return self._mvcc.active.size_bytes

    @property
    def db_size_bytes(self) -> int:
        """The size of the keyspace on disk, including free pages."""
        return self.keyspace.allocated_bytes()

    @property
    def db_size_in_use_bytes(self) -> int:
        return self.keyspace.used_bytes()

    @property
    def expected_size_bytes(self) -> int:
        """An estimate of `db_size_in_use_bytes` once everything that is applied has been committed."""
        frozen = self._mvcc.frozen
        return (
            self.keyspace.used_bytes() + self._mvcc.active.growth_bytes + (0 if frozen is None else frozen.growth_bytes)
        )

    # The cluster's replicated state: identity, members, and the deadlines of sessions and pools.

    @property
    def cluster_id(self) -> int:
        """The cluster's id, or 0 until the cluster is created."""
        return self._state.cluster.cluster_id

    @property
    def cluster_name(self) -> str:
        return self._state.cluster.cluster_name

    @property
    def configuration(self) -> bytes:
        """The data of the last applied ENTRY_CONFIGURATION. Empty before the first one."""
        return self._state.cluster.configuration

    def members(self) -> list[MemberRecord]:
        """The member records in order of id.

        `incarnation` identifies a member's data directory. It is None until the member has recorded it in the log.
        """
        members = self._state.cluster.members
        return [members[node_id].copy() for node_id in sorted(members)]

    @property
    def full_members(self) -> frozenset[NodeId]:
        """Members whose store is over its quota. While there is one, writes that need space are refused."""
        return frozenset(self._state.cluster.over_quota())

    @property
    def cluster(self) -> Cluster:
        """The cluster's identity, members and alarms. Callers must not change the object."""
        return self._state.cluster

    def is_removed(self, node_id: NodeId) -> bool:
        """Whether this id belonged to a member that was removed."""
        return node_id in self._state.cluster.removed

    def removed_members(self) -> list[NodeId]:
        """Ids of former members. They are never used again."""
        return list(self._state.cluster.removed)

    @property
    def sessions_count(self) -> int:
        return len(self._state.sessions)

    @property
    def earliest_deadline_ms(self) -> Milliseconds | None:
        """The replicated time at which the leader should propose EXPIRE_SESSIONS next. None without sessions."""
        return self._state.sessions.earliest_deadline_ms()

    @property
    def pool_deadline_ms(self) -> Milliseconds | None:
        """The replicated time at which the leader should propose POOL_TICK next. None if no pool has a deadline."""
        return self._state.pools.deadline_ms

    def is_request_of_another(self, request_id: str, user: str | None) -> bool:
        """Whether a pool request belongs to someone other than `user`.

        If the request records no user, its tenant decides. The request is someone else's if the tenant is set and is
        neither the user's name nor one of the user's roles.
        """
        request = self._state.pools.requests.get(request_id) if self.auth.enabled else None
        if request is None:
            return False
        if request.user:
            return request.user != user
        known = self.auth.users.get(user or "")
        return request.tenant not in ("", user) and (known is None or request.tenant not in known.roles)

    # Applying log entries.

    def apply(self, entry: Entry, is_awaited: bool = True) -> list[list[Answer]]:
        """Apply one committed entry. Returns one list of answers per write group (the writes of one connection).

        An entry without writes gives an empty list. Without `is_awaited`, no client waits for the answers, so only the
        small ones and those that a session keeps are built. That has no influence on the store.

        Raises Corruption for an entry that cannot be decoded.
        """
        while True:
            answers = self.apply_step(entry, is_awaited)
            if answers is not None:
                return answers

    def apply_step(self, entry: Entry, is_awaited: bool = True) -> list[list[Answer]] | None:
        """Like `apply`, but stop after a few milliseconds.

        Returns None if the entry is not finished: call it again with the same entry. Until the entry is finished, the
        store must not be read (see `is_applying`).
        """
        began_s = perf_counter()
        answers: list[list[Answer]] | None = None
        steps = self._steps or self._apply_in_steps(entry, is_awaited)
        self._mvcc.begin_step()
        try:
            next(steps)
        except StopIteration as end:
            answers = end.value
        self._steps = steps if answers is None else None
        self.is_applying = self._mvcc.is_applying = answers is None
        self.step_work = self._mvcc.step_work()
        if self.is_commit_requested:
            self._freeze()
        if self.on_step is not None:
            self.on_step(entry, perf_counter() - began_s)
        return answers

    def _apply_in_steps(self, entry: Entry, is_awaited: bool) -> Steps[list[list[Answer]]]:
        assert entry.index == self.applied_index + 1, "entries are applied in order, without gaps (5.3)"
        assert entry.term >= self.applied_term, "terms never decrease along the log (3.5)"
        self.keyspace.may_be_changed = True
        state = self._state
        answers: list[list[Answer]] = []
        if entry.kind == ENTRY_COMMANDS:
            time_ms, groups = _decode(entry)
            state.index, state.term, state.ids_drawn = entry.index, entry.term, 0
            state.answers.begin_entry(state.cluster.settings, is_awaited)
            answers = yield from apply_batch(state, time_ms, groups)
        elif entry.kind == ENTRY_CONFIGURATION:
            state.cluster.configure(entry.data)
            state.change_cluster()
        elif entry.kind != ENTRY_NOOP:
            raise Corruption(
                f"log entry {entry.index} has kind {entry.kind}, which this version does not support: "
                "upgrade this member"
            )
        yield from self._finish_entry(entry)
        if len(self._mvcc.active.unsorted) >= _UNSORTED_MAX:
            # Sort the new keys now, so that a later range read does not have to sort many at once.
            self._mvcc.active.sort_keys()
        if self._retired:
            self.release_committed(_RELEASED_PER_ENTRY)
        return answers

    def _finish_entry(self, entry: Entry) -> Steps[None]:
        """Send the events of one entry to the watches, and add all its changes to the store's checksum (`digest`)."""
        state, mvcc = self._state, self._mvcc
        events, digest = mvcc.events, self.digest
        start = 0
        while self.is_applying or len(events) > _STEPS_AT_END * mvcc.keys_per_step:
            count = left = len(events) - start
            if left > _STEPS_AT_END * mvcc.keys_per_step:
                count = mvcc.keys_per_step
            if self.is_applying:  # Only an entry that needed several steps can have written so many bytes.
                while count > 1 and sum(map(len, events[start : start + count])) > WORK_PER_STEP * BYTES_PER_WORK:
                    count //= 2
            if count == left:
                break
            piece = events[start : start + count]
            self._report_events(piece, more=True)
            digest = crc32(b"".join(piece), digest)
            start += len(piece)
            yield
        piece = events[start:] if start else events
        self._report_events(piece, more=False)
        summary = _SUMMARY.pack(entry.index, mvcc.revision, state.clock_ms, len(state.sessions.by_id))
        self.digest = crc32(b"".join((*piece, *state.effects, summary)), digest)
        self.applied_index, self.applied_term = entry.index, entry.term
        if state.cluster.settings is not self.limits_in_force.settings:
            self.limits_in_force = LimitsInForce(self._limits, state.cluster.settings)
        if mvcc.history_bytes_added >= self.history.next_mark_bytes:
            self.history.mark()
        mvcc.events.clear()
        state.effects.clear()

    def _report_events(self, events: list[bytes], *, more: bool) -> None:
        watches = self._watches
        if watches is not None and (watches.watchers or watches.waits.pending):
            watches.feed(events, more=more)
        if events:
            self._mvcc.count_events(events)

    def release_committed(self, events_max: int) -> bool:
        """Free part of the in-memory changes that are already on disk. Returns True when all of them are freed."""
        if self._retired and self._retired[0].release(events_max):
            self._retired.popleft()
        return not self._retired

    # Answering reads.

    def read_gets(self, commands: Sequence[Command], bytes_max: int) -> tuple[list[Answer], int]:
        """Answer the GETs at the start of `commands`, until their size reaches `bytes_max`.

        Returns the answers and that size. It stops at any other command and at an invalid key, for which `read` raises
        the error.
        """
        mvcc = self._mvcc
        answers: list[Answer] = []
        revision, size_bytes = mvcc.revision, 0
        for command in commands:
            if command[0] != GET or size_bytes >= bytes_max:
                break
            key = command[KEY_FIELD]
            if type(key) is not bytes or not key:
                break
            record = mvcc.get(key)
            if record is None:
                answers.append([OK, revision, None])
            else:
                answers.append([OK, revision, key_value(record)])
                size_bytes += len(record)
        mvcc.stats.ranges += len(answers)
        return answers, size_bytes

    def read(self, command: Command, now_ms: Milliseconds = 0) -> Answer:
        """Answer any read in one step. A range that may be large needs `range_cursor` instead.

        `now_ms` is the current replicated time, if it is known to be later than that of the last entry. Reads of pools
        count durations up to it.

        Raises InvalidRequest or a subclass, FutureRevision, Compacted, UserNotFound, RoleNotFound, PoolNotFound or
        PoolRequestNotFound.
        """
        state, kind = self._state, command[0]
        if kind == GET and (answers := self.read_gets([command], 1)[0]):
            return answers[0]
        if kind in (RANGE, READ_TXN):
            cursor = self.range_cursor(command)
            while not cursor.step():
                pass
            return cursor.answer()
        validate(command, self._state.cluster.settings)
        if kind == LEASES:
            return [OK, self._mvcc.revision, self.leases.listed()]
        if kind == LIMITS:
            return [OK, self._mvcc.revision, self.limits_in_force.to_items()]
        if kind in AUTH_READS:
            return read_auth(state, command)
        if kind == POOL_QUEUE_HEAD:
            head = PoolQueueCommand(*command)
            listing = [POOL_QUEUE, head.flags, head.pool]
            return read_pools(
                state.pools, self.revision, state.clock_ms, state.cluster.format, listing, head.waiting_max, now_ms
            )
        if kind in POOL_READS:
            return read_pools(state.pools, self.revision, state.clock_ms, state.cluster.format, command, None, now_ms)
        raise InvalidRequest(f"operation {kind} is not a read")

    def queue_cursor(self, command: Command, now_ms: Milliseconds = 0) -> QueueCursor:
        """Start listing a pool's queue (POOL_QUEUE or POOL_QUEUE_HEAD).

        Call `step` on the result until it returns True, then `answer()`. Raises the same errors as `read`.
        """
        state = self._state
        validate(command, state.cluster.settings)
        asked = PoolQueueCommand(*command)
        return QueueCursor(
            state.pools.requests,
            self.revision,
            state.clock_ms,
            state.cluster.format,
            asked.pool,
            asked.waiting_max,
            now_ms,
        )

    def range_cursor(self, command: Command) -> Cursor:
        """Start a RANGE or READ_TXN. Call `step` between other work until it returns True, then `answer()`.

        Raises the same errors as `read`. The cursor survives commits and `replace`, but not the installation of a
        snapshot.
        """
        validate(command, self._state.cluster.settings)
        reply_bytes_max = self._state.cluster.settings.range_reply_bytes_max
        cursor: Cursor
        if command[0] == READ_TXN:
            cursor = TxnCursor(self._mvcc, command, reply_bytes_max, answer_bytes_max(self._state.cluster.settings))
        elif command[0] == RANGE:
            self._mvcc.stats.ranges += 1
            cursor = open_range(self._mvcc, command, reply_bytes_max)
        else:
            raise InvalidRequest("a range cursor needs a RANGE")
        self._cursors.add(cursor)
        return cursor

    def step_briefly(self, cursor: Cursor) -> bool:
        """Like `cursor.step`, but a scan reads fewer keys, so that other requests wait less."""
        self._mvcc.is_step_short = True
        try:
            return cursor.step()
        finally:
            self._mvcc.is_step_short = False

    @property
    def keys_scanned(self) -> int:
        """The number of keys that all range reads have scanned so far. It differs between members."""
        return self._mvcc.keys_scanned

    @property
    def work(self) -> int:
        """The keys and bytes that were read or written so far, in the unit of steps.py. It differs between members."""
        return self._mvcc.keys_scanned + self._mvcc.work

    def ordered_ranges(self) -> list[OrderedRange]:
        """The key ranges that have an in-memory index by create_revision, for locks and elections."""
        indexes = self._mvcc.indexes
        return [] if indexes is None else indexes.order.ranges()

    def list_keys(
        self, start: bytes, items_max: int, end: bytes | None = None
    ) -> tuple[Collection[bytes], bytes | None]:
        """The next keys from `start` on, in no order, and the key to continue at (None at the end)."""
        return self._mvcc.list_keys(start, end, items_max)

    def scan_keys(self, start: bytes, end: bytes | None, items_max: int) -> tuple[int, bytes | None]:
        """Count about `items_max` of the current keys in [start, end). Also returns the key to continue at, or None."""
        return self._mvcc.scan_keys(start, end, items_max)

    def value_bytes(self, key: bytes) -> int:
        """The size of a key's current value, or 0, without reading the value."""
        return self._mvcc.value_bytes(key)

    def records_at(self, key: bytes, range_end: bytes, revision: Revision, items_max: int) -> tuple[list[bytes], bool]:
        """The first records of a request's range at a revision that is not compacted, and whether they are all."""
        if not range_end:
            record = self._mvcc.get_at(key, revision)
            return [] if record is None else [record], True
        records, resume = self._mvcc.scan(key, range_bound(key, range_end), revision, items_max)
        return records, resume is None

    def key_lease_of(self, key: bytes) -> Lease | None:
        """The key lease (wire/key_leases.py) that the leader would expire if this key were overwritten."""
        record = self._mvcc.get(key)
        if record is None or not is_key_lease(lease_of(record), key):
            return None
        lease = self.leases.get(lease_of(record))
        return lease if lease is not None and len(lease.keys) == 1 else None

    def list_records(self, start: bytes, items_max: int) -> tuple[list[bytes], bytes | None]:
        """The records of the next keys from `start` on, and the key to continue at (None at the end)."""
        return self._mvcc.scan(start, None, None, items_max)

    def list_events(self, position: bytes, events_max: int, bytes_max: int) -> tuple[list[bytes], bytes | None]:
        """The events from `position` on, and the position to continue at (None at the end).

        Compacted events are included if they have not been deleted yet.
        """
        return read_events(self._mvcc, position, events_max, bytes_max)

    def events_of(self, key: bytes, events_max: int) -> list[tuple[Revision, bytes | None]]:
        """A key's latest uncompacted events, newest first, as (revision, record). The record is None for a deletion."""
        return self._mvcc.events_of(key, events_max)

    def content_hash(self, revision: Revision) -> ContentHash:
        """Start HashKV, which is computed in steps. Raises FutureRevision, Compacted."""
        return ContentHash(self._mvcc, revision)

    def hash_piece(self, revision: Revision, place: bytes) -> tuple[int, bytes]:
        """Hash about 64 KiB of keys or events, starting at the position `place` (see mvcc/hashing.py).

        Raises FutureRevision, Compacted, Overloaded.
        """
        return hash_piece(self._mvcc, revision, place)

    def behind_new_keys(self, revision: Revision, place: bytes, created_after: Revision) -> tuple[bytes, bool]:
        """Advance the hashing position `place` past keys created after `created_after` (see mvcc/hashing.py).

        Returns the new position, and whether more such keys may follow. Raises FutureRevision, Compacted.
        """
        return behind_new_keys(self._mvcc, revision, place, created_after)

    # Committing the applied changes to disk.

    def request_commit(self) -> None:
        """Fix the content of the next commit: all that is applied now, or at the end of a partly applied entry.

        The commit must wait for the log, and it needs a fixed index for that. Under steady writes, a slow log never
        reaches the latest applied index, because the other members form the majority.
        """
        if self._job is None:
            self._freeze()
            self.is_commit_requested = self._waiting is not None or self.is_applying

    def start_requested_commit(self, journal_durable_index: Index) -> CommitJob | None:
        """Start the requested commit if the log is durable up to its index. So the store is never ahead of the log."""
        job = self._waiting
        if not self.is_commit_requested or job is None or job.applied_index > journal_durable_index:
            return None
        return self.start_commit()

    def start_commit(self) -> CommitJob | None:
        """Start writing to disk everything that was applied since the last commit, regardless of the log.

        Returns a job for the commit thread. A job that was requested, or failed for lack of disk space, comes first.

        Returns None if there is nothing to commit, if the job would contain a part of an entry, or if the previous job
        has not been passed to `finish_commit` yet.
        """
        if self._job is not None:
            return None
        self._freeze()
        self._job, self._waiting = self._waiting, None
        self.is_commit_requested = False
        return self._job

    def _freeze(self) -> None:
        """Turn the uncommitted changes into the waiting job, unless there is a job or an entry is partly applied."""
        mvcc, state = self._mvcc, self._state
        if mvcc.frozen is not None:
            assert self._waiting is not None, "a frozen overlay without a running job belongs to the waiting one"
            return
        has_changes = self.applied_index > self._durable_applied_index or self._compaction.has_changes
        if self._steps is not None or not has_changes:
            return
        overlay = mvcc.active
        overlay.sort_keys()
        mvcc.frozen, mvcc.active = overlay, Overlay()
        changed, gone = state.sessions.take_changes()
        self._freezing_compact_revision = mvcc.compact_revision
        self._waiting = CommitJob(
            self.keyspace,
            overlay,
            self.applied_index,
            state=self._stored_state().pack(),
            cluster=state.cluster.pack() if state.cluster_changed else None,
            sessions=changed,
            sessions_gone=gone,
            leases=mvcc.leases.take_changes(),
            records=[state.auth.take_changes(), state.pools.take_changes()],
            compaction=self._compaction.take_changes(),
        )
        state.cluster_changed = False

    def finish_commit(self, job: CommitJob) -> None:
        """Finish a job that has run.

        If the job found no disk space, its changes stay in memory and `start_commit` returns the job again.
        """
        assert job is self._job, "the job that start_commit returned"
        self._job = None
        if not job.committed:
            self._waiting = job
            return
        assert job.applied_index >= self._durable_applied_index, "commits move forward"
        self.keyspace.renew()
        self._mvcc.drop_frozen()
        self._retired.append(job.release())
        self._durable_applied_index = job.applied_index
        self._compaction.on_durable(self._freezing_compact_revision)

    @property
    def compaction(self) -> Compaction:
        """The compaction, which removes old history from disk. Call its `step` between other work while `has_work`."""
        return self._compaction

    @property
    def overlay_wants_commit(self) -> bool:
        """Whether the uncommitted changes are large, or have reached a limit that is set below `commit_bytes`."""
        return self.overlay_bytes >= self._limits.commit_bytes or not self.has_room

    @property
    def compaction_wants_commit(self) -> bool:
        """Whether compaction needs a commit, to write either its deletions or a new compacted revision to disk."""
        return self._compaction.wants_commit or self._mvcc.compact_revision > self._freezing_compact_revision

    def _stored_state(self) -> StoredState:
        return StoredState(
            format=self.cluster.format,
            applied_index=self.applied_index,
            applied_term=self.applied_term,
            revision=self._mvcc.revision,
            compact_revision=self._mvcc.compact_revision,
            clock_ms=self._state.clock_ms,
            digest=self.digest,
        )


def _decode(entry: Entry) -> tuple[Milliseconds, list[Any]]:
    try:
        time_ms, groups = decode_batch(entry.data)
    except (ValueError, TypeError, UnpackException) as error:
        raise Corruption(f"log entry {entry.index} is not a valid batch of commands: {error}") from error
    if type(time_ms) is not int or type(groups) is not list:
        raise Corruption(f"log entry {entry.index} is not a valid batch of commands")
    return time_ms, groups
