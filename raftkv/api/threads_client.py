"""The blocking client: its constructor, `start` and `close`. Its other methods are generated from the asyncio client.

This module must not import asyncio, or anything else that would delay the start of the command line.
"""

from typing import TYPE_CHECKING, Any, Callable, Coroutine, Sequence, TypeVar

from raftkv.api.blocking.base_client import BaseClient
from raftkv.client import engine_choice
from raftkv.client.options import (
    CLIENT_NAME,
    CONNECTIONS_MAX,
    DEFAULT_ENDPOINTS,
    DEFAULT_IDLE_S,
    DEFAULT_LIFETIME_S,
    DEFAULT_TIMEOUT_S,
    find_target,
    make_options,
)
from raftkv.client.process import fork
from raftkv.client.process.signal_safe_lock import SignalSafeLock
from raftkv.client.tls import Tls
from raftkv.common.guesses import advises_on_arguments, advises_on_names
from raftkv.errors import ConfigError

if TYPE_CHECKING:
    from concurrent.futures import Future

    from raftkv.api.background import Background
    from raftkv.api.client import AsyncClient

T = TypeVar("T")


@advises_on_names("client")
class Client(BaseClient):
    """A blocking, thread-safe client: `with raftkv.Client("a:2379,b:2379") as kv:`.

    The client connects at its first call, and fails over to another member by itself. Make one client for the whole
    program and share it; it also works in forked children. Close it with `with` or `close`.

    Args:
        endpoints: The client addresses of one or more members, as "host1:2379,host2:2379" or as a sequence. The scheme
            https:// selects TLS, and etcd:// or etcds:// an etcd cluster. The default is RAFTKV_ENDPOINTS, or else
            127.0.0.1:2379. Only with this default are the cluster name, the login and the TLS settings that you leave
            out read from the RAFTKV_ variables of the command line.
        cluster_name: Refuse a cluster of any other name, with ClusterMismatch. None accepts any name.
        timeout: The deadline in seconds of each call that has no `timeout` of its own. If you set neither, it is 5
            seconds, and up to 30 for a cluster that is just starting.
        attempt_timeout: Seconds to wait for a silent member before asking another. None means a third of `timeout`, at
            most 1 second. On a slow network the client waits longer by itself.
        session: Whether a write whose answer was lost is retried, and applied exactly once. If False, such a write
            raises OutcomeUnknown.
        connection_lifetime: Seconds after which a connection is replaced, give or take 10 %.
        idle_check_after: A connection that was idle for this many seconds must answer a ping before it is reused.
        client_name: The name by which the client introduces itself to members.
        user: The user as whom each connection logs in. None means no login with a password.
        password: The password of `user`.
        tls: The TLS settings. With None, TLS is used only if the scheme of the endpoints asks for it.
        connections_max: The maximum number of connections per member. Each call holds a connection while it runs, and
            further threads wait.
        lease_process: Which leases a second process renews while a call holds the GIL or blocks gevent. It needs Linux.
            True means all, and the process also revokes them when the program is killed. False means none. None means
            RAFTKV_LEASE_PROCESS, or else the leases of job workers, if the system supports it.

    Raises:
        ConfigError: An argument or an environment variable is invalid.
        MissingExtra: The endpoints are those of etcd, and gRPC is not installed.

    Examples:
        >>> with raftkv.Client() as kv:
        ...     kv.increment("steps")
        1
    """

    @advises_on_arguments
    def __init__(
        self,
        endpoints: str | Sequence[str] = DEFAULT_ENDPOINTS,
        *,
        cluster_name: str | None = None,
        timeout: float = DEFAULT_TIMEOUT_S,
        attempt_timeout: float | None = None,
        session: bool = True,
        connection_lifetime: float = DEFAULT_LIFETIME_S,
        idle_check_after: float = DEFAULT_IDLE_S,
        client_name: str = CLIENT_NAME,
        user: str | None = None,
        password: str = "",
        tls: Tls | None = None,
        connections_max: int = CONNECTIONS_MAX,
        lease_process: bool | None = None,
    ) -> None:
        factory = engine_choice.choose_engine(find_target(endpoints, cluster_name, user, password, tls))
        options = make_options(
            factory.target,
            timeout,
            attempt_timeout,
            session,
            connection_lifetime,
            idle_check_after,
            client_name,
            lease_process,
        )
        if connections_max < 1:
            raise ConfigError(f"connections_max is at least 1, not {connections_max!r}")
        self._open_engine(factory, options._replace(connections_max=connections_max))
        # Both dicts are keyed by fork generation. A forked child needs its own lock, because a thread of the parent
        # may have held the old one. The parent's Background stays referenced, so that nothing closes its event loop.
        self._background_locks: dict[int, SignalSafeLock] = {}
        self._backgrounds: dict[int, Background] = {}

    def start(self, call: "Callable[[AsyncClient], Coroutine[Any, Any, T]]") -> "Future[T]":
        """Start a call now, and collect its result later.

        The call runs on an asyncio client in a background thread, so one thread can have many calls in flight. They
        may finish in any order. `close` cancels the calls that are still running.

        The function may be an `async def` with several calls, watches or recipes. If it calls the blocking client by
        mistake, that call is carried out, and `result()` then raises TypeError.

        If a subclass overrides a verb such as `put`, started calls run that method in a thread. Overridden methods that
        return a recipe or a watch are refused.

        Args:
            call: A function that gets the asyncio client and returns a coroutine. It must use the client that it gets,
                not this one.

        Returns:
            A future, whose `result()` returns or raises what the call does. Its `cancel()` aborts a waiting call.

        Raises:
            ClientClosed: The client was closed.

        Examples:
            >>> counting = kv.start(lambda kv: kv.increment("steps"))
            >>> counting.result()
            1
        """
        from raftkv.api.background import Background

        with self._background_lock():
            self._kv_engine.bind()  # raises ClientClosed
            if fork.generation() not in self._backgrounds:
                # The lock does not exclude other greenlets of this thread, hence `setdefault`.
                self._backgrounds.setdefault(fork.generation(), Background(self))
        return self._backgrounds[fork.generation()].start(call)

    def close(self) -> None:
        """Release what the client still holds, such as locks and leases, and close all connections.

        Calls of other threads fail with ClientClosed. If `work` is running on this client's jobs, `close` first stops
        it and waits for its handlers. Called from such a handler, `close` returns at once, and `work` closes the
        client when it returns.
        """
        super().close()
        if not self._is_closed:
            return
        # Take the lock, because `start` in another thread may just have found the client open.
        with self._background_lock():
            background = self._backgrounds.get(fork.generation())
        if background is not None:
            background.close()

    def _overridden(self) -> dict[str, Callable[..., Any]]:
        """The public methods that a subclass overrides, except `close`, which concerns only this object."""
        names = [name for name in dir(Client) if not name.startswith("_") and name != "close"]
        replaced = [name for name in names if getattr(type(self), name) is not getattr(Client, name)]
        return {name: getattr(self, name) for name in replaced if callable(getattr(Client, name))}

    def _background_lock(self) -> SignalSafeLock:
        return self._background_locks.setdefault(fork.generation(), SignalSafeLock())
