"""The client for asyncio, and `connect`. base_client.py has what it shares with the blocking client."""

import asyncio
import inspect
from typing import Any, Callable, Coroutine, ParamSpec, Self, Sequence, TypeVar

from raftkv.client import engine_choice
from raftkv.client.base_client import AsyncBaseClient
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

T = TypeVar("T")
P = ParamSpec("P")


class AsyncClient(AsyncBaseClient):
    """A client for one event loop. All its calls share one connection per member; use it from as many tasks as needed.

    `raftkv.connect` makes one, and describes the arguments.
    """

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
        """Send now and wait later: `saved = kv.start(lambda kv: kv.put("k", "v"))`, then `await saved`.

        `saved.cancel()` ends a call that waits.
        """
        return asyncio.create_task(call(self))


def _made_by(cls: Callable[P, AsyncClient]) -> Callable[P, AsyncClient]:
    def connect(*args: P.args, **kwargs: P.kwargs) -> AsyncClient:
        """A client for asyncio: `async with raftkv.connect("a:2379,b:2379") as kv:`. It connects with its first call.

        `cluster_name` pins the cluster: another one is refused with ClusterMismatch. `timeout` (seconds) is the
        deadline of a call, `attempt_timeout` the limit for one member within it (default: a third of `timeout`, at most
        1 s). With `session=False` an uncertain write raises OutcomeUnknown instead of being repeated. Each connection
        logs in as `user`, if one is given. It uses TLS with `tls`, or with endpoints that begin with https://.
        `connection_lifetime` and `idle_check_after` are seconds, too. `lease_process`: a second process renews leases
        while a call keeps the GIL, and revokes them when this one is killed (default: RAFTKV_LEASE_PROCESS, else False;
        Linux only). Raises ConfigError, and MissingExtra for etcd:// without gRPC.
        """
        return cls(*args, **kwargs)

    connect.__signature__ = inspect.signature(cls)  # type: ignore[attr-defined]
    return connect


connect = _made_by(AsyncClient)
