"""Groups of client requests: what the protocol handlers pass to Service, and how they get the answers.

A group holds the writes, the reads or the lease requests of one connection that arrived together. The group, not the
request, is the unit at every step: one object, one callback, one write to the socket. Its commands are the decoded
lists that the client sent (wire/commands.py).
"""

from enum import Enum, auto
from typing import Callable, Final, Protocol, Sequence

from raftkv.common.units import Milliseconds
from raftkv.errors import RaftKVError
from raftkv.wire.commands import LEASE_TTL, Answer, Command, WriteGroupItems, command_bytes, failure
from raftkv.wire.identity import ANONYMOUS, Caller
from raftkv.wire.protocol import KEEP_ALIVE

# The most writes in one batch. A batch is applied without a break, and a full one blocks the event loop for about 10
# ms.
BATCH_COMMANDS_MAX: Final = 2048
LEADER_ONLY: Final = frozenset({KEEP_ALIVE, LEASE_TTL})  # The lease requests. They are not written to the log.
NEVER_MS: Final = 1 << 62  # The deadline of requests that never time out.
GONE_MS: Final = -NEVER_MS  # The deadline of a caller who has cancelled the request.
ABANDONED_WRITE_MS: Final = 1_000  # A write may stay queued this long after its caller has gone.
# The timeouts of writes with one deadline differ by at most the longest divided by this. That is less than the margins
# with which the leader sheds (common/shedding.py).
TIMEOUT_SPREAD_DIVISOR: Final = 16


class SinkState(Enum):
    """Whether answers can reach the client of a ResponseSink."""

    READY = auto()
    STALLED = auto()  # The client does not read its answers. Its reads wait, and so do its writes with large answers.
    DISCONNECTED = auto()  # The client's reads are not executed, but its writes are.


# Python reads a module's constant faster than a member of an Enum, and every group is checked.
SINK_READY: Final = SinkState.READY
SINK_STALLED: Final = SinkState.STALLED
SINK_DISCONNECTED: Final = SinkState.DISCONNECTED


class ResponseSink(Protocol):
    """Receives the answers to a group (a batch of requests from one connection).

    Every command is answered once; a failure is an answer, too (wire/commands.py).
    """

    @property
    def sink_state(self) -> SinkState: ...

    def on_answers(self, group: "Group", answers: Sequence[Answer]) -> None:
        """Receive one answer per command, in order.

        A batch may be answered in several calls. `group` then holds only the commands that this call answers.
        """
        ...


class _Nobody:
    """Drops the answers."""

    sink_state = SINK_READY

    def on_answers(self, group: object, answers: Sequence[Answer]) -> None:
        pass


NOBODY: Final = _Nobody()
"""A placeholder sink that drops answers, for a group of requests that has finished or is still being filled.

The usual sink is the connection. But the connection refers to the group, and that cycle would keep both in memory.
"""


class Group:
    """Requests of one connection that arrived together.

    `request_ids[i]` is the id by which the sink (the receiver of the answers) identifies `commands[i]`.
    """

    __slots__ = (
        "ack_below",
        "caller",
        "caller_deadline_ms",
        "commands",
        "deadline_ms",
        "register",
        "request_ids",
        "session",
        "shortest_timeout_ms",
        "since_ms",
        "sink",
        "size_bytes",
        "timeout_ms",
        "was_held_back",
    )

    def __init__(
        self,
        sink: ResponseSink = NOBODY,
        request_ids: list[int] | None = None,
        commands: list[Command] | None = None,
        *,
        deadline_ms: Milliseconds = 0,
        size_bytes: int = 0,
        caller: Caller = ANONYMOUS,
        session: bytes | None = None,
        register: bool = False,
        ack_below: int = 0,
    ) -> None:
        self.sink = sink
        self.request_ids: list[int] = [] if request_ids is None else request_ids
        self.commands: list[Command] = [] if commands is None else commands
        self.deadline_ms = deadline_ms
        # For reads: until when the caller of a request id waits, if that is not `deadline_ms`. The latter is shared by
        # the whole group, and may be the member's own limit on waiting for a leader.
        self.caller_deadline_ms: Callable[[int], Milliseconds | None] | None = None
        self.timeout_ms: Milliseconds = 0  # The longest timeout of the requests added by `add` or `add_all`.
        self.shortest_timeout_ms: Milliseconds = NEVER_MS  # Among the writes other than plain puts.
        self.size_bytes = size_bytes  # The size is tracked only for write requests.
        self.caller = caller
        self.session = session
        self.register = register
        self.ack_below = ack_below
        self.since_ms: Milliseconds = 0  # When these requests entered the leader's write queue.
        self.was_held_back = False  # Whether an entry has had no room for them.

    def can_share_deadline(self, timeout_ms: Milliseconds) -> bool:
        """Whether a write with this timeout may join the group.

        Its deadline is that of its longest timeout. A write with a much shorter one would still be queued when its
        caller gives up, and so have an unknown outcome.
        """
        longest_ms = max(timeout_ms, self.timeout_ms)
        return longest_ms - min(timeout_ms, self.shortest_timeout_ms) <= longest_ms // TIMEOUT_SPREAD_DIVISOR

    def add(self, request_id: int, command: Command, timeout_ms: Milliseconds) -> None:
        """Append a request."""
        self.request_ids.append(request_id)
        self.commands.append(command)
        if timeout_ms > self.timeout_ms:
            self.timeout_ms = timeout_ms

    def add_all(self, request_ids: Sequence[int], commands: Sequence[Command], timeout_ms: Milliseconds) -> None:
        """Append several requests."""
        self.request_ids += request_ids
        self.commands += commands
        if timeout_ms > self.timeout_ms:
            self.timeout_ms = timeout_ms

    def part(self, start: int, end: int | None) -> "Group":
        """A new batch with only the requests at positions `start` up to `end` (exclusive)."""
        part = Group(
            self.sink,
            self.request_ids[start:end],
            self.commands[start:end],
            deadline_ms=self.deadline_ms,
            size_bytes=self._bytes_before(end) - self._bytes_before(start),
            caller=self.caller,
            session=self.session,
            register=self.register,
            ack_below=self.ack_below,
        )
        part.since_ms = self.since_ms
        part.was_held_back = self.was_held_back
        part.caller_deadline_ms = self.caller_deadline_ms
        return part

    def abandon(self, now_ms: Milliseconds) -> None:
        """The callers of these writes have gone. They are still carried out, unless they have to wait in a queue."""
        self.deadline_ms = min(self.deadline_ms, now_ms + ABANDONED_WRITE_MS)

    def _bytes_before(self, end: int | None) -> int:
        # The sizes of the parts must add up to `size_bytes`, even if a member of another version has computed that.
        if not self.size_bytes or end is None or end >= len(self.commands):
            return self.size_bytes
        return min(self.size_bytes, sum(map(command_bytes, self.commands[:end])))

    def refuse(self, error: RaftKVError) -> None:
        """Answer every command with `error`. Its `may_have_happened` says whether writes may have been executed."""
        self.sink.on_answers(self, [failure(error)] * len(self.commands))

    def items(self) -> WriteGroupItems:
        """These requests as the list that is encoded into a log entry or forwarded to the leader."""
        user, auth_revision = self.caller
        return [self.session, self.register, self.ack_below, user, auth_revision, self.commands]
