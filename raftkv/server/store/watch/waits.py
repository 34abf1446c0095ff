"""Server-side waits: a WAIT request is answered once its condition holds, so clients need not poll.

Requests with the same condition share one Condition object. There can be many: in a large distributed job, every
process waits for the same address keys. The object keeps the newest record of each of its keys. If the condition holds
at some revision, the requests get the records of that revision, even if the next one changes them again.
"""

import heapq
from functools import cached_property
from typing import Any, Callable, Final, Sequence

from raftkv.common.units import Milliseconds, Revision
from raftkv.errors import DeadlineExceeded, RaftKVError
from raftkv.server.store.auth.access import Access
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.records import DELETE_EVENT, POSITION_BYTES, key_of, key_value, revision_of
from raftkv.server.store.tally import Tally
from raftkv.wire.commands import OK, Answer, failure
from raftkv.wire.watching import UNTIL_CHANGED, UNTIL_DIFFERS, UNTIL_EXISTS

ENDED_KEPT_MAX: Final = 1_024


class WaitAnswer(list[Any]):
    """The answer shared by all WAIT requests with the same condition. `encoded` caches its wire encoding."""

    encoded = b""

    @cached_property
    def values(self) -> "WaitAnswer":
        """The answer to WAIT_VALUES, which has only the values. All keys must exist."""
        return WaitAnswer((OK, self[1], [kv[-1] for kv in self[2]]))


class Condition:
    """The condition on a set of keys that a WAIT request waits for. Equal requests share one object."""

    __slots__ = ("_all", "_keys", "_revision", "_until", "command", "name", "records", "unmet", "waits")

    def __init__(self, command: Sequence[Any], name: tuple[Any, ...]) -> None:
        self.command = command
        self.name = name  # The name is a tuple of the command's arguments, so equal conditions have equal names.
        _, self._until, self._all, self._keys, self._revision = command
        self.records: dict[bytes, bytes | None] = dict.fromkeys(self._keys)
        self.unmet: set[bytes] = set(self._keys)
        self.waits: dict[Wait, None] = {}

    def update(self, key: bytes, record: bytes | None) -> None:
        """Store the newest record of one of the condition's keys. `record` is None if the key does not exist."""
        self.records[key] = record
        if self._is_met(record):
            self.unmet.discard(key)
        else:
            self.unmet.add(key)

    def _is_met(self, record: bytes | None) -> bool:
        if self._until == UNTIL_EXISTS:
            return record is not None
        if self._until == UNTIL_CHANGED:
            return record is not None and revision_of(record) > self._revision
        if self._until == UNTIL_DIFFERS:
            return record is None or revision_of(record) > self._revision
        return record is None

    @property
    def is_satisfied(self) -> bool:
        return not self.unmet if self._all else len(self.unmet) < len(self.records)

    def answer(self, revision: Revision) -> Answer:
        """The answer to this condition's waits: the key-value of each of its keys, or None for a missing key."""
        kvs = [None if record is None else key_value(record) for record in map(self.records.__getitem__, self._keys)]
        return WaitAnswer((OK, revision, kvs))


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
        self._conditions: dict[tuple[Any, ...], Condition] = {}  # The conditions that have at least one wait, by name.
        # The last WAIT that was answered at once, as (revision, name of the condition, answer). An equal WAIT at the
        # same revision reuses the answer.
        self._last_met: tuple[Revision, tuple[Any, ...], Answer] | None = None
        self.pending: dict[Wait, None] = {}
        self.by_user = Tally()
        # A heap of deadlines. The counter breaks ties, so that waits are never compared. Ended waits are removed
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
        self._touched = {}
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
        """Answer a WAIT at once and return None, or return a wait that `feed`, `expire` or `fail_all` will answer.

        Raises the errors of Access.check if the user may not read these keys.
        """
        name = (*command[1:3], *command[3], command[4])
        condition = self._conditions.get(name)
        if self._mvcc is not None:
            self._access.check(command, user, auth_revision)
            if self._last_met is not None and self._last_met[:2] == (self._mvcc.revision, name):
                answer(self._last_met[2])
                return None
        if condition is None:
            condition = Condition(command, name)
            if self._mvcc is not None:
                self._load_records(self._mvcc, condition)
                if condition.is_satisfied:
                    self._last_met = self._mvcc.revision, name, condition.answer(self._mvcc.revision)
                    answer(self._last_met[2])
                    return None
            self._conditions[name] = condition
            for key in condition.records:
                self._by_key.setdefault(key, {})[condition] = None
        wait = Wait(condition, answer, (user, auth_revision))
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
        if not condition.waits:
            del self._conditions[condition.name]
            for key in condition.records:
                waiting = self._by_key[key]
                del waiting[condition]
                if not waiting:
                    del self._by_key[key]
        if len(self._deadlines) > 2 * len(self.pending) + ENDED_KEPT_MAX:
            self._deadlines = [item for item in self._deadlines if item[2] in self.pending]
            heapq.heapify(self._deadlines)

    def feed(self, records: Sequence[bytes], *, more: bool = False) -> None:
        """Process the events of an entry, in order. Conditions are checked after each revision, not within one.

        `more`: the entry has further events.
        """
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
        self._touched, self._revision = touched, revision

    def forget_answer(self) -> None:
        """Free the cached answer, which is shared by waits that start at the same revision with the same condition."""
        self._last_met = None

    def expire(self, now_ms: Milliseconds) -> None:
        """Answer the waits whose deadline has passed with DeadlineExceeded."""
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            _, _, wait = heapq.heappop(self._deadlines)
            if wait in self.pending:
                self.remove(wait)
                wait.answer(
                    failure(DeadlineExceeded("the condition did not hold before the deadline", may_have_happened=False))
                )

    def fail_all(self, error: RaftKVError) -> None:
        """Answer all waits with this error."""
        for wait in list(self.pending):
            self.remove(wait)
            wait.answer(failure(error))

    def _load_records(self, mvcc: Mvcc, condition: Condition) -> None:
        for key in condition.records:
            condition.update(key, mvcc.get(key))

    def _answer_satisfied(self, touched: dict[Condition, None], revision: Revision) -> None:
        for condition in touched:
            # The condition may have no waits left: they can end between two steps of applying a large entry.
            if not condition.is_satisfied or not condition.waits:
                continue
            answer = condition.answer(revision)
            for wait in list(condition.waits):
                self.remove(wait)
                try:
                    self._access.check(condition.command, *wait.user)
                except RaftKVError as error:  # the user may no longer read these keys
                    wait.answer(failure(error))
                else:
                    wait.answer(answer)
