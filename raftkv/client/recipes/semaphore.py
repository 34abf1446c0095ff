"""Semaphore: a limited capacity, shared by weight; the highest priority goes first, then the oldest.

A waiter has a key under `NAME/q/`, a holder one under `NAME/h/`, both on the owner's lease. Only the head of the
queue may enter, once its weight fits beside those of the holders. So small requests cannot overtake a large one for
ever.

The move from q to h is one transaction, on the condition that no holder and no capacity was written since the sum of
the weights was read (deletions only free capacity). So the sum never exceeds the capacity. A waiter waits for the entry
before it; the head waits for any holder to leave. In a long queue, only the first entry of each priority reads all of
it. The create revision of the key under h is the fencing token: it grows in the order in which holders entered.

`blocking/semaphore.py` forwards to this file.
"""

import json
from typing import Any, NamedTuple

from raftkv.client.recipes.base.adapter import ClientOperations, LeaseHandle
from raftkv.client.recipes.base.holding import TTL_S, AsyncAcquirable, Place
from raftkv.client.recipes.base.key_queue import delete_overwritten, entries_before, is_entry, is_overwritten
from raftkv.client.recipes.base.names import process_name
from raftkv.client.recipes.base.outages import through_outages
from raftkv.client.recipes.base.paging import ranges_of, read
from raftkv.client.recipes.base.waiting import Deadline, wait_keys
from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.sansio.requests import Bytes, as_integer
from raftkv.client.sansio.txn import CreateRevision, Delete, Get, ModRevision, Put, exists, missing
from raftkv.common.units import Revision
from raftkv.errors import InvalidRequest, LockLost, NotAcquired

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


class AsyncSemaphore(AsyncAcquirable):
    """A share of a semaphore; made by `kv.semaphore(name, capacity)`.

    Tasks or threads can use it together: each gets a share.
    """

    _holders_table = b"h/"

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
        super().__init__(kv, name, "a share of semaphore", ttl, timeout, lease)
        capacity, weight = as_integer(capacity, "capacity"), as_integer(weight, "weight")
        if capacity < 1 or not 1 <= weight <= capacity:
            raise InvalidRequest(f"weight must be between 1 and the capacity: weight {weight}, capacity {capacity}")
        self._capacity = capacity
        self._priority = as_integer(priority, "priority")
        self._weight = weight
        self._owner = owner

    @property
    def _value(self) -> str:
        """What this owner's keys say. Forked children that share the object have different ones."""
        owner = self._owner or process_name()
        return json.dumps({"weight": self._weight, "priority": self._priority, "owner": owner})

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

    async def _acquire(self, owner: object, timeout: float | None) -> Revision:
        deadline = Deadline(timeout)
        await through_outages(self._kv, deadline, self._what, self._check_capacity)
        return await self._take(owner, deadline, self._join)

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
        capacity, name = _capacity(limit), self._name
        if limit.version == 1 or not capacity:
            raise InvalidRequest(f"semaphore {name!r} has a capacity of {capacity}, not {self._capacity}: see resize")
        if self._weight > capacity:
            raise InvalidRequest(
                f"semaphore {name!r} now has a capacity of {capacity}: a weight of {self._weight} cannot fit"
            )

    async def _join(self, place: Place, deadline: Deadline) -> None:
        """Join the queue and wait for a share. Raises NotAcquired and LockLost."""
        lease = place.lease
        place.key = place.key or self._prefix + b"h/" + lease.new_name().encode()
        waiting, queued = self._waiting_key(place), 0
        if place.is_in_doubt:
            # An attempt whose answer was lost may have joined the queue, or moved on to the holders.
            held, entry = await read(self._kv, Get(place.key), Get(waiting))
            if held.kvs:
                place.token = held.kvs[0].create_revision
                lease.check()
                return
            queued = entry.kvs[0].create_revision if entry.kvs else 0
        if not queued:
            put = Put(waiting, self._value, lease=lease.id)
            done = await self._kv.txn().if_(missing(waiting)).then(put).else_(Get(waiting)).commit()
            queued = done.revision if done.succeeded else ranges_of(done)[0].kvs[0].create_revision
        place.token = await self._wait_turn(waiting, queued, place.key, lease, deadline)
        if not place.token:
            raise NotAcquired(
                f"semaphore {self._name!r} did not have enough free capacity within {deadline.timeout_s:g} s",
                details={"name": self._prefix[:-1]},
            )

    def _waiting_key(self, place: Place) -> bytes:
        return self._prefix + b"q/" + place.key[len(self._prefix) + 2 :]

    async def _withdraw(self, place: Place) -> None:
        try:
            if place.key and not place.token and not place.lease.is_own:
                waiting = Place(place.lease)
                waiting.key = self._waiting_key(place)
                await waiting.leave()  # before `place`, which a move may have written
        finally:
            await super()._withdraw(place)

    async def _wait_turn(
        self, waiting: bytes, queued: Revision, holding: bytes, lease: LeaseHandle, deadline: Deadline
    ) -> Revision:
        """The fencing token of the share; 0 when the deadline passed. Raises LockLost."""
        wake_up_key = self._prefix + b"bell"
        while True:
            found = await self._kv.range(prefix=self._prefix, limit=SHORT_QUEUE)
            if found.more:
                before = await self._key_before(waiting, queued)
                if before is not None:
                    keys, after = [before.key], before.mod_revision
                    if await wait_keys(self._kv, keys, until="differs", after=after, deadline=deadline, lease=lease):
                        continue
                    return 0
                found = await self._kv.range(prefix=self._prefix)
            # The guard of such a holder would still hold, although its weight does not count any more.
            if overwritten := [kv for kv in found.kvs if is_overwritten(kv, self._prefix + b"h/")]:
                await delete_overwritten(self._kv, overwritten[0])
                continue
            status = semaphore_status(self._prefix, found)
            fits, ahead = blockers(status, waiting)
            if fits:
                moved = await self._move(waiting, holding, lease, status.revision)
                if moved:
                    lease.check()
                    return moved
                continue
            if status.waiting[0].key == waiting:
                ahead = [*ahead, wake_up_key]  # a resize deletes it
                if not any(kv.key == wake_up_key for kv in found.kvs):
                    await self._kv.put_if_absent(wake_up_key, "")
                    continue
            recheck = deadline
            if len(ahead) > WATCHED_MAX:
                # One wait takes a limited number of keys. Whether another holder has left is checked every RECHECK_S.
                ahead, recheck = ahead[-WATCHED_MAX:], deadline.at_most(RECHECK_S)
            done = await wait_keys(
                self._kv, ahead, until="differs", any=True, after=status.revision, deadline=recheck, lease=lease
            )
            if done is None and deadline.has_passed:
                return 0

    async def _key_before(self, waiting: bytes, queued: Revision) -> KeyValue | None:
        """The last waiter that came before `waiting` and has at least its priority. Raises LockLost."""
        prefix = self._prefix + b"q/"
        async for kv in entries_before(self._kv, prefix, waiting, queued, keys_only=False):
            if is_entry(kv, prefix) and _entry(kv).priority >= self._priority:
                return kv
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
