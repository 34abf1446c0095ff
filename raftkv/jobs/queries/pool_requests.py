"""Finds the jobs behind the requests that machines of `job work` have made to pools."""

from contextlib import aclosing, suppress
from typing import Any, Final

from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.queue_search import find_prefixes
from raftkv.errors import PermissionDenied
from raftkv.jobs.model.job import QUEUED, as_id
from raftkv.jobs.placement.records import kind_of, request_id
from raftkv.jobs.storage.keys import CLAIM_TABLE, WORKER_TABLE, FleetKeys
from raftkv.jobs.storage.listing import Listing
from raftkv.jobs.storage.table import JobTable

QUEUED_READ_MAX: Final = 10_000


async def jobs_by_request(kv: ClientOperations) -> dict[str, tuple[bytes, str]]:
    """The name of the queue and the id of the job for each request, by its id, in the queues that the user may read."""
    found: dict[str, tuple[bytes, str]] = {}
    with suppress(PermissionDenied):
        for prefix in await find_prefixes(kv, WORKER_TABLE):
            with suppress(PermissionDenied):
                jobs = await _jobs_by_lease(JobTable(kv, prefix))
                found |= {request_id(lease): (prefix[:-1], job_id) for lease, job_id in jobs.items()}
    return found


async def _jobs_by_lease(table: JobTable) -> dict[int, str]:
    keys, found = FleetKeys(table.prefix), {}
    unused: dict[bytes, list[int]] = {}
    for entry in sorted(await table.kv.get_prefix(keys.requests), key=lambda entry: entry.create_revision):
        if entry.value:  # the key of the claim with which a job has started
            found[entry.lease] = as_id(entry.value.removeprefix(table.prefix + CLAIM_TABLE).partition(b"/")[0])
        else:
            unused.setdefault(entry.key.rpartition(b"/")[0] + b"/", []).append(entry.lease)
    if not unused:
        return found
    # An unused request is for a kind of job, and its grant goes to the first queued job of that kind.
    queued: Any = Listing(table).scan(QUEUED, None)
    left, read = sum(map(len, unused.values())), 0
    async with aclosing(queued):
        async for job in queued:
            if leases := unused.get(keys.requests_of(kind_of(job).id)):
                found[leases.pop(0)], left = job.id, left - 1
            if not left or (read := read + 1) >= QUEUED_READ_MAX:
                break
    return found
