"""A place in a queue of keys: joining it, waiting for one's turn, and leaving.

All queues here work as etcd's do: each waiter puts a key of its own under `NAME/`, and the create revisions of the
keys are the order of the queue. Each key belongs to its owner's lease, so the entry of a failed owner is deleted by
itself. Its name begins with the lease id in hex, as with etcd's own clients, so both wait in the same queue.

A wait is one request, which the cluster answers when the condition is true; there is no polling. It is repeated
before the waiter's own lease could expire, so that a waiter that has lost its place in a queue learns it in time, and
when no member could serve it.

Locks, semaphores, elections, double barriers and groups differ only in how they join: `AsyncParticipant._take` does the rest.
"""

import os
import threading
from _weakrefset import WeakSet  # as `threading` does: `weakref` would be one more import for the command line
from contextlib import suppress
from functools import wraps
from socket import gethostname
from time import monotonic
from typing import (
    TYPE_CHECKING,
    Any,
    AsyncIterator,
    Awaitable,
    Callable,
    Container,
    Coroutine,
    Final,
    Literal,
    NoReturn,
    Self,
    Sequence,
    TypeVar,
    cast,
    overload,
)

from raftkv.client.fork import inherited_error
from raftkv.client.pickling import Remade
from raftkv.client.requests import Bytes, Until, as_bytes, check_number
from raftkv.client.results import KeyValue, WaitResult
from raftkv.client.txn import CreateRevision, Delete, Get, Operation
from raftkv.client.txn import Lease as LeaseOf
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
from raftkv.recipes.client_protocol import Blocking, ClientOperations, LeaseHandle, is_blocking, run_or_abandon
from raftkv.recipes.paging import read
from raftkv.units import Revision
from raftkv.wire.commands import KEYS_ONLY, RANGE, SORT_ASCEND, SORT_CREATE, SORT_DESCEND, UNCOUNTED, prefix_range_end

if TYPE_CHECKING:
    import asyncio

    from raftkv.client.guarded import AsyncGuarded
    from raftkv.client.guarded_blocking import Guarded

TTL_S: Final = 10.0
_ENTRIES_MAX: Final = 1_000  # read at a time

T = TypeVar("T")


def prefix_of(name: Bytes) -> bytes:
    """The prefix of all keys of a recipe. Raises InvalidRequest for an empty name."""
    text = as_bytes(name)
    if not text:
        raise InvalidRequest("the name is empty")
    return text + b"/"


def newest(prefix: bytes, limit: int, *, before: Revision = 0, keys_only: bool = True) -> Operation:
    """Reads the last `limit` keys of a queue, newest first: those created before a revision (0: all).

    Members keep the order of long queues, so this costs the same for any length.
    """
    flags = UNCOUNTED | (KEYS_ONLY if keys_only else 0)
    bounds = (0, 0, 0, before - 1 if before else 0)
    return Operation([RANGE, flags, prefix, prefix_range_end(prefix), limit, 0, SORT_DESCEND, SORT_CREATE, *bounds])


async def entries_before(
    kv: ClientOperations, prefix: bytes, key: bytes, created: Revision, *, keys_only: bool = True
) -> AsyncIterator[KeyValue]:
    """The keys of a queue that were created before `key`, newest first. Most callers need only the first one.

    Raises LockLost when `key`, created at revision `created`, does not exist any more.
    """
    before, limit = created, 1
    while True:
        own, older = await read(kv, Get(key), newest(prefix, limit, before=before, keys_only=keys_only))
        if not own.kvs or own.kvs[0].create_revision != created:
            raise LockLost(f"the entry {printable(key)!r} in the queue is gone: its lease has ended")
        for entry in older.kvs:
            yield entry
        if not older.more:
            return
        before, limit = older.kvs[-1].create_revision, min(10 * limit, _ENTRIES_MAX)


async def oldest_entry(
    kv: ClientOperations, prefix: bytes, unless: Container[bytes] = (), revision: Revision = 0
) -> tuple[KeyValue | None, Revision]:
    """The first entry of a queue, or None, and the revision of the read: `revision`, unless that is 0.

    Leaves out entries whose `mark_of` is in `unless`. Raises Compacted.
    """
    after, limit = 0, 1
    while True:
        bounds = (0, 0, after, 0)
        command = [RANGE, UNCOUNTED, prefix, prefix_range_end(prefix), limit, revision, SORT_ASCEND, SORT_CREATE]
        (found,) = await read(kv, Operation([*command, *bounds]))
        own = (entry for entry in found.kvs if is_entry(entry, prefix) and mark_of(entry.key) not in unless)
        entry = next(own, None)
        if entry is not None or not found.more:
            return entry, revision or found.revision
        after, limit = found.kvs[-1].create_revision + 1, min(10 * limit, _ENTRIES_MAX)


def is_entry(kv: KeyValue, prefix: bytes) -> bool:
    """Whether a key is an entry of the queue, and not other data under its name."""
    return bool(kv.lease) and kv.key.startswith(prefix + b"%x" % kv.lease)


WRITER: Final = b"-w"
READER: Final = b"-r"
CANDIDATE: Final = b"-e"


def mark_of(key: bytes) -> bytes:
    """How an entry ends: it tells the queue of a lock from that of an election of the same name.

    Clients of version 0.1, and those of etcd, mark only readers. Their other entries (b"") can belong to either, so both
    wait for them. They themselves wait for everybody.
    """
    return key[-2:] if key[-2:] in (WRITER, READER, CANDIDATE) else b""


def printable(name: Bytes) -> str:
    """A name as text, for messages."""
    return as_bytes(name).decode(errors="backslashreplace")


def process_name() -> str:
    """HOST:PID, by which others find the owner of a lock or the like that has not named itself."""
    return f"{gethostname()}:{os.getpid()}"


def nonce() -> str:
    """A random part of a name."""
    return os.urandom(4).hex()


def check_seconds(seconds: float, what: str) -> None:
    """Raise InvalidRequest unless `seconds` is a positive, finite number, and TypeError for no number."""
    check_number(seconds, what)
    if not 0 < seconds < float("inf"):
        raise InvalidRequest(f"{what} must be a number of seconds above 0, not {seconds!r}")


def check_duration(seconds: float, what: str) -> None:
    """As check_seconds, but 0 is allowed."""
    check_number(seconds, what)
    if not 0 <= seconds < float("inf"):
        raise InvalidRequest(f"{what} must be a number of seconds of 0 or more, not {seconds!r}")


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
    try:
        if reuses:
            lease._reuse()
        return await LeaseHandle.enter(kv, lease, what)
    except RaftKVError as error:
        fail_acquisition(error, "a lease")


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

    async def leave(self) -> bool:
        """Delete the key. Returns whether it was gone already, because somebody has revoked its lease or deleted it.

        This costs no request: the answer to the one that deletes the key says it. If this fails, the lease's expiry
        deletes it. A forked child leaves the key to its parent.
        """
        lease, key = self.lease, self.key
        if lease.is_inherited:
            return False
        if lease.is_own or not key:
            return await lease.end(key, self.token) == 0
        # Another owner may have a key of the same name.
        ours = CreateRevision(key) == self.token if self.token else LeaseOf(key) == lease.id
        try:
            done = await lease.kv.txn().if_(ours).then(Delete(key)).commit()
        except RaftKVError:
            return False
        return bool(self.token) and not done.succeeded

    async def leave_lost(self) -> None:
        """As `leave`, after the owner has lost it. The cluster may still have the key: then the owner would wait for itself."""
        if self.lease.is_own:
            with suppress(RaftKVError):  # it has ended, or it expires
                await self.lease.kv.lease_revoke(self.lease.id)
        await self.leave()


def fail_acquisition(error: RaftKVError, what: str) -> NoReturn:
    """Raise the error of a failed acquisition, which has surely not happened.

    If the outcome of a request is unknown, that is Unreachable: a key that was written after all is deleted with its lease.
    """
    if not error.may_have_happened:
        raise error
    cls = ClientClosed if isinstance(error, ClientClosed) else Unreachable
    raise cls(f"{what} could not be acquired: {error.message}", details=error.details) from error


WAIT_S_MAX = 60.0

Method = TypeVar("Method", bound=Callable[..., Any])


def own_timeout(method: Method) -> Method:
    """Called without its `timeout`, the method uses the one that its object was made with: `self._timeout`.

    A default value could not tell this from `timeout=None`, which means no limit. `acquire(True)` is that of
    threading.Lock: it waits as without an argument. With `blocking=False` there is no time to wait.
    """

    @wraps(method)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        timeout = args[0] if args else kwargs.pop("timeout", True)
        if timeout is True:
            timeout = self._timeout if kwargs.get("blocking", True) else None
        return method(self, timeout, *args[1:], **kwargs)

    return cast(Method, call)


class Deadline:
    """The time at which the caller's `timeout` (seconds) is over; None: never."""

    __slots__ = ("_ends_at", "timeout_s")

    def __init__(self, timeout: float | None) -> None:
        check_number(timeout)
        self.timeout_s = timeout
        self._ends_at = float("inf") if timeout is None else monotonic() + timeout

    @property
    def remaining_s(self) -> float:
        return max(0.0, self._ends_at - monotonic())

    @property
    def has_passed(self) -> bool:
        return monotonic() >= self._ends_at

    def at_most(self, seconds: float) -> "Deadline":
        """This one, or an earlier one in so many seconds."""
        return Deadline(min(self.remaining_s, seconds))


async def wait_keys(
    kv: ClientOperations,
    keys: Sequence[Bytes],
    *,
    deadline: Deadline,
    until: Until,
    any: bool = False,
    after: Revision = 0,
    lease: LeaseHandle | None = None,
) -> WaitResult | None:
    """Wait as `wait_for` does, and return its result, or None when the deadline passed.

    Raises LockLost when the lease was lost meanwhile.
    """
    return await repeat_wait(
        lambda wait_s: kv.wait_for(keys, until=until, any=any, after=after, timeout=wait_s), deadline, lease
    )


async def repeat_wait(wait: Callable[[float], Awaitable[T]], deadline: Deadline, lease: LeaseHandle | None) -> T | None:
    """As `wait_keys`, for any request that waits. `wait` sends it with a timeout in seconds."""
    while not deadline.has_passed:
        wait_s = min(deadline.remaining_s, WAIT_S_MAX)
        if lease is not None:
            lease.check()
            wait_s = min(wait_s, lease.valid_for)
        if wait_s <= 0:
            continue
        try:
            return await wait(wait_s)
        except RaftKVError as error:
            if not error.retryable:
                raise
    return None


# What the tasks or threads of a program hold through one recipe object: they can share it, as a lock of the standard library.
#
# What a task or thread has not acquired, it does not hold. One that has never tried to acquire anything through the object can look at, and release,
# what the only owner holds: a thread that waits for `lost`, for example, or the end of a test fixture. One that has tried cannot: it would write and
# release under the token of another one.


class Holdings:
    """What each owner holds. `caller_id` returns the owner that calls it."""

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
        """Forget what this owner has lost, so that it can acquire again. Within a `with` block it stays, because the end of the block reports the loss."""
        held = self.of(owner)
        if held is None or owner in self._blocks or not held.lease.lost.is_set():
            return None
        return self._held.pop(owner, None)

    def find(self) -> tuple[object, Place] | None:
        """The caller and what it holds. If it has never tried to acquire anything: the only owner, and what that holds."""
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
        """A `with` block ends. Returns whose it was and what to release, or None: the block may have done it.

        Web frameworks and test fixtures can end it in another thread or task than it has begun in. Then it is that of one
        that has lost what it held, or of the first one.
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
        return 2 if held is None else not held.lease.lost.is_set()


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
        """An event, set when the lease has ended, or may have expired because it could not be renewed.

        Raises NotHeld.
        """
        return self._held()[1].lease.lost

    @property
    def valid_for(self) -> float:
        """Seconds from now for which it is certainly held, even if no renewal succeeds. Raises NotHeld."""
        return self._held()[1].lease.valid_for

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

        `join` writes the key of a new place, and waits until the owner holds it.
        """
        if (lost := self._holdings.take_lost(owner)) is not None:
            await lost.leave_lost()
        self._check_not_held(owner)
        while True:
            lease = await enter_lease(
                self._kv, self._ttl, self._lease, self._what, deadline.timeout_s, reuses=self._reuses_lease
            )
            place = Place(lease)
            try:
                await join(place, deadline)
                self._check_not_held(owner)  # two calls at once
                break
            except BaseException as error:
                if not isinstance(error, NotAcquired):
                    place.token = 0  # a request may still be under way, so the lease serves no later holder
                await place.leave()
                if lease.is_own and isinstance(error, LockLost) and not deadline.has_passed:
                    continue  # with a new lease, at the end of the queue
                if lease.is_own and isinstance(error, LeaseNotFound) and lease.kept._former is not None:
                    continue  # somebody has revoked the idle lease of an earlier holder
                if isinstance(error, RaftKVError):
                    fail_acquisition(error, self._what)
                raise
        self._holdings.add(owner, place)
        return place.token

    def _check_not_held(self, owner: object) -> None:
        if self._holdings.of(owner) is not None:
            raise InvalidRequest(
                f"this thread or task already holds {self._what} through this object: {self._held_advice}"
            )

    async def _leave(self, owner: object, place: Place) -> bool:
        """Give up a place. Returns whether it was lost before."""
        place.lease.check_owner()
        was_lost = place.lease.lost.is_set()
        self._holdings.remove(owner)
        return await place.leave() or was_lost

    async def _release(self, owner: object, place: Place) -> None:
        """What the end of a `with` block does."""
        if await self._leave(owner, place):
            raise LockLost(f"{self._what} was lost before it was released")

    async def _end_block(self, error: BaseException | None) -> None:
        found = self._holdings.exit_block()
        if found is None:
            return
        try:
            await self._release(*found)
        except (LockLost, NotHeld):  # NotHeld: in a forked child
            if error is None:
                raise


class AsyncHeld(AsyncParticipant):
    """A recipe whose holders have a fencing token. The base of locks, semaphores and elections."""

    _reuses_lease = True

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

        With `blocking=False` it does not wait, and returns whether it has acquired it, as threading.Lock does.
        """
        # Its owner is the task that calls it, also if asyncio.wait_for runs the coroutine in another one.
        owner = self._holdings.enter()
        return self._acquire(owner, timeout) if blocking else self._try(owner, timeout)

    async def release(self) -> None:
        """Release it.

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


# The rest is generated by `make blocking-client`: do not edit.


class Participant(Blocking):
    """A recipe in which each task or thread has a key on a lease. The base of double barriers and groups, too."""

    _async: AsyncParticipant

    @property
    def lost(self) -> "threading.Event":
        """An event, set when the lease has ended, or may have expired because it could not be renewed.

        Raises NotHeld.
        """
        return cast("threading.Event", self._async.lost)

    @property
    def valid_for(self) -> float:
        """Seconds from now for which it is certainly held, even if no renewal succeeds. Raises NotHeld."""
        return self._async.valid_for


class Held(Participant):
    """A recipe whose holders have a fencing token. The base of locks, semaphores and elections."""

    _async: AsyncHeld

    @property
    def held(self) -> bool:
        """Whether this object has acquired it and not yet released it. It may have been lost since: see `lost`.

        False in forked children.
        """
        return self._async.held

    @property
    def token(self) -> Revision:
        """The fencing token. It is larger than those of all earlier holders. Raises NotHeld."""
        return self._async.token

    @property
    def key(self) -> bytes:
        """The key that represents what is held, which is lost when the key is deleted. Raises NotHeld."""
        return self._async.key

    def guard(self, kv: Any = None) -> "Guarded":
        """The writes of `kv` (default: this object's client), which the cluster refuses once it is lost.

        Raises NotHeld.
        """
        return cast("Guarded", self._async.guard(self._kv if kv is None else kv))


class Acquirable(Held):
    """A recipe that is used as threading.Lock is. The base of locks and semaphores."""

    _async: AsyncAcquirable

    @overload
    def acquire(self, timeout: None = None, *, blocking: Literal[False]) -> bool: ...

    @overload
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Revision: ...

    @own_timeout
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Revision:
        """Wait for the lock or the share, for `timeout` seconds at most (None: no limit; 0: only if it is free).

        Without `timeout` it waits as long as `with` does: for the object's own `timeout`. Returns the fencing token.
        Raises NotAcquired when the time is over. Raises InvalidRequest when this thread or task already holds it
        through this object, unless that is a re-entrant lock, and when a semaphore exists with another capacity.
        Whenever it raises, it has left the queue. What was lost can be acquired again. If the object's own lease is
        lost while it waits, it joins the queue again at the end; if the caller's `lease=` is lost, it raises LockLost.

        With `blocking=False` it does not wait, and returns whether it has acquired it, as threading.Lock does.
        """
        return run_or_abandon(self._async._kv, self._async.acquire(timeout, blocking=blocking))

    def release(self) -> None:
        """Release it.

        Raises NotHeld when it is not held, and LockLost when it was lost before: others may have held it meanwhile.
        """
        run_or_abandon(self._async._kv, self._async.release())

    def __enter__(self) -> Self:
        run_or_abandon(self._async._kv, self._async.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        run_or_abandon(self._async._kv, self._async.__aexit__(kind, error, trace))
