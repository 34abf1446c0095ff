"""What the handlers of the etcd API call: one EtcdServer per member, made by daemon/client_port.py."""

import asyncio
import logging
from typing import Any, Callable, Final, Mapping, Sequence

from raftkv.daemon.answer_waiter import AnswerWaiter
from raftkv.daemon.api.admin import MemberAdmin
from raftkv.daemon.api.answer_budget import AnswerBudget
from raftkv.daemon.auth.authenticator import OnCaller
from raftkv.daemon.etcd.keepalive import KeepAliveBatcher
from raftkv.daemon.etcd.rpc_stats import CallCounts
from raftkv.daemon.observe.logs import LogLimiter
from raftkv.daemon.observe.member_status import MemberStatusView
from raftkv.errors import NotLeader, Overloaded, RaftKVError, ShuttingDown
from raftkv.etcd.responses import HeaderIds, header
from raftkv.etcd.statuses import Status, status_of
from raftkv.etcdpb.rpc_pb2 import ResponseHeader
from raftkv.limits import Limits
from raftkv.replica.groups import LEADER_ONLY, Group
from raftkv.replica.no_store import NoStore
from raftkv.replica.reconfiguration import read_request
from raftkv.replica.service import Service
from raftkv.units import Milliseconds, Revision
from raftkv.wire.commands import READS, Answer, Command, command_bytes
from raftkv.wire.identity import ANONYMOUS, Caller
from raftkv.wire.protocol import CHANGE_MEMBERS, KEEP_ALIVE, check_keep_alive
from raftkv.wire.validate import validate

log = logging.getLogger("raftkv.etcd")

TOKEN_NAMES: Final = ("token", "authorization")  # of gRPC clients, and of the JSON gateway
START_POLL_S: Final = 0.025
START_S_MAX: Final = 5.0

_NO_ENTRY: Final = LEADER_ONLY | {CHANGE_MEMBERS}  # the leader carries these out without a log entry for the command


class EtcdServer:
    """The member, for the handlers of the etcd API."""

    def __init__(
        self,
        service: Service,
        member: MemberAdmin,
        view: MemberStatusView,
        limits: Limits,
        request_timeout_ms: Milliseconds,
        calls: CallCounts | None = None,
        answer_budget: AnswerBudget | None = None,
    ) -> None:
        """`request_timeout_ms`: the longest time for a request; a client may set a shorter one."""
        self.answer_budget = answer_budget or AnswerBudget()
        self.service = service
        self.member = member
        self.view = view
        self.limits = limits
        self.request_timeout_ms = request_timeout_ms
        self.calls = calls or CallCounts({})  # the protocol handlers count here
        self.background_tasks: set[asyncio.Task[Any]] = set()  # tasks that no call waits for
        self._limiter = LogLimiter()
        self.is_stopping = False
        self.on_stop: set[Callable[[RaftKVError], None]] = set()  # of calls that wait for an event: they end
        self.keepalives = KeepAliveBatcher(self)

    def header_ids(self) -> HeaderIds:
        """The ids in the header of every response."""
        return HeaderIds(*self.view.header_ids)

    def header(self, revision: Revision | None = None) -> ResponseHeader:
        """The header of a response; without a revision, with the one that is applied here."""
        return header(self.header_ids(), self.view.revision if revision is None else revision)

    def timeout_ms(self, client_timeout_ms: Milliseconds) -> Milliseconds:
        """The timeout of a request, given the client's own (0: none)."""
        return min(client_timeout_ms or self.request_timeout_ms, self.request_timeout_ms)

    def end_waits(self) -> None:
        """This member stops soon: end the calls that wait for an event, while their clean-up still reaches the leader."""
        self.is_stopping = True
        for end in tuple(self.on_stop):
            end(ShuttingDown())

    @property
    def has_calls(self) -> bool:
        """Whether a call with one response is in progress, or the clean-up of one that was cancelled."""
        return self.calls.has_unary or bool(self.background_tasks)

    def status_of_refusal(self, error: RaftKVError) -> Status:
        """The status for an error. Clients of etcd compare the text of an overload, so only the log names the limit."""
        if isinstance(error, Overloaded) and self._limiter.log_once_per(10, error.message):
            log.warning("refused a request of etcd's API: %s", error.message)
        return status_of(error)

    def refusal(self, metadata: Mapping[str, str]) -> Status | None:
        """The error of a call that requires a leader (metadata `hasleader`) while this member knows none; otherwise None."""
        if requires_leader(metadata) and not self.view.knows_leader:
            return status_of(NotLeader())
        return None

    def authenticate(
        self, metadata: Mapping[str, str], certificate_name: str, found: OnCaller, deadline: float = 0.0
    ) -> None:
        """Find the user of a call, by its token or its certificate. `found` is called once, usually before this returns.

        Every call of gRPC and of the JSON gateway starts here, except gRPC's health checks. So this is where a member
        without a store refuses them (replica/no_store.py).
        """
        if (refusal := self.service.refusal_without_store()) is not None:
            # As in etcd, calls wait for a member that is just starting. A snapshot takes longer than they should wait.
            is_starting = self.service.no_store in (NoStore.FOUNDING, NoStore.REPLAYING)
            loop = asyncio.get_running_loop()
            deadline = deadline or loop.time() + START_S_MAX
            if is_starting and loop.time() < deadline:
                loop.call_later(START_POLL_S, self.authenticate, metadata, certificate_name, found, deadline)
            else:
                found(refusal)
        elif (token := token_of(metadata)) is None:
            found(self.member.authenticator.caller_of_certificate(certificate_name))
        else:
            self.member.authenticator.look_up(token, found)

    async def execute(self, command: Command, caller: Caller = ANONYMOUS, timeout_ms: Milliseconds = 0) -> Answer:
        """Carry out one command; a follower forwards it to the leader. Raises RaftKVError."""
        check(command, self.limits)
        waiter = _PatientWaiter(self.service)
        deadline_ms = self.service.deadline(self.timeout_ms(timeout_ms))
        size_bytes = 0 if command[0] in READS or command[0] in _NO_ENTRY else command_bytes(command)
        self.service.submit(
            Group(waiter, [0], [command], size_bytes=size_bytes, deadline_ms=deadline_ms, caller=caller)
        )
        return await waiter.answer()


def token_of(metadata: Mapping[str, str]) -> str | None:
    """The token of a call, with or without the prefix `Bearer`, which browsers need for WebSockets."""
    for name in TOKEN_NAMES:
        token = metadata.get(name)
        if token:
            return token.removeprefix("Bearer ").strip()
    return None


def requires_leader(metadata: Mapping[str, str]) -> bool:
    """Whether the client wants the call to end while the member has no leader (clientv3: `WithRequireLeader`)."""
    return metadata.get("hasleader") == "true"


def check(command: Command, limits: Limits) -> None:
    """Raises RaftKVError for an invalid command, by the same rules as the native protocol."""
    if command[0] == KEEP_ALIVE:
        check_keep_alive(command, limits.keep_alive_leases_max)
    elif command[0] == CHANGE_MEMBERS:
        read_request(command[1])
    else:
        validate(command, limits)


class _PatientWaiter(AnswerWaiter):
    """Waits for a leader if there is none."""

    def __init__(self, service: Service) -> None:
        super().__init__()
        self._service = service

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        if self.is_done or not self._service.leader_wait.keeps(group, answers[0], self._unless_cancelled):
            self.set_answer(answers[0])

    def _unless_cancelled(self, group: Group) -> Group | None:
        return None if self.is_done else group
