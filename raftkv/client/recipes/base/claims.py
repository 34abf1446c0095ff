# generate-blocking: forward blocking/claims.py
"""What queues of items and of jobs have in common: a worker's lease, its wait for work, and its claims.

The grants of a pool use the same base class as claims.
"""

import os
from functools import partial
from typing import TYPE_CHECKING, Any, Awaitable, Callable, Collection, Mapping, Self, TypeVar, cast

from raftkv.client.process.pickling import PickledByArguments, refuse_pickle
from raftkv.client.recipes.base.adapter import LeaseHandle
from raftkv.client.recipes.base.claim_watch import ClaimWatch, SeenExpiry, add_void_reasons
from raftkv.client.recipes.base.ending import Ending, ending_of
from raftkv.client.recipes.base.hold import Hold, Work
from raftkv.client.recipes.base.holding import enter_lease
from raftkv.client.recipes.base.idle_workers import IdleWorker
from raftkv.client.recipes.base.names import prefix_of, printable
from raftkv.client.recipes.base.open_block import DeadlineOrStop, enclosing_block, innermost, is_saving
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.outages import Expiring, is_temporary, release, through_outages
from raftkv.client.recipes.base.reports import is_success
from raftkv.client.recipes.base.waiting import Deadline, check_reachable, check_seconds
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.requests import Bytes
from raftkv.common.units import Revision
from raftkv.errors import LeaseNotFound, LockLost, NotAcquired, NotHeld, RaftKVError

if TYPE_CHECKING:
    import asyncio

    from raftkv.client.verbs.writes import AsyncGuarded

C = TypeVar("C")


class SharedLease:
    """The lease that all claims of one queue object share. It is granted for the first claim, and replaced if lost.

    Several tasks or threads may call `enter` at once. All get the same lease, and a second one that was granted
    meanwhile is revoked. Each forked child that uses the object has a lease of its own.

    The lease is released when the program has dropped the object and all its claims, because nobody could acknowledge
    them any more. The exception is the claims in `tokens`: their token is enough to report their result, so the lease
    stays.
    """

    def __init__(self, kv: ClientOperations, ttl: float, user_lease: Any) -> None:
        self._kv = kv
        self._ttl = ttl
        self._user_lease = user_lease
        self._current: dict[int, LeaseHandle] = {}  # by process id; setdefault is atomic between threads
        self.tokens: Collection[object] = ()

    def __del__(self) -> None:
        try:
            lease = self._current.get(os.getpid())
        except (AttributeError, TypeError):  # `__init__` was interrupted, or uWSGI has unloaded the modules
            return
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
        """Revoke the lease, and with it all claims. If `only` is given, do so only if it is still the current lease."""
        current = self._current.get(os.getpid())
        if current is None or (only is not None and current is not only):
            return
        current.check_owner()  # if this raises, the lease must still be known
        lease = self._current.pop(os.getpid(), None)
        if lease is not None:
            await lease.end()

    async def claim(
        self,
        prefix: bytes,
        timeout: float | None,
        find: Callable[[IdleWorker], Awaitable[C]],
        withdraw: Callable[[C], Awaitable[None]],
        on_failure: Callable[[], None] = lambda: None,
        *,
        checks_block: bool = True,
    ) -> C:
        """Return the claim that `find` waits for. If the worker's own lease is lost meanwhile, continue with a new one.

        `find` is called again after a temporary error. Before it raises, it must withdraw whatever it may have claimed.
        `withdraw` undoes a claim that cannot be returned because the caller was interrupted. `on_failure` is called
        before `find` is called again.

        Inside a `stoppable` block, the call is one of its checks, so that an idle worker stops too.
        """
        if not checks_block or (block := enclosing_block()) is None:
            return await self._claim(prefix, Deadline(timeout), find, withdraw, on_failure)
        block.check()
        try:
            return await self._claim(prefix, DeadlineOrStop(timeout, block), find, withdraw, on_failure)
        except RaftKVError:
            block.check()
            raise

    async def _claim(
        self,
        prefix: bytes,
        deadline: Deadline,
        find: Callable[[IdleWorker], Awaitable[C]],
        withdraw: Callable[[C], Awaitable[None]],
        on_failure: Callable[[], None],
    ) -> C:
        is_first = True
        what = f"work from {printable(prefix[:-1])!r}"

        async def attempt(idle: IdleWorker) -> C:
            try:
                return await find(idle)
            except RaftKVError as error:
                if is_temporary(error):
                    on_failure()
                raise

        while True:
            lease = await through_outages(self._kv, deadline, what, self.enter)
            idle = IdleWorker(lease, prefix, deadline)
            try:
                claim = await through_outages(self._kv, deadline, what, partial(attempt, idle))
                break
            except (LockLost, LeaseNotFound) as error:
                # The keys of this call are deleted with the lease. Earlier claims have set their `lost`.
                await self.end(lease)  # another thread may have a new one by now
                on_failure()
                if not lease.is_own:
                    raise
                if deadline.has_passed and not is_first:  # the first lease may have been lost before this call
                    await check_reachable(self._kv, partial(self._kv.lease_ttl, lease.id))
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


def _shown(hold: Any) -> str:
    """The repr of a hold of either client, such as `<JobClaim 'a': token 41>`.

    It avoids `lost`, which would start a watch.
    """
    name = printable(hold.id) if isinstance(hold.id, bytes) else hold.id
    own = getattr(hold, "_async", hold)
    is_held = own._watch.peek_valid_for() > 0
    return f"<{type(hold).__name__} {name!r}: {f'token {hold.token}' if is_held else 'lost'}>"


class AsyncClaimBase:
    """The base class of claims on items and jobs, and of the grants of a pool."""

    __reduce__ = refuse_pickle
    __repr__ = _shown
    _void_reason: list[str] | None = None
    """For a hold whose key can outlast it: a list that its guards share. They refuse all writes once it has a text."""
    _is_unfinished = False
    """Whether the latest `stoppable` block of this claim was stopped, so that a normal exit is no success."""

    def __init__(self, lease: LeaseHandle, keys: Mapping[bytes, Revision], *, has_timer: bool = True) -> None:
        """`keys` maps the keys of the hold to their create revisions, of which the first is the fencing token.

        The hold is lost when one of the keys no longer has its create revision. `has_timer` is passed to ClaimWatch.
        """
        self._lease = lease
        self._keys = keys
        self._watch = ClaimWatch(lease, keys, has_timer=has_timer)
        self._is_open = True
        self._is_release_late = False
        """Whether the hold was still valid when its release began, but an outage has delayed the release."""
        self.token: Revision = next(iter(keys.values()))
        """The fencing token of this claim or grant."""

    @property
    def lost(self) -> "asyncio.Event":
        """An event that is set when this claim or grant is lost.

        That happens when its lease was revoked, or may have expired because no renewal succeeded. It also happens when
        an item is removed, when a job is cancelled or exceeds a time limit, and when the cluster revokes a grant. The
        event is not set when the holder itself releases the claim or grant.
        """
        return self._watch.lost

    @property
    def valid_for(self) -> float:
        """Seconds from now for which this claim or grant is certain to last, even if no renewal succeeds.

        It can still be taken away earlier, as `lost` describes. The value is 0 once it is lost.
        """
        return self._watch.valid_for

    @property
    def at_risk(self) -> "asyncio.Event":
        """An event that is set while a renewal of the lease of this claim or grant is overdue.

        It is an early warning, which leaves the holder time to finish before the claim or grant is lost.
        Work that stops early because of it must call `nack`, or the end of the claim's block reports a success.
        """
        return self._lease.at_risk

    @property
    def held(self) -> bool:
        """Whether the holder has not released this claim or grant yet.

        This does not ask the cluster, and stays True after a loss, which `lost` reports. It is False in a forked child.
        """
        return self._is_open and not self._lease.is_inherited

    def check(self) -> None:
        """Raise an error unless this claim or grant still lasts, as far as `valid_for` knows.

        Raises:
            LockLost: The claim or grant is lost, or its lease may have expired.
            NotHeld: The holder has released it, or the caller is a forked child of the holder.
        """
        self._lease.check_process()
        if not self._is_open:
            raise NotHeld(f"{self._lease.what} has been released")
        valid_s = self.valid_for  # This comes first, so that either error counts as having seen the loss.
        self._lease.check()
        if valid_s <= 0:
            raise LockLost(f"{self._lease.what} was taken away")

    def guard(self, kv: Any = None) -> "AsyncGuarded":
        """Make writes conditional on this claim or grant.

        Args:
            kv: The client, or the result of another `guard`, through which to write. None means this object's client.

        Returns:
            An object with the client's methods for writing. They raise FencingTokenStale, and change nothing, once the
            claim or grant is lost or released. After the holder has seen the loss of its lease, they do so even if the
            cluster still has the claim or grant, because the work may have stopped early.

        Raises:
            NotHeld: The caller is a forked child of the holder.
        """
        self._lease.check_process()
        guarded: Any = self._lease.kv if kv is None else kv
        for key, token in self._keys.items():
            guarded = guarded.guarded(key, token)
        if self._void_reason is not None:
            add_void_reasons(guarded, self._void_reason)
        add_void_reasons(guarded, SeenExpiry(self._watch, self._lease))
        return cast("AsyncGuarded", guarded)

    @property
    def _what(self) -> str:
        """The hold's name in messages."""
        return self._lease.what

    def _as_hold(self) -> Hold:
        """Describe the claim for `stoppable`."""
        if not self.held:
            raise NotHeld(f"{self!r} is not held by this process")
        return Hold(self._what, self._watch.check_lost, work=Work(self, self._set_unfinished))

    def _set_unfinished(self, is_unfinished: bool) -> None:
        self._is_unfinished = is_unfinished

    @property
    def _saw_stop(self) -> bool:
        """Whether the work has seen the stop of `Jobs.work`, which only the claim of a job can."""
        return False

    def _ending(self, error: BaseException | None) -> Ending:
        """How the claim ends if its work finishes now, with this error or with None."""
        saw_loss = self._watch.was_seen_lost
        return ending_of(error, saw_stop=self._saw_stop, saw_loss=saw_loss, is_unfinished=self._is_unfinished)

    async def _check_block_order(self, withdraw: Callable[[], Awaitable[None]]) -> None:
        """Refuse to begin the claim's block inside a `stoppable` block that would save after the claim's release."""
        if (block := innermost.get()) is not None and not is_saving.get() and block.saves_after(self):
            await withdraw()
            raise RuntimeError(
                "the `stoppable` block around this claim would save after the claim is released. Claim first: "
                "`with queue.claim() as claim, raftkv.stoppable(claim, save=save) as check:`"
            )

    def _close(self) -> None:
        """Mark the hold as released by its holder, and stop watching it."""
        self._is_open = False
        self._watch.end()

    async def _give_up(self, what: str, attempt: Callable[[bool], Awaitable[None]], *, waits: bool) -> None:
        """Close the hold, and repeat the request that releases it for as long as its lease is valid.

        `what` and `waits` are passed to `release`. `attempt` learns whether an earlier attempt may have taken effect,
        and raises LockLost if the hold was already gone. This method raises that LockLost, or the error of the last
        attempt. After another error than LockLost the hold is open again, unless the attempts continue in the
        background.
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
                self._is_release_late |= was_held and is_temporary(error)
                raise

        try:
            await release(self._lease.kv, self._lease, what, repeated, waits=waits)
        except RaftKVError as error:
            is_expired = self._lease.valid_for <= 0
            self._is_release_late |= was_held and certain.valid_for <= 0  # even a single request can outlast the lease
            # This counts as a loss only if the hold had been lost anyway, and not just because the release was late.
            if not self._is_release_late and (is_expired or isinstance(error, LockLost)):
                self._watch.lose()
                if is_temporary(error):
                    problem = f"{self._lease.what}: its lease has ended"
                    raise LockLost(problem, may_have_happened=may_have_happened) from error
            self._is_open = not isinstance(error, LockLost) and (waits or not is_temporary(error))
            raise

    def _on_block_failed(self, failure: RaftKVError, error: BaseException | None) -> None:
        """Handle a `failure` of `_give_up` at the end of a block. `error` is the block's own exception, if any.

        The failure is raised unless the block has failed by itself, or the release was merely late.
        """
        if error is not None and not is_success(error):
            return  # the program has to see its own exception
        if not self._is_release_late:
            raise failure
        # The hold was valid for all of the work, so the block has not failed.
        warn("the end of %s did not reach the cluster in time: %s: %s", _shown(self), failure.code, failure.message)


class AsyncWorkQueue(PickledByArguments):
    """The base class of the queues of items and of jobs."""

    def __init__(self, kv: ClientOperations, name: Bytes, ttl: float, lease: Any) -> None:
        check_seconds(ttl, "ttl")
        self.kv = kv
        self._prefix = prefix_of(name)
        self._shared_lease = SharedLease(kv, ttl, lease)

    async def close(self) -> None:
        """Revoke the lease of this object's claims, so that other workers can claim its unfinished work.

        A lease that was passed as `lease=` is not revoked, and its claims stay. The object can be used again.

        Raises:
            InvalidRequest: The asyncio client is used from another event loop than its own.
        """
        await self._shared_lease.end()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        await self.close()
