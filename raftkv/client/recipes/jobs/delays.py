"""The index of delayed jobs, by which any number of them needs few leases.

No client's clock may decide when a job is due, and the only clock that a cluster shows is the remaining time of a
lease. So jobs that are due at about the same time form a bucket with one lease, its clock. The entry of a job says how
much of that lease is left when the job is due. A second lease ends before the first job of the bucket can be due. Its
end closes the bucket for new entries, and wakes the leader's upkeep, which then follows the clock (upkeep.py).

| key below `e/` | is |
|---|---|
| `raftkv-WIDTH-NUMBER-TRY` | on the clock of a bucket. Clients find it by their own time, and then check it |
| `raftkv.CLOCK` | the bucket is open. The key is on the second lease |
| `raftkv.CLOCK/ORDER/ID` | the entry of a job. `d/ID` has this name as its value |

Such a `d/ID` is on no lease, because clients up to version 0.3.0 revoke its lease when they cancel the job. Short
delays and the first few of a queue are not in the index: their `d/ID` has a lease of its own, as in earlier versions.
So have all delays on etcd and beside an older member, where there may be nobody who reads the index.
"""

import math
import re
from typing import Final, NamedTuple, Sequence

from raftkv.client.process.clock import time
from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.base.paging import read
from raftkv.client.recipes.jobs.leases import grant_for, has_own_lease, remaining_s, revoke_all
from raftkv.client.recipes.jobs.model import Job, as_id
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Operation, Put, Range, missing
from raftkv.errors import LeaseNotFound
from raftkv.wire.protocol import MEMBERS
from raftkv.wire.versions import read_version

BUCKETS: Final = b"e/raftkv."
OWN_LEASES_MAX: Final = 64
"""A queue uses the index once it has so many delayed jobs."""
INDEXED_DELAY_S_MIN: Final = 8.0
"""A shorter delay holds its lease only briefly, and the leases of its bucket would be below the minimum TTL."""
INDEXED_SINCE: Final = (0, 3, 2)
TRIES: Final = 4
"""Clients whose clocks disagree need different buckets for the same time."""
BUCKETS_PER_WRITE_MAX: Final = 16

_ORDER_END: Final = 10**15 - 1
_NAME: Final = re.compile(rb"e/raftkv\.([0-7][0-9a-f]{15})(?:/(\d{15})/(.+))?", re.DOTALL)


class Entry(NamedTuple):
    """A decoded key of the index."""

    clock: int
    job_id: str
    """Empty for the key that says that the bucket is open."""
    left_s: float
    """The job is due when the clock has no more than this left."""


def decode(name: bytes) -> Entry | None:
    """A key of the index by its name below the queue's prefix; None for any other name."""
    found = _NAME.fullmatch(name)
    if found is None or not (clock := int(found[1], 16)):
        return None
    if found[2] is None:
        return Entry(clock, "", 0.0)
    return Entry(clock, job_id, (_ORDER_END - int(found[2])) / 1000) if (job_id := as_id(found[3])) else None


def bucket_name(clock: int) -> bytes:
    return BUCKETS + b"%016x" % clock


def entry_name(delay: KeyValue, job_id: str) -> bytes:
    """The name of a job's entry, by its key `d/ID`. Empty if the job is not in the index."""
    entry = None if delay.lease else decode(delay.value)
    return delay.value if entry is not None and entry.job_id == job_id else b""


class _Bucket(NamedTuple):
    """An open bucket."""

    clock: int
    ends: float
    """The clock lasts at least until this time of this client."""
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
        """The name of a delayed job's entry. Empty if it needs a lease of its own. `ends_work`: see reserve.py."""
        delay_s = job.starts - time()
        if delay_s < INDEXED_DELAY_S_MIN or await self._is_one_of_few() or not await self._is_index_read():
            return b""
        # The width is a quarter to a half of the delay, so a queue has about five buckets for each power of two.
        width_s = 2 ** int(math.log2(delay_s / 2))
        number = int(job.starts // width_s)
        for attempt in range(TRIES):
            key = self._prefix + b"e/raftkv-%d-%d-%d" % (width_s, number, attempt)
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
        """Operations that raise LeaseNotFound if a bucket has closed meanwhile: nobody would notice its new entry."""
        return [Put(entry.key, entry.value, lease=entry.lease) for entry in self._used.values()]

    async def has_closed(self) -> bool:
        """Whether one of the buckets has closed, so that the transaction has to be planned again."""
        return None in [await remaining_s(self._kv, entry.lease) for entry in self._used.values()]

    async def _is_one_of_few(self) -> bool:
        if self._delayed is None:
            (found,) = await read(self._kv, Range(prefix=self._prefix + b"s/", count_only=True))
            self._delayed = found.count
        self._delayed += 1
        return self._delayed <= OWN_LEASES_MAX

    async def _is_index_read(self) -> bool:
        """Whether each member that can become the leader reads the index. Those of etcd have no version."""
        if self._has_reader is None:
            members = (await self._kv._read([MEMBERS], True, None))[1]
            versions = [version for member in members if (version := read_version(member.get("version", "")))]
            self._has_reader = bool(versions) and min(versions) >= INDEXED_SINCE
        return self._has_reader

    async def _bucket(self, key: bytes, closes: float, lasts_s: float, ends_work: bool) -> _Bucket | None:
        """The bucket with this key, which is made if there is none. None if it takes no entries."""
        kv = self._kv
        clock = await kv.get_kv(key)
        if clock is None:
            closes_in_s = max(closes - time(), 0.001)
            lease = await grant_for(kv, key, closes_in_s + lasts_s, ends_work=ends_work)
            window = await grant_for(kv, self._prefix + bucket_name(lease.id), closes_in_s, ends_work=ends_work)
            txn = kv.txn().if_(missing(key)).then(lease.put, window.put)
            try:
                is_made = (await reserve.commit(kv, txn, ends_work=ends_work)).succeeded
            except LeaseNotFound:  # its time was over before the transaction arrived
                is_made = False
            if not is_made:
                await revoke_all(kv, [lease.id, window.id])
            clock = await kv.get_kv(key)
        if clock is None or not has_own_lease(clock):
            return None
        is_open = await kv.get_kv(self._prefix + bucket_name(clock.lease))
        if is_open is None or not has_own_lease(is_open):
            return None
        asked = time()  # before the request, so that its duration can only add to a delay
        left_s = await remaining_s(kv, clock.lease)
        return None if left_s is None else _Bucket(clock.lease, asked + left_s, is_open)
