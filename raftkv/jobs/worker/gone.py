"""Frees what a machine holds when an operator declares that it is gone, as the expiry of its leases would do later.

Nothing is stored about the machine, so one that comes back finds its leases revoked, and registers again.
"""

from contextlib import suppress
from functools import partial
from typing import Callable, Collection, Final, Mapping, Sequence

from raftkv.client.recipes.base.paging import pages
from raftkv.client.recipes.base.waiting import Deadline, wait_keys
from raftkv.client.results import KeyValue
from raftkv.client.sansio.lease_schedule import AT_RISK_BEFORE_END
from raftkv.client.sansio.outcome import CallOutcome
from raftkv.errors import JobState, LeaseNotFound, NoSpace, PermissionDenied, TooManyLeases
from raftkv.jobs.model.job import as_id
from raftkv.jobs.placement.records import is_silent, read_machines, unpack_rank
from raftkv.jobs.placement.request_leases import revoke, withdraw_unused_requests
from raftkv.jobs.storage.keys import AT_WORK_TABLE, CLAIM_TABLE, FleetKeys, LogKeys
from raftkv.jobs.storage.leases import revoke_all
from raftkv.jobs.storage.table import JobTable
from raftkv.jobs.upkeep.settling import Upkeep
from raftkv.jobs.worker.registry import WorkerTable

ANSWER_S: Final = 2.0
"""How long a machine without a presence lease has to answer a request."""


async def declare_gone(tables: Sequence[JobTable], machine: str) -> dict[bytes, list[str]]:
    """Implements `AsyncJobs.declare_gone`. Returns the ids of the freed jobs by the prefix of their queue.

    The queues in which the machine has no worker are left out.
    """
    own = [table for table in tables if await _leases_if_silent(table, machine)]
    if own and await _answers_request(own[0], machine):
        raise JobState(f"{machine} still answers, so nothing was freed: wait until its worker has stopped its jobs")
    # Check all queues again before the first change, because the machine may have come back during the request.
    leases = [await _leases_if_silent(table, machine) for table in own]
    with CallOutcome() as outcome:
        on_freed = partial(outcome.on_changed, f"a part of what {machine} held was freed")
        return {table.prefix: await _free(table, each, on_freed) for table, each in zip(own, leases, strict=True)}


async def _leases_if_silent(table: JobTable, machine: str) -> list[int]:
    """The leases of the machine's workers. Raises JobState if one of these workers answers."""
    workers = await WorkerTable(table, None).registered_on(machine)
    if any(record.machine == machine for record in (await read_machines(table.kv, table.prefix)).values()):
        raise JobState(
            f"{machine} still answers, so nothing was freed: drain it or stop its worker, or if it has just failed, "
            "try again in ten seconds"
        )
    for lease, worker in workers.items():
        if is_silent(worker.name, worker.resources, present=()):
            continue
        # Any other worker has no presence lease, so only an overdue renewal shows that it has failed.
        with suppress(LeaseNotFound):
            info = await table.kv.lease_ttl(lease)
            if (early_s := info.remaining - AT_RISK_BEFORE_END * info.ttl) > 0:
                raise JobState(
                    f"worker {worker.name} has renewed its lease in time, so nothing was freed: if {machine} has "
                    f"failed, try again in {int(early_s) + 1} s"
                )
    return [*workers]


async def _answers_request(table: JobTable, machine: str) -> bool:
    """Whether the machine answers an empty request for a log (fleet/log_transfer.py).

    A worker that is stopping has given up its presence, but answers while its jobs save their state. Raises
    JobState if the request cannot be written.
    """
    kv, keys = table.kv, LogKeys(table.prefix)
    try:
        lease = (await kv.lease_grant(10 * ANSWER_S)).id
        try:
            await kv.put(keys.request(machine, lease), "", lease=lease)
            await wait_keys(kv, [keys.answer(lease)], until="exists", deadline=Deadline(ANSWER_S))
            return await kv.get_kv(keys.answer(lease)) is not None
        finally:
            await revoke_all(kv, [lease])
    except (NoSpace, TooManyLeases) as error:
        raise JobState(
            f"the cluster is too full to ask whether {machine} still answers, so nothing was freed: make room, or wait "
            f"for the ttl of its worker ({error.message})"
        ) from error


async def _free(table: JobTable, leases: Collection[int], on_freed: Callable[[], None]) -> list[str]:
    """Terminate the attempts of the workers with these leases, and release their grants. Returns the jobs' ids.

    It calls `on_freed` after each change.
    """
    kv, keys = table.kv, FleetKeys(table.prefix)
    grants = await _grants_of(table, leases)

    # The jobs are queued before their grants are released, so that they can compete for that quota.
    claims = table.claims_among(await _attached(table, table.prefix + CLAIM_TABLE, leases))
    at_work = await _attached(table, table.prefix + AT_WORK_TABLE, leases)
    ids = sorted({_job_in(table, entry.key) for entry in (*claims, *at_work)} - {""})
    for claim in claims:
        await kv.delete(claim.key)
        on_freed()
    upkeep = Upkeep(table)
    for job_id in ids:
        if await upkeep.settle(job_id) is not None:
            on_freed()
    for entry in at_work:
        await table.delete_at_work(entry.key)
        on_freed()

    # The workers stay registered until their grants are released, so that a call that fails here can be repeated.
    try:
        shared = await _release(table, grants, leases, on_freed)
        await withdraw_unused_requests(kv, keys)
    except PermissionDenied:
        raise PermissionDenied(
            "the machine's jobs were freed, but not its quota: repeat this as an administrator of the pool"
        ) from None
    for lease in leases:
        await revoke(kv, lease)
        on_freed()
    # Another machine of a job may have left meanwhile. It has seen this machine's rank, and has kept the grant for it.
    await _release(table, shared, leases, on_freed)
    return ids


async def _grants_of(table: JobTable, leases: Collection[int]) -> dict[int, str]:
    """The leases of the grants with which jobs have started on these workers, each with the id of its job."""
    keys, found = FleetKeys(table.prefix), {}
    ranks = {one.key: rank for one in await _attached(table, keys.ranks, leases) if (rank := unpack_rank(one))}
    for request in await table.kv.get_prefix(keys.requests):
        # The value is the key of the claim that has started the job. Of several machines, that is the last one's.
        if not (request.lease and (job_id := _job_in(table, request.value))):
            continue
        has_started = any(request.value.startswith(table.claims_prefix(job_id) + b"%x-" % lease) for lease in leases)
        joined = (rank.grant_lease for key, rank in ranks.items() if key.startswith(keys.ranks_of(job_id)))
        if has_started or request.lease in joined:
            found[request.lease] = job_id
    return found


async def _release(
    table: JobTable, grants: Mapping[int, str], leases: Collection[int], on_freed: Callable[[], None]
) -> dict[int, str]:
    """Release the grants that no other machine uses. Returns the rest, which the last of their machines releases."""
    shared = {}
    for grant, job_id in grants.items():
        ranks = await table.kv.get_prefix(FleetKeys(table.prefix).ranks_of(job_id))
        others = (unpack_rank(entry) for entry in ranks if entry.lease not in leases)
        if any(other is not None and other.grant_lease == grant for other in others):
            shared[grant] = job_id
        else:
            await revoke(table.kv, grant)
            on_freed()
    return shared


async def _attached(table: JobTable, prefix: bytes, leases: Collection[int]) -> list[KeyValue]:
    return [entry async for entries in pages(table.kv, prefix) for entry in entries if entry.lease in leases]


def _job_in(table: JobTable, key: bytes) -> str:
    """The id of the job in a key of `c/` or `u/`, or "" if it has none."""
    return as_id(key[len(table.prefix) + 2 :].partition(b"/")[0])
