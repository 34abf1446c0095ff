"""The native asyncio engine, and the base class of all asyncio engines.

An engine has three parts: a dispatcher for calls, the watches, and a lease renewer. The base class creates each part at
its first use and closes them in order; a subclass supplies the parts. client/engine.py documents the methods.
"""

import asyncio
from abc import ABC, abstractmethod
from contextlib import asynccontextmanager, nullcontext
from typing import TYPE_CHECKING, AsyncContextManager, AsyncIterator, Awaitable, Generic, Protocol, Sequence, TypeVar

from raftkv.client.aio.dispatcher import AsyncDispatcher, AsyncNativeDispatcher
from raftkv.client.aio.home_loop import check_loop, is_over
from raftkv.client.engine import AsyncSubmit, Renewer, Status
from raftkv.client.options import Options
from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.sansio.retry import LONG_READ, STALE_READ
from raftkv.client.sansio.watch_state import WatchState
from raftkv.errors import ClientClosed, RaftKVError
from raftkv.wire.commands import Answer, Command
from raftkv.wire.protocol import STATUS

if TYPE_CHECKING:
    from raftkv.client.aio.watch import AsyncWatch, Watches

D = TypeVar("D", bound=AsyncDispatcher)


class AsyncClosingRenewer(Renewer, Protocol):
    """A lease renewer, with the method by which its engine closes it."""

    async def close(self) -> None:
        """Report all leases as lost, and revoke those that are not shared."""


class AsyncBaseEngine(ABC, Generic[D]):
    """An engine that belongs to the event loop of its first use."""

    def __init__(self, addresses: Sequence[str], options: Options) -> None:
        self.options = options
        self.cluster_view = ClusterView(addresses)
        self._dispatcher: D | None = None
        self._other_dispatchers: list[D] = []
        self._watches: Watches | None = None
        self._renewer: AsyncClosingRenewer | None = None
        self._closed = False

    @abstractmethod
    def _new_dispatcher(self) -> D: ...

    @abstractmethod
    def _new_watches(self, dispatcher: D) -> "Watches": ...

    @abstractmethod
    def _new_renewer(self, dispatcher: D) -> AsyncClosingRenewer: ...

    def _bound(self) -> D:
        """Return the dispatcher, and create it at the first use.

        Raises ClientClosed, or InvalidRequest if the dispatcher belongs to another event loop.
        """
        if self._closed:
            raise ClientClosed()
        if self._dispatcher is None:
            self._dispatcher = self._new_dispatcher()
        check_loop(self._dispatcher.home)
        return self._dispatcher

    def bind(self) -> AsyncSubmit:
        return self._bound().submit

    def new_session(self, window: int) -> AsyncSubmit:
        return self.bind()

    def wait(self, command: Command, timeout_s: float | None) -> Awaitable[Answer]:
        return self.bind()(command, LONG_READ, timeout_s)

    def ask(self, address: str, command: Command, timeout_s: float | None) -> Awaitable[Answer]:
        return self._bound().ask(address, command, timeout_s, LONG_READ)

    async def ask_status(self, addresses: Sequence[str], timeout_s: float | None) -> list[Status]:
        ask = self._bound().ask

        async def ask_one(address: str) -> Status:
            try:
                status: Status = (await ask(address, [STATUS], timeout_s, STALE_READ))[1]
            except RaftKVError as error:
                return error
            return status

        return await asyncio.gather(*map(ask_one, addresses))

    def separate(self) -> AsyncContextManager["AsyncBaseEngine[D]"]:
        return nullcontext(self)

    def open_watch(self, state: WatchState, timeout_s: float, reconnect_timeout_s: float | None) -> "AsyncWatch":
        from raftkv.client.aio.watch import AsyncWatch

        dispatcher = self._bound()
        if self._watches is None:
            self._watches = self._new_watches(dispatcher)
        return AsyncWatch(self._watches, state, timeout_s, reconnect_timeout_s)

    def lease_renewer(self) -> Renewer:
        dispatcher = self._bound()
        if self._renewer is None:
            self._renewer = self._new_renewer(dispatcher)
        return self._renewer

    async def hash(self, password: str) -> str:
        from raftkv.wire.passwords import hash_password

        return await asyncio.to_thread(hash_password, password)

    def read_notices(self) -> None:
        """Do nothing: the event loop reads them as they arrive."""

    def check_loop(self) -> None:
        if self._dispatcher is not None:
            check_loop(self._dispatcher.home)

    async def close(self, idle_leases: Sequence[int]) -> None:
        if self._dispatcher is not None and is_over(self._dispatcher.home):
            # The event loop is closed or belongs to the parent process, so nothing can run in it. The sockets close
            # when these objects are garbage collected.
            self._dispatcher = self._renewer = self._watches = None
            self._other_dispatchers = []
        elif not self._closed:
            self.check_loop()
        self._closed = True
        # The renewer closes first, because it revokes its leases through the dispatcher.
        if self._renewer is not None:
            for lease_id in idle_leases:
                self._renewer.drop(lease_id)
            await self._renewer.close()
        if self._watches is not None:
            await self._watches.close()
        if self._dispatcher is not None:
            await self._dispatcher.close()
        for dispatcher in self._other_dispatchers:
            await dispatcher.close()


class AsyncNativeEngine(AsyncBaseEngine[AsyncNativeDispatcher]):
    """Speaks raftkv's own protocol. All calls share one connection per member."""

    def new_session(self, window: int) -> AsyncSubmit:
        submit = self.bind()
        if not self.options.session:
            return submit
        dispatcher = AsyncNativeDispatcher(self.cluster_view, self.options, window=window)
        self._other_dispatchers.append(dispatcher)
        return dispatcher.submit

    @asynccontextmanager
    async def separate(self) -> AsyncIterator["AsyncNativeEngine"]:
        self._bound()
        options = self.options._replace(session=False, lifetime_s=float("inf"))
        engine = AsyncNativeEngine(self.cluster_view.endpoints, options)
        engine.cluster_view.learn_from(self.cluster_view)
        dispatcher = engine._bound()
        self._other_dispatchers.append(dispatcher)
        try:
            yield engine
        finally:
            self._other_dispatchers = [each for each in self._other_dispatchers if each is not dispatcher]
            self.cluster_view.learn_from(engine.cluster_view)
            await dispatcher.close()

    def _new_dispatcher(self) -> AsyncNativeDispatcher:
        return AsyncNativeDispatcher(self.cluster_view, self.options)

    def _new_watches(self, dispatcher: AsyncNativeDispatcher) -> "Watches":
        from raftkv.client.aio.watch import AsyncWatches

        return AsyncWatches(self.cluster_view, self.options, dispatcher.start_probes)

    def _new_renewer(self, dispatcher: AsyncNativeDispatcher) -> AsyncClosingRenewer:
        from raftkv.client.aio.lease_keepalive import AsyncLeaseRenewer
        from raftkv.client.threads.engine import lease_dispatchers

        new_dispatcher = lease_dispatchers(self.cluster_view, self.options)
        return AsyncLeaseRenewer(self, dispatcher, self.options, new_dispatcher, self.cluster_view)
