"""The claims of workers of version 0.1 on jobs that they must not run, because they would ignore the job's resources.

Such a job looks to them like one for very many workers (documents.py). So they add a claim, and wait for the others.
"""

from typing import Awaitable, Callable, Collection, Sequence

from raftkv.client.recipes.base.idle_workers import wake_workers
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Compare, Operation
from raftkv.jobs.model.job import Job
from raftkv.jobs.storage.table import JobTable


async def counted_claims(
    table: JobTable,
    job: Job,
    claims: Sequence[KeyValue],
    registered: Callable[[], Awaitable[Collection[int]]],
    at_work: Sequence[KeyValue] | None = None,
) -> Sequence[KeyValue]:
    """The claims of a queued job without those of workers of version 0.1, if these must not run the job.

    Only such workers neither register nor write a key in `u/`. `registered` reads the leases of the registered workers.
    `at_work` are the job's keys in `u/`, if they were read already.
    """
    if not claims or not job._has_demand:
        return claims
    leases = {entry.lease for entry in (await table.at_work(job.id) if at_work is None else at_work)}
    if any(claim.lease not in leases for claim in claims):
        leases.update(await registered())
    return [claim for claim in claims if claim.lease in leases]


async def end_ignored_claims(
    table: JobTable, job: Job, kept: set[bytes]
) -> tuple[Sequence[Compare], Sequence[Operation]]:
    """The conditions and operations by which the start of a job deletes all its claims but those in `kept`.

    A worker of version 0.1 that waits in the job would run it too if it still had its claim.
    """
    unchanged, deletes = await table.end_claims_except(job.id, kept)
    if deletes and job.workers == 1:  # the start of a job for several workers wakes them anyway
        return unchanged, [*deletes, wake_workers(table.prefix)]
    return unchanged, deletes
