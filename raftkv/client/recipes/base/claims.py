"""What queues and jobs have in common: the lease of a worker, its wait for work, and its claims.

Grants of a pool are held as claims are.

`blocking/claims.py` forwards to this file.
"""

import os
from functools import partial
from typing import TYPE_CHECKING, Any, Awaitable, Callable, Mapping, Self, TypeVar, cast

from raftkv.client.process.pickling import Remade, refuse_pickle
from raftkv.client.recipes.base.adapter import ClientOperations, LeaseHandle
from raftkv.client.recipes.base.claim_watch import ClaimWatch
from raftkv.client.recipes.base.entry_choice import EntryChoice
from raftkv.client.recipes.base.holding import enter_lease
from raftkv.client.recipes.base.idle_workers import IdleWorker
from raftkv.client.recipes.base.names import prefix_of, printable
from raftkv.client.recipes.base.outages import Expiring, is_temporary, release, through_outages
from raftkv.client.recipes.base.reports import is_success
from raftkv.client.recipes.base.waiting import Deadline, check_reachable, check_seconds
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.requests import Bytes
from raftkv.common.units import Revision
from raftkv.errors import LeaseNotFound, LockLost, NotAcquired, RaftKVError

if TYPE_CHECKING:
    import asyncio

    from raftkv.client.verbs import AsyncGuarded

C = TypeVar("C")


class SharedLease:
    """The lease that all claims of one object share. The first claim grants it; it is replaced after it was lost.

    Several tasks or threads may call `enter` at once. All get the same lease, and a second one that was granted
    meanwhile is revoked. Each forked child that uses the object has a lease of its own.

    The lease ends when the program has dropped the object and all its claims: nobody could acknowledge them any more.
    Those in `tokens` can be reported by their token alone, so the lease stays for them.
    """

    def __init__(self, kv: ClientOperations, ttl: float, user_lease: Any) -> None:
        self._kv = kv
        self._ttl = ttl
        self._user_lease = user_lease
        self._current: dict[int, LeaseHandle] = {}  # by process id; setdefault is atomic between threads
        self.tokens: set[tuple[str, Revision]] = set()  # with the id of the job: claims of one batch share a token

    def __del__(self) -> None:
        lease = getattr(self, "_current", {}).get(os.getpid())  # `__init__` may have been interrupted
        if lease is not None and lease.is_own and not self.tokens:
            lease.kept._drop()

    async def enter(self) -> LeaseHandle:
        """The current lease, or a new one. Raises the RaftKVError of a failed grant."""
        current = self._current.get(os.getpid())
        if current is not None:
            if not current.lost.is_set():
                return current
            await self.end(current)
        lease = await enter_lease(self._kv, self._ttl, self._user_lease, "the claim of this worker")
        entered = self._current.setdefault(os.getpid(), lease)
        if entered is not lease:
            await lease.end()
        return entered

    async def end(self, only: LeaseHandle | None = None) -> None:
        """Revoke the lease, and with it all claims. With `only`, do so only if that is still the current lease."""
        current = self._current.get(os.getpid())
        if current is None or (only is not None and current is not only):
            return
        current.check_owner()  # before it is forgotten
        lease = self._current.pop(os.getpid(), None)
        if lease is not None:
            await lease.end()


def _shown(hold: Any) -> str:
    """`<JobClaim 'a': token 41>`, for either client. It does not use `lost`, which would begin to watch the claim."""
    name = printable(hold.id) if isinstance(hold.id, bytes) else hold.id
    own = getattr(hold, "_async", hold)
    is_held = not own._watch.is_lost and own._lease.valid_for
    return f"<{type(hold).__name__} {name!r}: {f'token {hold.token}' if is_held else 'lost'}>"


class AsyncHold:
    """The base of claims and grants."""

    __reduce__ = refuse_pickle
    __repr__ = _shown

    def __init__(self, lease: LeaseHandle, keys: Mapping[bytes, Revision]) -> None:
        """It is lost when one of `keys` has not its create revision any more. That of the first one is the token."""
        self._lease = lease
        self._keys = keys
        self._watch = ClaimWatch(lease, keys)
        self._is_open = True
        self._is_late = False
        """Whether it was still held when it was given up, and an outage has delayed that."""
        self.token: Revision = next(iter(keys.values()))
        """The fencing token."""

    @property
    def lost(self) -> "asyncio.Event":
        """An event, set when it was taken away, or when its lease has ended or may have expired without a renewal.

        An item can be removed, a job can be cancelled or exceed a time limit, and the cluster can end a grant.
        Giving it up does not set the event.
        """
        return self._watch.lost

    @property
    def valid_for(self) -> float:
        """Seconds from now for which it is certainly held, unless it is taken away: see `lost`."""
        return self._watch.valid_for

    def guard(self, kv: Any = None) -> "AsyncGuarded":
        """The writes of `kv` (default: this object's client), which the cluster refuses once it is lost."""
        self._lease.check_process()
        guarded = self._lease.kv if kv is None else kv
        for key, token in self._keys.items():
            guarded = guarded.guarded(key, token)
        return cast("AsyncGuarded", guarded)

    def _close(self) -> None:
        """It was given up in an orderly way."""
        self._is_open = False
        self._watch.end()

    async def _give_up(self, what: str, attempt: Callable[[bool], Awaitable[None]], *, waits: bool) -> None:
        """Close it, and repeat the request that ends it while its lease is valid. `what` and `waits`: see `release`.

        `attempt` gets whether an earlier one may have happened, and raises LockLost if the hold was gone before.
        Raises that, or the last error. Then it is still open, unless the repetitions go on in the background.
        """
        self._lease.check_owner()
        self._close()
        was_held, may_have_happened = not self._watch.is_lost, False
        certain = Expiring(self._lease.valid_for)

        async def repeated() -> None:
            nonlocal may_have_happened
            was_sent, may_have_happened = may_have_happened, True
            try:
                await attempt(was_sent)
            except RaftKVError as error:
                may_have_happened = was_sent or error.may_have_happened
                self._is_late |= was_held and is_temporary(error)
                raise

        try:
            await release(self._lease.kv, self._lease, what, repeated, waits=waits)
        except RaftKVError as error:
            is_expired = self._lease.valid_for <= 0
            self._is_late |= was_held and certain.valid_for <= 0  # also one request can outlast the lease
            if not self._is_late and (is_expired or isinstance(error, LockLost)):
                self._watch.lose()
                if is_temporary(error):
                    raise LockLost(f"{self._lease.what}: its lease has ended") from error
            self._is_open = not isinstance(error, LockLost) and (waits or not is_temporary(error))
            raise

    def _on_block_failed(self, failure: RaftKVError, error: BaseException | None) -> None:
        """`_give_up` has failed at the end of a block, which `error` has ended. Raises `failure` if that is news."""
        if error is not None and not is_success(error):
            return  # the program has to see its own exception
        if not self._is_late:
            raise failure
        # The work was done while it was held, so the block has not failed.
        warn("the end of %s did not reach the cluster in time: %s: %s", _shown(self), failure.code, failure.message)


class AsyncWorkQueue(Remade):
    """The base of queues and jobs."""

    _choice: EntryChoice

    def __init__(self, kv: ClientOperations, name: Bytes, ttl: float, lease: Any) -> None:
        check_seconds(ttl, "ttl")
        self.kv = kv
        self._prefix = prefix_of(name)
        self._shared_lease = SharedLease(kv, ttl, lease)

    async def close(self) -> None:
        """Revoke the lease of the claims. Unfinished items and jobs can be claimed again."""
        await self._shared_lease.end()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        await self.close()

    async def _claim(
        self,
        timeout: float | None,
        find: Callable[[IdleWorker], Awaitable[C]],
        withdraw: Callable[[C], Awaitable[None]],
    ) -> C:
        """The claim that `find` waits for. When the worker's own lease ends meanwhile, it goes on with a new one.

        `find` is called again after a temporary error. Whenever it raises, it has withdrawn what it may have claimed.
        """
        deadline, is_first = Deadline(timeout), True
        what = f"work from {printable(self._prefix[:-1])!r}"

        async def attempt(idle: IdleWorker) -> C:
            try:
                return await find(idle)
            except RaftKVError as error:
                if is_temporary(error):
                    self._choice.forget()  # the entry that it has tried may still be the next one
                raise

        while True:
            lease = await through_outages(self.kv, deadline, what, self._shared_lease.enter)
            idle = IdleWorker(lease, self._prefix, deadline)
            try:
                claim = await through_outages(self.kv, deadline, what, partial(attempt, idle))
                break
            except (LockLost, LeaseNotFound) as error:
                # The keys of this call end with the lease. Earlier claims have set their `lost`.
                await self._shared_lease.end(lease)  # another thread may have a new one by now
                self._choice.forget()  # the entry that it has tried may still be the next one
                if not lease.is_own:
                    raise
                if deadline.has_passed and not is_first:  # the first lease may have ended before this call
                    await check_reachable(self.kv, partial(self.kv.lease_ttl, lease.id))
                    raise NotAcquired(f"nothing could be claimed in time: {error.message}") from error
                is_first = False
            except BaseException:
                await idle.leave()
                raise
        try:
            await idle.leave()
        except BaseException:
            await withdraw(claim)
            raise
        return claim
