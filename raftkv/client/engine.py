"""The interface of engines. An engine carries the commands of one client to a cluster, and brings the answers back.

Verbs, kept leases, takes, backups and recipes are built on it, so they work with every engine: native (aio/,
threads/), etcd, in memory (raftkv.testing), and inside a member for its console. engine_choice.py chooses among them.

Each Protocol has an asyncio form and a blocking form, and the docstrings of the asyncio form apply to both. Times are
in seconds; a timeout of None means the client's timeout. The kinds of commands are defined in retry.py. Every command
completes with an answer or a RaftKVError.
"""

from typing import AsyncContextManager, Awaitable, Callable, ContextManager, Protocol, Sequence, TypeAlias, TypeVar

from raftkv.client.options import Options, Target
from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.sansio.lease_schedule import Renewal
from raftkv.client.sansio.watch_state import WatchState
from raftkv.errors import RaftKVError
from raftkv.wire.commands import Answer, Command
from raftkv.wire.status import StatusRow

AsyncSubmit: TypeAlias = Callable[[Command, int, float | None], Awaitable[Answer]]
"""Sends a command, given its kind and a timeout."""
Submit: TypeAlias = Callable[[Command, int, float | None], Answer]

Status: TypeAlias = StatusRow | RaftKVError
"""The status of a member, or the error that prevented asking it."""

# The watch classes are type parameters, because they are defined in a higher layer that this file must not import.
AsyncWatch_co = TypeVar("AsyncWatch_co", covariant=True)
Watch_co = TypeVar("Watch_co", covariant=True)


class Renewer(Protocol):
    """Keeps the leases of one client alive. None of these methods waits for the cluster."""

    def granting(self, lease_id: int) -> ContextManager[None]:
        """Revoke this lease, too, if the client is closed or the program exits in the block. Raises ClientClosed."""

    def add(self, renewal: Renewal) -> None:
        """Keep a lease alive from now on. Raises ClientClosed."""

    def keep_while_blocked(self, renewal: Renewal) -> None:
        """Have the lease process renew an added lease, too, unless it is turned off or cannot work here."""

    def remove(self, renewal: Renewal) -> None:
        """Stop renewing a lease."""

    def drop(self, lease_id: int) -> None:
        """Revoke in the background a lease that is no longer renewed. During an outage, do so when the cluster is back.

        This may be called from the garbage collector.
        """

    def revoke_at_close(self, lease_id: int) -> None:
        """Revoke a lease that is no longer renewed, but only when the client is closed or the program exits.

        Its holder was interrupted, and may still be working under it until then.
        """


class AsyncEngine(Protocol[AsyncWatch_co]):
    """The engine of an asyncio client. It opens nothing until its first use, and then belongs to that event loop."""

    @property
    def options(self) -> Options: ...

    @property
    def cluster_view(self) -> ClusterView:
        """The endpoints, and what is known of the members."""

    def bind(self) -> AsyncSubmit:
        """Return the function that sends commands. The client keeps it for all later requests.

        Raises ClientClosed, and InvalidRequest outside the engine's event loop.
        """

    def new_session(self, window: int) -> AsyncSubmit:
        """Like `bind`, but the function uses a new session with at most `window` writes in flight.

        The client's other writes cannot evict the answers that this session keeps. If the engine keeps no answers,
        this is the same as `bind`.
        """

    def wait(self, command: Command, timeout_s: float | None) -> Awaitable[Answer]:
        """Send a command that the member answers when a condition holds. Other commands do not wait behind it."""

    def ask(self, address: str, command: Command, timeout_s: float | None) -> Awaitable[Answer]:
        """Send a command to this member only. Within the timeout, keep waiting while the member shows signs of life."""

    async def ask_status(self, addresses: Sequence[str], timeout_s: float | None) -> list[Status]:
        """The status of the member at each address."""

    def separate(self) -> AsyncContextManager["AsyncEngine[AsyncWatch_co]"]:
        """An engine that opens one new connection per address, and keeps it until the end of the `with` block.

        An engine that does not manage connections gives itself.
        """

    def open_watch(self, state: WatchState, timeout_s: float, reconnect_timeout_s: float | None) -> AsyncWatch_co:
        """Make a watch, which starts at its first use and stops when the engine closes at the latest.

        Raises ClientClosed.
        """

    def lease_renewer(self) -> Renewer:
        """The renewer of the client's leases. Its renewals do not queue behind other commands. Raises ClientClosed."""

    async def hash(self, password: str) -> str:
        """Hash a password, so that the password itself need not be sent. This can take tens of milliseconds."""

    def read_notices(self) -> None:
        """Update `cluster_view` with what the members have sent since the last call. It does not wait."""

    def check_loop(self) -> None:
        """Raise InvalidRequest if this is not the engine's event loop."""

    async def close(self, idle_leases: Sequence[int]) -> None:
        """Fail all calls, close all watches, and revoke the leases that are kept alive and those with these ids.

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

    def separate(self) -> ContextManager["Engine[Watch_co]"]: ...

    def open_watch(self, state: WatchState, timeout_s: float, reconnect_timeout_s: float | None) -> Watch_co: ...

    def lease_renewer(self) -> Renewer: ...

    def hash(self, password: str) -> str: ...

    def read_notices(self) -> None: ...

    def check_loop(self) -> None: ...

    def close(self, idle_leases: Sequence[int]) -> None: ...


class EngineFactory(Protocol[AsyncWatch_co, Watch_co]):
    """Makes engines of one kind, for one cluster. A blocking client needs both forms, because of `kv.start`."""

    @property
    def target(self) -> Target:
        """The target to pass to `make_options`. It has no scheme and no TLS settings if the engines handle TLS."""

    def open_async(self, options: Options) -> AsyncEngine[AsyncWatch_co]:
        """Make the engine for an asyncio client. Raises ConfigError or MissingExtra."""

    def open(self, options: Options) -> Engine[Watch_co]: ...
