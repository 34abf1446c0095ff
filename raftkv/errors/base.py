"""The base classes of the errors, and the registry of their codes. Import them from raftkv.errors.

The classes name `raftkv.errors` as their module, so that tracebacks and pickles show the public path.
"""

from typing import Any, ClassVar, Final, Mapping

_BY_CODE: dict[str, type["RaftKVError"]] = {}


class RaftKVError(Exception):
    """Base of all errors of raftkv.

    `details` is a mapping of plain values (str, int, bytes, list, dict, None) that is sent with the error, for example
    the known leader in `not_leader`.
    """

    __module__ = "raftkv.errors"

    code: ClassVar[str] = "error"
    details: dict[str, Any]
    may_have_happened: bool = False
    retryable: ClassVar[bool] = False
    """The cause is temporary, so the same call can succeed later. If it may have happened, first check if it did."""

    def __init__(
        self, message: str = "", *, details: Mapping[str, Any] | None = None, may_have_happened: bool | None = None
    ) -> None:
        super().__init__(message or " ".join((self.__doc__ or self.code).partition("\n\n")[0].split()))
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
    """The request is malformed."""

    __module__ = "raftkv.errors"

    code = "invalid_request"


SESSIONS_ADVICE: Final = "use fewer clients, and reuse them: the session of a closed client stays for session_ttl_ms"


def how_to_raise(limit: str) -> str:
    """The end of a message about a limit of the cluster."""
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
