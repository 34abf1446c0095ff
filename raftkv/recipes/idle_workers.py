"""Workers that wait for work: a new job wakes few of them, not all.

Each idle worker has a key `NAME/idle/...` on its lease, and waits until somebody writes that key. One of them is the
lookout instead: it holds the key `NAME/lookout` and waits for a change of `NAME/bell`, which every client writes when it
adds work. The lookout wakes as many others as there is work for, and works itself only if nobody else is idle.

An idle worker also looks for work by itself every IDLE_S seconds. So nothing stays undone if the lookout fails.
"""

import re
from typing import Container, Final

from raftkv.client.results import KeyValue
from raftkv.client.txn import BranchItem, Delete, Get, ModRevision, Operation, Put, Range, Value, exists, missing
from raftkv.errors import RaftKVError
from raftkv.recipes.client_protocol import ClientOperations, LeaseHandle
from raftkv.recipes.paging import page, ranges_of, read
from raftkv.recipes.queue_entry import Deadline, nonce, wait_keys
from raftkv.units import Revision
from raftkv.wire.commands import IGNORE_LEASE

IDLE_S: Final = 10.0
CARE_S: Final = 2.0
"""How often the lookout looks while there is something to take care of, such as the claims of other workers."""
FEW: Final = 8
"""So few idle workers all watch the lookout, and replace it at once."""
WOKEN_MAX: Final = 64
MARK: Final = b"raftkv queue"
"""The value of `NAME/bell`. It registers the queue for the upkeep by the leader (queue_mark.py)."""

_IDLE_NAME: Final = re.compile(rb"idle/\d{20}/[0-9a-f]{8}")


def bell(prefix: bytes) -> Put:
    """The operation that tells the workers of work.

    It belongs to each transaction that queues a job: while this key is unchanged, workers do not read the queue again.
    """
    return Put(prefix + b"bell", MARK)


class IdleWorker:
    """One worker, during one call of `claim` and while it has one lease."""

    def __init__(self, lease: LeaseHandle, prefix: bytes, deadline: Deadline) -> None:
        self.lease = lease
        self.deadline = deadline
        self._kv = lease.kv
        self._prefix = prefix
        self._key = b""
        self._watched: list[bytes] = []
        self._entered: Revision = 0
        self.is_lookout = False

    @property
    def is_counted(self) -> bool:
        """Whether `worker_counts` includes this worker."""
        return bool(self._key)

    def presence(self, revision: Revision) -> list[Operation]:
        """The operations by which this worker counts as one (worker_counts) from now on, whatever it does until `leave`."""
        if self._key:
            return []
        self._key = self._new_key(revision)
        return [Put(self._key, "woken", lease=self.lease.id)]

    async def wait(self, revision: Revision, *, care: bool) -> None:
        """Wait until there may be work that there was not at `revision`, or until the deadline passes.

        `care`: there is something that the lookout has to look at again soon. Raises LockLost when the lease is lost.
        """
        if not self.is_lookout and not await self._enter(revision):
            return
        keys, after = ([self._prefix + b"bell"], revision) if self.is_lookout else (self._watched, self._entered)
        until = self.deadline.at_most(CARE_S if care and self.is_lookout else IDLE_S)
        await wait_keys(self._kv, keys, until="differs", any=True, after=after, deadline=until, lease=self.lease)

    async def _enter(self, revision: Revision) -> bool:
        """Become idle, or the lookout if there is none. False if there may be work since `revision`."""
        bell_key, lookout = self._prefix + b"bell", self._prefix + b"lookout"
        self._key = self._key or self._new_key(revision)
        quiet = ModRevision(bell_key) < revision + 1
        done = await (
            self._kv.txn()
            .if_(quiet)
            .then(
                Put(self._key, "", lease=self.lease.id),
                Get(bell_key),
                Get(lookout),
                page(self._prefix + b"idle/", limit=FEW + 1, keys_only=True),
            )
            .else_(Put(self._key, "woken", lease=self.lease.id))
            .commit()
        )
        if not done.succeeded:
            return False
        rung, found, idle = ranges_of(done)
        if not rung.kvs:
            await self._kv.put_if_absent(bell_key, MARK)
            return False
        self._entered = done.revision
        self._watched = [self._key, lookout] if len(idle.kvs) <= FEW else [self._key]
        if found.kvs:
            return True
        put = Put(lookout, self._key, lease=self.lease.id)
        made = await self._kv.txn().if_(missing(lookout), quiet).then(put, Delete(self._key)).commit()
        self.is_lookout = made.succeeded
        return made.succeeded

    def _new_key(self, revision: Revision) -> bytes:
        return self._prefix + b"idle/%020d/%s" % (revision, nonce().encode())

    async def wake_others(self, count: int, leases: Container[int] | None = None) -> int:
        """Wake so many idle workers, or only those with one of these leases. Returns how many there were."""
        count = min(count, WOKEN_MAX)
        (idle,) = await read(self._kv, page(self._prefix + b"idle/", limit=count + WOKEN_MAX))
        # A woken worker still counts as one (worker_counts), so its key stays. It ends with its lease, too.
        sleeping = [kv for kv in idle.kvs if self._is_sleeping(kv) and (leases is None or kv.lease in leases)][:count]
        if sleeping:
            await self._kv.txn().then(*(_wake_up(self._kv, kv.key) for kv in sleeping)).commit()
        return len(sleeping)

    def _is_sleeping(self, entry: KeyValue) -> bool:
        """Whether a key below `idle/` is that of a worker that waits, and not one of another program."""
        return not entry.value and entry.lease != 0 and _IDLE_NAME.fullmatch(entry.key, len(self._prefix)) is not None

    async def leave(self) -> None:
        """Stop waiting. A lookout wakes another worker, which takes its place."""
        try:
            if self.is_lookout:
                self.is_lookout = False
                lookout = self._prefix + b"lookout"
                await self._kv.txn().if_(Value(lookout) == self._key).then(Delete(lookout)).commit()
                self._key = b""
                await self.wake_others(1)
            elif self._key:
                key, self._key = self._key, b""
                await self._kv.delete(key)
        except RaftKVError:
            pass  # the keys end with the lease


def _wake_up(kv: ClientOperations, key: bytes) -> BranchItem:
    put = Put(key, "woken")
    put.command[5] |= IGNORE_LEASE
    return kv.txn().if_(exists(key)).then(put)


def worker_counts(prefix: bytes) -> list[Operation]:
    """Operations that count the workers: the sum of their counts is about how many there are."""
    return [Range(prefix=prefix + table, count_only=True) for table in (b"c/", b"idle/", b"lookout")]
