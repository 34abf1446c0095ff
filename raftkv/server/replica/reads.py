"""Linearizable reads. `PendingReads` confirms them by ReadIndex (dissertation 6.4), and `ReadExecutor` answers them.

Lease requests wait in the same queue, and lessor.py answers them.

Requests that arrive during a ReadIndex round share the next one. So at any load at most one confirmation is in flight,
and its cost is shared by all that waited for it.
"""

import heapq
from collections import deque
from typing import Callable, Iterable, Sequence

from raftkv.common.units import Index, Milliseconds
from raftkv.errors import Corruption, DeadlineExceeded, RaftKVError, Unreachable
from raftkv.server.replica.groups import (
    LEADER_ONLY,
    NEVER_MS,
    SINK_DISCONNECTED,
    SINK_READY,
    SINK_STALLED,
    Group,
    ResponseSink,
)
from raftkv.server.replica.ports import StateMachine
from raftkv.server.store.mvcc.txn_cursor import TxnCursor
from raftkv.server.store.pools.reads import QueueCursor, listing_bytes
from raftkv.server.store.store import Cursor
from raftkv.wire.commands import FAILED, GET, LEASES, RANGE, READ_TXN, TXN, Answer, Command, failure
from raftkv.wire.identity import MEMBER
from raftkv.wire.layouts import LeasesAnswer
from raftkv.wire.pools import POOL_QUEUE, POOL_QUEUE_HEAD, POOL_READS
from raftkv.wire.protocol import KEEP_ALIVE


class PendingReads:
    """Groups of read requests in three stages: new, in the current ReadIndex round, and waiting for apply.

    `pending_commands` counts all commands, and `lease_commands` only the lease requests. They are counted separately so
    that reads cannot crowd out keep-alives.
    """

    __slots__ = (
        "_confirmed",
        "_context",
        "_in_round",
        "_new",
        "_next_context",
        "_order",
        "lease_commands",
        "pending_commands",
        "round_since_ms",
        "rounds_failed",
        "rounds_slow",
    )

    def __init__(self, first_context: int = 1) -> None:
        # ReadIndex contexts (ids) start at a random number, so that a restart does not reuse them (etcd#20418).
        self._next_context = first_context
        self._context = 0
        self._new: list[Group] = []
        self._in_round: list[Group] = []
        # A heap of the confirmed rounds. Each item is (read index, sequence number, the round's requests).
        self._confirmed: list[tuple[Index, int, list[Group]]] = []
        self._order = 0
        self.round_since_ms: Milliseconds = 0  # When the last ReadIndex round started.
        self.rounds_slow = 0  # The number of ReadIndex rounds that were repeated because no answer came in time.
        self.rounds_failed = 0
        self.pending_commands = self.lease_commands = 0

    def add(self, group: Group) -> None:
        """Add a group of requests to the next ReadIndex round."""
        self._new.append(group)
        self.pending_commands += len(group.commands)
        if group.commands[0][0] in LEADER_ONLY:
            self.lease_commands += len(group.commands)

    def start_round(self, now_ms: Milliseconds) -> int:
        """Start a ReadIndex round and return its context (its id), or 0 if one is running or nothing is waiting."""
        if self._context or not self._new:
            return 0
        self._context = self._next_context
        self._next_context += 1
        self.round_since_ms = now_ms
        self._in_round, self._new = self._new, []
        return self._context

    def on_confirmed(self, context: int, index: Index) -> bool:
        """The requests of this ReadIndex round can be answered once `index` is applied.

        Returns False and does nothing if `context` is not the id of the current round.
        """
        if context != self._context:
            return False
        self._context = 0
        self._order += 1
        groups, self._in_round = self._in_round, []
        if self.lease_commands:
            # Keep-alives do not wait until `index` is applied, because they must succeed even while applying is
            # blocked. They need only the entries of earlier terms, and the lessor waits for those itself. LEASE_TTL
            # does wait, because it lists the lease's keys. That list must not be older than what a client may have read
            # from another member.
            keep_alives = _take(groups, _only_renews)
            heapq.heappush(self._confirmed, (-1, self._order, keep_alives))
        heapq.heappush(self._confirmed, (index, self._order, groups))
        return True

    def on_failed(self, context: int, error: RaftKVError) -> None:
        """Refuse the requests of a failed ReadIndex round. They changed nothing, so clients can retry elsewhere."""
        assert not error.may_have_happened, "a read changes nothing"
        if context != self._context:
            return
        self._context = 0
        self.rounds_failed += 1
        groups, self._in_round = self._in_round, []
        self._refuse(groups, error)

    def fail_unconfirmed(self, error: RaftKVError) -> None:
        """No leader is reachable: refuse all requests that no ReadIndex round has confirmed yet."""
        self.rounds_failed += bool(self._context)
        self._context = 0
        groups, self._in_round, self._new = [*self._in_round, *self._new], [], []
        self._refuse(groups, error)

    def retry_round(self, now_ms: Milliseconds, after_ms: Milliseconds) -> None:
        """If the ReadIndex round is unanswered for `after_ms`, assume a lost message. Its reads join the next round."""
        if self._context and now_ms - self.round_since_ms >= after_ms:
            self._context = 0
            self.rounds_slow += 1
            self._new = self._in_round + self._new
            self._in_round = []

    def pop_ready(self, applied_index: Index) -> tuple[list[Group], list[Group]]:
        """Remove and return the requests that can be answered now, as two lists: reads and lease requests."""
        ready: list[Group] = []
        while self._confirmed and self._confirmed[0][0] <= applied_index:
            ready.extend(heapq.heappop(self._confirmed)[2])
        about_leases = _take(ready, _is_about_leases) if self.lease_commands else []
        for group in ready:
            self.pending_commands -= len(group.commands)
        for group in about_leases:
            self.pending_commands -= len(group.commands)
            self.lease_commands -= len(group.commands)
        return ready, about_leases

    def lease_requests(self) -> list[Group]:
        """All queued lease requests, whether they wait for a ReadIndex round, are in one, or have been confirmed."""
        return [group for stage in self._stages() for group in stage if _is_about_leases(group)]

    def refuse_lease_requests(self, error: RaftKVError) -> None:
        """Refuse all lease requests, because this member no longer leads. Reads stay, since a follower serves them."""
        self._refuse([group for stage in self._stages() for group in _take(stage, _is_about_leases)], error)

    def refuse_reads(self, error: RaftKVError) -> None:
        """Refuse all reads, because this member cannot catch up with the log.

        Lease requests stay queued, because a renewal does not need new entries to be applied.
        """
        reads = [group for stage in self._stages() for group in _take(stage, lambda one: not _is_about_leases(one))]
        self._refuse(reads, error)

    def expire(self, now_ms: Milliseconds) -> None:
        """Refuse all requests whose deadline has passed. The ReadIndex round continues for the others."""
        late = [group for stage in self._stages() for group in _take(stage, lambda one: one.deadline_ms <= now_ms)]
        if late:
            self._refuse(late, DeadlineExceeded("the request was not confirmed in time", may_have_happened=False))

    def _stages(self) -> list[list[Group]]:
        return [self._new, self._in_round, *(groups for _, _, groups in self._confirmed)]

    def _refuse(self, groups: Sequence[Group], error: RaftKVError) -> None:
        for group in groups:
            self.pending_commands -= len(group.commands)
            if _is_about_leases(group):
                self.lease_commands -= len(group.commands)
            group.refuse(error)
        assert self.pending_commands >= self.lease_commands >= 0, "refused once"


def _is_about_leases(group: Group) -> bool:
    return group.commands[0][0] in LEADER_ONLY


def _only_renews(group: Group) -> bool:
    return all(command[0] == KEEP_ALIVE for command in group.commands)


def _take(groups: list[Group], is_wanted: Callable[[Group], bool]) -> list[Group]:
    """Remove the wanted groups from the list, and return them."""
    taken = [group for group in groups if is_wanted(group)]
    if taken:
        groups[:] = [group for group in groups if not is_wanted(group)]
    return taken


# A range read advances its cursor at most this many times before other work runs. One advance takes at most a few ms.
PORTION_STEPS_MAX = 2
PORTION_READS_MAX = 1024
# Once range reads have scanned this many keys in one event loop iteration, further range reads wait for later ones.
TURN_KEYS_MAX = 2048
TXN_KEYS = 64  # The fixed cost of a read-only transaction, counted as scanned keys towards TURN_KEYS_MAX.
PORTION_BYTES = 1024 * 1024
LARGE_ANSWER_BYTES = 64 * 1024
_RANGES = (RANGE, READ_TXN)
_LISTINGS = (POOL_QUEUE, POOL_QUEUE_HEAD)
CURSORS_MAX = 8  # At most this many range reads may be half finished at a time. Each holds up to 10 MiB.
CURSOR_BYTES = 10 * 1024 * 1024  # Only one of them may hold more. It is a transaction, which has its own limit.
# Deadlines count from the member's last turn before the request arrived, so they are a little early. A read is dropped
# only this long after its deadline. After a longer pause of the member, the length of that pause applies for a while.
GRACE_MS = 500
LONGER_GRACE_FOR_MS = 10_000
SWEEP_INTERVAL_MS = 500
OVERLOADED_FOR_MS = 5_000  # The member counts as overloaded for this long after it has dropped a read.
# A write needs several loop iterations, and waits for a step of a scan in each. But short steps make a scan more
# expensive, so it takes them only for this long after a write.
SHORT_STEPS_FOR_MS = 1_000


class _Unfinished:
    """The reads of a group (a batch of requests) that are not answered yet.

    `cursor` is set if the first command is a partly read range. `is_held_back` marks a single command that is executed
    again once there is room for its large answer.
    """

    __slots__ = ("cursor", "group", "is_held_back")

    def __init__(self, group: Group, cursor: Cursor | QueueCursor | None = None, *, is_held_back: bool = False) -> None:
        self.group = group
        self.cursor = cursor
        self.is_held_back = is_held_back

    @property
    def built_bytes(self) -> int:
        """The size of the responses of a partly read transaction. It is 0 for other reads."""
        cursor = self.cursor
        return cursor.size.size_bytes if isinstance(cursor, TxnCursor) else 0


class ReadExecutor:
    """Answers batches of reads in portions, so that a large batch neither blocks the event loop nor fills the memory.

    A portion takes some milliseconds and produces about a megabyte of answers. The rest of the batch waits. Each event
    loop iteration answers one more portion, and clients are served round-robin, so short reads overtake long ones. A
    client that does not read its answers gets no further ones. A range is answered as of the revision at which it
    started, however many portions it takes. While a large entry is applied, all reads wait.

    While `has_room` returns False, reads with large answers are held back. The size of an answer is known only after
    reading it, so a large answer is dropped and read again later. So is a long range while CURSORS_MAX others run.

    A read is neither begun nor continued once its caller has cancelled it, or the caller's own deadline has passed.
    """

    __slots__ = (
        "_applied_index",
        "_clock_ms",
        "_grace_ms",
        "_grace_until_ms",
        "_held_back",
        "_keys_left",
        "_next_sweep_ms",
        "_now_ms",
        "_overloaded_until_ms",
        "_prefers_held_back",
        "_read_in_part",
        "_short_steps_until_ms",
        "_state_machine",
        "_waiting",
        "has_room",
        "pending_commands",
    )

    def __init__(self, state_machine: StateMachine, clock_ms: Callable[[], Milliseconds]) -> None:
        self._clock_ms = clock_ms  # This returns the cluster's replicated time, not the local time.
        self._state_machine = state_machine
        # Each client has its own queue, keyed by its sink (the receiver of its answers). So all reads of a client that
        # does not read its answers are skipped at once. Some protocols use one sink, and so one queue, for all clients.
        # A read that waits for memory would block them all, so it is held back, and then continues in its own queue.
        self._waiting: dict[ResponseSink | _Unfinished, deque[_Unfinished]] = {}
        self._held_back: dict[_Unfinished, None] = {}  # The oldest comes first.
        self._prefers_held_back = False  # It is False after a held-back read has begun, so that the others go on.
        self._now_ms: Milliseconds = 0
        self._applied_index: Index = 0  # As of the last tick.
        self._short_steps_until_ms: Milliseconds = 0
        self._grace_ms: Milliseconds = GRACE_MS
        self._grace_until_ms: Milliseconds = 0
        self._next_sweep_ms: Milliseconds = 0
        self._overloaded_until_ms: Milliseconds = 0
        self._read_in_part: list[_Unfinished] = []  # The items of `_waiting` that have a cursor, at most CURSORS_MAX.
        self._keys_left = TURN_KEYS_MAX
        self.pending_commands = 0
        # Whether there is memory for another large answer. Memory is freed as clients read their answers.
        self.has_room: Callable[[], bool] = lambda: True

    def tick(self, now_ms: Milliseconds) -> None:
        """Advance the time, and drop the held-back reads whose callers have gone.

        Other reads without a caller are dropped when they would be served.
        """
        if self._now_ms and now_ms - self._now_ms > self._grace_ms:
            self._grace_ms, self._grace_until_ms = now_ms - self._now_ms, now_ms + LONGER_GRACE_FOR_MS
        elif now_ms >= self._grace_until_ms:
            self._grace_ms = GRACE_MS
        self._now_ms = now_ms
        applied_index = self._state_machine.store.applied_index
        if applied_index != self._applied_index:
            self._applied_index, self._short_steps_until_ms = applied_index, now_ms + SHORT_STEPS_FOR_MS
        if self._held_back and now_ms >= self._next_sweep_ms:
            self._next_sweep_ms = now_ms + SWEEP_INTERVAL_MS
            for unfinished in list(self._held_back):
                group = unfinished.group
                if group.sink.sink_state is SINK_DISCONNECTED or self._has_caller_gone(group, 0):
                    del self._held_back[unfinished]
                    self._enqueue(unfinished)

    def _has_caller_gone(self, group: Group, position: int) -> bool:
        return _caller_deadline_ms(group, position) < self._now_ms - self._grace_ms

    def _take_waiting(self) -> _Unfinished | None:
        """Remove and return the next reads of the first client that reads its answers."""
        for place, queue in self._waiting.items():
            if queue[0].group.sink.sink_state is not SINK_STALLED:
                unfinished = queue.popleft()
                del self._waiting[place]
                if queue:
                    self._waiting[place] = queue  # The client moves to the end of the round-robin order.
                return unfinished
        return None

    def _take_held_back(self) -> _Unfinished | None:
        """Remove and return a held-back read, if there is memory for it."""
        chosen = _first_unstalled(self._held_back)
        if chosen is None:
            return None
        needs_memory = chosen.group.sink.sink_state is not SINK_DISCONNECTED
        if needs_memory and not (self._may_keep_cursor() and self.has_room()):
            return None
        if needs_memory and self._now_ms < self._overloaded_until_ms:
            # In the order of arrival, each read would begin just before its deadline, and none would finish.
            newest = _first_unstalled(reversed(self._held_back)) or chosen
            if _caller_deadline_ms(newest.group, 0) > _caller_deadline_ms(chosen.group, 0):
                chosen = newest
        del self._held_back[chosen]
        return chosen

    def _may_keep_cursor(self) -> bool:
        """Whether one more partly read range may keep its cursor.

        At CURSORS_MAX, this first drops the cursors of clients that do not read their answers.
        """
        if len(self._read_in_part) >= CURSORS_MAX:
            for unfinished in list(self._read_in_part):
                if unfinished.group.sink.sink_state is SINK_STALLED:
                    self._drop_cursor(unfinished)
        return len(self._read_in_part) < CURSORS_MAX

    def _may_grow(self, unfinished: _Unfinished) -> bool:
        """Whether there is memory for the responses that a partly read transaction has built, and for the rest."""
        built_bytes = unfinished.built_bytes
        if built_bytes > LARGE_ANSWER_BYTES and not unfinished.is_held_back and not self.has_room():
            return False
        if built_bytes > CURSOR_BYTES:
            for other in self._read_in_part:
                if other.built_bytes > CURSOR_BYTES:
                    if other.group.sink.sink_state is SINK_READY:
                        return False
                    self._drop_cursor(other)  # Its client does not read, so it might never finish.
                    break
        return True

    def begin_turn(self) -> None:
        """Reset the budget of TURN_KEYS_MAX keys, which all `serve` calls of one event loop iteration share."""
        self._keys_left = TURN_KEYS_MAX

    def serve(self, groups: Sequence[Group]) -> None:
        """Answer the first portion of each batch of reads (see the class docstring), and queue the rest."""
        store = self._state_machine.store
        store.keyspace.may_be_changed = True
        for group in groups:
            kind = group.commands[0][0]
            # Slow reads are queued, so that they do not all run in one event loop iteration. A listing of a scheduling
            # pool's queue can be long, so it is always queued. Range reads are queued once this iteration has scanned
            # TURN_KEYS_MAX keys: hundreds of them can become ready at once after a large entry is applied.
            if store.is_applying or kind in _LISTINGS or (self._keys_left <= 0 and kind in _RANGES):
                self._wait(_Unfinished(group))
            else:
                self._serve_portion(_Unfinished(group), PORTION_STEPS_MAX)

    def step(self) -> bool:
        """Answer some waiting reads of the next client, round-robin. Returns False if no waiting read can proceed."""
        if not self.pending_commands or self._state_machine.store.is_applying:
            return False
        if self._prefers_held_back:
            unfinished = self._take_held_back() or self._take_waiting()
        else:
            unfinished = self._take_waiting() or self._take_held_back()
        if unfinished is None:
            return False
        self._state_machine.store.keyspace.may_be_changed = True
        self.begin_turn()  # Reset the limit on scanned keys, so that new reads cannot starve the waiting ones.
        self._prefers_held_back = not unfinished.is_held_back or unfinished.cursor is not None
        if unfinished.cursor is not None:
            self._read_in_part.remove(unfinished)
        self.pending_commands -= len(unfinished.group.commands)
        self._serve_portion(unfinished, 1)
        return True

    def _wait(self, unfinished: _Unfinished) -> None:
        if unfinished.cursor is not None:
            if self._may_grow(unfinished) and self._may_keep_cursor():
                self._read_in_part.append(unfinished)
            else:
                unfinished.cursor = None
                self._hold_back(unfinished.group, 0)
                if len(unfinished.group.commands) == 1:
                    return
                unfinished.group = unfinished.group.part(1, None)
        self.pending_commands += len(unfinished.group.commands)
        if unfinished.is_held_back and unfinished.cursor is None:
            self._held_back[unfinished] = None
        else:
            self._enqueue(unfinished)

    def _enqueue(self, unfinished: _Unfinished) -> None:
        place = unfinished if unfinished.is_held_back else unfinished.group.sink
        self._waiting.setdefault(place, deque()).append(unfinished)

    def _drop_cursor(self, unfinished: _Unfinished) -> None:
        """Free the memory of a partly read range. It will be read again from its start."""
        unfinished.cursor = None
        self._read_in_part.remove(unfinished)
        if unfinished.is_held_back:
            del self._waiting[unfinished]
            self._held_back[unfinished] = None

    def _hold_back(self, group: Group, position: int) -> None:
        """Queue the read at `position` to be executed again once there is memory for its large answer."""
        self._wait(_Unfinished(group.part(position, position + 1), is_held_back=True))

    def refuse_all(self, error: RaftKVError) -> None:
        """Refuse all queued and partly answered reads, because the store is being replaced."""
        assert not error.may_have_happened, "a read changes nothing"
        waiting, self._waiting, self.pending_commands, self._read_in_part = self._waiting, {}, 0, []
        held_back, self._held_back = deque(self._held_back), {}
        for queue in [*waiting.values(), held_back]:
            for unfinished in queue:
                unfinished.group.refuse(error)

    def _serve_portion(self, unfinished: _Unfinished, steps: int) -> None:
        """Answer as many reads of a batch as PORTION_READS_MAX and PORTION_BYTES allow, and queue the rest again.

        `steps` limits how often a range read advances its cursor.
        """
        group = unfinished.group
        # A range that has begun may finish, because its size is limited. That of a pool's listing is not.
        has_begun = unfinished.cursor is not None and not isinstance(unfinished.cursor, QueueCursor)
        is_admitted = unfinished.is_held_back or has_begun
        sink_state = group.sink.sink_state
        if sink_state is SINK_DISCONNECTED:
            group.refuse(Unreachable("the client has closed its connection"))
            return
        refusal = self._state_machine.refusal
        if isinstance(refusal, Corruption):
            # Corruption stops this member, and the client gets no answer. The same exception object is raised each
            # time, so its traceback is cleared to keep it from growing.
            raise refusal.with_traceback(None)
        if refusal is not None:
            group.refuse(refusal)
            return
        answers, size_bytes = self._read_portion(unfinished, steps) if sink_state is SINK_READY else ([], 0)
        if size_bytes > LARGE_ANSWER_BYTES and not is_admitted and not self.has_room():
            self._deliver_small(unfinished, answers)
        else:
            self._deliver(unfinished, answers)

    def _read_portion(self, unfinished: _Unfinished, steps: int) -> tuple[list[Answer], int]:
        """The answers to the first reads of a batch, and their size. An incomplete read keeps its cursor."""
        group = unfinished.group
        answers: list[Answer] = []
        size_bytes = 0
        store = self._state_machine.store
        is_guarded = store.auth.enabled
        # This is the hot path: with authentication off, GETs are read in bulk.
        if not is_guarded and not self._has_caller_gone(group, 0):
            answers, size_bytes = store.read_gets(group.commands[:PORTION_READS_MAX], PORTION_BYTES)
        for command in group.commands[len(answers) : PORTION_READS_MAX]:
            if size_bytes >= PORTION_BYTES:
                break
            try:
                if self._has_caller_gone(group, len(answers)):
                    self._overloaded_until_ms = self._now_ms + OVERLOADED_FOR_MS
                    raise DeadlineExceeded(
                        "the read did not finish in time: send fewer reads at once, or use a longer timeout",
                        may_have_happened=False,
                    )
                # Permissions are checked each time a range read resumes, so it fails if they are revoked.
                if is_guarded:
                    store.access.check(command, *group.caller)
                if command[0] in _RANGES:
                    if self._keys_left <= 0:
                        break
                    scanned = store.keys_scanned
                    cursor, steps = self._advance_range(unfinished, command, steps)
                    self._keys_left -= store.keys_scanned - scanned + (TXN_KEYS if command[0] == READ_TXN else 0)
                    if steps <= 0:
                        break
                    answer, unfinished.cursor = cursor.answer(), None
                elif command[0] in POOL_READS:
                    if answers:
                        break  # Reading a scheduling pool is slow, so send the answers collected so far first.
                    listing = self._read_pools(unfinished, command)
                    if listing is None:
                        break
                    answer = listing
                else:
                    answer = store.read(command)
            except Corruption:
                raise  # The client gets no answer. The error stops this member, and the client asks another one.
            except RaftKVError as error:
                answer, unfinished.cursor = failure(error), None
            size_bytes += _size_of(command, answer)
            answers.append(answer)
        return answers, size_bytes

    def _advance_range(self, unfinished: _Unfinished, command: Command, steps: int) -> tuple[Cursor, int]:
        """Begin or continue a range read. Returns its cursor and the steps that are left, or 0 if it is incomplete."""
        store, cursor = self._state_machine.store, unfinished.cursor
        assert not isinstance(cursor, QueueCursor), "the cursor belongs to this command"
        # Without memory for a cursor, the read gets full steps. So one of medium length finishes now, and does not have
        # to wait for the long ones.
        is_short = self._now_ms < self._short_steps_until_ms and (
            cursor is not None or (len(self._read_in_part) < CURSORS_MAX and self.has_room())
        )
        if cursor is None:
            cursor = store.range_cursor(command)
            unfinished.cursor = cursor
        while steps > 0 and not (store.step_briefly(cursor) if is_short else cursor.step()):
            steps -= 1
        return cursor, steps

    def _read_pools(self, unfinished: _Unfinished, command: Command) -> Answer | None:
        """The answer to a read of pools, as far as the caller may see it. None if its listing needs further steps."""
        store = self._state_machine.store
        if command[0] in _LISTINGS:
            cursor = unfinished.cursor = unfinished.cursor or store.queue_cursor(command, self._clock_ms())
            if not cursor.step():
                return None
            answer, unfinished.cursor = cursor.answer(), None
        else:
            answer = store.read(command, self._clock_ms())
        return store.access.visible_pools(command, answer, *unfinished.group.caller) if store.auth.enabled else answer

    def _deliver(self, unfinished: _Unfinished, answers: list[Answer]) -> None:
        group = unfinished.group
        done = len(answers)
        if done == len(group.commands):
            group.sink.on_answers(group, answers)
            return
        if done:
            assert done < len(group.commands), "no more answers than commands"
            part, unfinished.group = group.part(0, done), group.part(done, None)
            part.sink.on_answers(part, answers)
        self._wait(unfinished)

    def _deliver_small(self, unfinished: _Unfinished, answers: list[Answer]) -> None:
        """Deliver only the small answers, because memory is short. Reads with large answers are repeated later."""
        group, done = unfinished.group, len(answers)
        sizes = [_size_of(command, answer) for command, answer in zip(group.commands, answers, strict=False)]
        if max(sizes) <= LARGE_ANSWER_BYTES:
            self._deliver(unfinished, answers)
            return
        for position, size_bytes in enumerate(sizes):
            if size_bytes > LARGE_ANSWER_BYTES:
                self._hold_back(group, position)
            else:
                group.sink.on_answers(group.part(position, position + 1), [answers[position]])
        if done < len(group.commands):
            unfinished.group = group.part(done, None)
            self._wait(unfinished)


def _caller_deadline_ms(group: Group, position: int) -> Milliseconds:
    """Until when somebody waits for the answer to the read at `position`."""
    deadline_of = group.caller_deadline_ms
    own_ms = None if deadline_of is None else deadline_of(group.request_ids[position])
    if own_ms is not None:
        return own_ms
    # The deadline of the member's own read, such as the barrier of watches, limits only its confirmation.
    return NEVER_MS if group.caller is MEMBER else group.deadline_ms or NEVER_MS


def _first_unstalled(reads: Iterable[_Unfinished]) -> _Unfinished | None:
    for unfinished in reads:
        if unfinished.group.sink.sink_state is not SINK_STALLED:
            return unfinished
    return None


def _size_of(command: Command, answer: Answer) -> int:
    """The approximate size of an answer in bytes. It is 0 for reads whose answers are always small."""
    if answer[0] == FAILED:
        return 0
    if command[0] == GET:
        _, _, kv = answer  # GetAnswer
        if kv is None:
            return 0
        _, _, _, _, _, value = kv  # KeyValueFields
        return len(value)
    if command[0] in POOL_READS:
        return listing_bytes(answer)
    if command[0] == LEASES:
        return 9 * len(LeasesAnswer(*answer).leases)
    if command[0] == RANGE:
        return _range_bytes(answer)
    return _txn_bytes(answer) if command[0] == READ_TXN else 0


def _txn_bytes(answer: Answer) -> int:
    """The size of the keys and values in the answer to a READ_TXN, nested transactions included."""
    _, _, _, responses = answer  # TxnAnswer
    return sum(_txn_bytes(response) if response[0] == TXN else _range_bytes(response) for response in responses)


def _range_bytes(answer: Answer) -> int:
    _, _, kvs, _, _ = answer  # RangeAnswer
    return sum(len(key) + len(value) for key, _, _, _, _, value in kvs)  # KeyValueFields
