"""The event `lost` of a claim: set when the claim's key is deleted, as by `cancel`, or when its lease is lost.

The first use of the event has to tell a loss that has happened before. A blocking client asks the cluster then. An
asyncio client cannot, because a property does not wait: it has watched the claim since it was WATCHED_AFTER_S old. So
a short claim costs no request. From the first use on, a task or a thread waits for the loss.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Coroutine, Final, Mapping

from raftkv.client.recipes.base.adapter import LeaseHandle, is_blocking, new_event, run, start
from raftkv.client.recipes.base.waiting import Deadline, wait_keys
from raftkv.client.sansio.requests import Until
from raftkv.client.sansio.txn import CreateRevision
from raftkv.common.units import Revision
from raftkv.errors import RaftKVError

if TYPE_CHECKING:
    import asyncio

WATCHED_AFTER_S: Final = 1.0
CHECK_TIMEOUT_S: Final = 1.0
"""The timeout of the first check of a blocking client."""


class ClaimWatch:
    """Watches the keys of one claim, which have these create revisions.

    The claim is lost when one of them is deleted.
    """

    def __init__(self, lease: LeaseHandle, keys: Mapping[bytes, Revision]) -> None:
        self._kv = lease.kv
        self._lease = lease
        self._keys = keys
        self._event: asyncio.Event | None = None
        self._task: Any = None
        self._is_lost = False
        self._is_over = False
        self._timer: Any = None
        if not is_blocking(self._kv):
            from asyncio import get_running_loop

            self._timer = get_running_loop().call_later(WATCHED_AFTER_S, self._begin)

    @property
    def lost(self) -> "asyncio.Event":
        """The event. In a forked child it is that of the lease, which counts as set."""
        return self._lease.lost if self._lease.is_inherited else self._begin()

    @property
    def is_lost(self) -> bool:
        """Whether it is known to be lost. This starts no watch."""
        return self._is_lost or self._lease.lost.is_set()

    def lose(self) -> None:
        """Set the event, also if it is made later."""
        self._is_lost = True
        if self._event is not None:
            self._event.set()

    def follow(self, watch: Coroutine[Any, Any, None]) -> None:
        """Begin at once, with a watch of the holder's own that calls `lose`."""
        self._event = new_event(self._kv)
        self._task = start(self._kv, watch, "raftkv-grant")

    def end(self) -> None:
        """The claim was given up in an orderly way, which is no loss."""
        self._is_over = True
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._task.cancel()

    def _begin(self) -> "asyncio.Event":
        if self._event is None:
            self._event = new_event(self._kv)
            if self.is_lost:
                self.lose()
            elif not self._is_over:
                revision = run(self._check(CHECK_TIMEOUT_S)) if is_blocking(self._kv) else None
                if not self._is_lost:
                    self._task = start(self._kv, self._watch(revision), "raftkv-claim")
        return self._event

    async def _check(self, timeout: float | None) -> Revision:
        """Set the event if the claim is lost by now. Returns the revision of the answer, or 0 without one."""
        is_held = [CreateRevision(key) == token for key, token in self._keys.items()]
        try:
            found = await self._kv.txn().if_(*is_held).commit(timeout=timeout)
        except RaftKVError:
            return 0
        if not found.succeeded and not self._is_over:
            self.lose()
        return found.revision

    async def _watch(self, revision: Revision | None) -> None:
        """Wait until a key is deleted, or written again. `revision`: that of the first check, if there was one."""
        if revision is None:
            revision = await self._check(None)
        if self._is_lost:
            return
        until: Until = "differs" if revision else "deleted"
        keys, forever = list(self._keys), Deadline(None)
        with suppress(RaftKVError):  # the lease is lost, or the client is closed
            await wait_keys(self._kv, keys, until=until, any=True, after=revision, deadline=forever, lease=self._lease)
        if not self._is_over:
            self.lose()
