"""The upkeep of sweeps, which are sets of jobs with the same labels.

It cancels the waiting jobs of a sweep that has reached `max_failures`, and catches up the jobs that wait for labels on
outcomes that were not propagated to them. The client that records a failure checks the count at once. The keys below
`raftkv.sweeps/` list the checks that are still outstanding.
"""

import os
from typing import AsyncIterator, Final

from raftkv.client.recipes.base.paging import pages
from raftkv.client.recipes.base.waiting import Deadline, wait_keys
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Delete, ModRevision, nested
from raftkv.jobs.model.job import NO_WORKER, QUEUED, SUBMITTED, Job, as_id
from raftkv.jobs.storage import label_waits
from raftkv.jobs.storage.bulk import BulkChange, ConditionFailed
from raftkv.jobs.storage.keys import LABEL_WAIT_TABLE, UNCHECKED_TABLE
from raftkv.jobs.storage.label_waits import LabelWait
from raftkv.jobs.storage.listing import Listing
from raftkv.jobs.storage.sweep_failures import (
    EXPIRES,
    FAILURES,
    counted_prefix,
    sweep_labels,
    sweep_name,
)
from raftkv.jobs.storage.table import JobTable

TAKEOVER_S: Final = 10.0
"""How long a worker waits for another worker to cancel a sweep before it does so itself."""
REQUESTS_AT_ONCE: Final = 100
WAITS_MAX: Final = 4
"""A worker's upkeep checks only this many waits for labels, and each in part, because it delays the worker's claim."""


class Sweeps:
    """The upkeep of the sweeps of one queue by one client."""

    def __init__(self, table: JobTable, listing: Listing) -> None:
        self._table = table
        self._listing = listing
        self._starts: dict[LabelWait, bytes] = {}
        """For each wait for labels, the position at which its next partial check continues."""

    async def keep_up(self, *, in_full: bool) -> None:
        """Check the failure counts, and the waits for labels: all of them if `in_full`, otherwise a sample."""
        table = self._table
        await self.check_failures()
        listed = pages(table.kv, table.prefix + LABEL_WAIT_TABLE)
        waits = [wait async for keys in listed for key in keys if (wait := label_waits.wait_named(key))]
        self._starts = {wait: self._starts.get(wait, b"") for wait in waits}
        # The sample is random instead of round-robin, because a worker may live for only one upkeep.
        for wait in waits if in_full else sorted(waits, key=lambda _: os.urandom(4))[:WAITS_MAX]:
            start = b"" if in_full else self._starts.get(wait, b"")
            self._starts[wait] = await label_waits.keep_up(table, wait, start, to_the_end=in_full)

    async def check_failures(self) -> None:
        """Cancel the waiting jobs of the sweeps that have reached `max_failures`."""
        await self._check_all(UNCHECKED_TABLE)

    async def on_failure(self, job: Job) -> None:
        """Check the failure count of a sweep after this client has recorded the failure of one of its jobs."""
        table, name = self._table, UNCHECKED_TABLE + sweep_name(job) + b"/"
        own, deadline = table.prefix + name + job.id.encode(), Deadline(TAKEOVER_S)
        # In a broken sweep all workers fail together. The one with the oldest request for a check cancels the jobs. The
        # others wait for it, so that they start no more jobs. An upkeep (NO_WORKER) must not wait, because it has other
        # queues to serve.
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
        """Run the requested checks whose keys begin with `name`, and delete their keys.

        The value of such a key is the `max_failures` of the failed job.
        """
        table, prefix = self._table, self._table.prefix + UNCHECKED_TABLE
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
        """Cancel the waiting jobs of a sweep if at least `failures_max` of its counted failures are still valid."""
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
        """Cancel the waiting jobs of a sweep. Returns False if a retry has deleted the key `counted` meanwhile."""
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
    """Whether a key of the failure count still stands for a failure. `job` is the job that has its id now."""
    if job is None or sweep_name(job) != sweep:
        # The failed job is gone. Its failure still counts if the job was to be removed by `keep_failed`.
        return key.value == EXPIRES
    return job.state in FAILURES
