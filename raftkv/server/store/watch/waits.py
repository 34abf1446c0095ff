"""Server-side waits: a WAIT request is answered once its condition holds, so clients need not poll.

Requests with the same condition share one Condition object. There can be many: in a large distributed job, every
process waits for the same address keys. The object keeps the newest record of each of its keys, or the header of a
large one. If the condition holds at some revision, the requests get the records of that revision, even if the next one
changes them again.

One change can satisfy thousands of waits. Those that exceed a step, or whose large answers the member has no memory
for, are answered in later steps.
"""

import heapq
from collections import deque
from functools import cached_property
from typing import Any, Callable, Final, Sequence

from raftkv.common.limits import KIB, MIB
from raftkv.common.units import Milliseconds, Revision
from raftkv.errors import DeadlineExceeded, Overloaded, RaftKVError
from raftkv.server.store import answer_size
from raftkv.server.store.auth.access import Access
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.records import DELETE_EVENT, HEADER_BYTES, POSITION_BYTES, key_of, key_value, revision_of
from raftkv.server.store.tally import Tally
from raftkv.wire.causes import CONDITION_NOT_MET
from raftkv.wire.commands import OK, Answer, failure
from raftkv.wire.layouts import WaitCommand
from raftkv.wire.watching import UNTIL_CHANGED, UNTIL_DIFFERS, UNTIL_EXISTS

ENDED_KEPT_MAX: Final = 1_024
RECORD_KEPT_BYTES_MAX: Final = 1_024  # A larger record is read again for the answer.
LARGE_BYTES: Final = 64 * KIB  # Larger answers and batches of events need room in the member's budget.
# One step reads and answers about this many bytes. An answer counts as at least _ANSWER_BYTES_MIN.
STEP_BYTES = 4 * MIB
_ANSWER_BYTES_MIN: Final = 2 * KIB


class WaitAnswer(list[Any]):
    """The answer shared by all WAIT requests with the same condition. `encoded` caches its wire encoding."""

    encoded = b""

    @cached_property
    def values(self) -> "WaitAnswer":
        """The answer to WAIT_VALUES, which has only the values. All keys must exist."""
        return WaitAnswer((OK, self[1], [kv[-1] for kv in self[2]]))


class Condition:
    """The condition on a set of keys that a WAIT request waits for. Equal requests share one object."""

    __slots__ = (
        "_after",
        "_condition",
        "_keys",
        "_large",
        "_needs_all",
        "command",
        "met_at",
        "name",
        "records",
        "size_bytes",
        "unmet",
        "waits",
    )

    def __init__(self, command: Sequence[Any], name: tuple[Any, ...]) -> None:
        self.command = command
        self.name = name  # The name is a tuple of the command's arguments, so equal conditions have equal names.
        _, self._condition, self._needs_all, self._keys, self._after = command  # WaitCommand
        self.records: dict[bytes, bytes | None] = dict.fromkeys(self._keys)
        self._large: dict[bytes, int] = {}  # The size of each record of which `records` has only the header.
        self.unmet: set[bytes] = set(self._keys)
        self.waits: dict[Wait, None] = {}
        # The revision at which the condition held, or 0. From then on it gets no updates, and `size_bytes` is set.
        self.met_at: Revision = 0
        self.size_bytes = 0

    def update(self, key: bytes, record: bytes | None) -> None:
        """Store the newest record of one of the condition's keys. `record` is None if the key does not exist."""
        if record is not None and len(record) > RECORD_KEPT_BYTES_MAX:
            self._large[key], record = len(record), record[:HEADER_BYTES]
        elif self._large:
            self._large.pop(key, None)
        self.records[key] = record
        if self._is_met(record):
            self.unmet.discard(key)
        else:
            self.unmet.add(key)

    def _is_met(self, record: bytes | None) -> bool:
        if self._condition == UNTIL_EXISTS:
            return record is not None
        if self._condition == UNTIL_CHANGED:
            return record is not None and revision_of(record) > self._after
        if self._condition == UNTIL_DIFFERS:
            return record is None or revision_of(record) > self._after
        return record is None

    @property
    def is_satisfied(self) -> bool:
        return not self.unmet if self._needs_all else len(self.unmet) < len(self.records)

    def records_bytes(self) -> int:
        """The size of the records of its keys."""
        return sum(self._large.get(key) or len(self.records[key] or b"") for key in self._keys)

    def set_met(self, revision: Revision) -> None:
        self.met_at, self.size_bytes = revision, self.records_bytes()

    def answer(self, mvcc: Mvcc) -> Answer:
        """The answer to this condition's waits: the key-value of each of its keys, or None for a missing key.

        It is a failure if that is too large.
        """
        records, large, bytes_max = self.records, self._large, answer_size.WAIT_ANSWER_BYTES_MAX
        if large and sum(large.get(key, 0) for key in self._keys) > bytes_max:
            advice = "the condition holds, but its keys are too large together; wait for fewer keys at once"
            return failure(answer_size.read_too_large(bytes_max, advice))
        found = (mvcc.get_at(key, self.met_at) if key in large else records[key] for key in self._keys)
        kvs = [None if record is None else key_value(record) for record in found]
        return WaitAnswer((OK, self.met_at, kvs))


class Wait:
    """One valid WAIT request that is not answered yet."""

    __slots__ = ("answer", "condition", "user")

    def __init__(self, condition: Condition, answer: Callable[[Answer], None], user: tuple[str | None, int]) -> None:
        self.condition = condition
        self.answer = answer
        # The user's name and auth revision, with which permissions are checked again before answering.
        self.user = user


class Waits:
    """All unanswered WAIT requests of one member."""

    def __init__(self) -> None:
        self._mvcc: Mvcc | None = None
        self._access: Access  # `attach` sets this together with the store.
        self._by_key: dict[bytes, dict[Condition, None]] = {}
        self._conditions: dict[tuple[Any, ...], Condition] = {}  # The unmet conditions that have a wait, by name.
        # The last condition that already held when its WAIT arrived. An equal WAIT at the same revision shares it.
        self._last_met: Condition | None = None
        self._last_answer: tuple[Condition, Answer] | None = None  # The further waits of that condition share it.
        # The waits whose condition has held, and that a later step answers. Finished waits are removed lazily.
        self._small: deque[Wait] = deque()
        self._large: deque[Wait] = deque()
        self._step_bytes = 0
        # Whether there is memory for another large answer. Memory is freed as clients read their answers.
        self.has_room: Callable[[], bool] = lambda: True
        self.pending: dict[Wait, None] = {}
        self.by_user = Tally()
        # A heap of deadlines. The counter breaks ties, so that waits are never compared. Finished waits are removed
        # lazily.
        self._deadlines: list[tuple[Milliseconds, int, Wait]] = []
        self._added = 0
        # The conditions with a key that changed in `_revision`. They are checked only after the last event of that
        # revision.
        self._touched: dict[Condition, None] = {}
        self._revision: Revision = 0

    def __len__(self) -> int:
        return len(self.pending)

    def attach(self, mvcc: Mvcc, access: Access) -> None:
        """Start reading from the store `mvcc`, and check the conditions of all pending waits against it."""
        self._mvcc, self._access = mvcc, access
        self._touched, self._last_met = {}, None
        for condition in list(self._conditions.values()):
            self._load_records(mvcc, condition)
            self._answer_satisfied({condition: None}, mvcc.revision)

    def detach(self) -> None:
        """Stop using the store, which is about to be closed. The waits stay pending."""
        self._mvcc = None

    def switch_store(self, mvcc: Mvcc, access: Access) -> None:
        """Replace the attached store with one that holds the same data, so no condition needs to be checked again."""
        self._mvcc, self._access = mvcc, access

    def add(
        self,
        command: Sequence[Any],
        answer: Callable[[Answer], None],
        deadline_ms: Milliseconds,
        user: str | None = None,
        auth_revision: int = 0,
    ) -> Wait | None:
        """Answer a WAIT at once and return None, or return a wait that will be answered later.

        Raises the errors of Access.check if the user may not read these keys.
        """
        asked = WaitCommand(*command)
        name = (asked.condition, asked.needs_all, *asked.keys, asked.after)
        condition = self._conditions.get(name)
        mvcc, last = self._mvcc, self._last_met
        if mvcc is not None:
            self._access.check(command, user, auth_revision)
            if last is not None and last.met_at == mvcc.revision and last.name == name:
                condition = last
        if condition is None:
            condition = Condition(command, name)
            if mvcc is not None:
                self._load_records(mvcc, condition)
            if mvcc is not None and condition.is_satisfied:
                condition.set_met(mvcc.revision)
                self._last_met = condition
            else:
                self._conditions[name] = condition
                for key in condition.records:
                    self._by_key.setdefault(key, {})[condition] = None
        if condition.met_at and self._may_answer(condition):
            answer(self._answer_of(condition))
            return None
        wait = Wait(condition, answer, (user, auth_revision))
        if condition.met_at:
            self._defer(wait)
        self.pending[wait] = condition.waits[wait] = None
        self.by_user.add(user, 1)
        self._added += 1
        heapq.heappush(self._deadlines, (deadline_ms, self._added, wait))
        return wait

    def remove(self, wait: Wait) -> None:
        """Remove a wait without answering it."""
        if wait not in self.pending:
            return
        del self.pending[wait]
        self.by_user.add(wait.user[0], -1)
        condition = wait.condition
        del condition.waits[wait]
        if not condition.waits and not condition.met_at:
            self._unlist(condition)
        if len(self._deadlines) > 2 * len(self.pending) + ENDED_KEPT_MAX:
            self._deadlines = [item for item in self._deadlines if item[2] in self.pending]
            heapq.heapify(self._deadlines)

    def _unlist(self, condition: Condition) -> None:
        del self._conditions[condition.name]
        for key in condition.records:
            waiting = self._by_key[key]
            del waiting[condition]
            if not waiting:
                del self._by_key[key]

    def feed(self, records: Sequence[bytes], *, more: bool = False) -> None:
        """Process the events of an entry, in order. Conditions are checked after each revision, not within one.

        `more`: the entry has further events.
        """
        self._step_bytes = 0
        touched, revision = self._touched, self._revision
        for record in records:
            key = key_of(record)
            waiting = self._by_key.get(key)
            if touched and revision_of(record) != revision:
                self._answer_satisfied(touched, revision)
                touched = {}
                waiting = self._by_key.get(key)
            revision = revision_of(record)
            if waiting:
                newest = None if record[POSITION_BYTES] == DELETE_EVENT else record
                for condition in waiting:
                    condition.update(key, newest)
                touched.update(waiting)
        if touched and not more:
            self._answer_satisfied(touched, revision)
            touched = {}
        self._forget_unneeded_answer()
        self._touched, self._revision = touched, revision

    def forget_answer(self) -> None:
        """Free the cached answer, which is shared by waits that start at the same revision with the same condition."""
        self._last_met = None
        self._forget_unneeded_answer()

    def expire(self, now_ms: Milliseconds) -> None:
        """Answer the waits whose deadline has passed with DeadlineExceeded."""
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            _, _, wait = heapq.heappop(self._deadlines)
            if wait in self.pending:
                self.remove(wait)
                wait.answer(
                    failure(
                        DeadlineExceeded(
                            "the condition did not hold before the deadline",
                            details={"cause": CONDITION_NOT_MET},
                            may_have_happened=False,
                        )
                    )
                )

    def fail_all(self, error: RaftKVError) -> None:
        """Answer all waits with this error."""
        for wait in list(self.pending):
            self.remove(wait)
            wait.answer(failure(error))

    def _load_records(self, mvcc: Mvcc, condition: Condition) -> None:
        for key in condition.records:
            condition.update(key, mvcc.get(key))
        self._step_bytes += condition.records_bytes()

    # Answering the waits whose condition has held.

    @property
    def is_step_over(self) -> bool:
        """Whether this step has read and answered enough."""
        return self._step_bytes >= STEP_BYTES

    @property
    def has_backlog(self) -> bool:
        """Whether `step` has something to do now."""
        return bool(self._small or (self._large and self.has_room()))

    def step(self) -> None:
        """Begin a new step, and answer deferred waits in it. No entry may be partly applied."""
        self._step_bytes = 0
        mvcc = self._mvcc
        if mvcc is None or not (self._small or self._large):
            return
        for queue in (self._small, self._large):
            while queue:
                wait = queue[0]
                if wait not in self.pending:
                    queue.popleft()
                elif not self._may_answer(wait.condition):
                    break
                elif wait.condition.met_at < mvcc.compact_revision:
                    self.remove(queue.popleft())
                    wait.answer(failure(Overloaded("the answer was compacted before it could be sent: wait again")))
                else:
                    self._answer(queue.popleft())
        self._forget_unneeded_answer()

    def _answer_satisfied(self, touched: dict[Condition, None], revision: Revision) -> None:
        for condition in touched:
            # The condition may have no waits left: they can be removed between two steps of applying a large entry.
            if not condition.is_satisfied or not condition.waits:
                continue
            self._unlist(condition)
            condition.set_met(revision)
            for wait in list(condition.waits):
                if self._may_answer(condition):
                    self._answer(wait)
                else:
                    self._defer(wait)

    def _may_answer(self, condition: Condition) -> bool:
        return not self.is_step_over and (condition.size_bytes <= LARGE_BYTES or self.has_room())

    def _defer(self, wait: Wait) -> None:
        (self._large if wait.condition.size_bytes > LARGE_BYTES else self._small).append(wait)

    def _answer(self, wait: Wait) -> None:
        self.remove(wait)
        try:
            self._access.check(wait.condition.command, *wait.user)
        except RaftKVError as error:  # the user may no longer read these keys
            wait.answer(failure(error))
        else:
            wait.answer(self._answer_of(wait.condition))

    def _answer_of(self, condition: Condition) -> Answer:
        assert self._mvcc is not None, "a store is attached"
        self._step_bytes += max(condition.size_bytes, _ANSWER_BYTES_MIN)
        if self._last_answer is None or self._last_answer[0] is not condition:
            self._last_answer = condition, condition.answer(self._mvcc)
        return self._last_answer[1]

    def _forget_unneeded_answer(self) -> None:
        if self._last_answer is not None and not self._last_answer[0].waits:
            self._last_answer = None
