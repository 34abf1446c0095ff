"""The base classes of the errors, and the registry of their codes. Import them from raftkv.errors.

The classes name `raftkv.errors` as their module, so that tracebacks and pickles show the public path.
"""

from typing import Any, ClassVar, Final, Mapping

_BY_CODE: dict[str, type["RaftKVError"]] = {}


class RaftKVError(Exception):
    """Base of all errors of raftkv.

    Catch it to handle any failure of a call, and check `may_have_happened` before you repeat a write.

    Attributes:
        code: A stable name for the kind of error, such as "not_leader". The command line and HTTP use the same codes.
        default_message: The message of an error that is made without one.
        details: Further facts as plain values (str, int, bytes, list, dict, None), such as the known leader in
            NotLeader. They are sent with the error.
        may_have_happened: False if the call has changed nothing and never will. True if a write may have been
            applied, or if a call of several writes has failed after a part of them. The message then says what was
            done, and `details["request_may_have_happened"]` is about the failed request alone.
        retryable: Whether the cause is temporary, so that the same call can succeed later. That does not make a retry
            safe: check `may_have_happened`, too.
    """

    __module__ = "raftkv.errors"

    code: ClassVar[str] = "error"
    default_message: ClassVar[str] = "Base of all errors of raftkv."
    details: dict[str, Any]
    may_have_happened: bool = False
    retryable: ClassVar[bool] = False

    def __init__(
        self, message: str = "", *, details: Mapping[str, Any] | None = None, may_have_happened: bool | None = None
    ) -> None:
        super().__init__(message or self.default_message)
        self.details = dict(details or {})
        if may_have_happened is not None:
            self.may_have_happened = may_have_happened

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        assert "code" in cls.__dict__, f"{cls.__name__} must define its own code"
        assert cls.code not in _BY_CODE, f"error code {cls.code} is already used by {_BY_CODE[cls.code].__name__}"
        _BY_CODE[cls.code] = cls

    @property
    def message(self) -> str:
        """The text without code and details."""
        return str(self.args[0])


class InvalidRequest(RaftKVError):
    """The request is malformed.

    An argument is invalid or exceeds a limit, or an object was used in the wrong way, such as in another event loop.
    Repeating the call will not help; the message says what to correct.
    """

    __module__ = "raftkv.errors"

    code = "invalid_request"
    default_message = "The request is malformed."


SESSIONS_ADVICE: Final = "use fewer clients, and reuse them: the session of a closed client stays for session_ttl_ms"


def how_to_raise(limit: str) -> str:
    """The advice with which a message about an exceeded limit of the cluster ends."""
    return f"`raftkv limits set {limit}=...` raises the limit"


def from_code(
    code: str, message: str, *, may_have_happened: bool, details: Mapping[str, Any] | None = None
) -> RaftKVError:
    """An instance of the class with this code. An unknown code, from a newer server, gives a plain RaftKVError."""
    cls = _BY_CODE.get(code, RaftKVError)
    return cls(message, details=details, may_have_happened=may_have_happened)


def all_codes() -> Mapping[str, type[RaftKVError]]:
    """Every code with its class. Tests compare it with the tables of HTTP and gRPC statuses."""
    return dict(_BY_CODE)
