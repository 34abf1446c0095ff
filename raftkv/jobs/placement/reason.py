"""Why a queued job has not started on the machines of its queue."""

from contextlib import suppress
from typing import Final, Mapping

from raftkv.client.recipes.base.paging import PAGE_KEYS, read
from raftkv.client.recipes.pool import AsyncPool, describe_latest_start, describe_shares
from raftkv.client.sansio.txn import Range
from raftkv.common.durations import plain_number
from raftkv.errors import PermissionDenied, PoolRequestNotFound
from raftkv.jobs.model.job import Job, id_of_queue_name, is_queue_name, queue_name
from raftkv.jobs.placement.amounts import used_by
from raftkv.jobs.placement.avoidance import Failures
from raftkv.jobs.placement.plan import Fleet
from raftkv.jobs.placement.pool_order import JOBS
from raftkv.jobs.placement.records import (
    MachineRecord,
    is_next,
    kind_of,
    read_offers,
    request_id,
)
from raftkv.jobs.storage.keys import QUEUED_TABLE, FleetKeys
from raftkv.jobs.storage.table import JobTable

COMPARED_MAX: Final = 64


async def why_not_placed(
    table: JobTable, job: Job, machines: Mapping[int, MachineRecord], drained: Mapping[str, object], failures: Failures
) -> str:
    """Explain in sentences why the job has not started.

    Returns "" if no machine could run it, in which case other workers may.
    """
    keys, kind = FleetKeys(table.prefix), kind_of(job)
    usable = {lease: record for lease, record in machines.items() if record.machine not in drained}
    able = Fleet(usable, failures).able(kind)
    if not able:
        return ""
    if len(able) < job.workers:
        return f"It needs {job.workers} machines at once, and only {len(able)} can do it."

    pool = machines[able[0]].pool
    if pool and (why := await _why_without_grant(table, keys, job, pool)):
        return why

    # The job waits for room: on the machines that it is offered to, or else on all that can run it.
    offers = await read_offers(table.kv, table.prefix, able)
    own = {lease: one for lease, each in offers.items() for one in each if one.job_id == job.id and not one.has_left}
    amounts = ", ".join(f"{name}={plain_number(amount)}" for name, amount in sorted(used_by(job.resources).items()))
    avoided = set(Fleet(usable).able(kind._replace(failed_on=()))).difference(able)
    failed = failures.explain(job, {machines[lease].machine for lease in avoided})
    if own:
        names = ", ".join(sorted(machines[lease].machine for lease in own))
        if not all(is_next(offer, machines[lease], offers[lease]) for lease, offer in own.items()):
            return f"It waits for {amounts} on {names}, behind the jobs that come before it there.{failed}"
        then = f"asks pool {pool} for a grant" if any(offer.awaits_grant for offer in own.values()) else "starts"
        return f"It is the next one on {names}, and {then} when {amounts} is free there.{failed}"
    if pool and (why := await _why_line_waits(table, keys, job, pool)):
        return why
    where = f"{len(able)} machines" if len(able) > 1 else machines[able[0]].machine
    return f"It waits for {amounts} on {where}, behind the jobs that come before it.{failed}"


async def _why_line_waits(table: JobTable, keys: FleetKeys, job: Job, pool: str) -> str:
    """The reason of a job without a request, if the pool lets an earlier job of its owner and class wait."""
    unused = [entry for entry in await table.kv.get_prefix(keys.requests) if not entry.value]
    if not unused:
        return ""
    index = table.prefix + QUEUED_TABLE
    (before,) = await read(table.kv, Range(index, index + queue_name(job), limit=COMPARED_MAX, counted=False))
    ids = [id_of_queue_name(name) for entry in before.kvs if is_queue_name(name := entry.key[len(index) :])]
    own = tuple(
        keys.requests_of(kind_of(other).id)
        for other in await table.find_all(ids)
        if other is not None and (other.owner, other.priority_class) == (job.owner, job.priority_class)
    )
    for entry in (entry for entry in unused if entry.key.startswith(own)):
        with suppress(PoolRequestNotFound, PermissionDenied):
            request = await AsyncPool(table.kv, pool).explain(request_id(entry.lease))
            if not request.token and not request.demand[pool].keys().isdisjoint([*used_by(job.resources), JOBS]):
                return f"It waits behind another job of its owner, whose request to pool {pool} is {request.reason}."
    return ""


async def _why_without_grant(table: JobTable, keys: FleetKeys, job: Job, pool: str) -> str:
    (requests,) = await read(table.kv, Range(prefix=keys.requests_of(kind_of(job).id)))
    waits = f"It waits for a grant of pool {pool}"
    for entry in sorted(requests.kvs, key=lambda entry: entry.create_revision):
        if entry.value:
            continue  # another job has started with this request's grant
        try:
            request = await AsyncPool(table.kv, pool).explain(request_id(entry.lease))
        except PoolRequestNotFound:
            continue
        except PermissionDenied:
            return f"{waits}, which this user may not see."
        if request.token:
            continue
        if await _may_be_behind_its_kind(table, job):
            first = f"{waits}, behind other jobs like it. The request for the first one is {request.reason}."
            return " ".join([first, *describe_shares(request)])
        first = f"{waits}: its request {request.id} is {request.reason}."
        # After the pool's `max_wait` the placer asks again, so the job does not fail, but has lost its place.
        limits = request.details.get("latest_start", {})
        ends_first = 0 < limits.get("max_wait_ms", 0) <= limits.get("wait_ms", 0)
        latest = "" if ends_first else describe_latest_start(request)
        return " ".join(filter(None, [first, *describe_shares(request), latest]))
    return ""


async def _may_be_behind_its_kind(table: JobTable, job: Job) -> bool:
    """Whether an earlier job gets the next grant for this job's kind. Also True if there are too many jobs to check."""
    index = table.prefix + QUEUED_TABLE
    (before,) = await read(table.kv, Range(index, index + queue_name(job), limit=PAGE_KEYS, counted=False))
    # Jobs with different resources have different values in `q/`, so only entries with this value can be of the kind.
    value = b"%d" % job.index_workers if job.index_workers > 1 else b""
    names = [entry.key[len(index) :] for entry in before.kvs if entry.value == value]
    ids = [id_of_queue_name(name) for name in names if is_queue_name(name)]
    if before.more or len(ids) > COMPARED_MAX:
        return True
    return any(other is not None and kind_of(other) == kind_of(job) for other in await table.find_all(ids))
