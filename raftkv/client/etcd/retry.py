"""The retry logic of a call on etcd, without I/O: the next attempt, its endpoint and timeout, and what a failure means.

EtcdRetry runs a program (rpcs.py). `start`, `on_response`, `on_failure` and `on_pause_over` each return the next step
for the dispatcher, until the step is Done. Errors are raised, and their `may_have_happened` covers the whole call.

`classify` turns etcd's status into an error and an Outcome. As in etcd, `Unavailable` means that another attempt may
succeed, and the text tells whether this attempt was proposed to the log. In doubt, the write counts as possibly
applied.
"""

from enum import Enum
from typing import Any, Callable, Final, NamedTuple, TypeAlias

from raftkv.client.etcd.endpoints import NO_LOGIN, EndpointRotation
from raftkv.client.etcd.rpcs import AUTHENTICATE, LOG_IN, Pause, Program, Rpc
from raftkv.client.sansio.call_errors import timeout_error
from raftkv.client.sansio.debug_log import debug
from raftkv.client.sansio.requests import draw
from raftkv.client.sansio.retry import is_cut_short
from raftkv.client.sansio.watch_state import is_transient
from raftkv.errors import OutcomeUnknown, RaftKVError, Unreachable, from_code
from raftkv.wire.commands import Answer
from raftkv.wire.etcd import rpc_pb2

CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE = 1, 2, 4, 13, 14
UNIMPLEMENTED: Final = 12
RESOURCE_EXHAUSTED: Final = 8


class Outcome(Enum):
    """What a failure means for the call."""

    FINAL = "it was refused, and would be refused again"
    TRANSIENT = "it was not done; another member or a later attempt may succeed"
    UNCERTAIN = "it may have been done"
    LOGIN = "it was not done, because the login is no longer valid"


class Failure(NamedTuple):
    """The error of a failed RPC, and what it means for the call."""

    error: RaftKVError
    outcome: Outcome


_TEXTS: Final = {
    "key is not provided": "key_empty",
    "key not found": "key_not_found",
    "value is provided": "value_provided",
    "lease is provided": "lease_provided",
    "too many operations in txn request": "too_many_operations",
    "duplicate key given in txn request": "duplicate_key",
    "request is too large": "request_too_large",
    "requested lease not found": "lease_not_found",
    "lease already exists": "lease_exists",
    "too large lease TTL": "lease_ttl_too_large",
    "mvcc: required revision has been compacted": "compacted",
    "mvcc: required revision is a future revision": "future_revision",
    "mvcc: database space exceeded": "no_space",
    "permission denied": "permission_denied",
    "user name is empty": "user_empty",
    "role name is empty": "role_empty",
    "authentication failed, invalid user ID or password": "auth_failed",
    "authentication failed, password was given for no password user": "no_password_user",
    "authentication is not enabled": "auth_not_enabled",
    "permission not given": "permission_not_given",
    "invalid auth management": "invalid_auth_management",
    "root user does not exist": "root_user_missing",
    "root user does not have root role": "root_role_missing",
    "user name already exists": "user_exists",
    "user name not found": "user_not_found",
    "role name already exists": "role_exists",
    "role name not found": "role_not_found",
    "role is not granted to the user": "role_not_granted",
    "permission is not granted to the role": "permission_not_granted",
    "member not found": "member_not_found",
    "Peer URLs already exists": "peer_address_taken",
    "can only promote a learner member": "not_a_learner",
    "can only promote a learner member which is in sync with leader": "learner_not_ready",
    "too many learner members in cluster": "membership_refused",
    "re-configuration failed due to not enough started members": "quorum_would_be_lost",
    "bad leader transferee": "transfer_refused",
    "cluster ID mismatch": "cluster_mismatch",
    "corrupt cluster": "corrupt_alarm",
    "not capable": "unsupported",
}
_LOGIN: Final = {"invalid auth token": "invalid_auth_token", "revision of auth store is old": "auth_old_revision"}
_MAYBE_LOGIN: Final = frozenset({"permission_denied", "user_empty"})
_NOT_DONE: Final = {
    "no leader": "no_quorum",
    "not leader": "not_leader",
    "too many requests": "overloaded",
    "unhealthy cluster": "membership_busy",
    "rpc not supported for learner": "not_leader",
    "rpc not supported for non-voter": "not_leader",
}
_MAYBE_PROPOSED: Final = {"server stopped": "shutting_down"}  # etcd also answers so to writes that it has proposed
_NOT_SENT: Final = ("failed to connect", "dns resolution failed", "connection refused", "name resolution")


def status_of(error: Any) -> tuple[int, str]:
    """The status number and text of a grpc.RpcError."""
    return int(error.code().value[0]), str(error.details() or "")


def classify(number: int, text: str) -> Failure:
    """The error and the outcome for a gRPC status."""
    words = text.removeprefix("etcdserver: ").removeprefix("auth: ")
    if words in _TEXTS:
        return Failure(_error(_TEXTS[words], words), Outcome.FINAL)
    if words in _LOGIN:
        return Failure(_error(_LOGIN[words], words), Outcome.LOGIN)
    if words in _NOT_DONE:
        return Failure(_error(_NOT_DONE[words], words), Outcome.TRANSIENT)
    if words in _MAYBE_PROPOSED:
        return Failure(_error(_MAYBE_PROPOSED[words], words), Outcome.UNCERTAIN)
    if number == UNAVAILABLE and any(sign in text.lower() for sign in _NOT_SENT):
        return Failure(_error("unreachable", _reason(text)), Outcome.TRANSIENT)
    if number == RESOURCE_EXHAUSTED and "larger than max" in words:
        return Failure(_error("request_too_large", words), Outcome.FINAL)
    if number == DEADLINE_EXCEEDED:
        return Failure(_error("unreachable", "no answer in time"), Outcome.UNCERTAIN)
    if number == UNAVAILABLE:
        hint = " (does it want TLS, etcds://?)" if words == "Socket closed" else ""
        return Failure(_error("unreachable", words + hint), Outcome.UNCERTAIN)
    # A member of raftkv sends this text if it has dropped the answer.
    if number in (CANCELLED, UNKNOWN, INTERNAL) or words.startswith("the write was applied"):
        return Failure(_error("unreachable", words or f"gRPC status {number}"), Outcome.UNCERTAIN)
    if number == UNIMPLEMENTED:
        return Failure(_error("unsupported", f"this version of etcd does not support it: {words}"), Outcome.FINAL)
    return Failure(_error("invalid_request", words or f"gRPC status {number}"), Outcome.FINAL)


class WatchRetry:
    """Decides whether and when a watch continues after its stream was closed."""

    def __init__(self, rotation: EndpointRotation) -> None:
        self._rotation = rotation
        self.on_served()

    def on_served(self) -> None:
        self._failures = 0
        self._has_new_login = False

    def on_failed(self, address: str, cause: Exception) -> tuple[RaftKVError, float | None]:
        """Return the error for a grpc.RpcError or a refusal, and the pause before the next stream.

        The pause is None if the watch has to fail.
        """
        if isinstance(cause, RaftKVError):
            error, is_final = cause, not is_transient(cause, None)
        else:
            error, outcome = classify(*status_of(cause))
            is_final = outcome is Outcome.FINAL
        # etcd 3.5.0 to 3.5.5 answer a watch with `permission denied` if the token is unknown, as after a restart of the
        # member. So the client logs in again once before it treats that error as final.
        is_stale = error.code in _LOGIN.values() or (error.code in _MAYBE_LOGIN and not self._has_new_login)
        if is_stale and self._rotation.login is not None:
            self._rotation.token, self._has_new_login = "", True
        elif is_final:
            return error, None
        self._rotation.on_failed(address)
        self._failures += 1
        return error, self._rotation.pause_s(self._failures, draw())


def _error(code: str, message: str) -> RaftKVError:
    return from_code(code, message, may_have_happened=False)


def _reason(text: str) -> str:
    """Return the last part of gRPC's long text about a connection, such as "Connection refused (111)"."""
    return text.rpartition(": ")[2] or text


LOGIN_TIMEOUT_S = 10.0
LOGINS_MAX = 3
# Limits the attempts of a call to one unreachable member, because the timeout of such a call may be an hour.
AT_ATTEMPTS_MAX = 3


class Uncertain(Exception):
    """Thrown into a program whose RPC may or may not have been applied. `error` is the failure of that RPC."""

    def __init__(self, error: RaftKVError) -> None:
        super().__init__(error.message)
        self.error = error


class Send(NamedTuple):
    """Make this call, then call `on_response` or `on_failure`."""

    address: str
    rpc: Rpc
    timeout_s: float
    token: str


class Sleep(NamedTuple):
    """Wait, then call `on_pause_over`."""

    seconds: float


class Done(NamedTuple):
    """The call has finished with this answer."""

    answer: Answer


Step: TypeAlias = Send | Sleep | Done


class EtcdRetry:
    """Runs the program of one call, with its retries and logins."""

    __slots__ = (
        "_attempt_s",
        "_deadline",
        "_draw",
        "_failures",
        "_last",
        "_logging_in",
        "_logins",
        "_program",
        "_reached",
        "_rotation",
        "_rpc",
        "_sent_to",
        "_sent_token",
        "_timeout_s",
        "uncertain",
    )

    def __init__(
        self,
        program: Program,
        rotation: EndpointRotation,
        now: float,
        timeout_s: float,
        attempt_s: float,
        draw: Callable[[], float],
    ) -> None:
        self._program = program
        self._rotation = rotation
        self._deadline = now + timeout_s
        self._timeout_s = timeout_s
        self._attempt_s = attempt_s
        self._draw = draw
        self._rpc: Rpc | None = None
        self._sent_to = ""
        self._sent_token = ""
        self._failures = 0
        self._logins = 0
        self._logging_in = False
        self._reached = False
        self._last: dict[str, RaftKVError] = {}
        self.uncertain = False
        """Whether an RPC that is not safe to repeat has gone unanswered."""

    def start(self, now: float) -> Step:
        return self._resume(now, None, None)

    def on_response(self, now: float, response: Any) -> Step:
        """Return the next step after etcd has answered."""
        self._failures = 0
        self._reached = True
        if self._logging_in:
            self._logging_in = False
            self._rotation.token = response.token
            return self._send(now)
        return self._resume(now, response, None)

    def on_failure(self, now: float, number: int, text: str) -> Step:
        """Return the next step after the RPC has failed, in etcd or in gRPC."""
        assert self._rpc is not None, "something was sent"
        failure = classify(number, text)
        error = failure.error
        if self._logging_in:
            self._logging_in = False
            if error.code == "auth_not_enabled":
                self._rotation.token = NO_LOGIN
                return self._send(now)
            if failure.outcome is Outcome.FINAL:
                raise error
            return self._again(now, error)
        if error.code == "user_empty" and self._sent_token == NO_LOGIN:
            failure = Failure(error, Outcome.LOGIN)  # authentication was enabled after this client had connected
        if failure.outcome is Outcome.FINAL:
            self._failures = 0
            return self._resume(now, None, error)
        if failure.outcome is Outcome.LOGIN:
            self._logins += 1
            if self._rotation.login is None or self._logins > LOGINS_MAX:
                return self._resume(now, None, error)
            if self._rotation.token == self._sent_token:  # otherwise another call has logged in again
                self._rotation.token = ""
            return self._send(now)
        if failure.outcome is Outcome.UNCERTAIN and not self._rpc.safe:
            self.uncertain = True
            self._record_error(now, error)
            return self._resume(now, None, Uncertain(error))
        return self._again(now, error)

    def on_pause_over(self, now: float) -> Step:
        return self._send(now) if self._rpc is not None else self._resume(now, None, None)

    def abandon(self) -> None:
        """Close the program, because the call has finished."""
        self._program.close()

    def _resume(self, now: float, response: Any, error: BaseException | None) -> Step:
        """Send the response or throw the error into the program, and return the step for what it yields next."""
        self._rpc = None
        try:
            step = self._program.send(response) if error is None else self._program.throw(error)
        except StopIteration as ended:
            return Done(ended.value)
        except Uncertain as unknown:
            raise OutcomeUnknown(
                f"the write may have happened: {self._sent_to}: {unknown.error.message} (it cannot be repeated safely)",
                details={"endpoint": self._sent_to},
            ) from None
        if isinstance(step, Pause):
            return self._sleep(now, step.seconds)
        self._rpc = step
        return self._send_soon(now)

    def _again(self, now: float, error: RaftKVError) -> Step:
        self._record_error(now, error)
        assert self._rpc is not None, "a failed call was sent"
        if self._rpc.at and error.code == "unreachable" and self._failures >= AT_ATTEMPTS_MAX:
            self._program.close()
            raise Unreachable(f"{self._rpc.at}: {error.message}")
        return self._send_soon(now)

    def _record_error(self, now: float, error: RaftKVError) -> None:
        self._failures += 1
        if self._sent_to not in self._last or not is_cut_short(error, now, self._deadline):
            self._last[self._sent_to] = error
        self._reached = self._reached or error.code != "unreachable"
        self._rotation.on_failed(self._sent_to)
        debug("%s: %s; attempt %d of this request failed", self._sent_to, error, self._failures)

    def _send_soon(self, now: float) -> Step:
        pause_s = self._rotation.pause_s(self._failures, self._draw())
        return self._sleep(now, pause_s) if pause_s else self._send(now)

    def _sleep(self, now: float, seconds: float) -> Step:
        if now + seconds >= self._deadline:
            raise self._expired()
        return Sleep(seconds)

    def _send(self, now: float) -> Step:
        remaining_s = self._deadline - now
        if remaining_s <= 0:
            raise self._expired()
        assert self._rpc is not None, "there is something to send"
        rotation = self._rotation
        self._sent_to = self._rpc.at or rotation.current
        timeout_s = min(self._attempt_s, remaining_s)
        if rotation.needs_login:
            assert rotation.login is not None, "it is needed"
            self._logging_in = True
            name, password = rotation.login
            request = rpc_pb2.AuthenticateRequest(name=name, password=password)
            return Send(self._sent_to, Rpc(AUTHENTICATE, request, True), min(LOGIN_TIMEOUT_S, remaining_s), "")
        if self._rpc is LOG_IN:
            return self._resume(now, None, None)
        self._sent_token = rotation.token
        return Send(self._sent_to, self._rpc, timeout_s, rotation.bearer)

    def _expired(self) -> RaftKVError:
        self._program.close()
        return timeout_error(
            self._last,
            timeout_s=self._timeout_s,
            is_write=False,  # a program may have made other changes than the one that was asked for
            uncertain=self.uncertain,
            reached=self._reached or not self._last,
            mismatches={},
        )
