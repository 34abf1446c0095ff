"""Election: one leader among the candidates, which every client can observe.

It is a lock: the oldest key under `NAME/` is the leader, the next one succeeds it, and the key's value is what the
leader proclaims. `proclaim` writes that value under the guard of the leader's own key, so a deposed leader cannot
overwrite its successor's value. `observe` watches the leader's key. When it is deleted, it reads who was next at that
revision, so it reports every leader. The key layout is etcd's, so `etcdctl elect` can take part.

`blocking/election.py` forwards to this file.
"""

from contextlib import asynccontextmanager
from functools import partial
from typing import Any, AsyncIterator, Coroutine, NamedTuple

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.base.holding import TTL_S, AsyncHeld
from raftkv.client.recipes.base.key_queue import CANDIDATE, READER, WRITER, oldest_entry
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.recipes.lock import LockQueue
from raftkv.client.sansio.requests import Bytes, as_bytes
from raftkv.common.units import Revision
from raftkv.errors import Compacted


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

        Returns the fencing token.
        Raises NotAcquired when the time is over.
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
                        if event.type == "delete":
                            break
                        last = last._replace(value=event.value, revision=revision)
                        yield last
            except Compacted:
                revision = 0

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
