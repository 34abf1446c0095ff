"""A member's in-process API, used by its protocols, the console and job maintenance. It depends on no protocol.

Admin requests, such as status and backups, are in admin.py. Waiting for changes of keys is in event_waiter.py.
"""

import asyncio
from typing import Any, Callable, Final, Sequence

from raftkv.common.limits import Limits
from raftkv.common.units import Milliseconds
from raftkv.errors import RaftKVError, ShuttingDown, TransferRefused
from raftkv.server.api import audit
from raftkv.server.api.status import MemberStatusView
from raftkv.server.api.usage import Usage
from raftkv.server.member.answer_waiter import AnswerWaiter
from raftkv.server.member.member import Member
from raftkv.server.replica.groups import GONE_MS, LEADER_ONLY, NEVER_MS, Group
from raftkv.server.replica.reconfiguration import read_request
from raftkv.server.replica.service import Service
from raftkv.wire.commands import READS, Answer, Command, command_bytes, failure
from raftkv.wire.identity import ANONYMOUS, Caller
from raftkv.wire.protocol import CHANGE_MEMBERS, KEEP_ALIVE, check_keep_alive
from raftkv.wire.validate import validate

CHANGE_TIMEOUT_MS: Final = 10_000  # The timeout of `change_members`.

# The leader executes these commands without appending the command itself to the log.
_NO_ENTRY: Final = LEADER_ONLY | {CHANGE_MEMBERS}


class LocalApi:
    """The interface through which code in the server process uses the member. It runs in the event loop's thread."""

    def __init__(self, member: Member, view: MemberStatusView, usage: Usage, request_timeout_ms: Milliseconds) -> None:
        """`request_timeout_ms` limits how long `execute` waits for an answer. A client may set a shorter timeout."""
        self._member = member
        self.cluster_name = member.cluster_name
        self.service = member.service
        self.authenticator = member.authenticator
        self.backups = member.backups
        self.defragmentation = member.defragmentation
        self.view = view
        self.usage = usage
        self.request_timeout_ms = request_timeout_ms
        self.is_stopping = False
        # Each call that waits for an event registers a function here. `end_waits` calls it to abort the wait.
        self.on_stop: set[Callable[[RaftKVError], None]] = set()
        self.service.move_leader = self.move_leader

    @property
    def limits(self) -> Limits:
        """The current limits. If a limit differs between the client protocols, this has its most permissive value.

        A protocol with a stricter limit checks that limit itself.
        """
        return self.service.limits_in_force.any_protocol

    async def execute(self, command: Command, caller: Caller = ANONYMOUS, timeout_ms: Milliseconds = 0) -> Answer:
        """Carry out one command; a follower forwards it to the leader. Raises RaftKVError.

        The timeout limits the wait for the leader. A confirmed read runs until it finishes or this call is cancelled.
        """
        try:
            check_command(command, self.limits)
        except RaftKVError as error:
            audit.refused(command, caller, error)
            raise
        on_answer = audit.begin(self.service, command, caller)
        waiter = _PatientWaiter(self.service, on_answer)
        deadline_ms = self.service.deadline(self.timeout_ms(timeout_ms))
        size_bytes = 0 if command[0] in READS or command[0] in _NO_ENTRY else command_bytes(command)
        group = Group(waiter, [0], [command], size_bytes=size_bytes, deadline_ms=deadline_ms, caller=caller)
        group.caller_deadline_ms = lambda _: GONE_MS if waiter.is_done else NEVER_MS
        self.service.submit(group)
        try:
            return await waiter.answer()
        except asyncio.CancelledError:
            if size_bytes and on_answer is None:  # The audit log still waits for the outcome of an audited write.
                group.abandon(self.service.now_ms)
            raise

    async def change_members(self, wanted: Any, caller: Caller) -> Answer:
        """Apply the membership change `wanted` (the argument of CHANGE_MEMBERS). A follower does not forward it.

        This method does not check permissions. If the change is refused, it returns a failure answer. Raises
        InvalidRequest if `wanted` is malformed.
        """
        waiter = AnswerWaiter()

        def done(answer: Answer) -> None:
            audit.record([CHANGE_MEMBERS, wanted], caller, answer)
            waiter.set_answer(answer)

        try:
            change = read_request(wanted)
        except RaftKVError as error:
            audit.refused([CHANGE_MEMBERS], caller, error)
            raise
        self.service.change_members(change, done, CHANGE_TIMEOUT_MS)
        return await waiter.answer_or_failure()

    def move_leader(self, target: str, done: Callable[[Answer], None]) -> None:
        """Transfer leadership to a member, given by name or id. An empty `target` lets Raft choose."""
        leadership = self._member.replica_loop.leadership
        if not target:
            leadership.transfer(None, done)
            return
        for record in self._member.storage.store.members():
            if target in (record["name"], str(record["id"])):
                leadership.transfer(record["id"], done)
                return
        done(failure(TransferRefused(f"there is no member {target!r}")))

    def timeout_ms(self, client_timeout_ms: Milliseconds) -> Milliseconds:
        """A request's timeout: the smaller of this member's and the client's. The client's is 0 if it has set none."""
        return min(client_timeout_ms or self.request_timeout_ms, self.request_timeout_ms)

    def end_waits(self) -> None:
        """Fail all calls that wait for a watch event, with the error ShuttingDown.

        Call it early in a shutdown, while the clean-up writes of those calls can still reach the leader.
        """
        self.is_stopping = True
        for end in tuple(self.on_stop):
            end(ShuttingDown())


def check_command(command: Command, limits: Limits) -> None:
    """Raises RaftKVError for an invalid command, by the same rules as the native protocol."""
    if command[0] == KEEP_ALIVE:
        check_keep_alive(command, limits.keep_alive_leases_max)
    elif command[0] == CHANGE_MEMBERS:
        read_request(command[1])
    else:
        validate(command, limits)


class _PatientWaiter(AnswerWaiter):
    """An AnswerWaiter for which "no leader" is not final: it resubmits the command once a leader is known.

    `on_answer` is called even if the client has gone.
    """

    def __init__(self, service: Service, on_answer: audit.OnAnswer | None) -> None:
        super().__init__()
        self._service = service
        self._on_answer = on_answer

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        if self.is_done or not self._service.leader_wait.keeps(group, answers[0], self._unless_cancelled):
            if self._on_answer is not None:
                self._on_answer(answers[0])
            self.set_answer(answers[0])

    def _unless_cancelled(self, group: Group) -> Group | None:
        return None if self.is_done else group
