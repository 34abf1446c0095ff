"""The client for threads: its constructor and `start`. Its other methods are generated from those for asyncio.

Nothing here imports asyncio or anything else that the command line would wait for.
"""

from typing import TYPE_CHECKING, Any, Callable, Coroutine, Sequence, TypeVar

from raftkv.client import engine_choice
from raftkv.client.blocking.base_client import BaseClient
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
from raftkv.errors import ConfigError

if TYPE_CHECKING:
    from concurrent.futures import Future

    from raftkv.client.background import Background
    from raftkv.client.client import AsyncClient

T = TypeVar("T")


class Client(BaseClient):
    """A client for threads: `with raftkv.Client("a:2379,b:2379") as kv:`. It connects with its first call.

    `cluster_name` pins the cluster: another one is refused with ClusterMismatch. `timeout` (seconds) is the deadline of
    a call, `attempt_timeout` the limit for one member within it (default: a third of `timeout`, at most 1 s). With
    `session=False` an uncertain write raises OutcomeUnknown instead of being repeated. Each connection logs in as
    `user`, if one is given. It uses TLS with `tls`, or with endpoints that begin with https://. `connection_lifetime`
    and `idle_check_after` are seconds, too. `connections_max` is per member: each call holds a connection while it
    runs. `lease_process`: a second process renews leases while a call keeps the GIL or blocks gevent, and revokes them
    when this one is killed (default: RAFTKV_LEASE_PROCESS, else False; Linux only). Raises ConfigError, and
    MissingExtra for etcd:// without gRPC.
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
        # Both are by the number of forks. A thread of the parent may have held its lock, and its Background stays here
        # so that nothing closes its event loop.
        self._background_locks: dict[int, SignalSafeLock] = {}
        self._backgrounds: dict[int, Background] = {}

    def start(self, call: "Callable[[AsyncClient], Coroutine[Any, Any, T]]") -> "Future[T]":
        """Send now and wait later: `saved = kv.start(lambda kv: kv.put("k", "v"))`, then `saved.result()`.

        `call` gets an asyncio client, which runs in a thread of its own, and returns a coroutine. Calls may finish in
        any order. `saved.cancel()` ends a call that waits, and `close` cancels those that still run.
        """
        from raftkv.client.background import Background

        with self._background_lock():
            self._kv_engine.bind()  # raises ClientClosed
            if fork.generation not in self._backgrounds:
                self._backgrounds.setdefault(fork.generation, Background(self))  # the lock lets other greenlets in
        return self._backgrounds[fork.generation].start(call)

    def close(self) -> None:
        """Release what is still held, and close all connections. Calls of other threads end with ClientClosed.

        First it stops the calls of `work` on its jobs, and waits for their handlers. In a handler it returns at once,
        and `work` closes the client at its end.
        """
        super().close()
        if not self._is_closed:
            return
        with self._background_lock():  # another thread may have found the client open just before
            background = self._backgrounds.get(fork.generation)
        if background is not None:
            background.close()

    def _overridden(self) -> dict[str, Callable[..., Any]]:
        """The public methods that a subclass has replaced, but for `close`, which concerns this object alone."""
        names = [name for name in dir(Client) if not name.startswith("_") and name != "close"]
        replaced = [name for name in names if getattr(type(self), name) is not getattr(Client, name)]
        return {name: getattr(self, name) for name in replaced if callable(getattr(Client, name))}

    def _background_lock(self) -> SignalSafeLock:
        return self._background_locks.setdefault(fork.generation, SignalSafeLock())
