# generate-blocking: forward blocking/holding.py
"""The base of recipes in which an owner (owners.py) holds a key on a lease, from acquisition to release.

Locks, semaphores, elections, double barriers and groups differ only in how an owner writes its key and waits in the
queue (key_queue.py). `AsyncParticipant._take` does the rest.
"""

from contextlib import suppress
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Awaitable,
    Callable,
    Coroutine,
    Final,
    Literal,
    NoReturn,
    Self,
    TypeVar,
    cast,
    overload,
)

from raftkv.client.options import release_timeout
from raftkv.client.process.clock import monotonic
from raftkv.client.process.fork import inherited_error
from raftkv.client.process.pickling import PickledByArguments
from raftkv.client.recipes.base import owners
from raftkv.client.recipes.base.adapter import LeaseHandle, is_blocking, runtime_of
from raftkv.client.recipes.base.claim_watch import ClaimWatch, SeenExpiry, add_void_reasons
from raftkv.client.recipes.base.hold import Hold
from raftkv.client.recipes.base.key_queue import is_entry, newest_entries
from raftkv.client.recipes.base.names import prefix_of, printable
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.outages import (
    Expiring,
    is_temporary,
    pause_or_raise,
    release,
    through_outages,
    while_valid,
)
from raftkv.client.recipes.base.owners import PlacesByOwner, Thread, current_task
from raftkv.client.recipes.base.paging import read
from raftkv.client.recipes.base.reports import is_interrupt, must_raise
from raftkv.client.recipes.base.waiting import Deadline, OutageLog, check_reachable, check_seconds, own_timeout
from raftkv.client.sansio.requests import Bytes, as_integer, as_timeout
from raftkv.client.sansio.txn import CreateRevision, Delete
from raftkv.client.sansio.txn import Lease as LeaseOf
from raftkv.common.guesses import advises_on_arguments
from raftkv.common.units import Revision
from raftkv.errors import (
    ClientClosed,
    InvalidRequest,
    LeaseNotFound,
    LockLost,
    NotAcquired,
    NotHeld,
    RaftKVError,
    Unreachable,
)
from raftkv.wire.commands import Command

if TYPE_CHECKING:
    import asyncio

    from raftkv.client.verbs.writes import AsyncGuarded

TTL_S: Final = 10.0

T = TypeVar("T")


async def enter_lease(
    kv: ClientOperations,
    ttl: float,
    given: Any,
    what: str,
    timeout: float | None = None,
    *,
    reuses: bool = False,
    first_txn: Callable[[int], Command] | None = None,
) -> LeaseHandle:
    """Return a handle for the caller's lease `given`, or for a new lease of the recipe's own if that is None.

    With `reuses`, the lease may come from an earlier holder and serve a later one (kept_lease.py). Its only key then
    needs a name that was never used, so that nobody still waits for it. And no write with the lease may be in flight
    when the holder releases it.

    `first_txn` makes the transaction that puts the first key on a lease id. The grant of a new lease may include it,
    which `LeaseHandle.take_first_written` then reports.

    `timeout` is the caller's limit for waiting on other owners. The grant gets at least the client's default timeout,
    so that a slow connection or disk does not fail an `acquire` with a short `timeout`. Raises NotHeld in a forked
    child if `given` belongs to the parent process.
    """
    if given is not None:
        if not hasattr(given, "lost"):
            raise TypeError(f"`lease` must be a lease that the client keeps alive, from `kv.lease(ttl)`, not {given!r}")
        handle = LeaseHandle(kv, given, what, is_own=False)
        if handle.is_inherited:
            raise inherited_error("this lease")
        return handle
    lease = kv.lease(ttl, timeout=max(timeout, kv._timeout_s) if timeout else None)
    lease._uses_reserve = True
    lease._first_txn = first_txn
    try:
        if reuses:
            lease._reuse(what)
        return await LeaseHandle.enter(kv, lease, what)
    except RaftKVError as error:
        fail_acquisition(error, "a lease")


async def acquire_on_lease(
    kv: ClientOperations,
    ttl: float,
    given: Any,
    what: str,
    deadline: Deadline,
    acquire: Callable[[LeaseHandle], Awaitable[T]],
    *,
    reuses: bool = False,
    revokes_lost: bool = True,
    first_txn: Callable[[int], Command] | None = None,
) -> T:
    """Call `acquire` with a lease from `enter_lease`, and return its result. Replace an own lease if it is lost.

    Before `acquire` raises, it must give up its lease and its keys. With `revokes_lost`, a lost lease is revoked before
    the next one is used. The cluster may still have the old keys, and the caller would then wait behind itself.
    """
    is_first = True
    while True:
        # A failed grant is not repeated if the cluster has never answered, so that grant gets all the remaining time.
        timeout = None if deadline.timeout_s is None or kv._was_reached else deadline.remaining_s
        try:
            lease = await enter_lease(kv, ttl, given, what, timeout, reuses=reuses, first_txn=first_txn)
        except RaftKVError as error:
            await pause_or_raise(kv, deadline, what, error)
            continue
        try:
            return await acquire(lease)
        except (LockLost, LeaseNotFound) as error:
            # The first lease may be a reused one that had been lost before this call. That deserves a second try, even
            # after the deadline.
            is_late = deadline.has_passed and not (is_first and isinstance(error, LeaseNotFound))
            if not lease.is_own:
                raise
            if is_late:  # the caller never held anything, so the error is NotAcquired and not LockLost
                await check_reachable(kv, partial(kv.lease_ttl, lease.id))
                raise NotAcquired(f"{what} was not acquired in time: the lease of the waiter has ended") from error
            if revokes_lost and isinstance(error, LockLost):
                await through_outages(kv, deadline, what, partial(revoke, lease))
        is_first = False


async def revoke(lease: LeaseHandle, timeout: float | None = None) -> None:
    """Revoke a recipe's own lease. Only temporary errors are raised, so a lease that is already gone is no error."""
    try:
        await lease.kv.lease_revoke(lease.id, timeout=timeout)
    except RaftKVError as error:
        if is_temporary(error):
            raise


class OwnerPlace:
    """One owner's place in a recipe: its key and the lease of that key, both while it waits and while it holds."""

    cancelled_merges: "frozenset[asyncio.Future[object]]" = frozenset()
    """The threads of `Lock.publish` that still run although their call was cancelled (locks/merge_calls.py)."""

    def __init__(self, lease: LeaseHandle, owner: object = None) -> None:
        self.lease = lease
        self.owner = owner
        self.thread = Thread.current()
        self.task = current_task() if is_blocking(lease.kv) else None
        """The task that has called the blocking client, if any."""
        self.key = b""
        """The owner's key, or b"" if it has none. It is set before the key is written."""
        self.token: Revision = 0
        """The create revision of the key, or 0 while it is unknown whether the key was written."""
        self.depth = 1
        """How often the owner has acquired a re-entrant lock without releasing it."""
        self.is_in_doubt = False
        """Whether a write may still be in flight. If so, the lease must not be reused for a later holder."""
        self.acquired_at = 0.0
        self.is_left = False
        self.watches: dict[int, ClaimWatch] = {}
        """The result of `watch`, once that was used. This is a dict because setdefault is atomic between threads."""

    @property
    def watch(self) -> ClaimWatch:
        """The watch that detects the loss of this place. It is created at the first use."""
        if not self.watches:
            made = ClaimWatch(self.lease, {self.key: self.token}, self.acquired_at)
            self.watches.setdefault(0, made).is_over |= self.is_left
        return self.watches[0]

    def check(self) -> None:
        """Raise LockLost if the place is lost, or its lease may have expired."""
        valid_s = self.watch.valid_for  # This comes first, so that either error counts as having seen the loss.
        self.lease.check()
        if valid_s <= 0:
            raise LockLost(f"{self.lease.what}: its key was deleted or overwritten")

    async def leave(self, *, repeats_until: float = 0.0) -> bool:
        """Delete the key. Returns whether it was already gone, because somebody had deleted it or revoked its lease.

        The answer to the delete shows that, so it costs no extra request. During an outage, the delete is repeated in
        the background. If `repeats_until` is given, which is the time at which an own lease expires, the caller waits
        for the repetitions instead. A forked child leaves the key to its parent.
        """
        lease, what = self.lease, f"release {self.lease.what}"
        waits = repeats_until > 0
        if lease.is_inherited:
            return False
        if not lease.is_own:
            attempts = 0

            async def delete() -> bool:
                nonlocal attempts
                attempts += 1
                # After a retry, a missing key proves no loss, because an earlier attempt may have deleted it.
                timeout = release_timeout(lease.valid_for, lease.kv._timeout_s)
                return not await self._delete(timeout) and attempts == 1

            with suppress(RaftKVError):  # at the latest, the key is deleted when its lease expires or is revoked
                return bool(self.key) and await release(lease.kv, lease, what, delete, waits=waits) and self.token > 0
            return False

        keys = await lease.end(self.key, 0 if self.is_in_doubt else self.token)
        with suppress(RaftKVError):
            # The client keeps trying to revoke the lease in the background. Wait for that here, because the program may
            # exit right after its block.
            if keys is None and (left_s := repeats_until - monotonic()) > 0:
                held = Expiring(left_s)
                await while_valid(
                    lease.kv, held, what, lambda: revoke(lease, release_timeout(held.valid_for, lease.kv._timeout_s))
                )
            elif keys == 0 and self.token:
                await self._delete()  # a key that was overwritten is not deleted with the lease
        return keys == 0

    async def _delete(self, timeout: float | None = None) -> bool:
        """Delete the key if it is still this owner's. Returns whether it was."""
        # Another owner may have a key of the same name.
        key = self.key
        ours = CreateRevision(key) == self.token if self.token else LeaseOf(key) == self.lease.id
        return (await self.lease.kv.txn().if_(ours).then(Delete(key)).commit(timeout=timeout)).succeeded

    async def leave_lost(self) -> None:
        """Clean up a place that the owner has lost, before it acquires again. Raises temporary errors.

        The cluster may still have the old key, and the owner would then wait behind itself.
        """
        await self.leave()
        if self.lease.is_own:
            await revoke(self.lease)


def fail_acquisition(error: RaftKVError, what: str) -> NoReturn:
    """Raise the error of a failed acquisition, in a form that says that nothing was acquired.

    An unknown outcome becomes Unreachable, or stays ClientClosed. That is true for the caller, because a key that was
    written after all is deleted with its lease.
    """
    if not error.may_have_happened:
        raise error
    cls = ClientClosed if isinstance(error, ClientClosed) else Unreachable
    cause = error.message.replace(", the write may have happened", "")
    raise cls(f"{what} could not be acquired: {cause}", details=error.details) from error


class AsyncParticipant(PickledByArguments):
    """The base class of the recipes in which each task or thread has a key on a lease.

    Double barriers and groups derive from it directly.
    """

    _reuses_lease = False
    """See `enter_lease`."""
    _revokes_lost_lease = True
    """See `acquire_on_lease`."""

    def __init__(
        self, kv: ClientOperations, name: Bytes, what: str, ttl: float, timeout: float | None, lease: Any
    ) -> None:
        """`what` describes the thing that an owner holds, such as "lock". Messages put the name after it."""
        check_seconds(ttl, "ttl")
        timeout = as_timeout(timeout)
        self._kv = kv
        self._prefix = prefix_of(name)
        self._name = printable(name)
        self._what = f"{what} {self._name!r}"
        self._ttl = ttl
        self._timeout = timeout
        self._lease = lease
        self._holdings: PlacesByOwner[OwnerPlace] = PlacesByOwner(runtime_of(kv).caller)

    @property
    def held(self) -> bool:
        """Whether the caller has acquired the lock or the like through this object, and not released it.

        This does not ask the cluster, and stays True after a loss, which `lost` reports. It is False in a forked child.
        """
        found = self._holdings.find()
        return found is not None and not found[1].lease.is_inherited

    @property
    def lost(self) -> "asyncio.Event":
        """An event that is set when the caller loses what it holds through this object.

        That happens when its key is deleted or overwritten, or when its lease was revoked or may have expired. A
        release by the holder does not set the event.

        Raises:
            NotHeld: The caller holds nothing through this object.
        """
        return self._held()[1].watch.lost

    @property
    def valid_for(self) -> float:
        """Seconds from now for which the hold is certain to last, even if no renewal succeeds.

        Another client can still break it earlier by deleting its key or revoking its lease. The value is 0 once the
        hold is lost.

        Raises:
            NotHeld: The caller holds nothing through this object.
        """
        return self._held()[1].watch.valid_for

    @property
    def at_risk(self) -> "asyncio.Event":
        """An event that is set while a renewal of the hold's lease is overdue.

        It is an early warning, which leaves the holder time to finish before the hold is lost.

        Raises:
            NotHeld: The caller holds nothing through this object.
        """
        return self._held()[1].lease.at_risk

    def check(self) -> None:
        """Raise an error unless the hold still lasts, as far as `valid_for` knows.

        Raises:
            LockLost: The hold is lost, or its lease may have expired.
            NotHeld: The caller holds nothing through this object.
        """
        self._owned().check()

    def _peek_valid_for(self) -> float:
        return self._held()[1].watch.peek_valid_for()

    def _held(self, *, to_release: bool = False) -> tuple[object, OwnerPlace]:
        """Return the owner and its place. Raises NotHeld if there is none."""
        found = self._holdings.find(to_release=to_release)
        if found is None:
            raise NotHeld(f"{self._what} is not held by {self._holdings.who}")
        return found

    def _owned(self) -> OwnerPlace:
        """Return the caller's place. Raises NotHeld if there is none, and also in a forked child."""
        place = self._held()[1]
        place.lease.check_process()
        return place

    def _as_hold(self) -> Hold:
        """Describe the caller's place for `stoppable`."""
        place = self._owned()
        return Hold(place.lease.what, place.watch.check_lost)

    async def _take(
        self,
        owner: object,
        deadline: Deadline,
        join: Callable[[OwnerPlace, Deadline], Awaitable[None]],
        first_txn: Callable[[int], Command] | None = None,
    ) -> Revision:
        """Acquire a place, and return its token. Whenever this raises, it has left the place.

        `join` writes the key of a new place, and waits until the owner holds it. After an outage, `join` is called
        again with the same place, whose key may have been written. So an owner keeps its position while its lease
        lasts. For `first_txn`, see `enter_lease`.
        """
        kv, what = self._kv, self._what
        deadline.log = deadline.log or OutageLog(f"still waiting for {what}")

        async def acquire(lease: LeaseHandle) -> OwnerPlace:
            place = OwnerPlace(lease, owner)
            try:
                while True:
                    try:
                        await join(place, deadline)
                        break
                    except BaseException as error:
                        # Any failure other than a plain timeout may have left a write in flight.
                        place.is_in_doubt |= not isinstance(error, NotAcquired)
                        if not isinstance(error, RaftKVError):
                            raise
                        await pause_or_raise(kv, deadline, what, error)
                    lease.check()
                self._check_not_held(owner)  # a concurrent call for the same owner may have acquired meanwhile
            except BaseException:
                await self._withdraw(place)
                raise
            return place

        try:
            if (lost := self._holdings.take_lost(owner)) is not None:
                lost.watch.end()
                owners.remove_hold(self._prefix, lost.key)
                await through_outages(kv, deadline, what, lost.leave_lost)
            self._check_not_held(owner)
            place = await acquire_on_lease(
                kv,
                self._ttl,
                self._lease,
                what,
                deadline,
                acquire,
                reuses=self._reuses_lease,
                revokes_lost=self._revokes_lost_lease,
                first_txn=None if deadline.timeout_s == 0 else first_txn,  # a try looks before it writes
            )
        except RaftKVError as error:
            fail_acquisition(error, what)
        place.acquired_at = monotonic()
        if not is_blocking(kv):
            place.watch  # noqa: B018 (creating the watch starts its timer)
        self._holdings.add(owner, place)
        owners.add_hold(self._prefix, place.key, owner)
        return place.token

    async def _withdraw(self, place: OwnerPlace) -> None:
        """Leave a place that was not acquired."""
        await place.leave()

    def _check_not_held(self, owner: object) -> None:
        if self._holdings.of(owner) is not None:
            raise InvalidRequest(
                f"this thread or task already holds {self._what} through this object: release it first"
            )

    async def _leave(self, owner: object, place: OwnerPlace, *, waits: bool = True) -> bool:
        """Give up a place, and return whether it had been lost before. With `waits`, wait for an outage to end."""
        place.lease.check_owner()
        lease, valid_s = place.lease, place.lease.valid_for
        was_lost = valid_s <= 0 or (not lease.is_own and lease.lost.is_set())
        place.is_left = True
        if place.watches:
            place.watch.end()
            was_lost |= place.watch.is_lost
        self._holdings.remove(owner)
        owners.remove_hold(self._prefix, place.key)
        valid_until = monotonic() + valid_s
        # A missing key proves a loss only if the answer arrives while the lease is still valid. Later, the lease may
        # have expired during the release.
        if await place.leave(repeats_until=valid_until if waits else 0.0) and monotonic() < valid_until:
            was_lost = True
        if was_lost:
            place.watch.lose()
        return was_lost

    async def _release(self, owner: object, place: OwnerPlace, *, waits: bool = True) -> None:
        """Give up a place, as the end of a `with` block does. Raises LockLost if it had been lost before."""
        if await self._leave(owner, place, waits=waits):
            raise LockLost(f"{self._what} was lost before it was released")

    async def _end_block(self, error: BaseException | None) -> None:
        found = self._holdings.exit_block()
        if found is None:
            return
        owner, place = found
        try:
            await self._release(owner, place, waits=not is_interrupt(error))
        except RaftKVError as failure:
            if must_raise(failure, error, is_given_up=place.watch.is_given_up):
                raise


class AsyncFencedRecipe(AsyncParticipant):
    """The base class of locks, semaphores and elections, whose holders have a fencing token."""

    _reuses_lease = True
    _holders_table = b""
    """The part of the holders' keys that follows `NAME/`."""

    @property
    def token(self) -> Revision:
        """The fencing token of this hold, which is larger than the tokens of all earlier holders.

        Pass it to other systems, so that they can refuse the requests of an earlier holder.

        Raises:
            NotHeld: The caller holds nothing through this object.
        """
        return self._owned().token

    @property
    def key(self) -> bytes:
        """The key that represents this hold in the cluster. Deleting the key releases the hold.

        Raises:
            NotHeld: The caller holds nothing through this object.
        """
        return self._owned().key

    def guard(self, kv: Any = None) -> "AsyncGuarded":
        """Make writes conditional on this hold.

        Args:
            kv: The client, or the result of another `guard`, through which to write. None means this object's client.

        Returns:
            An object with the client's methods for writing. They raise FencingTokenStale, and change nothing, once the
            hold is lost or released. After the holder has seen the loss of its lease, they do so even if the cluster
            still has the hold, because the work may have stopped early.

        Raises:
            NotHeld: The caller holds nothing through this object.
        """
        place = self._owned()
        client: ClientOperations = self._kv if kv is None else kv
        guarded = client.guarded(place.key, place.token)
        add_void_reasons(guarded, SeenExpiry(place.watch, place.lease))
        return cast("AsyncGuarded", guarded)

    async def break_hold(self, token: Revision) -> bool:
        """Release the hold that has this fencing token, whichever client has it.

        The holder's `lost` is set, its guarded writes are refused, and the next waiter proceeds at once. A later hold
        has another token, so a call that comes too late releases nothing else. If the token is that of a waiter for a
        lock or an election, the waiter joins the queue again at the back.

        Args:
            token: The fencing token of the hold.

        Returns:
            True if the hold was released, and False if no hold has this token.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        token = as_integer(token, "the token")
        if token < 1:
            return False
        entries = self._prefix + self._holders_table
        (found,) = await read(self._kv, newest_entries(entries, 1, before=token + 1))
        for entry in found.kvs:
            if entry.create_revision == token and is_entry(entry, entries):
                # The comparison of the lease is how members tell a break from a release (wire/lock_break.py).
                held = CreateRevision(entry.key) == token, LeaseOf(entry.key) != 0
                delete = self._kv.txn().if_(*held).then(Delete(entry.key))
                return (await delete.commit()).succeeded
        return False


class AsyncAcquirable(AsyncFencedRecipe):
    """The base class of locks and semaphores, which are used like a threading.Lock."""

    @overload
    def acquire(self, timeout: None = None, *, blocking: Literal[False]) -> Coroutine[Any, Any, bool]: ...

    @overload
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Coroutine[Any, Any, Revision]: ...

    @own_timeout
    @advises_on_arguments
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Coroutine[Any, Any, Revision]:
        """Acquire the lock, or a share of the semaphore, and wait for it if necessary.

        Whenever the call raises, the caller has left the queue. A lock or share that was lost can be acquired again. If
        the object's own lease is lost during the wait, the caller joins the queue again at the back.

        Once the client has reached the cluster, the wait continues while the cluster is unavailable or full. If that
        lasts until the timeout, the call raises the error of the outage, such as Unreachable, instead of NotAcquired.

        Args:
            timeout: Seconds to wait at most. None means no limit, and so does -1, as for threading.Lock. 0 acquires
                only what is free now. If the argument is left out, the `timeout` of `kv.lock` or `kv.semaphore`
                applies. In an outage, the call can take the client's `timeout` to fail, however short this one is.
            blocking: If False, do not wait, and return a bool as threading.Lock does. Leave `timeout` out then.

        Returns:
            The fencing token. With `blocking=False`, whether the lock or share was acquired.

        Raises:
            NotAcquired: The lock or share was not free in time.
            InvalidRequest: This thread or task already holds it through this object, and it is not a re-entrant lock.
                Or the semaphore exists with another capacity.
            LockLost: The lease that was passed as `lease=` was lost.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        # The owner is the task that makes this call, even if asyncio.wait_for runs the coroutine in another task.
        owner = self._holdings.enter()
        timeout = None if timeout == -1 else timeout
        first_argument: object = timeout
        if blocking and first_argument is False:
            return self._acquire_or_advise(owner)
        return self._acquire(owner, timeout) if blocking else self._try(owner, timeout)

    async def _acquire_or_advise(self, owner: object) -> Revision:
        """`acquire(False)`. If it returned False, a program that expects the error would go on without the lock."""
        try:
            return await self._acquire(owner, 0)
        except NotAcquired as error:
            error.args = (f"{error.message}; to get False instead of this error, write acquire(blocking=False)",)
            raise

    async def release(self) -> None:
        """Release the lock, or the share of the semaphore.

        During an outage, the request is repeated until it succeeds or the lease has expired. A re-entrant lock becomes
        free when it has been released as often as it was acquired. A thread or task that has never tried to acquire
        through this object releases the hold of its only owner.

        Raises:
            NotHeld: The caller holds nothing through this object.
            LockLost: The lock or share had been lost before, so others may have held it meanwhile.
        """
        await self._release(*self._held(to_release=True))

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._holdings.enter_block()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        await self._end_block(error)

    async def _acquire(self, owner: object, timeout: float | None) -> Revision:
        raise NotImplementedError

    async def _try(self, owner: object, timeout: float | None) -> bool:
        """Try to acquire without waiting, and return whether that succeeded."""
        if timeout is not None:
            raise InvalidRequest("blocking=False does not wait: leave timeout out")
        try:
            await self._acquire(owner, 0)
        except NotAcquired:
            return False
        return True
