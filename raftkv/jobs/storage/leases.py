"""The leases that a job queue grants for itself: for time limits, for delays, and for the removal of finished jobs.

The upkeep revokes such leases and attaches keys to them, often with more rights than the user who has written the
queue's keys. A key must therefore prove that its lease belongs to the queue. Neither a lease id in a value nor the
attachment of the key proves that: any user can write any number, and can attach a key to another user's lease while
that lease is empty.

So the id of such a lease is a hash of the key that is attached to it and of the key's random value. A user cannot
choose a key and a value that hash to the id of somebody else's lease.

| key | is |
|---|---|
| `k/SECONDS/raftkv.lease` | attached to the lease for the keys that are kept for so many seconds from now, rounded up |
| `k/SECONDS/raftkv.window` | that lease has at least SECONDS left. The key is on a short lease of its own |

Clients up to version 0.3.0 write the id of their lease into `k/SECONDS`. This version neither uses nor changes that
key.
"""

import math
from contextlib import suppress
from typing import Final, Iterable, NamedTuple

from raftkv.client.process.clock import monotonic, time
from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.names import nonce
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import read
from raftkv.client.results import KeyValue
from raftkv.client.sansio.requests import LEASE_TTL_S_MAX
from raftkv.client.sansio.txn import Get, ModRevision, Put, missing
from raftkv.errors import LeaseExists, LeaseNotFound, RaftKVError
from raftkv.jobs.storage.keys import KEEP_TABLE

KEEP_STEPS: Final = 32
"""Each `keep` is rounded up to one of this many values per power of two.

Without rounding, a program that computes a different `keep` for each job would need a lease for each.
"""
KEEP_S_MIN: Final = 0.001  # the unit of a TTL
KEEP_WINDOWS: Final = 15
"""Jobs that finish within 1/KEEP_WINDOWS of their `keep` share a lease.

Together with the rounding, a job is removed at most a tenth of its `keep` late.
"""
JOBS_PER_LEASE: Final = 1_024
"""About how many jobs share one lease at most.

The expiry of a lease is a single command that deletes all its keys, and all other requests wait for it.
"""
REUSED_S: Final = 1.0
"""A client reuses a shared lease for at most this long without reading the lease's keys again."""


class OwnLease(NamedTuple):
    """A new lease of a queue."""

    id: int
    put: Put
    """The operation that writes the key which proves that the lease belongs to the queue."""


async def grant_for(
    kv: ClientOperations, key: bytes, seconds: float, *, ends_work: bool = False, holds: bool = False
) -> OwnLease:
    """Grant a lease whose id proves that it belongs to `key`.

    `ends_work` and `holds` are explained in reserve.py. Raises the error of the grant.
    """
    value = (nonce() + nonce()).encode()
    lease_id = lease_id_of(key, value)
    # A sum of valid durations can exceed the longest TTL, and so can a duration that version 0.10.0 has stored.
    seconds = min(seconds, LEASE_TTL_S_MAX)
    with suppress(LeaseExists):  # etcd raises this for a retry if the answer to the first try was lost
        await reserve.grant(kv, seconds, lease_id, ends_work=ends_work, holds=holds)
    return OwnLease(lease_id, Put(key, value, lease=lease_id))


def has_own_lease(entry: KeyValue) -> bool:
    """Whether the key is attached to a lease that `grant_for` has granted for it."""
    return entry.lease == lease_id_of(entry.key, entry.value)


def lease_id_of(key: bytes, value: bytes) -> int:
    """The id of the lease that belongs to this key and this random value."""
    from hashlib import blake2b

    # The ids of some other leases are hashes of names too. `person` keeps these hashes distinct from those.
    digest = blake2b(b"%d %s%s" % (len(key), key, value), digest_size=8, person=b"raftkv queue").digest()
    return (int.from_bytes(digest) >> 1) or 1


async def revoke_all(kv: ClientOperations, leases: Iterable[int]) -> int:
    """Revoke the leases, ignoring errors. Returns how many of them were revoked, and so had not expired yet."""
    revoked = 0
    for lease in leases:
        with suppress(RaftKVError):  # the lease has expired, or will expire by itself
            await kv.lease_revoke(lease)
            revoked += 1
    return revoked


async def remaining_s(kv: ClientOperations, lease: int) -> float | None:
    """The seconds until a lease expires, rounded down. None if it has expired."""
    try:
        return (await kv.lease_ttl(lease)).remaining
    except LeaseNotFound:
        return None


def rounded_keep_s(keep_s: float) -> float:
    """Round a time up to the next step of KEEP_STEPS, because a cluster allows only a limited number of leases."""
    keep_s = min(max(keep_s, KEEP_S_MIN), LEASE_TTL_S_MAX)
    step_s = 2.0 ** math.floor(math.log2(keep_s)) / KEEP_STEPS
    return math.ceil(keep_s / step_s) * step_s


class _Reused(NamedTuple):
    """A cached lease. It was long enough for a `keep` at these times of the two clocks, and stays so for `spare_s`."""

    lease: int
    monotonic_s: float
    time_s: float
    spare_s: float


class ExpiryLeases:
    """The leases that the clients of one queue share for keys that are removed after a time."""

    def __init__(self, kv: ClientOperations, prefix: bytes) -> None:
        self._kv = kv
        self._prefix = prefix
        self._reused: dict[float, _Reused] = {}

    def _keys(self, keep_s: float) -> tuple[bytes, bytes]:
        start = self._prefix + KEEP_TABLE + b"%g/" % keep_s
        return start + b"raftkv.lease", start + b"raftkv.window"

    async def get(self, keep_s: float, *, ends_work: bool = False, order: int = 0) -> int:
        """Return the id of a lease that expires after `keep_s` seconds, or a little later.

        `ends_work` is explained in reserve.py. `order` is the order number of the job to be kept, if the lease is for a
        job.
        """
        # No client knows how many jobs a lease has. But order numbers count the jobs of all clients, without a request.
        if order and not order % JOBS_PER_LEASE:
            await self.retire(keep_s)
        keep_s, monotonic_s, time_s = rounded_keep_s(keep_s), monotonic(), time()
        # Use both clocks: the monotonic clock stops while a machine is suspended, and the wall clock can be set back.
        self._reused = {
            kept_s: reused
            for kept_s, reused in list(self._reused.items())
            if max(monotonic_s - reused.monotonic_s, time_s - reused.time_s) < REUSED_S
        }
        reused = self._reused.get(keep_s)
        if reused is not None and max(monotonic_s - reused.monotonic_s, time_s - reused.time_s) < reused.spare_s:
            return reused.lease
        lease = await self._current(keep_s, ends_work)
        # The remaining time costs a request, so only a client that needs the lease often asks for it.
        spare_s = 0.0 if reused is None else (await remaining_s(self._kv, lease) or 0.0) - keep_s
        self._reused[keep_s] = _Reused(lease, monotonic_s, time_s, spare_s)
        return lease

    async def _current(self, keep_s: float, ends_work: bool) -> int:
        """Return the shared lease for `keep_s`. If its window has closed, grant a new lease and a new window."""
        kv, (lease_key, window_key) = self._kv, self._keys(keep_s)
        while True:
            shared, windows = await read(kv, Get(lease_key), Get(window_key))
            if windows.kvs and shared.kvs and has_own_lease(shared.kvs[0]):
                return shared.kvs[0].lease
            window = await reserve.grant(kv, keep_s / KEEP_WINDOWS, ends_work=ends_work)
            lease = await grant_for(kv, lease_key, keep_s + window.ttl, ends_work=ends_work)
            same = ModRevision(window_key) == windows.kvs[0].mod_revision if windows.kvs else missing(window_key)
            txn = kv.txn().if_(same).then(lease.put, Put(window_key, "", lease=window.id))
            if (await reserve.commit(kv, txn, ends_work=ends_work)).succeeded:
                return lease.id
            await revoke_all(kv, [window.id, lease.id])

    async def retire(self, keep_s: float) -> None:
        """Stop using the current lease, because it is full or has expired. The next `get` grants a new lease."""
        keep_s = rounded_keep_s(keep_s)
        self._reused.pop(keep_s, None)
        await self._kv.delete(self._keys(keep_s)[1])
