"""Election: one leader among the candidates, which every client can observe.

It is a lock: the oldest key under `NAME/` is the leader, the next one succeeds it, and the key's value is what the
leader proclaims. `proclaim` writes that value under the guard of the leader's own key, so a deposed leader cannot
overwrite its successor's value. `observe` watches the leader's key. When it is deleted, it reads who was next at that
revision, so it reports every leader. The key layout is etcd's, so `etcdctl elect` can take part.

`blocking/election.py` forwards to this file.
"""

from contextlib import asynccontextmanager
from functools import partial
from typing import Any, AsyncIterator, Awaitable, Callable, Coroutine, NamedTuple, TypeVar, cast

from raftkv.client.recipes.base.adapter import ClientOperations, is_blocking
from raftkv.client.recipes.base.handler_threads import handler_mark, running_threads, wait_for_threads
from raftkv.client.recipes.base.holding import TTL_S, AsyncHeld, Place
from raftkv.client.recipes.base.key_queue import CANDIDATE, READER, WRITER, is_entry, oldest_entry
from raftkv.client.recipes.base.outages import PAUSE_S, is_temporary, pause, wait_out
from raftkv.client.recipes.base.reports import is_interrupt
from raftkv.client.recipes.base.waiting import Deadline, OutageLog
from raftkv.client.recipes.lock import LockQueue
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.requests import Bytes, as_bytes
from raftkv.common.units import Revision
from raftkv.errors import Compacted, FencingTokenStale, LockLost, RaftKVError

T = TypeVar("T")


class Leader(NamedTuple):
    """The current leader and the value that it proclaimed."""

    key: bytes
    token: Revision
    """The fencing token of its leadership."""
    value: bytes
    revision: Revision
    """The revision at which the value was written."""


class AsyncElection(AsyncHeld):
    """An election of one leader among many candidates; made by `kv.election(name)`.

    Tasks or threads can share it: each is a candidate.
    """

    def __init__(self, kv: ClientOperations, name: Bytes, *, ttl: float = TTL_S, lease: Any = None) -> None:
        super().__init__(kv, name, "leadership of election", ttl, None, lease)
        self._queue = LockQueue(kv, self._prefix, CANDIDATE)

    def campaign(self, value: Bytes | None = None, timeout: float | None = None) -> Coroutine[Any, Any, Revision]:
        """Wait to become the leader, for `timeout` seconds at most (None: no limit), and proclaim `value` (default:
        HOST:PID).

        The waiting goes on through outages. Returns the fencing token. Raises NotAcquired when the time is over.
        """
        join = partial(self._queue.join, None if value is None else as_bytes(value))
        return self._take(self._holdings.enter(), Deadline(timeout), join)

    @asynccontextmanager
    async def lead(self, value: Bytes | None = None, timeout: float | None = None) -> AsyncIterator["AsyncElection"]:
        """A block that begins with `campaign` and ends with `resign`: `with election.lead("host-a") as leader:`.

        The end of the block raises LockLost when leadership was lost.
        """
        await self.campaign(value, timeout)
        self._holdings.enter_block()
        try:
            yield self
        except BaseException as error:
            await self._end_block(error)
            raise
        await self._end_block(None)

    async def keep_leading(self, work: Callable[[], Awaitable[T]], value: Bytes | None = None) -> T:
        """Call `work()` as the leader, and campaign and call it again whenever leadership was lost.

        `work` uses `guard()` and `lost` of this object. A coroutine is cancelled at the loss, and its calls of
        `asyncio.to_thread` are waited for. A plain function, which the blocking client takes,
        has to return when `lost` is set. It is also called again after it has raised
        FencingTokenStale or LockLost because of the loss, or an error of raftkv because the cluster is away or full.
        `value`: as for `campaign`.

        Resigns and returns its result when `work` returns while it still leads. Other exceptions end the call, too.
        Raises TypeError for the wrong kind of function, and LockLost if the caller's `lease=` is lost.
        """
        log = OutageLog(f"campaigning again for {self._what}")
        while True:
            await self.campaign(value)
            owner, place = self._held()
            try:
                result = await self._until_lost(work, place)
            except BaseException as error:
                was_lost = await self._resign_from(owner, place, waits=not is_interrupt(error))
                if isinstance(error, RaftKVError) and is_temporary(error):
                    log.on_failure(error)
                    await pause(self._kv, PAUSE_S)  # a campaign can succeed while the request of `work` fails again
                elif not (was_lost and isinstance(error, (FencingTokenStale, LockLost))):
                    raise
            else:
                if not (was_lost := await self._resign_from(owner, place, waits=True)):
                    return result
            if not place.lease.is_own:
                place.lease.check()
            if was_lost:
                warn("%s was lost: campaigning again", self._what)

    async def _until_lost(self, work: Callable[[], Awaitable[T]], place: Place) -> T:
        """What `work` returns. Raises LockLost if it was cancelled because of the loss."""
        from inspect import isasyncgen, isawaitable, iscoroutine, isgenerator

        called: Any = work()
        if isgenerator(called) or isasyncgen(called):
            raise TypeError("`work` has a `yield`, so calling it runs none of its lines: use `return`")
        if isawaitable(called) == is_blocking(self._kv):
            if iscoroutine(called):
                called.close()
            wanted = "a plain function" if is_blocking(self._kv) else "an `async def`"
            raise TypeError(f"`work` must be {wanted} with this client")
        if is_blocking(self._kv):
            return cast(T, called)
        import asyncio

        # It runs in the caller's task, which is the owner. A timeout tells its own cancellation from that of others.
        limit = asyncio.timeout(None)

        async def cancel_at_loss() -> None:
            await place.watch.lost.wait()
            limit.reschedule(0)

        mark = object()
        marking = handler_mark.set(mark)
        try:
            async with limit:
                watching = asyncio.create_task(cancel_at_loss())
                try:
                    return cast(T, await called)
                finally:
                    watching.cancel()
        except TimeoutError:
            if not limit.expired():
                raise
            raise LockLost(f"{self._what} was lost") from None
        finally:
            handler_mark.reset(marking)
            await wait_for_threads(running_threads(mark))  # a cancellation does not end a call of `asyncio.to_thread`

    async def _resign_from(self, owner: object, place: Place, *, waits: bool) -> bool:
        """Returns whether leadership was lost before. The leader's function may have resigned itself."""
        if self._holdings.of(owner) is not place:
            return place.watch.is_lost
        return await self._leave(owner, place, waits=waits)

    async def proclaim(self, value: Bytes, *, timeout: float | None = None) -> None:
        """Replace the proclaimed value. Raises NotHeld, or FencingTokenStale when leadership was lost."""
        place = self._owned()
        await self.guard().put(place.key, value, lease=place.lease.id, timeout=timeout)

    async def resign(self) -> None:
        """Give up leadership: the next candidate leads. Raises NotHeld, or LockLost when leadership was lost before."""
        await self._release(*self._held())

    async def leader(self) -> Leader | None:
        """The current leader, or None."""
        return (await self._read_leader())[0]

    async def observe(self) -> AsyncIterator[Leader]:
        """Yield the current leader, or the first one once there is one, then each new leader and each new value.

        One that observes so slowly that the cluster has compacted the history goes on with the current leader.
        """
        last: Leader | None = None
        revision: Revision = 0
        forever = Deadline(None)
        while True:
            try:
                # As of the revision at which the last leader ended: until now there may have been several.
                leader, revision = await self._read_leader(revision)
                if leader is None:
                    revision = await self._next_entry(revision)
                    continue
                if leader != last:
                    yield leader
                last = leader
                async with self._kv.watch(leader.key, start_revision=revision + 1) as watch:
                    async for event in watch:
                        revision = event.revision
                        if event.type == "delete" or not is_entry(event.kv, self._prefix):
                            break
                        last = last._replace(value=event.value, revision=revision)
                        yield last
            except Compacted:
                revision = 0
            except RaftKVError as error:
                await wait_out(self._kv, forever, f"the leader of election {self._name!r}", error)

    async def _next_entry(self, revision: Revision) -> Revision:
        """The next revision at which a key below the name was written."""
        async with self._kv.watch(prefix=self._prefix, start_revision=revision + 1, only="put") as watch:
            async for event in watch:
                return event.revision
        return 0

    async def _read_leader(self, revision: Revision = 0) -> tuple[Leader | None, Revision]:
        first, revision = await oldest_entry(self._kv, self._prefix, (WRITER, READER), revision)
        if first is None:
            return None, revision
        return Leader(first.key, first.create_revision, first.value, first.mod_revision), revision
