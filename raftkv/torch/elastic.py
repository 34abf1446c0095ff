"""The torchrun backend: `torchrun --rdzv-backend=raftkv --rdzv-endpoint=a:2379,b:2379 --rdzv-id=RUN`.

With `etcd://` before the endpoints, the same runs on an etcd cluster.

torch's own dynamic rendezvous decides who takes part and when a round starts. Its state is one key in the cluster,
which is written by compare-and-set on the key's revision. With that alone, the workers would still use a TCPStore on
the host of rank 0. So the agents open listeners that speak TCPStore's protocol (proxy.py) and serve one round in the
cluster. The agent of rank 0 opens one for all workers, because scripts expect the host of rank 0 in MASTER_ADDR. If the
cluster is protected by TLS or a login, that listener would let anyone in. Then each agent opens one on its own loopback
interface.
"""

import asyncio
import atexit
import os
import socket
import threading
import time
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import contextmanager, suppress
from dataclasses import replace
from ipaddress import ip_address
from typing import Any, Callable, Final, Iterator
from weakref import WeakSet

import torch
import torch.distributed.elastic.rendezvous.dynamic_rendezvous as dynamic_rendezvous
from torch.distributed import DistNetworkError, PrefixStore
from torch.distributed.elastic.rendezvous.api import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousStateError,
    RendezvousStoreInfo,
)
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import DynamicRendezvousHandler, create_handler
from torch.distributed.elastic.utils.logging import get_logger

from raftkv.client.client import AsyncClient
from raftkv.client.options import DEFAULT_ENDPOINTS, find_target
from raftkv.client.threads_client import Client
from raftkv.errors import ConfigError, RaftKVError
from raftkv.torch.proxy import Proxy
from raftkv.torch.run_state import NAME, RaftKVBackend, listed
from raftkv.torch.store import AgentStore
from raftkv.torch.url import TTL_S, client_arguments

NO_RUN_ID: Final = "none"  # torchrun's default
TORCH_VERSIONS: Final = "2.6 to 2.13"
CONNECT_TIMEOUT_S: Final = 5.0
LEAVE_TIMEOUT_S: Final = 5.0
CLOSE_TIMEOUT_S: Final = 10.0
RETRY_S: Final = 1.0
_ROUND_KEY: Final = "raftkv/round"
_LOOPBACK: Final = "127.0.0.1"
_TLS_SCHEMES: Final = ("https://", "etcds://")

logger = get_logger(f"torch.distributed.elastic.{NAME}")  # below torch's own, so that it has their handler and format


class RaftKVRendezvousHandler(RendezvousHandler):
    """torch's dynamic rendezvous, with a listener for the workers of each round."""

    def __init__(
        self,
        inner: DynamicRendezvousHandler,
        backend: RaftKVBackend,
        client: Client,
        ttl_s: float,
        close: Callable[[], None],
        *,
        shares_address: bool,
    ) -> None:
        self._inner = inner
        self._backend = backend
        self._close = close
        self._shares_address = shares_address
        self._has_joined = False
        self._nodes_changed = False
        self._world: frozenset[Any] = frozenset()
        self._thread: threading.Thread | None = None
        self._ttl_s = ttl_s
        self._client = client
        self._listener: _Listener | None = None

    def get_backend(self) -> str:
        return NAME

    @property
    def use_agent_store(self) -> bool:
        """True: the workers connect to the listener, and rank 0 must not open a TCPStore on its port."""
        return True

    def next_rendezvous(self) -> RendezvousInfo:
        """torch's rendezvous, with the address of a listener for the workers. Raises RendezvousClosedError.

        A node that has taken part tries it for `join_timeout`, also while it is cut off from the cluster.
        """
        self._thread = threading.current_thread()
        ends_s = time.monotonic() + self._inner.settings.timeout.join.total_seconds()
        while True:
            try:
                return self._join_round()
            except (RendezvousConnectionError, DistNetworkError) as error:
                if not self._has_joined or time.monotonic() > ends_s:
                    raise
                logger.warning("run %r: this node waits for the cluster: %s", self.get_run_id(), error)
                time.sleep(RETRY_S)

    def _join_round(self) -> RendezvousInfo:
        # torch's agent asks for a new round when the nodes have changed, and otherwise when its workers have failed.
        self._backend.workers_failed = self._has_joined and not self._nodes_changed
        info: RendezvousInfo | None = None
        with _without_torch_store(), suppress(RendezvousClosedError):
            info = self._inner.next_rendezvous()
        if info is None:
            self._check_open()
            raise RendezvousClosedError(f"run {self.get_run_id()!r} has ended on the other nodes")
        self._has_joined, self._backend.workers_failed = True, False
        self._world = self._backend.participants
        self._log_round(info.rank)
        self._close_listener()
        if info.rank == 0:
            round_name, address = os.urandom(8).hex(), _LOOPBACK
            if self._shares_address and info.world_size > 1:
                address = info.bootstrap_store_info.master_addr
            port = self._listen(round_name, _bind_address(address))
            info.store.set(_ROUND_KEY, f"{round_name} {address} {port}")
        else:
            round_name, address, port_text = info.store.get(_ROUND_KEY).decode().split()
            port = int(port_text)
            if address == _LOOPBACK or not _accepts(address, port):
                address, port = _LOOPBACK, self._listen(round_name, _LOOPBACK)
        return RendezvousInfo(info.store, info.rank, info.world_size, RendezvousStoreInfo(address, port))

    def _listen(self, round_name: str, host: str) -> int:
        """Open this agent's listener. Returns its port."""
        run_id = f"{self.get_run_id()}.{round_name}".replace("/", "_")
        self._listener = _Listener(self._client, run_id, self._ttl_s, host)
        return self._listener.port

    def is_closed(self) -> bool:
        return bool(self._inner.is_closed())

    def set_closed(self) -> None:
        self._inner.set_closed()

    def num_nodes_waiting(self) -> int:
        """The number of nodes that make a new round necessary: those that wait for one, and those that this one has
        lost.

        Raises RendezvousClosedError if an operator has closed the run.

        torch's agent asks this all the time while its workers run, and an error ends them. They do not need the cluster
        to go on, so there is none during an outage.
        """
        try:
            waiting = int(self._inner.num_nodes_waiting())
        except RendezvousConnectionError as error:
            logger.warning("run %r: the workers go on without the cluster: %s", self.get_run_id(), error)
            return 0
        self._check_open()
        present = self._backend.participants
        changed = waiting + (len(self._world - present) if present else 0)
        self._nodes_changed = changed > 0
        return changed

    def _check_open(self) -> None:
        if self._backend.closed_because:
            raise RendezvousClosedError(f"run {self.get_run_id()!r} was {self._backend.closed_because}")

    def get_run_id(self) -> str:
        return str(self._inner.get_run_id())

    def shutdown(self) -> bool:
        """End the run for all its agents, unless this one does not take part in it."""
        atexit.unregister(self.leave)
        _handlers.discard(self)
        self._close_listener()
        done = bool(self._inner.shutdown()) if self._has_joined else True
        self._close()
        return done

    def leave(self) -> None:
        """Take this node out of the round, so that the others do not have to wait for its heartbeats to fail.

        torch calls `shutdown` at the end of a run, but not when a signal ends the agent.
        """
        self._backend.call_timeout_s = LEAVE_TIMEOUT_S
        lock = self._inner._heartbeat_lock
        if not lock.acquire(timeout=LEAVE_TIMEOUT_S):
            logger.warning("run %r: this node could not leave: a heartbeat is still under way", self.get_run_id())
            return
        try:
            self._inner._op_executor.run(dynamic_rendezvous._RendezvousExitOp(), time.monotonic() + LEAVE_TIMEOUT_S)
        except Exception as error:
            logger.warning("run %r: this node could not leave: %s", self.get_run_id(), error)
        finally:
            lock.release()

    def abandon(self) -> None:
        """Leave and stop, for an agent that was interrupted while its process goes on, as a cell of a notebook is."""
        logger.warning("run %r: this node leaves, because its agent was interrupted", self.get_run_id())
        atexit.unregister(self.leave)
        self._inner._stop_heartbeats()
        self.leave()
        self._close_listener()
        self._close()

    def _log_round(self, rank: int) -> None:
        """One line: who takes part, who joined and left, and why the round began."""
        record = self._backend.record
        logger.warning(  # torchrun shows no others, unless LOGLEVEL is set
            "run %r, round %d: this node is rank %d (nodes: %d); joined: %s; left: %s; cause: %s",
            *(self.get_run_id(), record.round, rank, len(record.nodes)),
            *(listed(record.joined), listed(record.left), record.cause),
        )

    def _close_listener(self) -> None:
        listener, self._listener = self._listener, None
        if listener is not None:
            listener.close()


_handlers: Final[WeakSet[RaftKVRendezvousHandler]] = WeakSet()


def _bind_address(address: str) -> str:
    """Where to listen for those who connect to `address`: only there, if this is its one address on this host.

    Otherwise on all interfaces. The address may be translated on the way, or other hosts resolve the name differently:
    Debian gives a host's own name the address 127.0.1.1, for example.
    """
    if address == "localhost":
        return _LOOPBACK
    try:
        found = {(family, str(info[0])) for family, *_, info in socket.getaddrinfo(address, None)}
    except OSError:
        return "0.0.0.0"
    family = min(family for family, _ in found)  # IPv4, if it has both
    hosts = [host for its_family, host in found if its_family == family]
    if len(hosts) == 1 and (hosts[0] == address or not ip_address(hosts[0]).is_loopback):
        with suppress(OSError), socket.create_server((hosts[0], 0), family=family):
            return hosts[0]
    return "::" if family == socket.AF_INET6 else "0.0.0.0"


def _accepts(address: str, port: int) -> bool:
    """Whether the listener of rank 0 can be reached from this host."""
    try:
        socket.create_connection((address, port), CONNECT_TIMEOUT_S).close()
    except OSError as error:
        logger.warning(
            "the listener of rank 0 at %s port %d cannot be reached (%s): workers of this node get MASTER_ADDR=%s; "
            "--local-addr on the host of rank 0 sets another address",
            *(address, port, error, _LOOPBACK),
        )
        return False
    return True


@contextmanager
def _without_torch_store() -> Iterator[None]:
    """Keeps torch from opening a TCPStore on the host of rank 0 in addition to the listener.

    torch exchanges the address of that store only once for each agent, so a node that joined later would never
    receive it.
    """
    name = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"
    before = os.environ.get(name)
    os.environ[name] = "1"
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before


class _Listener:
    """A proxy in the client's background thread: the agent blocks for as long as its workers run."""

    def __init__(self, client: Client, run_id: str, ttl_s: float, host: str) -> None:
        listening: Future[int] = Future()
        self._stop: Future[None] = Future()

        async def serve(kv: AsyncClient) -> None:
            async with kv.rendezvous(run_id, 0, ttl=ttl_s) as store, Proxy(store, host) as proxy:
                listening.set_result(proxy.port)
                await asyncio.wrap_future(self._stop)

        self._serving: Future[Any] = client.start(serve)
        wait([listening, self._serving], return_when=FIRST_COMPLETED)
        if not listening.done():
            error = self._serving.exception()
            raise RendezvousConnectionError(f"cannot start the listener for the workers: {error}") from error
        self.port = listening.result()

    def close(self) -> None:
        self._stop.set_result(None)
        wait([self._serving], CLOSE_TIMEOUT_S)


def _check_torch(inner: DynamicRendezvousHandler) -> None:
    """Raise RendezvousStateError if torch lacks one of its private names that this module uses."""
    used = {
        dynamic_rendezvous: ("_RendezvousState", "_RendezvousExitOp"),
        inner: ("_this_node", "_heartbeat_lock", "_op_executor", "_stop_heartbeats"),
        inner._op_executor: ("_node",),
    }
    lacking = [name for owner, names in used.items() for name in names if not hasattr(owner, name)]
    if lacking:
        raise RendezvousStateError(
            f"{NAME} rendezvous: it supports torch {TORCH_VERSIONS}, and torch {torch.__version__} has no "
            f"{', '.join(lacking)}. Install one of those versions, or use the init method raftkv://"
        )


def create(params: RendezvousParameters) -> RendezvousHandler:
    """Make the handler for torchrun.

    `--rdzv-conf` takes ttl and client_timeout (seconds), spares, master, cluster_name, tls, ca_file, cert_file,
    key_file, user and password. Raises ConfigError and RendezvousStateError.
    """
    _end_interrupted()
    endpoints = params.endpoint or DEFAULT_ENDPOINTS  # with these, a client reads RAFTKV_ENDPOINTS and the like
    config = {name: str(value) for name, value in params.config.items()}
    ttl_s = float(config.pop("ttl", TTL_S))
    user, password = config.pop("user", ""), config.pop("password", "")
    known = ("client_timeout", "cluster_name", "tls", "ca_file", "cert_file", "key_file")
    arguments = client_arguments(
        {name: value for name, value in config.items() if name in known}, user, password, endpoints
    )
    target = find_target(endpoints, None, user or None, password, arguments.get("tls"))
    is_protected = target.tls or target.user or str(target.endpoints).strip().lower().startswith(_TLS_SCHEMES)
    master = config.get("master") or ("loopback" if is_protected else "rank0")
    if master not in ("rank0", "loopback"):
        raise ConfigError(f"--rdzv-conf: master must be rank0 or loopback, not {master!r}")
    spares = config.get("spares", "0").lower() in ("1", "true", "yes")
    try:
        client = Client(endpoints, **arguments)
        store = AgentStore(endpoints, f"{params.run_id}.agents".replace("/", "_"), 0, ttl=ttl_s, **arguments)
    except RaftKVError as error:
        raise RendezvousStateError(f"{NAME} rendezvous: {error}") from error
    backend = RaftKVBackend(client, params.run_id, ttl_s, spares=spares)
    inner = create_handler(PrefixStore("agents", store), backend, params)
    _check_torch(inner)
    # torch's name is unique in one process. Containers often have the same host name and the same process id.
    node = replace(inner._this_node, local_id=int.from_bytes(os.urandom(6)))
    inner._this_node = inner._op_executor._node = backend.node = node
    backend.settings = inner.settings

    def close() -> None:
        backend.close()
        store.close()
        client.close()

    if params.run_id == NO_RUN_ID and inner.settings.max_nodes > 1:
        logger.warning(
            "this job has no --rdzv-id, so any other job without one on this cluster joins it: give each job its own"
        )
    handler = RaftKVRendezvousHandler(inner, backend, client, ttl_s, close, shares_address=master == "rank0")
    atexit.register(handler.leave)
    _handlers.add(handler)
    return handler


def _end_interrupted() -> None:
    """An agent works in the thread in which it has joined. If that makes another one, the last one was interrupted."""
    for handler in list(_handlers):
        if handler._thread is threading.current_thread():
            _handlers.discard(handler)
            handler.abandon()


def entry() -> Callable[[RendezvousParameters], RendezvousHandler]:
    """The entry point, for installed metadata that names this module and not torchrun.py."""
    return create


__all__ = ["RaftKVBackend", "RaftKVRendezvousHandler", "create", "entry"]
