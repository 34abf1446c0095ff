"""What a task or thread holds through a recipe: a key on a lease, from its acquisition to its release.

Locks, semaphores, elections, double barriers and groups differ only in how they join their queue of keys
(key_queue.py). `AsyncParticipant._take` does the rest.

`blocking/holding.py` forwards to this file.
"""

import threading
from _weakrefset import WeakSet  # as `threading` does: `weakref` would be one more import for the command line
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
    overload,
)

from raftkv.client.process.clock import monotonic
from raftkv.client.process.fork import inherited_error
from raftkv.client.process.pickling import Remade
from raftkv.client.recipes.base.adapter import ClientOperations, LeaseHandle, is_blocking
from raftkv.client.recipes.base.claim_watch import ClaimWatch
from raftkv.client.recipes.base.key_queue import is_entry, newest_entries
from raftkv.client.recipes.base.names import prefix_of, printable
from raftkv.client.recipes.base.outages import Expiring, is_temporary, release, through_outages, wait_out, while_valid
from raftkv.client.recipes.base.paging import read
from raftkv.client.recipes.base.reports import is_interrupt
from raftkv.client.recipes.base.waiting import Deadline, OutageLog, check_reachable, check_seconds, own_timeout
from raftkv.client.sansio.requests import Bytes, as_integer, check_number
from raftkv.client.sansio.txn import CreateRevision, Delete
from raftkv.client.sansio.txn import Lease as LeaseOf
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

if TYPE_CHECKING:
    import asyncio

    from raftkv.client.verbs import AsyncGuarded

TTL_S: Final = 10.0

T = TypeVar("T")


async def enter_lease(
    kv: ClientOperations, ttl: float, given: Any, what: str, timeout: float | None = None, *, reuses: bool = False
) -> LeaseHandle:
    """Returns the caller's lease `given`, or a new one of the recipe's own.

    `reuses`: it may be that of an earlier holder, and serve a later one (kept_lease.py). So its only key needs a name
    that was never used, for which nobody waits any more, and no write with the lease may be under way at its end.

    `timeout` limits the wait for other owners. The grant itself has at least the client's default timeout, so that a
    slow connection or disk does not fail an `acquire` with a short `timeout`. Raises NotHeld in a forked child if
    `given` belongs to the parent process.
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
) -> T:
    """Return what `acquire` returns for a lease from `enter_lease`. If an own lease is lost, go on with a new one.

    Whenever `acquire` raises, it has given up its lease and keys. `revokes_lost`: a lost lease is revoked before the
    next one is used. The cluster may still have its keys, and the caller would wait for itself.
    """
    is_first = True
    while True:
        # Until the cluster has answered once, the grant is not repeated. So it gets all the time that is left.
        timeout = None if deadline.timeout_s is None or kv._was_reached else deadline.remaining_s
        try:
            lease = await enter_lease(kv, ttl, given, what, timeout, reuses=reuses)
        except RaftKVError as error:
            await wait_out(kv, deadline, what, error)
            continue
        try:
            return await acquire(lease)
        except (LockLost, LeaseNotFound) as error:
            # The first lease may be the idle one of an earlier holder, which has ended before this call.
            is_late = deadline.has_passed and not (is_first and isinstance(error, LeaseNotFound))
            if not lease.is_own:
                raise
            if is_late:  # the caller has held nothing, so it has lost nothing
                await check_reachable(kv, partial(kv.lease_ttl, lease.id))
                raise NotAcquired(f"{what} was not acquired in time: the lease of the waiter has ended") from error
            if revokes_lost and isinstance(error, LockLost):
                await through_outages(kv, deadline, what, partial(revoke, lease))
        is_first = False


async def revoke(lease: LeaseHandle) -> None:
    """Revoke a lease of a recipe's own, unless it has ended. Raises only temporary errors."""
    try:
        await lease.kv.lease_revoke(lease.id)
    except RaftKVError as error:
        if is_temporary(error):
            raise


class Place:
    """What one owner has of a recipe: a key on a lease."""

    def __init__(self, lease: LeaseHandle) -> None:
        self.lease = lease
        self.key = b""
        """Set before it is written. Empty: there is none."""
        self.token: Revision = 0
        """The create revision of the key. 0 while it is unknown whether it was written."""
        self.depth = 1
        """How often the owner has acquired it."""
        self.is_in_doubt = False
        """Whether a write may still be under way. Then the lease serves no later holder."""
        self.acquired_at = 0.0
        self.is_left = False
        self.watches: dict[int, ClaimWatch] = {}
        """One at most, from the first use of `watch` on. setdefault is atomic between threads."""

    @property
    def watch(self) -> ClaimWatch:
        """What tells the owner of a loss."""
        if not self.watches:
            made = ClaimWatch(self.lease, {self.key: self.token}, self.acquired_at)
            self.watches.setdefault(0, made).is_over |= self.is_left
        return self.watches[0]

    def check(self) -> None:
        """Raise LockLost if it is lost, or may be."""
        self.lease.check()
        if self.watch.valid_for <= 0:
            raise LockLost(f"{self.lease.what}: its key was deleted or overwritten")

    async def leave(self, *, repeats_until: float = 0.0) -> bool:
        """Delete the key. Returns whether it was gone already, because somebody has revoked its lease or deleted it.

        This costs no request: the answer to the one that deletes the key says it. During an outage it is repeated in
        the background. With `repeats_until`, the time at which an own lease expires, the caller waits for that instead.
        A forked child leaves the key to its parent.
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
                return not await self._delete() and attempts == 1  # otherwise an earlier attempt may have deleted it

            with suppress(RaftKVError):  # it ends with its lease
                return bool(self.key) and await release(lease.kv, lease, what, delete, waits=waits) and self.token > 0
            return False

        keys = await lease.end(self.key, 0 if self.is_in_doubt else self.token)
        with suppress(RaftKVError):
            # The client goes on revoking the lease in the background. But a program may end after its block.
            if keys is None and (left_s := repeats_until - monotonic()) > 0:
                await while_valid(lease.kv, Expiring(left_s), what, partial(revoke, lease))
            elif keys == 0 and self.token:
                await self._delete()  # a key that was overwritten does not end with the lease
        return keys == 0

    async def _delete(self) -> bool:
        """Returns whether the key was still there."""
        # Another owner may have a key of the same name.
        key = self.key
        ours = CreateRevision(key) == self.token if self.token else LeaseOf(key) == self.lease.id
        return (await self.lease.kv.txn().if_(ours).then(Delete(key)).commit()).succeeded

    async def leave_lost(self) -> None:
        """As `leave`, after the owner has lost it. Raises temporary errors.

        The cluster may still have the key: then the owner would wait for itself.
        """
        await self.leave()
        if self.lease.is_own:
            await revoke(self.lease)


def fail_acquisition(error: RaftKVError, what: str) -> NoReturn:
    """Raise the error of a failed acquisition, which has surely not happened.

    If the outcome of a request is unknown, that is Unreachable: a key that was written after all is deleted with its
    lease.
    """
    if not error.may_have_happened:
        raise error
    cls = ClientClosed if isinstance(error, ClientClosed) else Unreachable
    raise cls(f"{what} could not be acquired: {error.message}", details=error.details) from error


class Holdings:
    """What each task or thread holds through one recipe object, which they can share like a threading.Lock.

    A task or thread does not hold what it has not acquired. There is one exception: a caller that has never tried to
    acquire anything through the object can inspect and release what the only owner holds. Examples are a thread that
    waits for `lost`, and the end of a test fixture. A caller that has tried cannot do so, because it would write and
    release under the token of another owner.

    `caller_id` returns the owner that calls it.
    """

    def __init__(self, caller_id: Callable[[], object]) -> None:
        self.caller_id = caller_id
        self._held: dict[object, Place] = {}
        self._blocks: dict[object, int] = {}
        """How many `with` blocks each owner is in."""
        self._owners: WeakSet[object] = WeakSet()
        """Those that have tried to acquire something."""

    def enter(self) -> object:
        """The caller wants to acquire something. Returns it, as an owner."""
        caller = self.caller_id()
        if caller is not None:
            self._owners.add(caller)
        return caller

    def of(self, owner: object) -> Place | None:
        """What this owner holds in this process."""
        held = self._held.get(owner)
        return None if held is None or held.lease.is_inherited else held

    def take_lost(self, owner: object) -> Place | None:
        """Forget what this owner has lost, so that it can acquire again.

        Within a `with` block it stays, because the end of the block reports the loss.
        """
        held = self.of(owner)
        if held is None or owner in self._blocks or not held.watch.is_lost:
            return None
        return self._held.pop(owner, None)

    def find(self) -> tuple[object, Place] | None:
        """The caller and what it holds.

        If it has never tried to acquire anything: the only owner, and what that holds.
        """
        caller = self.caller_id()
        held = self._held.get(caller)
        if held is not None:
            return caller, held
        if len(self._held) != 1 or (caller is not None and caller in self._owners):
            return None
        return next(iter(self._held.items()), None)

    @property
    def who(self) -> str:
        """Who does not hold it, for an error."""
        return "this thread or task, but by another one" if self._held else "this object"

    def add(self, owner: object, held: Place) -> None:
        """The owner holds it from now on."""
        for other, inherited in list(self._held.items()):
            if inherited.lease.is_inherited:
                self._held.pop(other, None)
        self._held[owner] = held

    def remove(self, owner: object) -> None:
        """The owner holds nothing any more."""
        self._held.pop(owner, None)

    def enter_block(self) -> None:
        """The caller's `with` block begins."""
        caller = self.caller_id()
        self._blocks[caller] = self._blocks.get(caller, 0) + 1

    def exit_block(self) -> tuple[object, Place] | None:
        """A `with` block ends. Returns the owner and its place, or None if the block has released it already.

        Web frameworks and test fixtures can end it in another thread or task than it has begun in. The block is then
        attributed to an owner that has lost its place, or else to the first owner.
        """
        owner = self.caller_id()
        if owner not in self._blocks:
            owner = min(self._blocks, key=self._is_kept, default=owner)
        left = self._blocks.pop(owner, 1) - 1
        if left:
            self._blocks[owner] = left
        held = self._held.get(owner)
        return None if held is None else (owner, held)

    def _is_kept(self, owner: object) -> int:
        held = self._held.get(owner)
        return 2 if held is None else not held.watch.is_lost


class Thread:
    """The calling thread, as an owner. Unlike its number, no later thread has the same."""

    _own = threading.local()

    @classmethod
    def current(cls) -> "Thread":
        """That of the caller."""
        own: Thread | None = getattr(cls._own, "thread", None)
        if own is None:
            own = cls._own.thread = cls()
        return own


def _current_task() -> object:
    import asyncio

    try:
        return asyncio.current_task()
    except RuntimeError:  # no loop runs yet: `asyncio.run(lock.acquire())`
        return None


class AsyncParticipant(Remade):
    """A recipe in which each task or thread has a key on a lease. The base of double barriers and groups, too."""

    _reuses_lease = False
    """See `enter_lease`."""
    _revokes_lost_lease = True
    """See `acquire_on_lease`."""
    _held_advice = "make a second one"

    def __init__(
        self, kv: ClientOperations, name: Bytes, what: str, ttl: float, timeout: float | None, lease: Any
    ) -> None:
        """`what` an owner holds, for messages: the name follows it."""
        check_seconds(ttl, "ttl")
        check_number(timeout)
        self._kv = kv
        self._prefix = prefix_of(name)
        self._name = printable(name)
        self._what = f"{what} {self._name!r}"
        self._ttl = ttl
        self._timeout = timeout
        self._lease = lease
        self._holdings = Holdings(Thread.current if is_blocking(kv) else _current_task)

    @property
    def lost(self) -> "asyncio.Event":
        """An event, set when its key was deleted or overwritten, or its lease has ended or may have expired.

        A release does not set it. Raises NotHeld.
        """
        return self._held()[1].watch.lost

    @property
    def valid_for(self) -> float:
        """Seconds from now for which it is certainly held, even if no renewal succeeds, unless it is taken away.

        0 once it is lost. Raises NotHeld.
        """
        return self._held()[1].watch.valid_for

    def _held(self) -> tuple[object, Place]:
        """The owner, and what it holds."""
        found = self._holdings.find()
        if found is None:
            raise NotHeld(f"{self._what} is not held by {self._holdings.who}")
        return found

    def _owned(self) -> Place:
        """What is held. Raises NotHeld also in a forked child."""
        place = self._held()[1]
        place.lease.check_process()
        return place

    async def _take(
        self, owner: object, deadline: Deadline, join: Callable[[Place, Deadline], Awaitable[None]]
    ) -> Revision:
        """Acquire a place, and return its token. Whenever this raises, it has left the place.

        `join` writes the key of a new place, and waits until the owner holds it. After an outage it is called again
        with the same place, whose key may have been written. So an owner keeps its position while its lease lasts.
        """
        kv, what = self._kv, self._what
        deadline.log = deadline.log or OutageLog(f"still waiting for {what}")

        async def acquire(lease: LeaseHandle) -> Place:
            place = Place(lease)
            try:
                while True:
                    try:
                        await join(place, deadline)
                        break
                    except BaseException as error:
                        place.is_in_doubt |= not isinstance(error, NotAcquired)
                        if not isinstance(error, RaftKVError):
                            raise
                        await wait_out(kv, deadline, what, error)
                    lease.check()
                self._check_not_held(owner)  # two calls at once
            except BaseException:
                await self._withdraw(place)
                raise
            return place

        try:
            if (lost := self._holdings.take_lost(owner)) is not None:
                lost.watch.end()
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
            )
        except RaftKVError as error:
            fail_acquisition(error, what)
        place.acquired_at = monotonic()
        if not is_blocking(kv):
            place.watch  # noqa: B018 (it begins by itself when the hold is not short)
        self._holdings.add(owner, place)
        return place.token

    async def _withdraw(self, place: Place) -> None:
        """Leave a place that was not acquired."""
        await place.leave()

    def _check_not_held(self, owner: object) -> None:
        if self._holdings.of(owner) is not None:
            raise InvalidRequest(
                f"this thread or task already holds {self._what} through this object: {self._held_advice}"
            )

    async def _leave(self, owner: object, place: Place, *, waits: bool = True) -> bool:
        """Give up a place. Returns whether it was lost before. `waits`: for an outage to end."""
        place.lease.check_owner()
        lease, valid_s = place.lease, place.lease.valid_for
        was_lost = valid_s <= 0 or (not lease.is_own and lease.lost.is_set())
        place.is_left = True
        if place.watches:
            place.watch.end()
            was_lost |= place.watch.is_lost
        self._holdings.remove(owner)
        valid_until = monotonic() + valid_s
        # An answer that comes after that time does not show that it was lost before the release.
        if await place.leave(repeats_until=valid_until if waits else 0.0) and monotonic() < valid_until:
            was_lost = True
        if was_lost:
            place.watch.lose()
        return was_lost

    async def _release(self, owner: object, place: Place, *, waits: bool = True) -> None:
        """What the end of a `with` block does."""
        if await self._leave(owner, place, waits=waits):
            raise LockLost(f"{self._what} was lost before it was released")

    async def _end_block(self, error: BaseException | None) -> None:
        found = self._holdings.exit_block()
        if found is None:
            return
        try:
            await self._release(*found, waits=not is_interrupt(error))
        except RaftKVError:
            if error is None:  # otherwise the program has to see its own exception
                raise


class AsyncHeld(AsyncParticipant):
    """A recipe whose holders have a fencing token. The base of locks, semaphores and elections."""

    _reuses_lease = True
    _holders_table = b""
    """Where below the name the keys of the holders are."""

    @property
    def held(self) -> bool:
        """Whether this object has acquired it and not yet released it. It may have been lost since: see `lost`.

        False in forked children.
        """
        found = self._holdings.find()
        return found is not None and not found[1].lease.is_inherited

    @property
    def token(self) -> Revision:
        """The fencing token. It is larger than those of all earlier holders. Raises NotHeld."""
        return self._owned().token

    @property
    def key(self) -> bytes:
        """The key that represents what is held, which is lost when the key is deleted. Raises NotHeld."""
        return self._owned().key

    def guard(self, kv: Any = None) -> "AsyncGuarded":
        """The writes of `kv` (default: this object's client), which the cluster refuses once it is lost.

        Raises NotHeld.
        """
        place = self._owned()
        client: ClientOperations = self._kv if kv is None else kv
        return client.guarded(place.key, place.token)

    async def break_hold(self, token: Revision) -> bool:
        """End the hold with this fencing token, whichever client has it. Returns False if there is none (any more).

        Its holder's `lost` is set, its guarded writes are refused, and the next waiter goes on at once. A later hold
        has another token, so a late call ends nothing else. A waiter with this token joins the queue again at its end.
        """
        token = as_integer(token, "the token")
        if token < 1:
            return False
        entries = self._prefix + self._holders_table
        (found,) = await read(self._kv, newest_entries(entries, 1, before=token + 1))
        for entry in found.kvs:
            if entry.create_revision == token and is_entry(entry, entries):
                # By the second comparison, members tell a break from a release (wire/lock_break.py).
                held = CreateRevision(entry.key) == token, LeaseOf(entry.key) != 0
                delete = self._kv.txn().if_(*held).then(Delete(entry.key))
                return (await delete.commit()).succeeded
        return False


class AsyncAcquirable(AsyncHeld):
    """A recipe that is used as threading.Lock is. The base of locks and semaphores."""

    @overload
    def acquire(self, timeout: None = None, *, blocking: Literal[False]) -> Coroutine[Any, Any, bool]: ...

    @overload
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Coroutine[Any, Any, Revision]: ...

    @own_timeout
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Coroutine[Any, Any, Revision]:
        """Wait for the lock or the share, for `timeout` seconds at most (None: no limit; 0: only if it is free).

        Without `timeout` it waits as long as `with` does: for the object's own `timeout`. Returns the fencing token.
        Raises NotAcquired when the time is over. Raises InvalidRequest when this thread or task already holds it
        through this object, unless that is a re-entrant lock, and when a semaphore exists with another capacity.
        Whenever it raises, it has left the queue. What was lost can be acquired again. If the object's own lease is
        lost while it waits, it joins the queue again at the end; if the caller's `lease=` is lost, it raises LockLost.
        Once the cluster has answered this client, the waiting goes on while the cluster is away or full. If that lasts
        until the timeout, it raises the error of that, such as Unreachable, and not NotAcquired.

        With `blocking=False` it does not wait, and returns whether it has acquired it, as threading.Lock does.
        """
        # Its owner is the task that calls it, also if asyncio.wait_for runs the coroutine in another one.
        owner = self._holdings.enter()
        return self._acquire(owner, timeout) if blocking else self._try(owner, timeout)

    async def release(self) -> None:
        """Release it. During an outage this is repeated until it succeeds or the lease has expired.

        Raises NotHeld when it is not held, and LockLost when it was lost before: others may have held it meanwhile.
        """
        await self._release(*self._held())

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._holdings.enter_block()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        await self._end_block(error)

    async def _acquire(self, owner: object, timeout: float | None) -> Revision:
        raise NotImplementedError

    async def _try(self, owner: object, timeout: float | None) -> bool:
        """Whether it could be acquired without waiting."""
        if timeout is not None:
            raise InvalidRequest("blocking=False does not wait: leave timeout out")
        try:
            await self._acquire(owner, 0)
        except NotAcquired:
            return False
        return True
