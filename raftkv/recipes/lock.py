"""Lock: fair and fenced, optionally shared between readers, or re-entrant.

Each waiter has a key in the lock's queue (queue_entry.py). The oldest key holds the lock. Every other owner waits
until the key right before its own is deleted, so a release wakes one waiter and not all, and nobody reads the whole
queue. A reader waits only for the last writer before it. The end of a key says whether it belongs to a writer, a
reader, or a candidate of an election of the same name, for which a lock does not wait.

The create revision of the holder's key is the fencing token. It grows from holder to holder, and the cluster refuses
the writes of `guard` once that key is gone. This makes the lock safe: a process that was stopped for longer than its
lease cannot know that it has lost the lock, but its guarded writes have no effect.
"""

from typing import TYPE_CHECKING, Any, Coroutine, Final, Literal, NamedTuple, Sequence, cast, overload

from raftkv.client.requests import Bytes, as_bytes, check_number
from raftkv.client.results import KeyValue, PutResult, RangeResult
from raftkv.client.txn import Put, missing
from raftkv.errors import InvalidRequest, LockLost, NotAcquired, RaftKVError
from raftkv.recipes.client_protocol import (
    ClientOperations,
    LeaseHandle,
    at_risk_flag,
    check_owner,
    run,
    run_or_abandon,
)
from raftkv.recipes.queue_entry import (
    CANDIDATE,
    READER,
    WRITER,
    AsyncHeld,
    Deadline,
    Held,
    Holdings,
    QueueEntry,
    check_lease,
    check_not_blocking,
    check_seconds,
    enter_lease,
    entries_before,
    fail_acquisition,
    has_ended_idle,
    is_entry,
    leave,
    leave_lost,
    mark_of,
    newest,
    nonce,
    own_timeout,
    prefix_of,
    printable,
    process_name,
    wait_keys,
)
from raftkv.units import Revision

if TYPE_CHECKING:
    import asyncio
    import threading


TTL_S = 10.0

_WAITS_FOR: Final = {WRITER: {WRITER, READER, b""}, READER: {WRITER, b""}, CANDIDATE: {CANDIDATE, b""}}
"""For which older entries an entry waits, by their marks."""


class Holder(NamedTuple):
    """An entry in the queue of a lock: the holder, or a waiter."""

    key: bytes
    token: Revision
    """The create revision of the key: the fencing token, once it holds the lock."""
    lease: int
    owner: bytes
    """The `owner` text that was given to `kv.lock`, or HOST:PID. Empty for owners that have none, such as etcdctl."""
    holds: bool
    """Whether it holds the lock now. The others wait, in this order."""


def queue_entries(entries: Sequence[KeyValue], prefix: bytes) -> list[KeyValue]:
    """The queue's entries among the keys under NAME/."""
    return [entry for entry in entries if is_entry(entry, prefix)]


def queue_order(entries: Sequence[KeyValue]) -> list[Holder]:
    """The whole queue, in order, with who holds the lock. An election of the same name has a leader of its own."""
    queue: list[Holder] = []
    older: set[bytes] = set()
    for entry in sorted(entries, key=lambda entry: entry.create_revision):
        mark = mark_of(entry.key)
        holds = not older or (mark in _WAITS_FOR and older.isdisjoint(_WAITS_FOR[mark]))
        older.add(mark)
        queue.append(Holder(entry.key, entry.create_revision, entry.lease, entry.value, holds))
    return queue


class AsyncLock(AsyncHeld):
    """A lock, identified by its name; made by `kv.lock(name)`. Tasks or threads can share it: each is an owner."""

    def __init__(
        self,
        kv: ClientOperations,
        name: Bytes,
        *,
        ttl: float = TTL_S,
        timeout: float | None = None,
        lease: Any = None,
        shared: bool = False,
        reentrant: bool = False,
        owner: Bytes = b"",
    ) -> None:
        check_seconds(ttl, "ttl")
        check_number(timeout)
        self._kv = kv
        self._name = name
        self._prefix = prefix_of(name)
        self._ttl = ttl
        self._timeout = timeout
        self._lease = lease
        self._mark = READER if shared else WRITER
        self._reentrant = reentrant
        self._owner = as_bytes(owner) or None
        self._last_two = newest(self._prefix, 2, keys_only=False)
        self._holdings = Holdings(kv)
        self._depths: dict[object, int] = {}
        """How often an owner has acquired it, if more than once."""
        self._what = f"lock {printable(name)!r}"

    @property
    def at_risk(self) -> "asyncio.Event":
        """An event, set while a renewal of the lock's lease is overdue: there still is time to finish. Raises NotHeld."""
        return cast("asyncio.Event", at_risk_flag(self._held()[1].lease))

    doubt = at_risk
    """The older name of `at_risk`."""

    def check(self) -> None:
        """Raise LockLost if the lock is lost, NotHeld if it was not acquired. This sends no request."""
        check_lease(self._owned().lease, self._what)

    @overload
    def acquire(self, timeout: None = None, *, blocking: Literal[False]) -> Coroutine[Any, Any, bool]: ...

    @overload
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Coroutine[Any, Any, Revision]: ...

    @own_timeout
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Coroutine[Any, Any, Revision]:
        """Wait for the lock, for `timeout` seconds at most (None: no limit; 0: only if it is free).

        Without `timeout` it waits as long as `with` does: for the lock's own `timeout`. Returns the fencing token.
        Raises NotAcquired when the time is over, and InvalidRequest when this thread or task already holds the lock
        through this object, which is not re-entrant. Whenever it raises, it has left the queue. A lock that was lost
        can be acquired again. If the lock's own lease is lost while it waits, it joins the queue again at the end; if
        the caller's `lease=` is lost, it raises LockLost.

        With `blocking=False` it does not wait, and returns whether it has the lock, as threading.Lock does.
        """
        # Its owner is the task that calls it, also if asyncio.wait_for runs the coroutine in another one.
        owner = self._holdings.enter()
        return self._acquire(owner, self._owner, timeout) if blocking else self._try(owner, timeout)

    async def _try(self, owner: object, timeout: float | None) -> bool:
        """Whether it could be acquired without waiting."""
        check_not_blocking(timeout)
        held = self._holdings.of(owner)
        if held is not None and not self._reentrant and not held.lease.lost.is_set():
            return False
        try:
            await self._acquire(owner, self._owner, 0)
        except NotAcquired:
            return False
        return True

    async def _acquire(self, owner: object, owner_text: bytes | None, timeout: float | None) -> Revision:
        lost = None if self._reentrant else self._holdings.take_lost(owner)
        if lost is not None:
            await leave_lost(self._kv, *lost)
        held = self._holdings.of(owner)
        if held is None:
            self._depths.pop(owner, None)  # a forked child has that of its parent
            deadline = Deadline(timeout)
            return await self._take(owner, lambda: self._enqueue(owner_text, deadline, timeout))
        if not self._reentrant:
            raise self._held_already()
        check_lease(held.lease, self._what)
        self._depths[owner] = self._depths.get(owner, 1) + 1
        return held.create_revision

    async def release(self) -> None:
        """Release it.

        Raises NotHeld when it is not held, and LockLost when it was lost before: others may have held it meanwhile.
        """
        await self._release(*self._held())

    async def _release(self, owner: object, entry: QueueEntry) -> None:
        check_owner(self._kv, entry.lease, self._what)
        depth = self._depths.pop(owner, 1) - 1
        if depth:
            self._depths[owner] = depth
        else:
            await super()._release(owner, entry)

    async def queue(self) -> list[Holder]:
        """The holders of the lock and then the waiters, in order.

        If nobody uses the lock, but an election of the same name, its leader and candidates.
        """
        entries = queue_entries((await self._kv.range(prefix=self._prefix)).kvs, self._prefix)
        if any(mark_of(entry.key) in (WRITER, READER) for entry in entries):
            entries = [entry for entry in entries if mark_of(entry.key) != CANDIDATE]
        return queue_order(entries)

    async def __aenter__(self) -> "AsyncLock":
        await self.acquire()
        self._holdings.enter_block()
        return self

    def _held_already(self) -> InvalidRequest:
        return InvalidRequest(
            f"this thread or task already holds {self._what} through this object: a lock that it can"
            " acquire again needs reentrant=True"
        )

    async def _enqueue(self, owner: bytes | None, deadline: Deadline, timeout: float | None) -> QueueEntry | None:
        """Join the queue and wait for the lock. Returns None when the lease was lost meanwhile. Raises NotAcquired."""
        lease, owns_lease = await enter_lease(self._kv, self._ttl, self._lease, timeout, reuses=True)
        key = self._prefix + f"{lease.id:x}-{nonce()}".encode() + self._mark
        created: Revision = 0
        holder = ""
        try:
            put = Put(key, process_name() if owner is None else owner, lease=lease.id)
            entered = await self._kv.txn().if_(missing(key)).then(put, self._last_two).commit()
            written, found = entered.responses
            assert isinstance(written, PutResult) and isinstance(found, RangeResult), "a put and a range"
            created = written.revision
            older = next((entry for entry in found.kvs if entry.key != key and self._is_ahead(entry)), None)
            if older is not None and not found.more:
                holder = f": {printable(older.value)} holds it"
            ahead = await self._key_ahead(key, created) if older is None and found.more else older and older.key
            got = await self._wait_turn(key, created, ahead, lease, deadline)
        except BaseException as error:
            await leave(self._kv, key, 0, lease, owns_lease)
            is_lost = isinstance(error, LockLost) and owns_lease and not deadline.has_passed
            if is_lost or has_ended_idle(lease, owns_lease, error):
                return None
            if isinstance(error, RaftKVError) and not isinstance(error, LockLost):
                fail_acquisition(error, self._what)
            raise
        if got:
            return QueueEntry(key, created, lease, owns_lease)
        await leave(self._kv, key, created, lease, owns_lease)
        raise NotAcquired(
            f"{self._what} was not free within {timeout:g} s{holder}",
            details={"name": self._prefix[:-1]},
        )

    async def _wait_turn(
        self, key: bytes, created: Revision, ahead: bytes | None, lease: LeaseHandle, deadline: Deadline
    ) -> bool:
        """Wait until the entry `key` holds the lock; False when the deadline passed. Raises LockLost.

        `ahead`: the key that it has to wait for.
        """
        what = self._what
        while ahead is not None:
            if await wait_keys(self._kv, [ahead], until="deleted", deadline=deadline, lease=lease, what=what) is None:
                return False
            ahead = await self._key_ahead(key, created)  # that one may have been a waiter that gave up
        check_lease(lease, what)  # it may have expired before the answer arrived
        return True

    async def _key_ahead(self, key: bytes, created: Revision) -> bytes | None:
        """The key that the entry `key` has to wait for. None: it holds the lock. Raises LockLost."""
        async for entry in entries_before(self._kv, self._prefix, key, created):
            if self._is_ahead(entry):
                return entry.key
        return None

    def _is_ahead(self, older: KeyValue) -> bool:
        """Whether this owner has to wait for an older key of the queue."""
        return is_entry(older, self._prefix) and mark_of(older.key) in _WAITS_FOR[self._mark]


# The rest is generated by `make blocking-client`: do not edit.


class Lock(Held):
    """A lock, identified by its name; made by `kv.lock(name)`. Tasks or threads can share it: each is an owner."""

    _recipe = AsyncLock
    _async: AsyncLock

    @property
    def at_risk(self) -> "threading.Event":
        """An event, set while a renewal of the lock's lease is overdue: there still is time to finish. Raises NotHeld."""
        return cast("threading.Event", self._async.at_risk)

    doubt = at_risk
    """The older name of `at_risk`."""

    def check(self) -> None:
        """Raise LockLost if the lock is lost, NotHeld if it was not acquired. This sends no request."""
        self._async.check()

    @overload
    def acquire(self, timeout: None = None, *, blocking: Literal[False]) -> bool: ...

    @overload
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Revision: ...

    @own_timeout
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Revision:
        """Wait for the lock, for `timeout` seconds at most (None: no limit; 0: only if it is free).

        Without `timeout` it waits as long as `with` does: for the lock's own `timeout`. Returns the fencing token.
        Raises NotAcquired when the time is over, and InvalidRequest when this thread or task already holds the lock
        through this object, which is not re-entrant. Whenever it raises, it has left the queue. A lock that was lost
        can be acquired again. If the lock's own lease is lost while it waits, it joins the queue again at the end; if
        the caller's `lease=` is lost, it raises LockLost.

        With `blocking=False` it does not wait, and returns whether it has the lock, as threading.Lock does.
        """
        return run_or_abandon(self._async._kv, self._async.acquire(timeout, blocking=blocking))

    def release(self) -> None:
        """Release it.

        Raises NotHeld when it is not held, and LockLost when it was lost before: others may have held it meanwhile.
        """
        run_or_abandon(self._async._kv, self._async.release())

    def queue(self) -> list[Holder]:
        """The holders of the lock and then the waiters, in order.

        If nobody uses the lock, but an election of the same name, its leader and candidates.
        """
        return run(self._async.queue())

    def __enter__(self) -> "Lock":
        run_or_abandon(self._async._kv, self._async.__aenter__())
        return self
