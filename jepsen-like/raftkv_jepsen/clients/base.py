"""The client interface of the workloads, for raftkv's own library and for etcd's gRPC API.

Keys and values are text, as in the history. Each call is one attempt and returns an answer or raises a ClientError.
Workloads that need more than the engine's `features` are skipped.
"""

from typing import (
    TYPE_CHECKING,
    Any,
    AsyncIterator,
    Awaitable,
    Callable,
    Final,
    Mapping,
    NamedTuple,
    Protocol,
    Sequence,
    TypeVar,
)

from raftkv.errors import RaftKVError, WatchCompacted

if TYPE_CHECKING:
    from raftkv import AsyncClient
    from raftkv_jepsen.clients.elections import Election
    from raftkv_jepsen.clients.users import Users

T = TypeVar("T")

SESSIONS: Final = "exactly-once sessions"
NUMBERS: Final = "increment and append"
GUARDS: Final = "guarded writes"
LOCKS: Final = "locks"
RECIPES: Final = "recipes of raftkv"


class ClientError(Exception):
    """No answer, or a refusal.

    `may_have_happened` is about a write; `history_begins` is the oldest revision for a watch that started too early.
    """

    def __init__(self, message: str, *, may_have_happened: bool, history_begins: int = 0) -> None:
        super().__init__(message)
        self.may_have_happened = may_have_happened
        self.history_begins = history_begins


def error_of(error: RaftKVError) -> ClientError:
    """An error of the library, with its code and text."""
    begins = error.compact_revision if isinstance(error, WatchCompacted) else 0
    return ClientError(
        f"{error.code}: {error.message}", may_have_happened=error.may_have_happened, history_begins=begins
    )


async def asked(call: Awaitable[T]) -> T:
    """The answer of the library. Raises ClientError."""
    try:
        return await call
    except RaftKVError as error:
        raise error_of(error) from error


class Held(NamedTuple):
    """The current state of a key."""

    value: str
    create_revision: int
    mod_revision: int


class Change(NamedTuple):
    """One event of a watch."""

    kind: str
    """"put" or "delete"."""
    key: str
    value: str
    previous: str | None


class Batch(NamedTuple):
    """All changes of one revision. Without changes: everything up to `revision` was received (a bookmark)."""

    revision: int
    changes: list[Change]


class Transacted(NamedTuple):
    """The result of a transaction. Its reads show the state before its writes."""

    succeeded: bool
    read: dict[str, str | None]
    revision: int


class Lock(Protocol):
    """A lock of one owner (raftkv.locks.lock)."""

    async def acquire(self, timeout_s: float) -> int:
        """The fencing token. Raises ClientError when the lock was not acquired."""
        ...

    async def release(self) -> None: ...

    @property
    def surely_held(self) -> bool:
        """The owner may rely on it now, without asking the cluster."""
        ...

    @property
    def lease(self) -> int: ...

    async def guarded_put(self, key: str, value: str) -> int:
        """The revision. Raises ClientError: refused when the lock is lost."""
        ...


class UserConnection(Protocol):
    """Reads and writes as one user, through one protocol. Reads are linearizable at every member."""

    async def get(self, key: str, *, node: str) -> Held | None: ...

    async def put(self, key: str, value: str, *, node: str) -> int: ...

    async def close(self) -> None: ...


class Client(Protocol):
    """One client process. With `session` it may repeat a write of unknown outcome, which must not apply twice."""

    session: bool
    features: frozenset[str]

    async def get(self, key: str, *, node: str = "") -> Held | None:
        """Linearizable; `node` is the member to ask, any otherwise."""
        ...

    async def keys(self, prefix: str) -> list[str]: ...

    async def put(self, key: str, value: str, *, lease: int = 0) -> int:
        """The revision."""
        ...

    async def compare_and_set(self, key: str, expected: str | None, value: str) -> bool: ...

    async def transact(
        self, expected: Mapping[str, str | None], writes: Mapping[str, str], reads: Sequence[str]
    ) -> Transacted: ...

    async def increment(self, key: str, delta: int) -> int: ...

    async def append(self, key: str, text: str) -> int:
        """The new length."""
        ...

    async def grant(self, ttl_s: float) -> tuple[int, float]:
        """Id and time to live in seconds."""
        ...

    async def keep_alive(self, lease: int) -> float:
        """The time to live in seconds, counted from before the call."""
        ...

    async def revoke(self, lease: int) -> None: ...

    def watch(self, prefix: str, start_revision: int) -> AsyncIterator[Batch]: ...

    def lock(self, name: str, ttl_s: float) -> Lock: ...

    def election(self, name: str, ttl_s: float) -> "Election":
        """An election, for one candidate or observer."""
        ...

    @property
    def users(self) -> "Users":
        """Changes of users and roles."""
        ...

    @property
    def recipes(self) -> "AsyncClient":
        """The library's own client, which raises its own errors."""
        ...

    async def close(self) -> None: ...


ClientFactory = Callable[..., Any]
"""(number, session) -> Client; called in the clients' event loop."""
