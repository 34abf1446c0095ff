"""The client for asyncio, and `connect`. base_client.py has what it shares with the blocking client."""

import asyncio
import inspect
from typing import Any, Callable, Coroutine, ParamSpec, Self, Sequence, TypeVar

from raftkv.api.base_client import AsyncBaseClient
from raftkv.client import engine_choice
from raftkv.client.options import (
    ASYNC_CLIENT_NAME,
    DEFAULT_ENDPOINTS,
    DEFAULT_IDLE_S,
    DEFAULT_LIFETIME_S,
    DEFAULT_TIMEOUT_S,
    find_target,
    make_options,
)
from raftkv.client.tls import Tls
from raftkv.client.verbs.writes import AsyncGuarded as AsyncGuarded
from raftkv.common.guesses import advises_on_arguments, advises_on_names, mark_coroutine_wrappers

T = TypeVar("T")
P = ParamSpec("P")


@advises_on_names("client")
class AsyncClient(AsyncBaseClient):
    """A client for asyncio. `raftkv.connect` makes one, with the same arguments.

    The client connects at its first call, and belongs to the event loop of that call. Share it among all tasks of that
    loop: their calls use one connection per member. Close it with `async with` or `close`.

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
        lease_process: Which leases a second process renews while a call holds the GIL or blocks gevent. It needs Linux.
            True means all, and the process also revokes them when the program is killed. False means none. None means
            RAFTKV_LEASE_PROCESS, or else the leases of job workers, if the system supports it.

    Raises:
        ConfigError: An argument or an environment variable is invalid.
        MissingExtra: The endpoints are those of etcd, and gRPC is not installed.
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
        client_name: str = ASYNC_CLIENT_NAME,
        user: str | None = None,
        password: str = "",
        tls: Tls | None = None,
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
        self._open_engine(factory, options)

    def start(self, call: Callable[[Self], Coroutine[Any, Any, T]]) -> asyncio.Task[T]:
        """Start a call now, and collect its result later.

        Args:
            call: A function that gets this client and returns a coroutine.

        Returns:
            The task that runs the call. Its `cancel()` aborts a call that is waiting.

        Examples:
            >>> counting = kv.start(lambda kv: kv.increment("steps"))
            >>> await counting
            1
        """
        return asyncio.create_task(call(self))


mark_coroutine_wrappers(AsyncClient)  # AsyncGuarded inherits some of them, so `raftkv` takes it from this module.


def _made_by(cls: Callable[P, AsyncClient]) -> Callable[P, AsyncClient]:
    """Build `connect` with the signature of `cls`, so that type checkers and `help()` show its arguments."""

    def connect(*args: P.args, **kwargs: P.kwargs) -> AsyncClient:
        """Make a client for asyncio: `async with raftkv.connect("a:2379,b:2379") as kv:`.

        The client connects at its first call, and belongs to the event loop of that call. Share it among all tasks of
        that loop.

        Args:
            endpoints: The client addresses of one or more members, as "host1:2379,host2:2379" or as a sequence. The
                scheme https:// selects TLS, and etcd:// or etcds:// an etcd cluster. The default is RAFTKV_ENDPOINTS,
                or else 127.0.0.1:2379. Only with this default are the cluster name, the login and the TLS settings
                that you leave out read from the RAFTKV_ variables of the command line.
            cluster_name: Refuse a cluster of any other name, with ClusterMismatch. None accepts any name.
            timeout: The deadline in seconds of each call that has no `timeout` of its own. If you set neither, it is 5
                seconds, and up to 30 for a cluster that is just starting.
            attempt_timeout: Seconds to wait for a silent member before asking another. None means a third of
                `timeout`, at most 1 second. On a slow network the client waits longer by itself.
            session: Whether a write whose answer was lost is retried, and applied exactly once. If False, such a write
                raises OutcomeUnknown.
            connection_lifetime: Seconds after which a connection is replaced, give or take 10 %.
            idle_check_after: A connection that was idle for this many seconds must answer a ping before it is reused.
            client_name: The name by which the client introduces itself to members.
            user: The user as whom each connection logs in. None means no login with a password.
            password: The password of `user`.
            tls: The TLS settings. With None, TLS is used only if the scheme of the endpoints asks for it.
            lease_process: Which leases a second process renews while a call holds the GIL or blocks gevent. It needs
                Linux. True means all, and the process also revokes them when the program is killed. False means none.
                None means RAFTKV_LEASE_PROCESS, or else the leases of job workers, if the system supports it.

        Returns:
            The client. Close it with `async with` or `close`.

        Raises:
            ConfigError: An argument or an environment variable is invalid.
            MissingExtra: The endpoints are those of etcd, and gRPC is not installed.

        Examples:
            >>> async with raftkv.connect() as kv:
            ...     await kv.increment("steps")
            1
        """
        return cls(*args, **kwargs)

    connect.__signature__ = inspect.signature(cls)  # type: ignore[attr-defined]
    return connect


connect = _made_by(AsyncClient)
