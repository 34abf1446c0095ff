# generate-blocking: forward blocking/election.py
"""Election: one leader among the candidates, which every client can observe.

An election is a lock: the oldest key under `NAME/` is the leader's, and its value is what the leader proclaims.
`proclaim` writes that value under the guard of the leader's own key, so a former leader cannot proclaim anything.
`observe` watches the leader's key. When the key is deleted, `observe` reads who was next at that revision, so it
reports every leader. The key layout is etcd's, so `etcdctl elect` can take part.
"""

from contextlib import asynccontextmanager
from functools import partial
from typing import Any, AsyncIterator, Awaitable, Callable, Coroutine, NamedTuple, TypeVar, cast

from raftkv.client.process import at_exit
from raftkv.client.recipes.base.adapter import is_blocking, runtime_of
from raftkv.client.recipes.base.handler_threads import handler_mark, running_threads, wait_for_threads
from raftkv.client.recipes.base.holding import TTL_S, AsyncFencedRecipe, OwnerPlace
from raftkv.client.recipes.base.key_queue import is_entry, oldest_entry
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.outages import PAUSE_S, is_temporary, pause_or_raise
from raftkv.client.recipes.base.reports import is_interrupt, is_success
from raftkv.client.recipes.base.waiting import Deadline, OutageLog
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.requests import Bytes, as_bytes
from raftkv.common.units import Revision
from raftkv.errors import ClientClosed, Compacted, FencingTokenStale, LockLost, RaftKVError
from raftkv.locks.lock import LockQueue
from raftkv.wire.queue_entries import CANDIDATE, READER, WRITER

T = TypeVar("T")


class Leader(NamedTuple):
    """The leader of an election, and the value that it has proclaimed.

    Attributes:
        key: The leader's key in the election.
        token: The fencing token of this leadership.
        value: The value that the leader has proclaimed last.
        revision: The revision at which the value was written.
    """

    key: bytes
    token: Revision
    value: bytes
    revision: Revision

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.value.decode()


class AsyncElection(AsyncFencedRecipe):
    """An election of one leader among many candidates; made by `kv.election(name)`.

    Tasks or threads can share the object, and each of them is then a candidate. The leader has `token`, `guard`,
    `lost`, `at_risk` and `check`, like the holder of a lock.
    """

    def __init__(self, kv: ClientOperations, name: Bytes, *, ttl: float = TTL_S, lease: Any = None) -> None:
        super().__init__(kv, name, "leadership of election", ttl, None, lease)
        self._queue = LockQueue(kv, self._prefix, CANDIDATE)

    def campaign(self, value: Bytes | None = None, timeout: float | None = None) -> Coroutine[Any, Any, Revision]:
        """Become a candidate, and wait until this candidate is the leader.

        Once the client has reached the cluster, the wait continues through outages. The candidate leads until it calls
        `resign` or loses leadership, which sets `lost`.

        Args:
            value: The value to proclaim, such as the leader's address. None means HOST:PID.
            timeout: Seconds to wait at most. None means no limit.

        Returns:
            The fencing token of this leadership.

        Raises:
            NotAcquired: The candidate did not become the leader in time, and has withdrawn.
            LockLost: The lease that was passed as `lease=` was lost.
            InvalidRequest: This thread or task already leads through this object.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        data = None if value is None else as_bytes(value)
        join, first_txn = partial(self._queue.join, data), partial(self._queue.first_txn, data)
        return self._take(self._holdings.enter(), Deadline(timeout), join, first_txn)

    @asynccontextmanager
    async def lead(self, value: Bytes | None = None, timeout: float | None = None) -> AsyncIterator["AsyncElection"]:
        """Be the leader for the length of a block, which begins with `campaign` and ends with `resign`.

        The block is not interrupted when leadership is lost. Check `lost`, write through `guard()`, or use
        `keep_leading`. Its end then raises LockLost, also in place of `sys.exit(0)`. To exit with 0 after a loss, catch
        that error outside the block.

        Args:
            value: The value to proclaim, such as the leader's address. None means HOST:PID.
            timeout: Seconds to wait for leadership at most. None means no limit.

        Yields:
            This election.

        Raises:
            NotAcquired: The candidate did not become the leader in time.
            LockLost: Leadership was lost before the end of the block.
            RaftKVError: The cluster is unavailable, or has refused the call.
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
        """Call `work()` as the leader. Whenever leadership is lost, campaign again and call it again.

        `work` should use `guard()` and `lost` of this object. With the asyncio client, `work` is cancelled when
        leadership is lost, and its calls of `asyncio.to_thread` are waited for. With the blocking client, `work` has to
        return by itself when `lost` is set.

        `work` is also called again if it raises FencingTokenStale or LockLost because leadership was lost, or an error
        of raftkv because the cluster is unavailable or full. After any other exception it resigns and re-raises.

        Args:
            work: A function without arguments. It must be a coroutine function for the asyncio client, and a plain
                function for the blocking client.
            value: The value to proclaim, such as the leader's address. None means HOST:PID.

        Returns:
            The result of the first call of `work` that returns while this candidate still leads. The candidate has
            resigned by then.

        Raises:
            TypeError: `work` is the wrong kind of function for this client, or a generator function.
            LockLost: The lease that was passed as `lease=` was lost.
            ClientClosed: The client was closed. That is how another thread stops this call.
            RaftKVError: The cluster has never been reached, or has refused the call.

        Examples:
            >>> election = kv.election("scheduler")
            >>> async def schedule():
            ...     await election.guard().put("plan", "run model-7")
            ...     return "planned"
            >>> await election.keep_leading(schedule)
            'planned'
        """
        log = OutageLog(f"campaigning again for {self._what}")
        while True:
            try:
                await self.campaign(value)
            except ClientClosed:
                at_exit.end_thread_if_exiting()
                raise
            owner, place = self._held()
            try:
                result = await self._until_lost(work, place)
            except BaseException as error:
                was_lost = await self._resign_from(owner, place, waits=not is_interrupt(error))
                if isinstance(error, RaftKVError) and is_temporary(error):
                    log.on_failure(error)
                    # Without a pause this could spin, because a campaign can succeed while the request of `work` keeps
                    # failing.
                    await runtime_of(self._kv).sleep(PAUSE_S)
                elif was_lost and is_success(error) and not place.watch.is_given_up:
                    raise LockLost(f"{self._what} was lost before its work called sys.exit") from error
                elif not (was_lost and isinstance(error, (FencingTokenStale, LockLost))):
                    raise
            else:
                if not (was_lost := await self._resign_from(owner, place, waits=True)):
                    return result
            if not place.lease.is_own:
                place.lease.check()
            at_exit.end_thread_if_exiting()
            if was_lost and not self._kv._is_closed:
                warn("%s was lost: campaigning again", self._what)

    async def _until_lost(self, work: Callable[[], Awaitable[T]], place: OwnerPlace) -> T:
        """Call `work` and return its result. Raises LockLost if it was cancelled because leadership was lost."""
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

        # `work` has to run in the caller's task, because that task owns the leadership. It is cancelled through
        # `asyncio.timeout`, which can tell its own cancellation from one that comes from outside.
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
            await wait_for_threads(running_threads(mark))  # a cancellation does not stop a call of `asyncio.to_thread`

    async def _resign_from(self, owner: object, place: OwnerPlace, *, waits: bool) -> bool:
        """Resign, unless `work` has already done so. Returns whether leadership had been lost before."""
        if self._holdings.of(owner) is not place:
            return place.watch.is_lost
        return await self._leave(owner, place, waits=waits)

    async def proclaim(self, value: Bytes, *, timeout: float | None = None) -> None:
        """Replace the value that this leader proclaims, without a new election.

        Args:
            value: The new value, which `leader` and `observe` report.
            timeout: The time limit of the call in seconds. None uses the client's default.

        Raises:
            NotHeld: The caller has not won the election through this object.
            FencingTokenStale: Leadership was lost.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        place = self._owned()
        await self.guard().put(place.key, value, lease=place.lease.id, timeout=timeout)

    async def resign(self) -> None:
        """Give up leadership, so that the next candidate leads.

        During an outage, the request is repeated until it succeeds or the lease has expired.

        Raises:
            NotHeld: The caller has not won the election through this object.
            LockLost: Leadership had been lost before, so another candidate may have led meanwhile.
        """
        await self._release(*self._held(to_release=True))

    async def leader(self) -> Leader | None:
        """Ask the cluster who leads now.

        Returns:
            The current leader, or None if there is no candidate.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return (await self._read_leader())[0]

    async def observe(self) -> AsyncIterator[Leader]:
        """Iterate over the leaders of the election and the values that they proclaim.

        Once the client has reached the cluster, the iteration continues through outages. If the observer falls so far
        behind that the history is compacted, it continues with the current leader.

        Yields:
            The current leader, as soon as there is one. After that, each new leader and each newly proclaimed value.

        Raises:
            RaftKVError: The cluster has never been reached, or has refused the call.
        """
        last: Leader | None = None
        revision: Revision = 0
        forever = Deadline(None)
        while True:
            try:
                # Read at the revision at which the last leader's key was deleted. A read of the current state would
                # miss the leaders that have come and gone since.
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
                await pause_or_raise(self._kv, forever, f"the leader of election {self._name!r}", error)

    async def _next_entry(self, revision: Revision) -> Revision:
        """Wait for the first put below the name after `revision`. Returns its revision, or 0 if the watch is closed."""
        async with self._kv.watch(prefix=self._prefix, start_revision=revision + 1, only="put") as watch:
            async for event in watch:
                return event.revision
        return 0

    async def _read_leader(self, revision: Revision = 0) -> tuple[Leader | None, Revision]:
        first, revision = await oldest_entry(self._kv, self._prefix, (WRITER, READER), revision)
        if first is None:
            return None, revision
        return Leader(first.key, first.create_revision, first.value, first.mod_revision), revision
