"""How idle workers wait for work, so that a new job wakes only a few of them.

| key | meaning |
|---|---|
| `NAME/idle/...` | an idle worker, on its lease. The worker waits until another client writes "woken" to this key |
| `NAME/lookout` | the coordinator, which is one of the idle workers. It waits for a change of the wake-up key instead |
| `NAME/bell` | the wake-up key, which every client writes when it adds work |

The coordinator wakes as many other workers as there is work for, and takes work itself only if nobody else is idle.
Each idle worker also polls for work every IDLE_S seconds, so no work is left undone if the coordinator fails.
"""

import re
from contextlib import suppress
from typing import Container, Final

from raftkv.client.recipes.base.adapter import LeaseHandle
from raftkv.client.recipes.base.names import nonce
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.outages import release
from raftkv.client.recipes.base.paging import PAGE_KEYS, after, page, ranges_of, read
from raftkv.client.recipes.base.waiting import Deadline, wait_keys
from raftkv.client.results import KeyValue
from raftkv.client.sansio.requests import put_keeping_lease
from raftkv.client.sansio.txn import BranchItem, Delete, Get, ModRevision, Operation, Put, Range, Value, exists, missing
from raftkv.common.units import Revision
from raftkv.errors import NoSpace, RaftKVError

IDLE_S: Final = 10.0
UPKEEP_S: Final = 2.0
"""How often the coordinator polls while the queue needs upkeep, for example while other workers have claims."""
COORDINATOR_WATCHERS_MAX: Final = 8
"""Up to this many idle workers all watch the coordinator's key, so that they replace a failed one at once."""
WOKEN_MAX: Final = 64
WAKE_UP_KEY: Final = b"bell"
COORDINATOR_KEY: Final = b"lookout"
MARK: Final = b"raftkv queue"
"""The value of the wake-up key. It registers the queue for the upkeep by the leader (queue_mark.py)."""

IDLE_TABLE: Final = b"idle/"
_IDLE_NAME: Final = re.compile(IDLE_TABLE + rb"(\d{20})/[0-9a-f]{8}")


def wake_workers(prefix: bytes) -> Put:
    """The operation that writes the wake-up key, and so tells the workers of new work.

    Every transaction that queues work must include it, because workers rely on their last read of the queue while that
    key is unchanged.
    """
    return Put(prefix + WAKE_UP_KEY, MARK)


class IdleWorker:
    """The waiting state of one worker, for one call of `claim` and one lease."""

    def __init__(self, lease: LeaseHandle, prefix: bytes, deadline: Deadline) -> None:
        self.lease = lease
        self.deadline = deadline
        self._kv = lease.kv
        self._prefix = prefix
        self._key = b""
        self._watched: list[bytes] = []
        self._entered: Revision = 0
        self._may_coordinate = False
        """Whether the coordinator's key may be this worker's, because an attempt to write it had no answer."""
        self._was_late = False
        """Whether work was added between this worker's last read of the queue and its attempt to become idle."""
        self._has_entered = False
        """Whether this worker registered as idle before its last read of the queue."""
        self.is_coordinator = False

    @property
    def is_counted(self) -> bool:
        """Whether `worker_counts` includes this worker."""
        return bool(self._key)

    def presence(self, revision: Revision) -> list[Operation]:
        """The operations that make `worker_counts` include this worker until `leave`, even while it is not idle."""
        if self._key:
            return []
        self._key = self._new_key(revision)
        return [Put(self._key, "woken", lease=self.lease.id)]

    async def wait(self, revision: Revision, *, needs_upkeep: bool, has_work_for_others: bool = False) -> Revision:
        """Wait until there may be work that did not exist at `revision`, or until the deadline passes.

        Returns the revision at which the worker was woken, or 0 if it was not woken. With `needs_upkeep`, the
        coordinator returns sooner, to poll the queue. With `has_work_for_others`, a worker that becomes the coordinator
        returns at once, to wake other workers. Raises LockLost if the lease is lost.
        """
        was_coordinator = self.is_coordinator
        has_entered, self._has_entered = self._has_entered, False
        if not was_coordinator and not has_entered and not await self._enter(revision):
            return 0
        if self.is_coordinator and not was_coordinator and has_work_for_others:
            return 0
        if self.is_coordinator:
            keys, seen = [self._prefix + WAKE_UP_KEY], revision
        else:
            keys, seen = self._watched, self._entered
        until = self.deadline.at_most(UPKEEP_S if needs_upkeep and self.is_coordinator else IDLE_S)
        woken = await wait_keys(self._kv, keys, until="differs", any=True, after=seen, deadline=until, lease=self.lease)
        return 0 if woken is None else max(woken.revision, revision)

    async def _enter(self, revision: Revision) -> bool:
        """Register as idle, and become the coordinator if there is none.

        Returns False if the worker has to read the queue again first, mostly because work was added since `revision`.
        """
        wake_up_key, coordinator_key = self._prefix + WAKE_UP_KEY, self._prefix + COORDINATOR_KEY
        self._key = self._key or self._new_key(revision)
        quiet = ModRevision(wake_up_key) < revision + 1
        was_late, self._was_late = self._was_late, False
        done = await (
            self._kv.txn()
            .if_(quiet)
            .then(
                Put(self._key, "", lease=self.lease.id),
                Get(wake_up_key),
                Get(coordinator_key),
                page(self._prefix + IDLE_TABLE, limit=COORDINATOR_WATCHERS_MAX + 1, keys_only=True),
            )
            .else_(Put(self._key, "" if was_late else "woken", lease=self.lease.id), Get(coordinator_key))
            .commit()
        )
        if not done.succeeded:
            # While work for others keeps coming, the key is never unchanged. So after the second try, a worker becomes
            # idle first and then reads the queue once more. The coordinator wakes it for all that is added later.
            has_coordinator = any(kv.value != self._key for kv in ranges_of(done)[0].kvs)
            self._was_late, self._has_entered = not (was_late and has_coordinator), was_late and has_coordinator
            self._entered, self._watched = done.revision, [self._key]
            return False
        wake_up, found, idle = ranges_of(done)
        # The queue is new. Create the wake-up key that the coordinator waits on, and then read the queue again.
        if not wake_up.kvs:
            await self._kv.put_if_absent(wake_up_key, MARK)
            return False
        self._entered = done.revision
        self._watched = [self._key, coordinator_key] if len(idle.kvs) <= COORDINATOR_WATCHERS_MAX else [self._key]
        if found.kvs and found.kvs[0].value != self._key:
            return True
        # The key is this worker's own if the answer to an earlier attempt was lost.
        is_free = Value(coordinator_key) == self._key if found.kvs else missing(coordinator_key)
        put = Put(coordinator_key, self._key, lease=self.lease.id)
        self._may_coordinate = True
        made = await self._kv.txn().if_(is_free, quiet).then(put, Delete(self._key)).commit()
        self.is_coordinator, self._may_coordinate = made.succeeded, bool(found.kvs)
        return made.succeeded

    def _new_key(self, revision: Revision) -> bytes:
        return self._prefix + IDLE_TABLE + b"%020d/%s" % (revision, nonce().encode())

    async def wake_others(self, count: int, leases: Container[int] | None = None) -> int:
        """Wake up to `count` idle workers, and return how many were woken. `leases` limits this to their owners."""
        count = min(count, WOKEN_MAX)
        sleeping: list[KeyValue] = []
        start, limit = b"", count + WOKEN_MAX
        while len(sleeping) < count:
            (idle,) = await read(self._kv, page(self._prefix + IDLE_TABLE, start=start, limit=limit))
            # Waking a worker changes its key instead of deleting it, so that `worker_counts` still includes the worker.
            # The key stays on the worker's lease.
            found = [kv for kv in idle.kvs if self._is_sleeping(kv) and (leases is None or kv.lease in leases)]
            sleeping += found[: count - len(sleeping)]
            if not idle.more:
                break
            start, limit = after(idle.kvs[-1]), PAGE_KEYS
        if sleeping:
            await self._kv.txn().then(*(_wake_up(self._kv, kv.key) for kv in sleeping)).commit()
        return len(sleeping)

    def _is_sleeping(self, entry: KeyValue) -> bool:
        """Whether a key below `idle/` belongs to a worker that has not been woken, and not to another program."""
        return not entry.value and is_idle_worker(self._prefix, entry)

    async def leave(self) -> None:
        """Stop waiting. A coordinator wakes another worker, which takes its place."""
        key, was_coordinator = self._key, self.is_coordinator or self._may_coordinate
        self._key, self.is_coordinator, self._may_coordinate = b"", False, False
        self._was_late = self._has_entered = False
        if not key:
            return

        async def attempt() -> None:
            if not was_coordinator:
                await self._kv.delete(key)
                return
            coordinator_key = self._prefix + COORDINATOR_KEY
            own = self._kv.txn().if_(Value(coordinator_key) == key)
            await own.then(Delete(coordinator_key), Delete(key)).else_(Delete(key)).commit()
            with suppress(NoSpace):  # a full cluster refuses the write, but the other workers still poll
                await self.wake_others(1)

        # The keys would never expire, because the lease is renewed. A coordinator's key that is left behind would keep
        # the others from being woken. So the delete is repeated in the background if it fails.
        with suppress(RaftKVError):
            await release(self._kv, self.lease, "stop waiting for work", attempt, waits=False)


def _wake_up(kv: ClientOperations, key: bytes) -> BranchItem:
    return kv.txn().if_(exists(key)).then(Operation(put_keeping_lease(key, "woken")))


def is_idle_worker(prefix: bytes, entry: KeyValue) -> bool:
    """Whether a key belongs to an idle worker or the coordinator, and not to another program."""
    name = entry.value if entry.key == prefix + COORDINATOR_KEY else entry.key
    found = _IDLE_NAME.fullmatch(name, len(prefix)) if entry.lease and name.startswith(prefix) else None
    # A worker names its key after a revision that it has read before. A timestamp of 20 digits is far larger.
    return found is not None and int(found[1]) < entry.create_revision


def worker_counts(prefix: bytes) -> list[Operation]:
    """Reads that count claims, idle workers and the coordinator. Their sum is roughly the number of workers."""
    return [Range(prefix=prefix + table, count_only=True) for table in (b"c/", IDLE_TABLE, COORDINATOR_KEY)]
