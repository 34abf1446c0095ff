"""What both clients have beside the verbs: the opening and closing of their engine, and a method for every recipe.

A program that uses no recipe must not load any, so each method imports its own.
`blocking/base_client.py` is generated from this file.
"""

from typing import TYPE_CHECKING, Any, Mapping, Self

import raftkv.client.process.at_exit  # noqa: F401  # before a program adds handlers of its own
from raftkv.client.engine_choice import Factory, remember
from raftkv.client.options import Options
from raftkv.client.process.pickling import Remade, check_login
from raftkv.client.sansio.requests import Bytes, LiveLease
from raftkv.client.verbs import AsyncVerbs

if TYPE_CHECKING:
    from raftkv.client.recipes.barrier import AsyncBarrier, AsyncDoubleBarrier
    from raftkv.client.recipes.counter import AsyncCounter
    from raftkv.client.recipes.election import AsyncElection
    from raftkv.client.recipes.follow import AsyncFollow
    from raftkv.client.recipes.group import AsyncGroup
    from raftkv.client.recipes.jobs.jobs import AsyncJobs
    from raftkv.client.recipes.lock import AsyncLock
    from raftkv.client.recipes.pool import AsyncPool
    from raftkv.client.recipes.queue import AsyncQueue
    from raftkv.client.recipes.rendezvous.store import AsyncStore
    from raftkv.client.recipes.semaphore import AsyncSemaphore


class AsyncRecipes(AsyncVerbs):
    """A method for every recipe."""

    def lock(
        self,
        name: Bytes,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        lease: LiveLease | None = None,
        shared: bool = False,
        reentrant: bool = False,
        owner: Bytes = b"",
    ) -> "AsyncLock":
        """A fair lock for all clients that use this name: `async with kv.lock("merge") as lock:`; see docs/recipes.md.

        `ttl`: seconds until it is released if its holder fails. `timeout`: seconds for which `async with` and
        `acquire()` wait for it (None: no limit). `lease`: a kept lease to use instead of a new one. `shared`: a
        reader's lock. `reentrant`: the same thread or task can acquire it again. `owner`: a text that other clients
        see (default: HOST:PID). Raises InvalidRequest.
        """
        from raftkv.client.recipes.lock import AsyncLock

        return AsyncLock(
            self, name, ttl=ttl, timeout=timeout, lease=lease, shared=shared, reentrant=reentrant, owner=owner
        )

    def semaphore(
        self,
        name: Bytes,
        capacity: int,
        *,
        weight: int = 1,
        priority: int = 0,
        ttl: float = 10.0,
        timeout: float | None = None,
        lease: LiveLease | None = None,
        owner: str = "",
    ) -> "AsyncSemaphore":
        """A share of a semaphore: `async with kv.semaphore("gpu", 8, weight=2):`; see docs/recipes.md.

        The highest `priority` is next, then the oldest waiter. A smaller request cannot overtake the first one in the
        queue. Other arguments are those of `lock`. Raises InvalidRequest.
        """
        from raftkv.client.recipes.semaphore import AsyncSemaphore

        return AsyncSemaphore(
            self,
            name,
            capacity,
            weight=weight,
            priority=priority,
            ttl=ttl,
            timeout=timeout,
            lease=lease,
            owner=owner,
        )

    def election(self, name: Bytes, *, ttl: float = 10.0, lease: LiveLease | None = None) -> "AsyncElection":
        """Elects a leader among clients: `campaign`, `proclaim`, `observe`, `resign`; see docs/recipes.md.

        The arguments are those of `lock`.
        """
        from raftkv.client.recipes.election import AsyncElection

        return AsyncElection(self, name, ttl=ttl, lease=lease)

    def barrier(self, name: Bytes) -> "AsyncBarrier":
        """A barrier that clients close and open, and at which others wait while it is closed; see docs/recipes.md."""
        from raftkv.client.recipes.barrier import AsyncBarrier

        return AsyncBarrier(self, name)

    def double_barrier(
        self,
        name: Bytes,
        count: int,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        lease: LiveLease | None = None,
    ) -> "AsyncDoubleBarrier":
        """A double barrier: `count` participants enter together, and leave together; see docs/recipes.md."""
        from raftkv.client.recipes.barrier import AsyncDoubleBarrier

        return AsyncDoubleBarrier(self, name, count, ttl=ttl, timeout=timeout, lease=lease)

    def queue(
        self, name: Bytes, *, ttl: float = 10.0, lease: LiveLease | None = None, attempts: int = 0
    ) -> "AsyncQueue":
        """A durable queue of items for workers, first in, first out or by priority; see docs/recipes.md.

        `attempts`: an item that was claimed so often without success is put aside (0: never).
        """
        from raftkv.client.recipes.queue import AsyncQueue

        return AsyncQueue(self, name, ttl=ttl, lease=lease, attempts=attempts)

    def counter(self, name: Bytes) -> "AsyncCounter":
        """Open a counter: an integer that many clients can change at the same time.

        Args:
            name: The key that holds the number.

        Returns:
            The counter. Nothing is sent to the cluster until it is used.

        Examples:
            >>> visits = kv.counter("visits")
            >>> await visits.add(2)
            2
            >>> await visits.value()
            2
        """
        from raftkv.client.recipes.counter import AsyncCounter

        return AsyncCounter(self, name)

    def group(self, name: Bytes, *, ttl: float = 10.0, lease: LiveLease | None = None) -> "AsyncGroup":
        """A group of processes and its current members: `join`, `members`, `changes`; see docs/recipes.md."""
        from raftkv.client.recipes.group import AsyncGroup

        return AsyncGroup(self, name, ttl=ttl, lease=lease)

    def follow(self, prefix: Bytes) -> "AsyncFollow":
        """The keys below a prefix, as a mapping that stays current: `async with kv.follow("config/") as config:`.

        It is followed until `close` or the end of its block, through outages and compactions. The first read raises
        what `range` does. See docs/client.md.
        """
        from raftkv.client.recipes.follow import AsyncFollow

        return AsyncFollow(self, prefix)

    def pool(self, name: str) -> "AsyncPool":
        """A pool of resources, such as machines, memory or licences, that the cluster schedules by weight.

        See docs/recipes.md. Raises InvalidRequest.
        """
        from raftkv.client.recipes.pool import AsyncPool

        return AsyncPool(self, name)

    def jobs(
        self,
        name: Bytes,
        *,
        ttl: float = 10.0,
        lease: LiveLease | None = None,
        worker: str = "",
        resources: Mapping[str, object] | None = None,
    ) -> "AsyncJobs":
        """Jobs with their workers, states and results; see docs/recipes.md.

        `worker`: the name of this process in the history of jobs. `resources`: what it has, for jobs that ask for it.
        """
        from raftkv.client.recipes.jobs.jobs import AsyncJobs

        return AsyncJobs(self, name, ttl=ttl, lease=lease, worker=worker, resources=resources)

    def rendezvous(self, run_id: str, round_: int = 0, *, ttl: float = 30.0, timeout: float = 300.0) -> "AsyncStore":
        """The store in which the ranks of one round of a run find each other, with the semantics of TCPStore.

        It ends `ttl` seconds after its last participant has stopped. `timeout`: the default timeout of its calls in
        seconds. See docs/recipes.md. Raises InvalidRequest.
        """
        from raftkv.client.recipes.rendezvous.store import AsyncStore

        return AsyncStore._open(self, run_id, round_, ttl, timeout)


class AsyncBaseClient(Remade, AsyncRecipes):
    """The base of the asyncio client."""

    _end_work: Any = None
    """Set by `work` of jobs. It ends the calls of `work`, or returns False if one of them closes the client later."""

    def _open_engine(self, factory: Factory, options: Options) -> None:
        """Use a new engine of this factory from now on. An earlier engine is not closed."""
        remember(self)
        self._is_closed = False
        self._engine_factory = factory
        self._use_engine(factory.open_async(options))

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints that the client was given."""
        return self._kv_engine.cluster_view.endpoints

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Release what is still held, and close all connections. Calls in flight end with ClientClosed.

        First it stops the calls of `work` on its jobs, and waits for their handlers. In a handler it returns at once,
        and `work` closes the client at its end.

        With asyncio, nothing stays pending in the event loop, and InvalidRequest is raised in another event loop than
        the client's, unless that one is closed.
        """
        closes_now = True  # also when the wait is interrupted
        try:
            if self._end_work is not None:
                closes_now = await self._end_work(self)
        finally:
            if closes_now:
                await self._kv_engine.close(self._idle_lease_ids())
                self._is_closed = True
                self._use_engine(self._kv_engine)  # drops the idle leases and the engine's sessions

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {','.join(self.endpoints)}>"

    def __reduce__(self) -> Any:
        """As an equal new client. Raises InvalidRequest if it has a password, unless it is passed to a new process."""
        check_login(self._options.login, *self._made_with)
        return super().__reduce__()
