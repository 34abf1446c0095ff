"""Builds the errors with which an attempt or a whole call fails. No I/O.

The connections turn a failure of the socket or of TLS into an `Unreachable` with a short text and a cause
(wire/causes.py). retry.py decides when a call fails, and takes its error from here: the error names each member that
was asked, and says whether a write may have happened.
"""

import errno
import os
from typing import Final, Mapping

from raftkv.client.sansio.outcome import mark_uncertain
from raftkv.common.shedding import ADVICE
from raftkv.errors import (
    ClusterMismatch,
    Compacted,
    DeadlineExceeded,
    FutureRevision,
    InvalidRequest,
    KeyNotFound,
    LeaseNotFound,
    MembershipBusy,
    NoQuorum,
    NotANumber,
    OutcomeUnknown,
    RaftKVError,
    Unreachable,
)
from raftkv.wire import causes

# These refusals prove that no attempt of a write was applied. They follow from the request itself or from applying it,
# and a retried write gets the same answer as its first attempt.
_CERTAIN: Final = (InvalidRequest, KeyNotFound, LeaseNotFound, NotANumber, Compacted, FutureRevision)


def connection_lost_error(reason: BaseException | str | None) -> RaftKVError:
    """A connection broke while a request was in flight."""
    if not reason:
        return Unreachable("connection closed by the member")
    text, cause = _describe(reason)
    return _unreachable(f"connection lost: {text}", causes.NO_ANSWER if cause == causes.TIMED_OUT else cause)


def no_handshake_error(reason: BaseException | None, is_encrypted: bool, has_greeted: bool = False) -> RaftKVError:
    """The error for a connection that broke before the member answered the handshake.

    That is how a port behaves that requires TLS or a client certificate, so the message suggests these causes. TLS is
    not suggested if `has_greeted` says that a handshake with this endpoint has succeeded before.
    """
    if reason is not None and not (is_encrypted and isinstance(reason, ConnectionError)):
        return connection_lost_error(reason)  # with TLS, writing to the closed connection can fail first
    text = "connection closed by the member before its greeting"
    if is_encrypted:
        return _unreachable(f"{text} (does it require a client certificate?)", causes.MAY_NEED_CLIENT_CERTIFICATE)
    if has_greeted:
        return _unreachable(text, causes.CLOSED_BEFORE_GREETING)
    hint = "then use https://, and name a private CA with --cacert or RAFTKV_CACERT"
    return _unreachable(f"{text} (does it require TLS? {hint})", causes.MAY_NEED_TLS)


def connect_error(reason: BaseException | str) -> RaftKVError:
    """A connection could not be opened."""
    return _unreachable(*_describe(reason))


def no_answer_error(is_alive: bool) -> RaftKVError:
    """The error for an attempt that timed out. `is_alive` says whether the member has sent anything else meanwhile."""
    return _unreachable("connected, but no answer in time" if is_alive else "no answer in time", causes.NO_ANSWER)


def unfinished_transfer_error() -> RaftKVError:
    """The error for an attempt that was still sending or receiving data when its call ran out of time."""
    return _unreachable("data was still being transferred: use a longer timeout", causes.NO_ANSWER)


def mismatch_error(address: str, error: ClusterMismatch) -> ClusterMismatch:
    """The same error with the address in its message, which names both clusters."""
    has_address = causes.cause_of(error) == causes.OTHER_CLUSTER
    text = error.message if has_address else f"{address}: {error.message}"
    return ClusterMismatch(text, details=error.details)


def outcome_unknown_error(address: str, error: RaftKVError) -> OutcomeUnknown:
    """The error of a write without a session that was sent and not answered."""
    return OutcomeUnknown(
        f"the write may have happened: {address}: {error.message} (without a session it cannot be repeated safely)",
        details={**error.details, "endpoint": address},
    )


def window_full_error(timeout_s: float, window: int) -> DeadlineExceeded:
    """A write was never sent, because the client's window had no room for it in time."""
    return DeadlineExceeded(
        f"not sent within {timeout_s:.3g} s, or too late for an answer: "
        f"{window} earlier writes of this client are outstanding; {ADVICE}",
        details={"cause": causes.SHED},
        may_have_happened=False,
    )


def with_outcome(error: RaftKVError, *, is_write: bool, uncertain: bool) -> RaftKVError:
    """A member's refusal, with `may_have_happened` set for the whole call instead of for its last attempt."""
    if not is_write:
        error.may_have_happened = False
    elif uncertain and not isinstance(error, _CERTAIN):
        mark_uncertain(error)
    elif error.code == "session_expired":
        error.may_have_happened = False  # the only attempt ever sent was refused
    return error


def timeout_error(
    tried: Mapping[str, RaftKVError],
    *,
    timeout_s: float,
    is_write: bool,
    uncertain: bool,
    reached: bool,
    mismatches: Mapping[str, ClusterMismatch],
    was_delayed: bool = False,
) -> RaftKVError:
    """The error of a call whose deadline passed: short, with every member that was asked and its last answer.

    `was_delayed` says that the call has waited in the client, and that nothing shows an outage of the whole cluster.
    """
    seen = ", ".join(f"{address} ({_short(error)})" for address, error in tried.items())
    said = f": {seen}" if seen else ""  # empty when the only member asked has not answered yet
    details = {
        "endpoints": {address: error.message for address, error in tried.items()},
        "causes": {address: causes.cause_of(error) for address, error in tried.items()},
    }
    within = f"within {timeout_s:.3g} s"
    if timeout_s == 0:
        within += " (a timeout of 0 leaves no time for an answer: leave it out, or give seconds such as timeout=1)"
    if uncertain:
        text = f"no answer {within}, the write may have happened{said}"
        unanswered = DeadlineExceeded(text, details=details)
        mark_uncertain(unanswered)  # A member may have refused a later attempt.
        return unanswered
    if not reached and mismatches:
        return ClusterMismatch(f"no member of the cluster answered {within}{said}", details=details)
    outcome = ", nothing was changed" if is_write else ""
    if not reached and was_delayed:
        return DeadlineExceeded(
            f"not sent {within}{outcome}: the call has waited behind other work of this program; "
            "make fewer calls at once, or give them a longer timeout",
            details={**details, "cause": causes.NOT_SENT},
            may_have_happened=False,
        )
    if not reached:
        return Unreachable(f"no member could be reached {within}: {seen or 'none was tried'}", details=details)
    codes = {error.code for error in tried.values()}
    if "no_quorum" in codes and codes <= {"no_quorum", "unreachable"}:
        return NoQuorum(f"no member had a quorum {within}{said}", details=details, may_have_happened=False)
    if "membership_busy" in codes and codes <= {"membership_busy", "not_leader"}:
        return MembershipBusy(
            f"another membership change was still in progress after {timeout_s:.3g} s{said}", details=details
        )
    return DeadlineExceeded(f"no answer {within}{outcome}{said}", details=details, may_have_happened=False)


def _short(error: RaftKVError) -> str:
    # The user has reached its share of a limit. "overloaded" would mislead, because the member may be idle.
    if "user" in error.details:
        return error.message
    return _SHORT_TEXTS.get(error.code) or error.message


_SHORT_TEXTS: Final = {
    "no_quorum": "no quorum",
    "not_leader": "not the leader",
    "overloaded": "overloaded",
    "shutting_down": "shutting down",
    "leadership_lost": "lost its leadership",
}


def _unreachable(text: str, cause: str) -> Unreachable:
    return Unreachable(text, details={"cause": cause} if cause else None)


_CAUSE_OF_ERRNO: Final = {
    errno.ECONNREFUSED: causes.CONNECTION_REFUSED,
    errno.ETIMEDOUT: causes.TIMED_OUT,
    errno.EHOSTUNREACH: causes.NO_ROUTE,
    errno.ENETUNREACH: causes.NO_ROUTE,
}
# Windows has the numbers of Winsock, and others for asyncio's proactor. `os.strerror` knows neither.
_WINDOWS_ERRORS: Final = {
    **dict.fromkeys(
        ("WinError 10061", "Errno 10061", "WinError 1225"), ("connection refused", causes.CONNECTION_REFUSED)
    ),
    **dict.fromkeys(("WinError 10060", "Errno 10060", "WinError 121"), ("timed out", causes.TIMED_OUT)),
    **dict.fromkeys(("WinError 10065", "Errno 10065", "WinError 1232"), ("no route to host", causes.NO_ROUTE)),
    **dict.fromkeys(("WinError 10051", "Errno 10051", "WinError 1231"), ("network is unreachable", causes.NO_ROUTE)),
}
# These are words of OpenSSL and of `_without_numbers`. The first match counts.
_CAUSE_OF_TLS_WORDS: Final = {
    "connection closed": causes.NO_TLS,
    "wrong version": causes.NO_TLS,
    " alert ": causes.CLIENT_CERTIFICATE_REFUSED,
    "certificate has expired": causes.CERTIFICATE_EXPIRED,
    "hostname mismatch": causes.CERTIFICATE_LACKS_NAME,
    "ip address mismatch": causes.CERTIFICATE_LACKS_ADDRESS,
}


def _describe(reason: BaseException | str) -> tuple[str, str]:
    """The text of the operating system without error numbers, such as "timed out", and its cause if that is known."""
    if isinstance(reason, str):
        return reason, ""
    if isinstance(reason, RaftKVError):
        return reason.message, causes.cause_of(reason)
    if isinstance(reason, TimeoutError):
        return "timed out", causes.TIMED_OUT
    text = str(reason) or type(reason).__name__
    if "alert certificate required" in text:
        return "the member requires a client certificate", causes.NEEDS_CLIENT_CERTIFICATE
    if (said := getattr(reason, "verify_message", "")) or type(reason).__module__ == "ssl":
        text = (said or _without_numbers(text)).lower()
        if " alert " in text and ("certificate" in text or "unknown ca" in text):
            return f"the member refuses this client's certificate: {text}", causes.CLIENT_CERTIFICATE_REFUSED
        found = (cause for words, cause in _CAUSE_OF_TLS_WORDS.items() if words in text)
        return f"no TLS: {text}", next(found, causes.CERTIFICATE_UNTRUSTED)
    if not isinstance(reason, OSError):
        return text, ""
    if type(reason).__name__ == "gaierror":  # Its numbers are not those of `errno`.
        return (reason.strerror or text).lower(), causes.UNKNOWN_HOST
    # Take the first error number from the text. asyncio adds a prefix, and joins the errors of all addresses of a host
    # name, as in "Multiple exceptions: [Errno 111] ...".
    if described := _WINDOWS_ERRORS.get(text.partition("[")[2].partition("]")[0]):
        return described
    number = text.partition("[Errno ")[2].partition("]")[0]
    if number.isdecimal():
        return os.strerror(int(number)).lower(), _CAUSE_OF_ERRNO.get(int(number), "")
    return (reason.strerror or text).lower(), ""


def _without_numbers(text: str) -> str:
    """The readable part of an OpenSSL error.

    For "[SSL: WRONG_VERSION_NUMBER] wrong version number (_ssl.c:1006)", that is "wrong version number".
    """
    words = text.rpartition("] ")[2].partition(" (_ssl.c")[0]
    # The words for a closed connection differ between versions of Python and of OpenSSL.
    return "connection closed during the handshake" if "eof" in words.lower() else words
