"""EtcdServer, which the handlers of the etcd API share. server/server.py makes one per member."""

import asyncio
import logging
from typing import Any, Callable, Final, Mapping, NamedTuple

from google.protobuf.message import Message

from raftkv.common.units import Revision
from raftkv.errors import DeadlineExceeded, NotLeader, Overloaded, RaftKVError
from raftkv.server.api.local import LocalApi
from raftkv.server.member.auth.authenticator import OnCaller
from raftkv.server.protocols.budgets.answers import AnswerBudget
from raftkv.server.protocols.etcd.handlers import RpcCall, RpcHandler
from raftkv.server.protocols.etcd.keepalive import KeepAliveBatcher
from raftkv.server.protocols.etcd.rpc_stats import CallCounts
from raftkv.server.protocols.etcd.translate.responses import HeaderIds, header
from raftkv.server.replica.leader_wait import is_retriable
from raftkv.server.replica.no_store import NoStore
from raftkv.server.support.logs import LogLimiter
from raftkv.wire.etcd.rpc_pb2 import ResponseHeader
from raftkv.wire.etcd.statuses import Status, status_of

log = logging.getLogger("raftkv.etcd")

TOKEN_NAMES: Final = ("token", "authorization")  # gRPC clients use the first name, and the JSON gateway the second.
START_POLL_S: Final = 0.025
START_S_MAX: Final = 5.0


class EtcdServer:
    """The state that all handlers of etcd's API share.

    It wraps the member's LocalApi, and adds response headers, gRPC statuses, token checks and call counters.
    """

    def __init__(
        self, api: LocalApi, calls: CallCounts | None = None, answer_budget: AnswerBudget | None = None
    ) -> None:
        self.api = api
        self.answer_budget = answer_budget or AnswerBudget()
        self.calls = calls or CallCounts({})  # gRPC and the JSON gateway count their calls in this object.
        self.background_tasks: set[asyncio.Task[Any]] = set()  # tasks that no call waits for
        self._limiter = LogLimiter()
        self.keepalives = KeepAliveBatcher(api)

    def header_ids(self) -> HeaderIds:
        """The cluster id, member id and Raft term for the header of every response."""
        return HeaderIds(*self.api.view.header_ids)

    def header(self, revision: Revision | None = None) -> ResponseHeader:
        """The header of a response. `revision` defaults to the revision that this member has applied."""
        return header(self.header_ids(), self.api.view.revision if revision is None else revision)

    @property
    def has_calls(self) -> bool:
        """Whether a unary call, or the clean-up after a cancelled one, is in progress."""
        return self.calls.has_unary or bool(self.background_tasks)

    def status_of_refusal(self, error: RaftKVError) -> Status:
        """The gRPC status for an error.

        Clients of etcd match on the text, so an overload gets etcd's fixed text. The exceeded limit is only logged.
        """
        if isinstance(error, Overloaded) and self._limiter.log_once_per(10, error.message):
            log.warning("refused a request of etcd's API: %s", error.message)
        return status_of(error)

    def refusal(self, metadata: Mapping[str, str]) -> Status | None:
        """The error of a call that requires a leader (metadata `hasleader`) while this member has none; otherwise None.

        Calls are not refused during the first election timeout without a leader. A crashed leader's clients reconnect
        during that time, and Go's client never reopens a watch that was refused with `no leader`. etcd accepts such
        calls too, because its members have not noticed the crash yet.
        """
        if requires_leader(metadata) and self.api.service.is_leaderless:
            return status_of(NotLeader())
        return None

    def authenticate(
        self, metadata: Mapping[str, str], certificate_name: str, found: OnCaller, deadline: float = 0.0
    ) -> None:
        """Find the user of a call, by its token or its certificate.

        `found` is called once, usually before this returns.

        Every call of gRPC and of the JSON gateway starts here, except gRPC's health checks. So calls are also refused
        here while this member's store does not hold the cluster's data yet, for example during startup
        (replica/no_store.py).
        """
        if (refusal := self.api.service.refusal_without_store()) is not None:
            # As in etcd, a call waits while this member is starting up. If the member needs a snapshot first, the call
            # is refused at once, because that wait would be too long.
            is_starting = self.api.service.no_store in (NoStore.FOUNDING, NoStore.REPLAYING)
            loop = asyncio.get_running_loop()
            deadline = deadline or loop.time() + START_S_MAX
            if is_starting and loop.time() < deadline:
                loop.call_later(START_POLL_S, self.authenticate, metadata, certificate_name, found, deadline)
            else:
                found(refusal)
        elif (token := token_of(metadata)) is None:
            found(self.api.authenticator.caller_of_certificate(certificate_name))
        else:
            self.api.authenticator.look_up(token, found)


class Procedure(NamedTuple):
    """An RPC that needs its own handler, because it does not translate to a single raftkv command.

    `gateway` lists its URL paths in the JSON gateway, without the prefix /v3.
    """

    path: str
    gateway: tuple[str, ...]
    request: type[Message]
    response_type: type[Message]
    open: Callable[[EtcdServer, RpcCall], RpcHandler]
    client_streaming: bool = False
    server_streaming: bool = False


def token_of(metadata: Mapping[str, str]) -> str | None:
    """The auth token of a call. It may have the prefix `Bearer`, which browsers need for WebSockets."""
    for name in TOKEN_NAMES:
        token = metadata.get(name)
        if token:
            return token.removeprefix("Bearer ").strip()
    return None


def requires_leader(metadata: Mapping[str, str]) -> bool:
    """Whether the client wants the call to fail while the member has no leader (clientv3: `WithRequireLeader`)."""
    return metadata.get("hasleader") == "true"


def stream_status(error: RaftKVError, metadata: Mapping[str, str]) -> Status:
    """The status with which an error closes or refuses a stream.

    Go's and Java's clients never reopen a watch that has failed with `no leader`. So that text is sent only if the
    client asked for it (`WithRequireLeader`) and the error is retriable. Otherwise it is replaced by a timeout status,
    after which these clients do reopen the watch.
    """
    status = status_of(error)
    if status == status_of(NotLeader()) and not (requires_leader(metadata) and is_retriable(error)):
        return status_of(DeadlineExceeded())
    return status
