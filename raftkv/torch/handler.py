"""torch's RendezvousHandler, on top of an Agent (raftkv/rendezvous/torchrun/) in the client's background thread.

The workers would use a TCPStore on the host of rank 0. In its place, that host's agent opens a listener that serves a
store in the cluster. All workers use this one listener, because only then do their writes keep their order. If
strangers cannot use the cluster, the listener requires a key. The agents pass it through the cluster to their workers.
"""

import atexit
import json
import os
import threading
import time
from contextlib import contextmanager
from functools import partial
from socket import gethostname
from typing import Any, Awaitable, Callable, Final, Iterator, NamedTuple, TypeVar, cast

import torch
from torch.distributed import DistError
from torch.distributed.elastic.rendezvous.api import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousGracefulExitError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousStateError,
    RendezvousStoreInfo,
    RendezvousTimeoutError,
)
from torch.distributed.elastic.utils.logging import get_logger

from raftkv.api.blocking.rendezvous import Store
from raftkv.api.client import AsyncClient
from raftkv.api.threads_client import Client
from raftkv.client.process import fork
from raftkv.client.recipes.base.adapter import blocking, run
from raftkv.client.recipes.base.outages import PAUSE_S, is_temporary
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.common.printable import printable
from raftkv.errors import LockLost, PermissionDenied, RaftKVError
from raftkv.rendezvous.torchrun.agent import Agent, NoRound, NotNeeded, RunEnded, Unconfirmed
from raftkv.rendezvous.torchrun.node import UNKNOWN_PROGRAM
from raftkv.rendezvous.torchrun.record_copy import Refused
from raftkv.rendezvous.torchrun.records import STOP_S_MIN, RunKeys
from raftkv.rendezvous.torchrun.view import close_torchrun
from raftkv.torch.agent_exit import without_traceback
from raftkv.torch.listener import LOOPBACK, Listener, bind_address, why_unreachable
from raftkv.torch.proxy_sockets import is_loopback
from raftkv.torch.proxy_tls import KEY_VARIABLE
from raftkv.torch.rdzv_conf import Conf
from raftkv.torch.run_id import guard_id_of_job
from raftkv.torch.store import RaftKVStore, translated
from raftkv.torch.url import ROUND_VARIABLE, explained
from raftkv.torch.watchdog import Watchdog

NAME: Final = "raftkv"
_ADDRESS_KEY: Final = "raftkv/listener"
_KEY_BYTES: Final = 32
_FIRST_TORCH_WITH_KEYS: Final = (2, 16)

T = TypeVar("T")

logger = get_logger(f"torch.distributed.elastic.{NAME}")  # a child of torch's logger, to share its handler and format


def log(line: str) -> None:
    logger.warning("%s", line)  # torchrun shows no other level, unless LOGLEVEL is set


class _Place(NamedTuple):
    """What the agent of rank 0 tells the others about its listener."""

    address: str
    port: int
    host_name: str
    key: str
    """The key that was drawn for this round. Empty if the listener needs none, or has the user's own."""


class RaftKVRendezvousHandler(RendezvousHandler):
    """The handler of one node. agent_hooks.py calls the methods that torch's interface lacks."""

    def __init__(self, client: Client, conf: Conf) -> None:
        async def make_agent(kv: AsyncClient) -> Agent:
            return Agent(kv, conf.settings, log)

        settings = conf.settings
        self._guard = guard_id_of_job(settings.run_id, os.environ) if settings.has_default_id else None
        self.is_restartable = False
        self.has_used_all_restarts = False
        self.program = UNKNOWN_PROGRAM
        self.stop_s = 0.0
        """How long the workers may take to stop."""
        self.thread: threading.Thread | None = None
        """The thread in which torch's agent runs."""
        self.worker_variables: dict[str, str] = {}
        """The variables that the workers of the current round need."""
        self._client = client
        self._conf = conf
        self._agent = client.start(make_agent).result()
        self._pid = os.getpid()
        self._listener: Listener | None = None
        self._shared_listener: Listener | None = None
        """The same listener, if the workers of other nodes were given its address."""
        self._agent.is_listener_used = self._is_listener_used
        self._has_set_key = False
        self._store: RaftKVStore | None = None
        self._watchdog: Watchdog | None = None
        self._has_workers = False
        """Whether torch's agent has started workers, and has not been told to stop them."""
        self._has_left = False
        atexit.register(self.leave)

    def get_backend(self) -> str:
        return NAME

    def get_run_id(self) -> str:
        return self._conf.settings.run_id

    @property
    def use_agent_store(self) -> bool:
        """True: the workers connect to the listener, and rank 0 must not open a TCPStore on its port."""
        return True

    def next_rendezvous(self) -> RendezvousInfo:
        """Wait for the next round, also through outages. Raises the subclasses of RendezvousError."""
        self.thread = threading.current_thread()
        info = self.in_a_whole_round(self._join)
        self._has_workers = True
        return info

    def in_a_whole_round(self, meet: Callable[[], T]) -> T:
        """Call `meet`, and repeat it if the round breaks up before the workers start.

        This uses none of the restarts.
        """
        deadline: Deadline | None = None
        while True:
            try:
                return meet()
            except DistError as error:
                self._has_workers = False
                deadline = deadline or Deadline(self._conf.settings.join_s)
                cause = error.__cause__
                may_pass = isinstance(cause, LockLost) or (isinstance(cause, RaftKVError) and is_temporary(cause))
                if not may_pass or deadline.has_passed:
                    raise RendezvousConnectionError(f"run {self.get_run_id()!r}: {error}") from error
                log(f"run {self.get_run_id()!r}: this node joins again before it has started its workers: {error}")
                if not self._agent.is_round_over:
                    time.sleep(PAUSE_S)

    def _join(self) -> RendezvousInfo:
        # torch's agent asks for a new round in two cases. If `num_nodes_waiting` told it to, `_has_workers` is already
        # false. Otherwise its workers have failed.
        has_failed, self._has_workers = self._has_workers, False
        self._close_stores()
        join = partial(
            self._agent.join,
            has_failed=has_failed,
            is_restartable=self.is_restartable,
            has_used_all_restarts=self.has_used_all_restarts,
            stop_s=self.stop_s,
            program=self.program,
        )
        with self._as_torch_errors():
            began = self._call(join)
        rank, size = self._agent.rank, len(began.ids)
        if self._conf.rank0 and not began.has_chosen_rank_0:
            log(f"run {self.get_run_id()!r}: rank0={self._conf.rank0} names no node of this round")
        if began.mixed_scripts and self._conf.settings.has_default_id:
            raise self._refusal(
                f"its nodes run different scripts: {printable(began.mixed_scripts)}. They share this id only because "
                "they are in one job. Give each training an --rdzv-id of its own, or all nodes of one the same"
            )
        store = self._store = RaftKVStore("", "", store=cast(Store, _AgentsStore(self._agent, self._call)))
        place = self._listen(store, size) if rank == 0 else self._find_listener(store)
        self._set_variables(began.round, place.key)
        return RendezvousInfo(store, rank, size, RendezvousStoreInfo(place.address, place.port))

    def _listen(self, store: RaftKVStore, nodes: int) -> _Place:
        """Open the listener, and tell the other agents where it is."""
        conf = self._conf
        address = conf.settings.address if nodes > 1 else LOOPBACK
        host = bind_address(address)
        drawn = os.urandom(_KEY_BYTES).hex() if conf.needs_key and host != LOOPBACK and not conf.own_key else ""
        try:
            self._listener = listener = translated(
                lambda: Listener(
                    self._client, self._agent.workers_store, host, drawn or conf.own_key, self._agent.hosts
                )
            )
        except OSError as error:
            raise RendezvousConnectionError(f"cannot start the listener for the workers: {error}") from error
        self._shared_listener = listener if nodes > 1 else None
        place = _Place(address, listener.port, gethostname(), drawn)
        store.set(_ADDRESS_KEY, json.dumps(place))
        return place

    def _find_listener(self, store: RaftKVStore) -> _Place:
        """Wait until the listener of rank 0 accepts a connection. Raises RendezvousStateError if it does not."""
        # If rank 0 was lost just now, the round is over before this deadline. The read then fails, and this node joins
        # again.
        deadline = Deadline(2 * self._agent.lost_after_s)
        while True:
            place = _Place(*json.loads(store.get(_ADDRESS_KEY)))
            # On this host, that port may be the listener of another training.
            is_elsewhere = is_loopback(place.address) and place.host_name != gethostname()
            problem = "that is a loopback address" if is_elsewhere else why_unreachable(place.address, place.port)
            if problem is None:
                return place
            if is_elsewhere or deadline.has_passed:
                raise self._refusal(
                    f"this node cannot reach the listener of rank 0, on {printable(place.host_name)} at "
                    f"{printable(place.address)} port {place.port} ({problem}). Give each node a --local-addr at which "
                    "the others reach it, and open the ports between them"
                )
            time.sleep(PAUSE_S)

    def _set_variables(self, round_: int, key: str) -> None:
        if key and tuple(map(int, torch.__version__.split(".")[:2])) < _FIRST_TORCH_WITH_KEYS:
            raise self._refusal(
                f"torch {torch.__version__} cannot protect the ranks' store with a key. Install torch 2.16 or later, "
                "or set --rdzv-conf=master=rank0, which opens the store to the network"
            )
        self.worker_variables[ROUND_VARIABLE] = str(round_)
        if key or KEY_VARIABLE in self.worker_variables:  # An empty value replaces the key of an earlier round.
            self.worker_variables[KEY_VARIABLE] = key or self._conf.own_key
        # The workers of an agent that agent_hooks.py does not know can only inherit them.
        os.environ[ROUND_VARIABLE] = str(round_)
        if key:
            os.environ[KEY_VARIABLE] = key
            self._has_set_key = True

    def _refusal(self, text: str) -> RendezvousStateError:
        return without_traceback(RendezvousStateError(f"run {self.get_run_id()!r}: {text}"))

    def _is_listener_used(self) -> bool:
        listener = self._shared_listener
        return listener is not None and listener.has_clients()

    def watch_workers(self, start: Callable[[], dict[int, Any]]) -> dict[int, Any]:
        """Call `start`, and return its result, the workers' process ids. They are killed when the agent exits."""
        if self._watchdog is None and os.name == "posix":
            self._watchdog = Watchdog()
        ids = start()
        if self._watchdog is not None:
            self._watchdog.watch(pid for pid in ids.values() if isinstance(pid, int))
        return ids

    @contextmanager
    def stopping_workers(self) -> Iterator[None]:
        """While the block waits for the workers to stop, kill them after STOP_S_MIN if a node has vanished.

        They then hang in a collective, where no signal handler runs. The loss may become known only during the block.
        """
        have_stopped = threading.Event()

        def kill_if_vanished() -> None:
            have_stopped.wait(STOP_S_MIN)
            while not have_stopped.is_set() and self._watchdog is not None:
                if self._agent.has_vanished_nodes:
                    log(f"run {self.get_run_id()!r}: a node has vanished, so the workers that still run are killed")
                    self._watchdog.close()
                    self._watchdog = None
                have_stopped.wait(PAUSE_S)

        thread = fork.new_thread("raftkv-stop", kill_if_vanished)
        thread.start()
        try:
            yield
        finally:
            have_stopped.set()
            thread.join()

    def num_nodes_waiting(self) -> int:
        """Return 1 if the workers have to stop for a new round, otherwise 0. This sends no request.

        torch's agent polls this while its workers run, and an error stops them. The workers can continue without the
        cluster, so an outage raises no error. Raises RendezvousClosedError if the run is over.
        """
        with self._as_torch_errors():
            self._agent.check()
        is_over = self._agent.round is not None and self._agent.is_round_over
        self._has_workers &= not is_over
        return int(is_over)

    def is_closed(self) -> bool:
        return self._agent.end is not None

    def set_closed(self) -> None:
        """Close the run on all its nodes."""
        reason = f"closed by the agent on {self._conf.settings.address}"
        with self._as_torch_errors():
            run(close_torchrun(blocking(self._client), self.get_run_id(), reason))

    @property
    def must_stop_now(self) -> bool:
        """Whether the workers must be killed at once, without time to exit by themselves."""
        return self._agent.must_stop_now

    def finish(self, timeout: float, *, has_saved: bool = False) -> bool:
        """Report that the workers have succeeded, and wait for those of the other nodes, as `Agent.finish` does.

        Returns False if the workers have to start again with the other nodes. Raises RendezvousClosedError if the run
        is over without them, and RendezvousConnectionError if the cluster cannot say whether the job is finished.
        """
        self._has_workers = False
        if self._watchdog is not None:
            self._watchdog.watch([])  # what successful workers have left running may stay
        with self._as_torch_errors():
            return self._call(lambda: self._agent.finish(timeout, has_saved=has_saved))

    def finish_preempted(self) -> bool:
        """Conclude a `finish` that SIGTERM has interrupted. Returns whether this node may exit with 0."""
        with self._as_torch_errors():
            return self._call(self._agent.finish_preempted)

    def give_up(self) -> None:
        """Report that the workers have failed or could not start, and will not be restarted."""
        if self._agent.round is not None and self._has_workers:
            self._call(lambda: self._agent.give_up(self._conf.close_s))

    def begin_to_leave(self) -> None:
        """Report that this node was told to exit. The workers may still run."""
        self._has_workers = False
        self._call(self._agent.begin_to_leave)

    def leave(self) -> None:
        """Take this node out of the run, and close its connections."""
        if self._has_left or os.getpid() != self._pid:
            return
        self._has_left = True
        atexit.unregister(self.leave)
        try:
            # First, because the next round can begin as soon as this node has left.
            if self._watchdog is not None:
                self._watchdog.close()
            self._close_stores()
            self._call(self._agent.leave)
        finally:
            self._client.close()
            if self._guard is not None:
                self._guard.close()

    def shutdown(self) -> bool:
        """Leave the run. An agent other than torch's own reports no outcome, so its workers count as finished."""
        try:
            if not self._has_left and self._agent.round is not None:
                self._call(lambda: self._agent.finish(PAUSE_S, must_confirm=False))
        except RunEnded as error:
            log(str(error))
        finally:
            self.leave()
        return True

    def _close_stores(self) -> None:
        listener, store, self._listener, self._store = self._listener, self._store, None, None
        self._shared_listener = None
        if self._has_set_key:  # The next round, or the next training of this process, may have no key.
            self._has_set_key = False
            os.environ.pop(KEY_VARIABLE, None)
        if listener is not None:
            listener.close()
        if store is not None:
            store.close()

    def _call(self, call: Callable[[], Awaitable[T]]) -> T:
        """Run the call in the background thread, and wait for it. It is cancelled if a signal interrupts the wait."""

        async def carry_out(kv: AsyncClient) -> T:
            return await call()

        started = self._client.start(carry_out)
        try:
            return started.result()
        finally:
            started.cancel()

    @contextmanager
    def _as_torch_errors(self) -> Iterator[None]:
        try:
            yield
        except NotNeeded as error:
            log(f"{error}. This node was not needed")
            raise RendezvousGracefulExitError(str(error)) from None
        except RunEnded as error:
            log(str(error))
            raise without_traceback(RendezvousClosedError(str(error))) from None
        except NoRound as error:
            raise without_traceback(RendezvousTimeoutError(str(error))) from None
        except Unconfirmed as error:
            raise without_traceback(RendezvousConnectionError(str(error))) from None
        except Refused as error:
            raise without_traceback(RendezvousStateError(f"run {self.get_run_id()!r} {error}")) from None
        except RaftKVError as error:
            text = f"run {self.get_run_id()!r}: {explained(error)}"
            if isinstance(error, PermissionDenied):
                keys = RunKeys(self.get_run_id())
                text += f" (torchrun needs readwrite on {keys.record.decode()} and the prefix {keys.prefix.decode()})"
                if self._conf.settings.has_default_id:
                    text += ". Set an --rdzv-id that your rights cover"
            raise without_traceback(RendezvousConnectionError(text)) from error


class _AgentsStore:
    """The agents' store of one round, with blocking methods. Each call is aborted as soon as that round is over."""

    def __init__(self, agent: Agent, call: Callable[[Callable[[], Awaitable[Any]]], Any]) -> None:
        self._agent = agent
        self._call = call
        self._store = agent.agents_store()

    def clone(self) -> "_AgentsStore":
        return self

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._store, name)
        return lambda *args: self._call(lambda: self._agent.in_round(lambda: method(*args)))
