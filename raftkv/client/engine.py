"""The interface of engines. An engine carries the commands of one client to a cluster, and brings the answers back.

Verbs, kept leases, takes, backups and recipes stand above it, so they are the same with every engine. There are native
engines (aio/, threads/), engines for an etcd cluster, those in memory (raftkv.testing), and that of a member for its
console. engine_choice.py chooses among them.

Each Protocol has a form for asyncio and one for threads. The docstrings of the former hold for both. Times are seconds,
and a timeout of None is that of the client. A `kind` is one of retry.py. Commands end with an answer or a RaftKVError.
"""

from typing import Any, Awaitable, Callable, Mapping, Protocol, Sequence, TypeAlias, TypeVar

from raftkv.client.options import Options, Target
from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.sansio.lease_schedule import Renewal
from raftkv.client.sansio.watch_state import WatchState
from raftkv.errors import RaftKVError
from raftkv.wire.commands import Answer, Command

AsyncSubmit: TypeAlias = Callable[[Command, int, float | None], Awaitable[Answer]]
"""Sends a command of a kind, within a timeout."""
Submit: TypeAlias = Callable[[Command, int, float | None], Answer]

Status: TypeAlias = Mapping[str, Any] | RaftKVError
"""The status of a member, or why there is none."""

# The classes of watches that users get are parameters, because they are defined above this file.
AsyncWatch_co = TypeVar("AsyncWatch_co", covariant=True)
Watch_co = TypeVar("Watch_co", covariant=True)


class Renewer(Protocol):
    """Keeps the leases of one client alive. None of these methods waits for the cluster."""

    def add(self, renewal: Renewal) -> None:
        """Keep a lease alive from now on. Raises ClientClosed."""

    def remove(self, renewal: Renewal) -> None:
        """Stop renewing a lease."""

    def drop(self, lease_id: int) -> None:
        """Revoke a lease that is not renewed any more, in the background: after an outage, when the cluster is back.

        The garbage collector may call this.
        """


class AsyncEngine(Protocol[AsyncWatch_co]):
    """The engine of an asyncio client. It opens nothing before its first use, and belongs to the event loop of that."""

    @property
    def options(self) -> Options: ...

    @property
    def cluster_view(self) -> ClusterView:
        """The endpoints, and what is known of the members."""

    def bind(self) -> AsyncSubmit:
        """The function that sends commands. The client keeps it, so that the engine adds no call to a put.

        Raises ClientClosed, and InvalidRequest in another event loop than the engine's.
        """

    def new_session(self, window: int) -> AsyncSubmit:
        """As `bind`, but in a new session with at most `window` writes under way.

        Other writes cannot push their answers out of the session. Where no answers are kept, this is `bind`.
        """

    def wait(self, command: Command, timeout_s: float | None) -> Awaitable[Answer]:
        """Send a command that the member answers when a condition holds. Other commands do not wait behind it."""

    def ask(self, address: str, command: Command, timeout_s: float | None) -> Awaitable[Answer]:
        """Send a command to this member only, and wait for as long as it shows that it is alive."""

    async def ask_status(self, addresses: Sequence[str], timeout_s: float | None) -> list[Status]:
        """The status of the member at each address."""

    def open_watch(self, state: WatchState, timeout_s: float, reconnect_timeout_s: float | None) -> AsyncWatch_co:
        """A watch that starts at its first use, and ends with the engine at the latest. Raises ClientClosed."""

    def lease_renewer(self) -> Renewer:
        """What keeps the client's leases alive. Its renewals do not wait behind other commands. Raises ClientClosed."""

    async def hash(self, password: str) -> str:
        """What is sent instead of a password. This can take tens of milliseconds."""

    def check_loop(self) -> None:
        """Raise InvalidRequest in another event loop than the engine's."""

    async def close(self, idle_leases: Sequence[int]) -> None:
        """End all calls and watches, and revoke the leases that are kept alive and those with these ids.

        A second call does nothing.
        """


class Engine(Protocol[Watch_co]):
    """The engine of a blocking client. All threads can use it."""

    @property
    def options(self) -> Options: ...

    @property
    def cluster_view(self) -> ClusterView: ...

    def bind(self) -> Submit: ...

    def new_session(self, window: int) -> Submit: ...

    def wait(self, command: Command, timeout_s: float | None) -> Answer: ...

    def ask(self, address: str, command: Command, timeout_s: float | None) -> Answer: ...

    def ask_status(self, addresses: Sequence[str], timeout_s: float | None) -> list[Status]: ...

    def open_watch(self, state: WatchState, timeout_s: float, reconnect_timeout_s: float | None) -> Watch_co: ...

    def lease_renewer(self) -> Renewer: ...

    def hash(self, password: str) -> str: ...

    def check_loop(self) -> None: ...

    def close(self, idle_leases: Sequence[int]) -> None: ...


class EngineFactory(Protocol[AsyncWatch_co, Watch_co]):
    """Makes engines of one kind, for one cluster. A blocking client needs both forms, because of `kv.start`."""

    @property
    def target(self) -> Target:
        """The target for `make_options`: without the endpoints' scheme and TLS settings if the engines handle those."""

    def open_async(self, options: Options) -> AsyncEngine[AsyncWatch_co]:
        """Raises ConfigError, and MissingExtra."""

    def open(self, options: Options) -> Engine[Watch_co]: ...
