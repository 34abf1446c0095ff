"""What has to be done for sweeps although no client asks for it: a sweep ends after `max_failures`, and the jobs that
wait for labels learn of ends that nobody has told them.

The client that records a failure checks the count at once. `raftkv.sweeps/` lists what is left for the upkeep.
"""

import os
from typing import AsyncIterator, Final

from raftkv.client.recipes.base.paging import pages
from raftkv.client.recipes.base.waiting import Deadline, wait_keys
from raftkv.client.recipes.jobs import label_waits
from raftkv.client.recipes.jobs.bulk import BulkChange, ConditionFailed
from raftkv.client.recipes.jobs.failure_count import (
    EXPIRES,
    FAILURES,
    UNCHECKED,
    counted_prefix,
    sweep_labels,
    sweep_name,
)
from raftkv.client.recipes.jobs.label_waits import LabelWait
from raftkv.client.recipes.jobs.listing import Listing
from raftkv.client.recipes.jobs.model import NO_WORKER, QUEUED, SUBMITTED, Job, as_id
from raftkv.client.recipes.jobs.table import JobTable
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Delete, ModRevision, nested

SWEEPS: Final = b"raftkv.sweeps/"
TURN_S: Final = 10.0
"""A worker waits so long for another one to end a sweep, before it does that itself."""
REQUESTS_AT_ONCE: Final = 100
WAITS_MAX: Final = 4
"""The upkeep of a worker checks a part of so many waits, because its own claim waits meanwhile."""


class Sweeps:
    """The upkeep of the sweeps of one queue by one client."""

    def __init__(self, table: JobTable, listing: Listing) -> None:
        self._table = table
        self._listing = listing
        self._starts: dict[LabelWait, bytes] = {}
        """Where the next check of each wait begins."""

    async def keep_up(self, *, in_full: bool) -> None:
        """Check the counts of failures, and all waits for labels or a part of them."""
        table = self._table
        await self._check_all(UNCHECKED)
        listed = pages(table.kv, table.prefix + label_waits.WAITING)
        waits = [wait async for keys in listed for key in keys if (wait := label_waits.wait_named(key))]
        self._starts = {wait: self._starts.get(wait, b"") for wait in waits}
        # By chance, because a worker may live for only one upkeep.
        for wait in waits if in_full else sorted(waits, key=lambda _: os.urandom(4))[:WAITS_MAX]:
            start = b"" if in_full else self._starts.get(wait, b"")
            self._starts[wait] = await label_waits.keep_up(table, wait, start, to_the_end=in_full)

    async def on_failure(self, job: Job) -> None:
        """Check the count after this client has recorded the failure of a job."""
        table, name = self._table, UNCHECKED + sweep_name(job) + b"/"
        own, deadline = table.prefix + name + job.id.encode(), Deadline(TURN_S)
        # In a broken sweep all workers fail together. One cancels the jobs, and the others wait, so that they start no
        # more. An upkeep must not wait, because it has other queues to serve.
        while job.history[-1]["who"] != NO_WORKER and not deadline.has_passed:
            requests = (await table.kv.range(prefix=table.prefix + name, keys_only=True)).kvs
            if all(request.key != own for request in requests):
                return
            first = min(requests, key=lambda request: request.mod_revision)
            if first.key == own or await self._count(sweep_name(job)) < job.max_failures:
                break
            await wait_keys(table.kv, [first.key], deadline=deadline, until="deleted")
        await self._check_all(name)

    async def _count(self, sweep: bytes) -> int:
        return (await self._table.kv.range(prefix=counted_prefix(self._table.prefix, sweep), count_only=True)).count

    async def _check_all(self, name: bytes) -> None:
        """Serve the requests whose names begin so: end the sweeps in which too many jobs have failed."""
        table, prefix = self._table, self._table.prefix + UNCHECKED
        async for requests in pages(table.kv, table.prefix + name, limit=REQUESTS_AT_ONCE):
            checked, served = set(), []
            for request in requests:
                if not request.value.isdigit():
                    continue
                wanted = request.key[len(prefix) :].partition(b"/")[0], int(request.value)
                if wanted not in checked:
                    checked.add(wanted)
                    await self._check(*wanted)
                served.append(nested([ModRevision(request.key) == request.mod_revision], [Delete(request.key)]))
            if served:
                await table.kv.txn().then(*served).commit()

    async def _check(self, sweep: bytes, failures_max: int) -> None:
        table, prefix = self._table, counted_prefix(self._table.prefix, sweep)
        while await self._count(sweep) >= failures_max:
            counted = (await table.kv.range(prefix=prefix, limit=failures_max)).kvs
            jobs = await table.find_all([as_id(key.key[len(prefix) :]) for key in counted])
            outdated = [key for key, job in zip(counted, jobs, strict=True) if not _counts(key, job, sweep)]
            for key in outdated:  # an older client has retried or removed the job
                await table.delete_unchanged(key)
            if outdated or len(counted) < failures_max:
                continue
            if await self._stop(sweep, failures_max, counted[0]):
                return

    async def _stop(self, sweep: bytes, failures: int, counted: KeyValue) -> bool:
        """Cancel the waiting jobs of a sweep. False if a retry has deleted the key `counted` meanwhile."""
        is_counted = ModRevision(counted.key) == counted.mod_revision

        def note(job: Job) -> str:
            names = ",".join(f"{name}={text}" for name, text in sweep_labels(job).items())
            return (
                f"max_failures is reached: {failures} {'job has' if failures == 1 else 'jobs have'} failed with {names}"
            )

        async def waiting() -> AsyncIterator[Job]:
            for state in (SUBMITTED, QUEUED):  # in this order, a job that is queued meanwhile is not missed
                async for job in self._listing.scan(state, None):
                    if job.max_failures and sweep_name(job) == sweep:
                        yield job

        try:
            await BulkChange(self._table, "cancel", NO_WORKER, note, [is_counted]).apply(waiting, spares_running=True)
        except ConditionFailed:
            return False
        return True


def _counts(key: KeyValue, job: Job | None, sweep: bytes) -> bool:
    """Whether a key of the count stands for a failure. `job`: the one that has its id now."""
    if job is None or sweep_name(job) != sweep:
        return key.value == EXPIRES
    return job.state in FAILURES
