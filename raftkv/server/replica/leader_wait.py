"""Groups (batches of client requests) that wait until a leader is known.

Clients of etcd expect a member to wait; raftkv's own clients try another member at once.

A group is submitted again only if it surely had no effect, or if a second execution does no harm.
"""

from collections import deque
from typing import Callable, Final, TypeAlias

from raftkv.common.limits import Limits
from raftkv.common.units import Milliseconds
from raftkv.errors import DeadlineExceeded, RaftKVError
from raftkv.server.replica.groups import LEADER_ONLY, Group
from raftkv.wire.commands import FAILED, READS, Answer, error_of

GROUPS_PER_STEP: Final = 1_024
_NOT_DONE: Final = frozenset({"not_leader", "no_quorum", "unreachable", "shutting_down"})
"""The error codes that allow a retry if the request had no effect.

`shutting_down` is among them because the retry goes to the next leader.
"""
_MAYBE_DONE: Final = frozenset({"outcome_unknown", "leadership_lost", "no_quorum"})

Prepare: TypeAlias = Callable[[Group], Group | None]
"""Called before a group of requests is submitted again. Returns the requests that the client still wants, or None."""


def is_retriable(error: RaftKVError, *, is_idempotent: bool = False) -> bool:
    """Whether a request that failed with `error` may be submitted again. An idempotent one may safely run twice."""
    if error.may_have_happened:
        return is_idempotent and error.code in _MAYBE_DONE
    # The error detail `lacks: entries` means that this member cannot catch up, because its disk is full or stalled.
    # Waiting for a leader is then useless, and the client has to ask another member.
    return error.code in _NOT_DONE and error.details.get("lacks") != "entries"


class LeaderWait:
    """The groups of requests that wait for a leader on this member, oldest first."""

    __slots__ = ("_limits", "_submit", "_waiting", "is_closed", "size_bytes")

    def __init__(self, limits: Limits, submit: Callable[[Group], None]) -> None:
        self._limits = limits
        self._submit = submit
        self._waiting: deque[tuple[Group, Prepare]] = deque()
        self.size_bytes = 0
        self.is_closed = False  # True once this member is shutting down.

    def __len__(self) -> int:
        return len(self._waiting)

    def keeps(self, group: Group, answer: Answer, prepare: Prepare = lambda group: group) -> bool:
        """Let the requests wait for a leader if `answer` is a retriable error. The receiver of the answer calls this.

        Returns True if the group waits. It then gets another answer later.
        """
        if answer[0] != FAILED or self.is_closed:
            return False
        operation = group.commands[0][0]
        if not is_retriable(error_of(answer), is_idempotent=operation in READS or operation in LEADER_ONLY):
            return False
        limits, size_bytes = self._limits, self.size_bytes + group.size_bytes
        if len(self._waiting) >= limits.pending_writes_max or size_bytes > limits.pending_writes_bytes_max:
            return False
        self._waiting.append((group, prepare))
        self.size_bytes = size_bytes
        return True

    def submit_again(self, now_ms: Milliseconds) -> None:
        """Resubmit the waiting requests now that a leader is known.

        Requests that fail because there is no connection to the leader wait for the next call of this method.
        """
        self.expire(now_ms)
        for _ in range(min(len(self._waiting), GROUPS_PER_STEP)):
            group, prepare = self._waiting.popleft()
            self.size_bytes -= group.size_bytes
            wanted = prepare(group)
            if wanted is not None:
                self._submit(wanted)

    def expire(self, now_ms: Milliseconds) -> None:
        """Fail the waiting requests whose deadline has passed."""
        late = [group for group, _ in self._waiting if group.deadline_ms <= now_ms]
        if late:
            self._waiting = deque(pair for pair in self._waiting if pair[0].deadline_ms > now_ms)
            self._refuse(late, DeadlineExceeded("no leader was found in time", may_have_happened=False))

    def close(self, error: RaftKVError) -> None:
        """Refuse all waiting requests and accept no new ones, because this member is shutting down."""
        self.is_closed = True
        waiting, self._waiting = self._waiting, deque()
        self._refuse([group for group, _ in waiting], error)

    def _refuse(self, groups: list[Group], error: RaftKVError) -> None:
        for group in groups:
            self.size_bytes -= group.size_bytes
            group.refuse(error)
