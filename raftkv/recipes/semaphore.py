"""Semaphore: a limited capacity, shared by weight; the highest priority goes first, then the oldest.

A waiter has a key under `NAME/q/`, a holder one under `NAME/h/`, both on the owner's lease. Only the head of the
queue may enter, once its weight fits beside those of the holders. So small requests cannot overtake a large one for
ever.

The move from q to h is one transaction, on the condition that no holder and no capacity was written since the sum of
the weights was read (deletions only free capacity). So the sum never exceeds the capacity. A waiter waits for the entry
before it; the head waits for any holder to leave. In a long queue, only the first entry of each priority reads all of
it. The create revision of the key under h is the fencing token: it grows in the order in which holders entered.
"""

import json
from typing import Any, Coroutine, Literal, NamedTuple, overload

from raftkv.client.requests import Bytes, as_integer, check_number
from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.txn import CreateRevision, Delete, ModRevision, Put, exists, missing
from raftkv.errors import InvalidRequest, LockLost, NotAcquired, RaftKVError
from raftkv.recipes.client_protocol import (
    ClientOperations,
    LeaseHandle,
    run,
    run_or_abandon,
)
from raftkv.recipes.queue_entry import (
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
    nonce,
    own_timeout,
    prefix_of,
    printable,
    process_name,
    wait_keys,
)
from raftkv.units import Revision

TTL_S = 10.0
WATCHED_MAX = 1_000
RECHECK_S = 1.0
SHORT_QUEUE = 20  # so many keys are read as a whole


class Entry(NamedTuple):
    """A holder or a waiter."""

    key: bytes
    created: Revision
    lease: int
    weight: int
    priority: int
    owner: str


class SemaphoreStatus(NamedTuple):
    """A semaphore at one revision: its capacity, its holders, and its waiters in order."""

    revision: Revision
    capacity: int
    held: list[Entry]
    waiting: list[Entry]

    @property
    def used(self) -> int:
        """The weight of all holders."""
        return sum(entry.weight for entry in self.held)


def semaphore_status(prefix: bytes, found: RangeResult) -> SemaphoreStatus:
    """Reads the status from all keys under NAME/."""
    held, waiting, capacity = [], [], 0
    for kv in found.kvs:
        tail = kv.key[len(prefix) :]
        if tail == b"limit":
            capacity = _capacity(kv)
        elif tail.startswith(b"h/%x-" % kv.lease):
            held.append(_entry(kv))
        elif tail.startswith(b"q/%x-" % kv.lease):
            waiting.append(_entry(kv))
    waiting.sort(key=lambda entry: (-entry.priority, entry.created))
    return SemaphoreStatus(found.revision, capacity, held, waiting)


def blockers(status: SemaphoreStatus, key: bytes) -> tuple[bool, list[bytes]]:
    """Whether the waiter `key` may enter now; if not, the keys of which one has to be deleted before it can.

    Raises LockLost when the waiter's key does not exist any more.
    """
    position = next((position for position, entry in enumerate(status.waiting) if entry.key == key), None)
    if position is None:
        raise LockLost("the entry in the queue is gone: its lease has ended")
    if position:
        return False, [status.waiting[position - 1].key]
    if status.used + status.waiting[0].weight <= status.capacity:
        return True, []
    return False, [entry.key for entry in status.held]


def _capacity(limit: KeyValue) -> int:
    """0 if it is no number, which version 0.1 accepted: `resize` mends it."""
    return int(limit.value) if limit.value.isdigit() else 0


def _entry(kv: KeyValue) -> Entry:
    fields = json.loads(kv.value)
    return Entry(kv.key, kv.create_revision, kv.lease, fields["weight"], fields["priority"], fields["owner"])


class AsyncSemaphore(AsyncHeld):
    """A share of a semaphore; made by `kv.semaphore(name, capacity)`. Tasks or threads can use it together: each gets a share."""

    def __init__(
        self,
        kv: ClientOperations,
        name: Bytes,
        capacity: int,
        *,
        weight: int = 1,
        priority: int = 0,
        ttl: float = TTL_S,
        timeout: float | None = None,
        lease: Any = None,
        owner: str = "",
    ) -> None:
        check_seconds(ttl, "ttl")
        check_number(timeout)
        capacity, weight = as_integer(capacity, "capacity"), as_integer(weight, "weight")
        if capacity < 1 or not 1 <= weight <= capacity:
            raise InvalidRequest(f"weight must be between 1 and the capacity: weight {weight}, capacity {capacity}")
        self._kv = kv
        self._name = name
        self._prefix = prefix_of(name)
        self._capacity = capacity
        self._priority = as_integer(priority, "priority")
        self._weight = weight
        self._owner = owner
        self._ttl = ttl
        self._timeout = timeout
        self._lease = lease
        self._holdings = Holdings(kv)
        self._what = f"a share of semaphore {printable(name)!r}"

    @property
    def _value(self) -> str:
        """What this owner's keys say. Forked children that share the object have different ones."""
        owner = self._owner or process_name()
        return json.dumps({"weight": self._weight, "priority": self._priority, "owner": owner})

    @overload
    def acquire(self, timeout: None = None, *, blocking: Literal[False]) -> Coroutine[Any, Any, bool]: ...

    @overload
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Coroutine[Any, Any, Revision]: ...

    @own_timeout
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Coroutine[Any, Any, Revision]:
        """Wait for a share, for `timeout` seconds at most (None: no limit; 0: only if it fits now).

        Without `timeout` it waits as long as `with` does: for the semaphore's own `timeout`. Returns the fencing token.
        Raises NotAcquired when the time is over, and InvalidRequest when this thread or task already holds a share
        through this object, or when the semaphore exists with another capacity.

        With `blocking=False` it does not wait, and returns whether it has a share, as threading.Lock does.
        """
        # Its owner is the task that calls it, also if asyncio.wait_for runs the coroutine in another one.
        owner = self._holdings.enter()
        return self._acquire(owner, timeout) if blocking else self._try(owner, timeout)

    async def _try(self, owner: object, timeout: float | None) -> bool:
        """Whether a share could be acquired without waiting."""
        check_not_blocking(timeout)
        try:
            await self._acquire(owner, 0)
        except NotAcquired:
            return False
        return True

    async def _acquire(self, owner: object, timeout: float | None) -> Revision:
        lost = self._holdings.take_lost(owner)
        if lost is not None:
            await leave_lost(self._kv, *lost)
        if self._holdings.of(owner) is not None:
            raise self._held_already()
        deadline = Deadline(timeout)
        await self._check_capacity()
        return await self._take(owner, lambda: self._enqueue(deadline, timeout))

    async def release(self) -> None:
        """Release the share. Raises NotHeld when none is held, and LockLost when it was lost before."""
        await self._release(*self._held())

    async def resize(self, capacity: int) -> None:
        """Change the capacity for all clients, whatever capacity they were made with.

        Holders keep their shares, also when they exceed it. Raises InvalidRequest.
        """
        capacity = as_integer(capacity, "capacity")
        if capacity < 1:
            raise InvalidRequest(f"the capacity must be at least 1, not {capacity}")
        key = self._prefix + b"limit"
        done = (
            await self._kv.txn().if_(exists(key)).then(Put(key, str(capacity)), Delete(self._prefix + b"bell")).commit()
        )
        if not done.succeeded:  # two writes tell a resize from the first client's number
            await self._kv.put_if_absent(key, str(capacity))
            await self._kv.put(key, str(capacity))
        self._capacity = capacity

    async def status(self) -> SemaphoreStatus:
        """The capacity, the holders, and the waiters in order."""
        return semaphore_status(self._prefix, await self._kv.range(prefix=self._prefix))

    standing = status
    """The older name of `status`."""

    async def __aenter__(self) -> "AsyncSemaphore":
        await self.acquire()
        self._holdings.enter_block()
        return self

    async def _check_capacity(self) -> None:
        """Create the semaphore with this capacity, or check that it has it. Raises InvalidRequest.

        After a resize, which has written the key again, the capacity of the cluster counts for all: programs that run,
        and those that start with the old number, go on.
        """
        key = self._prefix + b"limit"
        if await self._kv.put_if_absent(key, str(self._capacity)):
            return
        limit = await self._kv.get_kv(key)
        if limit is None or _capacity(limit) == self._capacity:
            return
        capacity, name = _capacity(limit), printable(self._name)
        if limit.version == 1 or not capacity:
            raise InvalidRequest(f"semaphore {name!r} has a capacity of {capacity}, not {self._capacity}: see resize")
        if self._weight > capacity:
            raise InvalidRequest(
                f"semaphore {name!r} now has a capacity of {capacity}: a weight of {self._weight} cannot fit"
            )

    async def _enqueue(self, deadline: Deadline, timeout: float | None) -> QueueEntry | None:
        """Join the queue and wait for a share. Returns None when the lease was lost meanwhile. Raises NotAcquired."""
        lease, owns_lease = await enter_lease(self._kv, self._ttl, self._lease, timeout, reuses=True)
        tail = f"{lease.id:x}-{nonce()}".encode()
        waiting, holding = self._prefix + b"q/" + tail, self._prefix + b"h/" + tail
        token: Revision = 0
        try:
            put = Put(waiting, self._value, lease=lease.id)
            queued = await self._kv.txn().if_(missing(waiting)).then(put).commit()
            token = await self._wait_turn(waiting, queued.revision, holding, lease, deadline)
        except BaseException as error:
            await leave(self._kv, waiting, 0, lease, owns_lease)
            if not owns_lease:
                await leave(self._kv, holding, 0, lease, owns_lease)  # the move may have happened
            is_lost = isinstance(error, LockLost) and owns_lease and not deadline.has_passed
            if is_lost or has_ended_idle(lease, owns_lease, error):
                return None
            if isinstance(error, RaftKVError):
                fail_acquisition(error, f"semaphore {printable(self._name)!r}")
            raise
        if token:
            return QueueEntry(holding, token, lease, owns_lease)
        await leave(self._kv, waiting, 0, lease, owns_lease)
        raise NotAcquired(
            f"semaphore {printable(self._name)!r} did not have enough free capacity within {timeout:g} s",
            details={"name": self._prefix[:-1]},
        )

    async def _wait_turn(
        self, waiting: bytes, queued: Revision, holding: bytes, lease: LeaseHandle, deadline: Deadline
    ) -> Revision:
        """The fencing token of the share; 0 when the deadline passed. Raises LockLost."""
        what = f"semaphore {printable(self._name)!r}"
        bell = self._prefix + b"bell"
        while True:
            found = await self._kv.range(prefix=self._prefix, limit=SHORT_QUEUE)
            if found.more:
                before = await self._key_before(waiting, queued)
                if before is not None:
                    keys = [before]
                    if await wait_keys(self._kv, keys, until="deleted", deadline=deadline, lease=lease, what=what):
                        continue
                    return 0
                found = await self._kv.range(prefix=self._prefix)
            status = semaphore_status(self._prefix, found)
            fits, ahead = blockers(status, waiting)
            if fits:
                moved = await self._move(waiting, holding, lease, status.revision)
                if moved:
                    check_lease(lease, what)
                    return moved
                continue
            if status.waiting[0].key == waiting:
                ahead = [*ahead, bell]  # a resize deletes it
                if not any(kv.key == bell for kv in found.kvs):
                    await self._kv.put_if_absent(bell, "")
                    continue
            recheck = deadline
            if len(ahead) > WATCHED_MAX:
                # One wait takes a limited number of keys. Whether another holder has left is checked every RECHECK_S.
                ahead, recheck = ahead[-WATCHED_MAX:], Deadline(min(deadline.remaining_s, RECHECK_S))
            done = await wait_keys(self._kv, ahead, until="deleted", any=True, deadline=recheck, lease=lease, what=what)
            if done is None and deadline.has_passed:
                return 0

    async def _key_before(self, waiting: bytes, queued: Revision) -> bytes | None:
        """The last waiter that came before `waiting` and has at least its priority. Raises LockLost."""
        prefix = self._prefix + b"q/"
        async for kv in entries_before(self._kv, prefix, waiting, queued, keys_only=False):
            if is_entry(kv, prefix) and _entry(kv).priority >= self._priority:
                return kv.key
        return None

    async def _move(self, waiting: bytes, holding: bytes, lease: LeaseHandle, revision: Revision) -> Revision:
        """Move the entry from the queue to the holders, if no holder entered and no capacity changed since `revision`.

        Returns the revision of the move, or 0.
        """
        moved = await (
            self._kv.txn()
            .if_(
                CreateRevision(waiting) > 0,
                ModRevision(self._prefix + b"h/", prefix=True) < revision + 1,
                ModRevision(self._prefix + b"limit") < revision + 1,
            )
            .then(Delete(waiting), Put(holding, self._value, lease=lease.id))
            .commit()
        )
        return moved.revision if moved.succeeded else 0


# The rest is generated by `make blocking-client`: do not edit.


class Semaphore(Held):
    """A share of a semaphore; made by `kv.semaphore(name, capacity)`. Tasks or threads can use it together: each gets a share."""

    _recipe = AsyncSemaphore
    _async: AsyncSemaphore

    @overload
    def acquire(self, timeout: None = None, *, blocking: Literal[False]) -> bool: ...

    @overload
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Revision: ...

    @own_timeout
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Revision:
        """Wait for a share, for `timeout` seconds at most (None: no limit; 0: only if it fits now).

        Without `timeout` it waits as long as `with` does: for the semaphore's own `timeout`. Returns the fencing token.
        Raises NotAcquired when the time is over, and InvalidRequest when this thread or task already holds a share
        through this object, or when the semaphore exists with another capacity.

        With `blocking=False` it does not wait, and returns whether it has a share, as threading.Lock does.
        """
        return run_or_abandon(self._async._kv, self._async.acquire(timeout, blocking=blocking))

    def release(self) -> None:
        """Release the share. Raises NotHeld when none is held, and LockLost when it was lost before."""
        run_or_abandon(self._async._kv, self._async.release())

    def resize(self, capacity: int) -> None:
        """Change the capacity for all clients, whatever capacity they were made with.

        Holders keep their shares, also when they exceed it. Raises InvalidRequest.
        """
        run(self._async.resize(capacity))

    def status(self) -> SemaphoreStatus:
        """The capacity, the holders, and the waiters in order."""
        return run(self._async.status())

    standing = status
    """The older name of `status`."""

    def __enter__(self) -> "Semaphore":
        run_or_abandon(self._async._kv, self._async.__aenter__())
        return self
