"""The leases with which results expire. All processes share them, so more processes do not mean more leases.

For each lifetime of results, one key is attached to the lease that is in use. Its value counts the *places* that
processes have reserved on the lease, one for each result. A process reserves one place at first and twice as many each
time, so a busy process seldom has to ask. Nothing renews these leases.
"""

import threading
from contextlib import suppress
from typing import Callable, Final, TypeVar

import raftkv
from raftkv import KeyValue, ModRevision, Put
from raftkv.client.process import fork
from raftkv.client.process.clock import monotonic
from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.adapter import blocking, run
from raftkv.client.sansio.txn import Compare, Operation
from raftkv.errors import LeaseNotFound, NoSpace, TooManyKeys

RESULTS_PER_LEASE: Final = 5_000
"""The limit exists because a member deletes all keys of a lease in one step, and does nothing else meanwhile."""
PLACES_MAX: Final = 500  # the most places that a process reserves at once
LEASE_USED: Final = 0.05
"""The fraction of the results' lifetime for which a lease gets new results. Results live up to that much longer."""
MARGIN_S: Final = 1.0
"""The time allowed for a result to reach the cluster."""
LEASES_TRIED: Final = 10  # for one write

T = TypeVar("T")


def commit(kv: raftkv.Client, conditions: list[Compare], *operations: Operation) -> bool:
    """Commit a transaction, and return whether its conditions held. A full cluster accepts it from its reserve."""
    adapter = blocking(kv)
    return run(reserve.commit(adapter, adapter.txn().if_(*conditions).then(*operations), ends_work=True)).succeeded


def put_or_reserve(kv: raftkv.Client, key: bytes, value: str | bytes, lease_id: int) -> None:
    """A put that a full cluster accepts from its reserve."""
    try:
        kv.put(key, value, lease=lease_id)
    except NoSpace:
        commit(kv, [], Put(key, value, lease=lease_id))


class SharedLease:
    """The places of this process on the lease for keys that live for `ttl_s` seconds. Thread-safe."""

    def __init__(self, kv: raftkv.Client, key: bytes, ttl_s: float) -> None:
        self._kv = kv
        self._key = key
        self._ttl_s = ttl_s
        self._lock = threading.RLock()  # a signal handler can store a state, as that of a cold shutdown does
        self._id = self._places = self._refused_id = 0
        self._places_wanted = 1
        self._used_until = 0.0

    def use(self, write: Callable[[int], T]) -> T:
        """Call `write` with the id of a lease, and again with another one if that is full or was revoked."""
        for _ in range(LEASES_TRIED - 1):
            lease_id = self.take()
            try:
                return write(lease_id)
            except (LeaseNotFound, TooManyKeys):
                self._refused_id = lease_id
        return write(self.take())

    def take(self) -> int:
        """Use up one place, and return the id of its lease."""
        with self._lock:
            if monotonic() > self._used_until:
                self._places, self._places_wanted = 0, max(1, self._places_wanted // 2)
            while not self._places or self._id == self._refused_id:
                self._places = 0
                self._take_places()
            self._places -= 1
            return self._id

    def _take_places(self) -> None:
        """Reserve places on the current lease or on a new lease. Reserves none if another process was faster."""
        current = next(iter(self._kv.range(self._key).kvs), None)
        unchanged = ModRevision(self._key) == (0 if current is None else current.mod_revision)
        asked_at = monotonic()
        usable_s = self._usable_s(current)
        is_new = usable_s <= 0
        if current is None or is_new:
            usable_s = self._ttl_s * LEASE_USED
            ttl_s = self._ttl_s + usable_s + MARGIN_S
            lease_id, taken = run(reserve.grant(blocking(self._kv), ttl_s, ends_work=True)).id, 0
        else:
            lease_id, taken = current.lease, int(current.value)
        places = min(self._places_wanted, RESULTS_PER_LEASE - taken)
        with suppress(LeaseNotFound):
            if commit(self._kv, [unchanged], Put(self._key, str(taken + places), lease=lease_id)):
                self._id, self._places, self._used_until = lease_id, places, asked_at + usable_s
                self._places_wanted = min(2 * self._places_wanted, PLACES_MAX)
            elif is_new:
                self._kv.lease_revoke(lease_id)

    def _usable_s(self, current: KeyValue | None) -> float:
        """For how long the lease in use can get more keys, by the cluster's clock."""
        if current is None or current.lease in (0, self._refused_id) or int(current.value) >= RESULTS_PER_LEASE:
            return 0.0
        try:
            return self._kv.lease_ttl(current.lease).remaining - self._ttl_s - MARGIN_S
        except LeaseNotFound:
            return 0.0


_leases: dict[tuple[raftkv.Client, int, bytes], SharedLease] = {}


def shared_lease(kv: raftkv.Client, prefix: bytes, ttl_s: float) -> SharedLease:
    """Return this process's SharedLease for a prefix and a lifetime.

    Only keys below `prefix` may use it, because a put needs the permission to write all keys of its lease.
    """
    key = prefix + b"leases/%d" % round(1000 * ttl_s)
    name = kv, fork.generation(), key
    return _leases.get(name) or _leases.setdefault(name, SharedLease(kv, key, ttl_s))
