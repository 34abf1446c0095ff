"""The index of delayed jobs, which lets any number of delays share a few leases.

No client's clock may decide when a job is due, and the only clock that a cluster exposes is the remaining time of a
lease. So jobs that are due at about the same time form a bucket with one lease, called the bucket's clock. A job's
entry says how much time that lease has left when the job is due. A second lease expires before the first job of the
bucket can be due. That closes the bucket for new entries and wakes the leader's upkeep, which then queues the jobs as
the clock runs down (upkeep/settling.py).

| key below `e/` | is |
|---|---|
| `raftkv-WIDTH-NUMBER-TRY` | on a bucket's clock. Clients compute the name from their time, then check the lease |
| `raftkv.CLOCK` | the bucket is open. The key is on the second lease |
| `raftkv.CLOCK/ORDER/ID` | the entry of a job. `d/ID` has this name as its value |

The `d/ID` of an indexed job has no lease, because clients up to version 0.3.0 revoke that lease when they cancel the
job. Short delays and the first few delays of a queue are not indexed: their `d/ID` has its own lease, as in earlier
versions. The same holds for all delays on etcd and in a cluster with an older member, where the leader may not read the
index.
"""

import math
import re
from typing import Final, NamedTuple, Sequence

from raftkv.client.process.clock import time
from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import read
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Operation, Put, Range, missing
from raftkv.errors import LeaseNotFound
from raftkv.jobs.model.job import Job, as_id
from raftkv.jobs.storage.keys import BUCKET_TABLE, CLOCK_TABLE, DELAYED_TABLE
from raftkv.jobs.storage.leases import grant_for, has_own_lease, remaining_s, revoke_all
from raftkv.wire.protocol import MEMBERS
from raftkv.wire.versions import read_version

OWN_LEASES_MAX: Final = 64
"""A queue uses the index once it has this many delayed jobs."""
INDEXED_DELAY_S_MIN: Final = 8.0
"""Shorter delays are not indexed.

They hold a lease only briefly, and their bucket's leases would be below the minimum TTL.
"""
INDEXED_SINCE: Final = (0, 3, 2)
TRIES: Final = 4
"""How many buckets are tried for one time. Clients whose clocks disagree need different buckets for it."""
BUCKETS_PER_WRITE_MAX: Final = 16

_ORDER_END: Final = 10**15 - 1
_NAME: Final = re.compile(re.escape(BUCKET_TABLE) + rb"([0-7][0-9a-f]{15})(?:/(\d{15})/(.+))?", re.DOTALL)


class Entry(NamedTuple):
    """A decoded key of the index."""

    clock: int
    job_id: str
    """Empty for the key that marks the bucket as open."""
    left_s: float
    """The job is due when the bucket's clock has at most this many seconds left."""


def decode(name: bytes) -> Entry | None:
    """Decode a key of the index, given without the queue's prefix. Returns None for any other name."""
    found = _NAME.fullmatch(name)
    if found is None or not (clock := int(found[1], 16)):
        return None
    if found[2] is None:
        return Entry(clock, "", 0.0)
    return Entry(clock, job_id, (_ORDER_END - int(found[2])) / 1000) if (job_id := as_id(found[3])) else None


def bucket_name(clock: int) -> bytes:
    return BUCKET_TABLE + b"%016x" % clock


def entry_name(delay: KeyValue, job_id: str) -> bytes:
    """The name of a job's entry, given the job's key `d/ID`. Empty if the job is not in the index."""
    entry = None if delay.lease else decode(delay.value)
    return delay.value if entry is not None and entry.job_id == job_id else b""


class _Bucket(NamedTuple):
    """An open bucket."""

    clock: int
    ends: float
    """The bucket's clock lasts at least until this time, measured by this client's wall clock."""
    is_open: KeyValue


class Placement:
    """Finds the buckets for the delays that one transaction begins."""

    def __init__(self, kv: ClientOperations, prefix: bytes) -> None:
        self._kv = kv
        self._prefix = prefix
        self._delayed: int | None = None
        self._has_reader: bool | None = None
        self._buckets: dict[bytes, _Bucket | None] = {}
        self._used: dict[int, KeyValue] = {}

    async def place(self, job: Job, *, ends_work: bool) -> bytes:
        """Return the name for a delayed job's entry, or b"" if the job needs a lease of its own.

        `ends_work` is explained in reserve.py.
        """
        delay_s = job.starts - time()
        if delay_s < INDEXED_DELAY_S_MIN or await self._is_one_of_few() or not await self._members_read_index():
            return b""
        # The width is a quarter to a half of the delay, so a queue has about five buckets for each power of two.
        width_s = 2 ** int(math.log2(delay_s / 2))
        number = int(job.starts // width_s)
        for attempt in range(TRIES):
            key = self._prefix + CLOCK_TABLE + b"%d-%d-%d" % (width_s, number, attempt)
            if key not in self._buckets:
                if len(self._used) >= BUCKETS_PER_WRITE_MAX:
                    break
                # A quarter of the width on both sides allows for clocks that differ a little.
                self._buckets[key] = await self._bucket(key, (number - 0.25) * width_s, 1.5 * width_s, ends_work)
            bucket = self._buckets[key]
            # Only a difference of this client's times is stored, so it does not matter how wrong its clock is.
            if bucket is not None and 0 <= (left_s := bucket.ends - job.starts) <= 1.5 * width_s:
                self._used[bucket.clock] = bucket.is_open
                return b"%s/%015d/%s" % (bucket_name(bucket.clock), _ORDER_END - int(left_s * 1000), job.id.encode())
        return b""

    def guards(self) -> Sequence[Operation]:
        """Operations that make the transaction raise LeaseNotFound if a bucket has closed meanwhile.

        Nobody would notice a new entry in a closed bucket.
        """
        return [Put(entry.key, entry.value, lease=entry.lease) for entry in self._used.values()]

    async def has_closed(self) -> bool:
        """Whether one of the buckets has closed, so that the transaction has to be planned again."""
        return None in [await remaining_s(self._kv, entry.lease) for entry in self._used.values()]

    async def _is_one_of_few(self) -> bool:
        """Count one more delayed job, and return whether the queue has so few that each may have its own lease."""
        if self._delayed is None:
            (found,) = await read(self._kv, Range(prefix=self._prefix + DELAYED_TABLE, count_only=True))
            self._delayed = found.count
        self._delayed += 1
        return self._delayed <= OWN_LEASES_MAX

    async def _members_read_index(self) -> bool:
        """Whether every member that can become the leader reads the index. Members of etcd report no version."""
        if self._has_reader is None:
            members = (await self._kv._read([MEMBERS], True, None))[1]
            versions = [version for member in members if (version := read_version(member.get("version", "")))]
            self._has_reader = bool(versions) and min(versions) >= INDEXED_SINCE
        return self._has_reader

    async def _bucket(self, key: bytes, closes: float, lasts_s: float, ends_work: bool) -> _Bucket | None:
        """Return the bucket with this key, creating it if needed. Returns None if it accepts no entries."""
        kv = self._kv
        clock = await kv.get_kv(key)
        if clock is None:
            closes_in_s = max(closes - time(), 0.001)
            lease = await grant_for(kv, key, closes_in_s + lasts_s, ends_work=ends_work)
            window = await grant_for(kv, self._prefix + bucket_name(lease.id), closes_in_s, ends_work=ends_work)
            txn = kv.txn().if_(missing(key)).then(lease.put, window.put)
            try:
                is_made = (await reserve.commit(kv, txn, ends_work=ends_work)).succeeded
            except LeaseNotFound:  # a lease expired before the transaction arrived
                is_made = False
            if not is_made:
                await revoke_all(kv, [lease.id, window.id])
            clock = await kv.get_kv(key)
        if clock is None or not has_own_lease(clock):
            return None
        is_open = await kv.get_kv(self._prefix + bucket_name(clock.lease))
        if is_open is None or not has_own_lease(is_open):
            return None
        asked = time()  # taken before the request, so that latency can lengthen a delay but never shorten it
        left_s = await remaining_s(kv, clock.lease)
        return None if left_s is None else _Bucket(clock.lease, asked + left_s, is_open)
