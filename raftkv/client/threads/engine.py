"""The native engine for threads, and the base class of all engines for threads.

An engine has a dispatcher for calls, watches, and a lease renewer. The base class keeps track of these parts and closes
them in order; a subclass supplies them. client/engine.py documents the methods.
"""

from abc import ABC, abstractmethod
from contextlib import contextmanager, nullcontext, suppress
from threading import TIMEOUT_MAX
from time import monotonic
from typing import TYPE_CHECKING, Callable, ContextManager, Final, Generic, Iterator, Protocol, Sequence, TypeVar
from weakref import ref

from raftkv.client.options import Options
from raftkv.client.process import fork
from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.sansio.requests import as_timeout
from raftkv.client.sansio.retry import LONG_READ, STALE_READ
from raftkv.client.threads.dispatcher import Dispatcher, NativeDispatcher, poll_connections
from raftkv.errors import ClientClosed, RaftKVError
from raftkv.wire.commands import Answer, Command
from raftkv.wire.protocol import STATUS

if TYPE_CHECKING:
    from raftkv.client.engine import Renewer, Status, Submit
    from raftkv.client.sansio.watch_state import WatchState
    from raftkv.client.threads.watch import Watch

    class ClosingRenewer(Renewer, Protocol):
        """A lease renewer, with what its engine needs to replace and close it."""

        @property
        def is_of_another_process(self) -> bool:
            """Whether this is a forked child, which needs a renewer of its own."""

        def close(self) -> None:
            """Report all leases as lost, and revoke those that are not shared."""


D = TypeVar("D", bound=Dispatcher)

WAITS_MAX: Final = 512  # how many threads of one client can wait at one member at the same time


class BaseEngine(ABC, Generic[D]):
    """An engine that all threads can share.

    Anything that `close` has to stop is started under the dispatcher's lock, after a check that the dispatcher is open.
    """

    def __init__(self, cluster_view: ClusterView, options: Options, dispatcher: D) -> None:
        self.options = options
        self.cluster_view = cluster_view
        self._dispatcher = dispatcher
        self._renewer: ClosingRenewer | None = None
        self._watches: set[ref[Watch]] = set()  # weak, so that a watch is closed when the program drops it

    @abstractmethod
    def _new_watch(self, state: "WatchState", timeout_s: float, reconnect_timeout_s: float | None) -> "Watch":
        """Create a watch that calls `_forget_watch` when it is closed."""

    @abstractmethod
    def _new_renewer(self) -> "ClosingRenewer": ...

    def bind(self) -> "Submit":
        self._dispatcher.check_open()
        return self._dispatcher.call

    def new_session(self, window: int) -> "Submit":
        return self.bind()

    def wait(self, command: Command, timeout_s: float | None) -> Answer:
        return self.bind()(command, LONG_READ, timeout_s)

    def ask(self, address: str, command: Command, timeout_s: float | None) -> Answer:
        return self._dispatcher.ask(address, command, timeout_s, LONG_READ)

    def ask_status(self, addresses: Sequence[str], timeout_s: float | None) -> "list[Status]":
        replies: list[Status] = []
        for address in addresses:
            try:
                replies.append(self._dispatcher.ask(address, [STATUS], timeout_s, STALE_READ)[1])
            except RaftKVError as error:
                replies.append(error)
        return replies

    def separate(self) -> "ContextManager[BaseEngine[D]]":
        return nullcontext(self)

    def open_watch(self, state: "WatchState", timeout_s: float, reconnect_timeout_s: float | None) -> "Watch":
        watch = self._new_watch(state, timeout_s, reconnect_timeout_s)
        with self._dispatcher.lock:
            self._dispatcher.check_open()
            self._watches.add(ref(watch, self._watches.discard))
        return watch

    def _forget_watch(self, watch: "Watch") -> None:
        self._watches.discard(ref(watch))

    def lease_renewer(self) -> "Renewer":
        with self._dispatcher.lock:
            self._dispatcher.check_open()
            if self._renewer is None or self._renewer.is_of_another_process:
                self._renewer = self._new_renewer()
            return self._renewer

    def hash(self, password: str) -> str:
        from raftkv.wire.passwords import hash_password

        return hash_password(password)

    def read_notices(self) -> None:
        fork.notice()  # A forked child must not read from the sockets of its parent.
        poll_connections(self._dispatcher)

    def check_loop(self) -> None:
        """Do nothing: a blocking engine needs no event loop, and works inside any."""

    def close(self, idle_leases: Sequence[int]) -> None:
        self._dispatcher.close()  # first: afterwards no call, watch or lease can start
        self._close_renewer(idle_leases)
        for each in list(self._watches):
            if (watch := each()) is not None:
                watch.abandon(ClientClosed())

    def _close_renewer(self, idle_leases: Sequence[int]) -> None:
        if self._renewer is not None:
            for lease_id in idle_leases:
                self._renewer.drop(lease_id)
            self._renewer.close()


class NativeEngine(BaseEngine[NativeDispatcher]):
    """Speaks raftkv's own protocol. Each call holds a connection while it runs."""

    def __init__(self, addresses: Sequence[str], options: Options) -> None:
        view = ClusterView(addresses)
        super().__init__(view, options, NativeDispatcher(view, options, options.connections_max))
        self._waits: NativeDispatcher | None = None
        self._other_dispatchers: list[NativeDispatcher] = []

    def new_session(self, window: int) -> "Submit":
        if not self.options.session:
            return self.bind()
        with self._dispatcher.lock:
            self._dispatcher.check_open()
            dispatcher = NativeDispatcher(self.cluster_view, self.options, 1, window=window, lock=self._dispatcher.lock)
            self._other_dispatchers.append(dispatcher)
        return dispatcher.call

    def ask_status(self, addresses: Sequence[str], timeout_s: float | None) -> "list[Status]":
        """Ask all addresses at the same time, so that the delays of far or silent members do not add up."""
        timeout_s = as_timeout(timeout_s)
        ask_in_turn = super().ask_status
        replies: dict[str, Status] = {}

        def ask_one(address: str) -> None:
            with suppress(Exception):  # The last line asks again, and raises in the caller's thread.
                (replies[address],) = ask_in_turn([address], timeout_s)

        threads = []
        if len(addresses) > 1:
            with suppress(RuntimeError):  # No further thread can be started, as at the exit of the interpreter.
                for address in set(addresses):
                    thread = fork.new_thread("raftkv-status", ask_one, address, is_brief=True)
                    thread.start()
                    threads.append(thread)
        # The wait has a limit, because a signal handler may call this while its thread holds a lock that they need.
        ends_at = monotonic() + 2 * (self.options.timeout_s if timeout_s is None else timeout_s)
        for thread in threads:
            thread.join(min(ends_at - monotonic(), TIMEOUT_MAX))
        return [replies.get(address) or ask_in_turn([address], timeout_s)[0] for address in addresses]

    @contextmanager
    def separate(self) -> "Iterator[NativeEngine]":
        options = self.options._replace(session=False, lifetime_s=float("inf"), connections_max=1)
        engine = NativeEngine(self.cluster_view.endpoints, options)
        dispatcher = engine._dispatcher
        with self._dispatcher.lock:
            self._dispatcher.check_open()
            engine.cluster_view.learn_from(self.cluster_view)
            self._other_dispatchers.append(dispatcher)
        try:
            yield engine
        finally:
            dispatcher.close()
            with self._dispatcher.lock:
                self._other_dispatchers = [each for each in self._other_dispatchers if each is not dispatcher]
                self.cluster_view.learn_from(engine.cluster_view)

    def wait(self, command: Command, timeout_s: float | None) -> Answer:
        # Waits have their own pool. A wait holds a connection, perhaps for hours, and must not starve the write that
        # would satisfy it.
        lock = self._dispatcher.lock
        with lock:  # two threads must not both create the dispatcher
            self._dispatcher.check_open()
            # A fork gives each dispatcher a new lock, but the shared cluster view needs a single one.
            if self._waits is None or self._waits.lock is not lock:
                options = self.options._replace(session=False)
                self._waits = NativeDispatcher(self.cluster_view, options, WAITS_MAX, lock=lock)
        return self._waits.call(command, LONG_READ, timeout_s)

    def close(self, idle_leases: Sequence[int]) -> None:
        super().close(idle_leases)
        if self._waits is not None:
            self._waits.close()
        for dispatcher in self._other_dispatchers:
            dispatcher.close()

    def _new_watch(self, state: "WatchState", timeout_s: float, reconnect_timeout_s: float | None) -> "Watch":
        from raftkv.client.threads.watch import NativeWatch

        return NativeWatch(self._dispatcher, self.options, state, timeout_s, reconnect_timeout_s, self._forget_watch)

    def _new_renewer(self) -> "ClosingRenewer":
        from raftkv.client.threads.lease_keepalive import LeaseRenewer, Owner

        new_dispatcher = lease_dispatchers(self.cluster_view, self.options)
        return LeaseRenewer(Owner(self), self.options, new_dispatcher, self.cluster_view)


def lease_dispatchers(client_view: ClusterView, options: Options) -> Callable[[], NativeDispatcher]:
    """Return a picklable factory of the dispatchers that renew leases, in the thread or the lease process."""
    from functools import partial

    return partial(_new_lease_dispatcher, _copy_of(client_view), options)


def _new_lease_dispatcher(known: ClusterView, options: Options) -> NativeDispatcher:
    """Create a dispatcher with its own connection and lock, because renewals must never wait for ordinary calls."""
    return NativeDispatcher(_copy_of(known), options._replace(session=False), 1)


def _copy_of(view: ClusterView) -> ClusterView:
    copy = ClusterView(view.endpoints)
    copy.learn_from(view)
    copy.replacement = view.replacement
    return copy
