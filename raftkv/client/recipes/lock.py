"""Lock: fair and fenced, optionally shared between readers, or re-entrant.

Each waiter has a key in the lock's queue (key_queue.py). The oldest key holds the lock. Every other owner waits
until the key right before its own is deleted, so a release wakes one waiter and not all, and nobody reads the whole
queue. A reader waits only for the last writer before it. The end of a key says whether it belongs to a writer, a
reader, or a candidate of an election of the same name, for which a lock does not wait.

The create revision of the holder's key is the fencing token. It grows from holder to holder, and the cluster refuses
the writes of `guard` once that key is gone. This makes the lock safe: a process that was stopped for longer than its
lease cannot know that it has lost the lock, but its guarded writes have no effect.

`blocking/lock.py` forwards to this file.
"""

from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Sequence

from raftkv.client.recipes.base.adapter import ClientOperations, LeaseHandle
from raftkv.client.recipes.base.holding import TTL_S, AsyncAcquirable, Place
from raftkv.client.recipes.base.key_queue import (
    CANDIDATE,
    READER,
    WRITER,
    all_entries,
    any_other_key,
    delete_overwritten,
    entries_before,
    is_entry,
    is_overwritten,
    mark_of,
    newest_entries,
    oldest_entry,
)
from raftkv.client.recipes.base.names import printable, process_name
from raftkv.client.recipes.base.waiting import Deadline, wait_keys
from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.sansio.requests import Bytes, as_bytes
from raftkv.client.sansio.txn import Put, missing
from raftkv.common.units import Revision
from raftkv.errors import LockLost, NotAcquired

if TYPE_CHECKING:
    import asyncio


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


class LockQueue:
    """The queue of a lock or an election, as an owner with this mark sees it."""

    def __init__(self, kv: ClientOperations, prefix: bytes, mark: bytes) -> None:
        self._kv = kv
        self._prefix = prefix
        self._mark = mark
        self._last_two = newest_entries(prefix, 2, keys_only=False)

    async def join(self, value: bytes | None, place: Place, deadline: Deadline) -> None:
        """Join the queue with a value (None: HOST:PID), and wait for the lock. Raises NotAcquired and LockLost."""
        lease, older, is_all_read, has_other_keys = place.lease, None, False, False
        key = place.key = place.key or self._prefix + lease.new_name().encode() + self._mark
        if not place.token:
            put = Put(key, process_name() if value is None else value, lease=lease.id)
            done = await self._kv.txn().if_(missing(key)).then(put, self._last_two).commit()
            if done.succeeded:
                place.token, found = done.revision, done.responses[1]
                assert isinstance(found, RangeResult), "a put and a range"
                older = next((entry for entry in found.kvs if entry.key != key and self._is_ahead(entry)), None)
                is_all_read = not found.more
                has_other_keys = found.more and any_other_key(found, self._prefix)
            elif own := await self._kv.get_kv(key):  # an attempt whose answer was lost has written it
                place.token = own.create_revision
            else:
                raise LockLost(f"{lease.what}: its lease has ended")
        ahead = older if older is not None or is_all_read else await self._entry_ahead(key, place.token, has_other_keys)
        if not await self._wait_turn(key, place.token, ahead, lease, deadline):
            holder = f": {printable(older.value)} holds it" if older is not None and is_all_read else ""
            raise NotAcquired(
                f"{lease.what} was not free within {deadline.timeout_s:g} s{holder}",
                details={"name": self._prefix[:-1]},
            )

    async def _wait_turn(
        self, key: bytes, created: Revision, ahead: KeyValue | None, lease: LeaseHandle, deadline: Deadline
    ) -> bool:
        """Wait until the entry `key` holds the lock; False when the deadline passed. Raises LockLost.

        `ahead`: the entry that it has to wait for.
        """
        kv = self._kv
        while ahead is not None:
            if is_overwritten(ahead, self._prefix):
                await delete_overwritten(kv, ahead)
            elif not await wait_keys(
                kv, [ahead.key], until="differs", after=ahead.mod_revision, deadline=deadline, lease=lease
            ):
                return False
            ahead = await self._entry_ahead(key, created)  # that one may have been a waiter that gave up
        lease.check()  # it may have expired before the answer arrived
        return True

    async def _entry_ahead(self, key: bytes, created: Revision, has_other_keys: bool = False) -> KeyValue | None:
        """The entry that the entry `key` has to wait for. None: it holds the lock. Raises LockLost."""
        async for entry in entries_before(self._kv, self._prefix, key, created, has_other_keys=has_other_keys):
            if self._is_ahead(entry):
                return entry
        return None

    def _is_ahead(self, older: KeyValue) -> bool:
        """Whether this owner has to wait for an older key of the queue, or to delete it."""
        is_in_queue = is_entry(older, self._prefix) or is_overwritten(older, self._prefix)
        return is_in_queue and mark_of(older.key) in _WAITS_FOR[self._mark]


class AsyncLock(AsyncAcquirable):
    """A lock, identified by its name; made by `kv.lock(name)`. Tasks or threads can share it: each is an owner."""

    _held_advice = "a lock that it can acquire again needs reentrant=True"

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
        super().__init__(kv, name, "lock", ttl, timeout, lease)
        self._reentrant = reentrant
        self._join = partial(LockQueue(kv, self._prefix, READER if shared else WRITER).join, as_bytes(owner) or None)

    @property
    def at_risk(self) -> "asyncio.Event":
        """An event, set while a renewal of the lock's lease is overdue: there still is time to finish.

        Raises NotHeld.
        """
        lease = self._held()[1].lease.kept
        return lease.at_risk if hasattr(lease, "at_risk") else lease.doubt  # a program's own class may be older

    doubt = at_risk
    """The older name of `at_risk`."""

    def check(self) -> None:
        """Raise LockLost if the lock is lost, NotHeld if it was not acquired. It looks at what `valid_for` knows."""
        self._owned().check()

    async def locked(self) -> bool:
        """Whether any client holds the lock now, alone or shared. This asks the cluster; `held` does not."""
        return (await oldest_entry(self._kv, self._prefix, (CANDIDATE,)))[0] is not None

    async def queue(self) -> list[Holder]:
        """The holders of the lock and then the waiters, in order.

        If nobody uses the lock, but an election of the same name, its leader and candidates.
        """
        entries = await all_entries(self._kv, self._prefix)
        if any(mark_of(entry.key) in (WRITER, READER) for entry in entries):
            entries = [entry for entry in entries if mark_of(entry.key) != CANDIDATE]
        return queue_order(entries)

    async def _acquire(self, owner: object, timeout: float | None) -> Revision:
        held = self._holdings.of(owner)
        if held is None or not self._reentrant:
            return await self._take(owner, Deadline(timeout), self._join)
        held.check()
        held.depth += 1
        return held.token

    async def _try(self, owner: object, timeout: float | None) -> bool:
        held = self._holdings.of(owner)
        if timeout is None and held is not None and not self._reentrant and not held.watch.is_lost:
            return False
        return await super()._try(owner, timeout)

    async def _release(self, owner: object, place: Place, *, waits: bool = True) -> None:
        if place.depth == 1:
            await super()._release(owner, place, waits=waits)
        else:
            place.lease.check_owner()
            place.depth -= 1
