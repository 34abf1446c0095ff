"""Frees what a machine holds when an operator declares that it is gone, as the expiry of its leases would do later.

Nothing is stored about the machine, so one that comes back finds its leases revoked, and registers again.

A launch of a dispatcher renews its lease only every hour or so. It is freed if two witnesses agree: the dispatcher
reports that the executor cannot reach its node, and the launch itself does not answer a request.
"""

from contextlib import suppress
from functools import partial
from typing import Callable, Collection, Final, Mapping, Sequence

from raftkv.client.recipes.base.paging import pages
from raftkv.client.recipes.base.waiting import Deadline, wait_keys
from raftkv.client.results import KeyValue
from raftkv.client.sansio.lease_schedule import AT_RISK_BEFORE_END
from raftkv.client.sansio.outcome import CallOutcome
from raftkv.errors import (
    JobNotFound,
    JobState,
    LeaseNotFound,
    NoSpace,
    PermissionDenied,
    PreconditionFailed,
    TooManyLeases,
)
from raftkv.jobs.model.job import NO_WORKER, as_id, machine_of
from raftkv.jobs.placement.dispatchers import SLURM, DispatcherRecord, has_launched, lost_launches, read_dispatchers
from raftkv.jobs.placement.records import is_silent, read_machines, unpack_rank
from raftkv.jobs.placement.request_leases import revoke, withdraw_unused_requests
from raftkv.jobs.storage.keys import AT_WORK_TABLE, CLAIM_TABLE, FleetKeys, LogKeys
from raftkv.jobs.storage.leases import revoke_all
from raftkv.jobs.storage.table import JobTable
from raftkv.jobs.upkeep.settling import Upkeep
from raftkv.jobs.worker.executor_reports import fail_attempt
from raftkv.jobs.worker.registry import WorkerTable

ANSWER_S: Final = 2.0
"""How long a machine without a presence lease has to answer a request."""


async def declare_gone(tables: Sequence[JobTable], machine: str) -> dict[bytes, list[str]]:
    """Implements `AsyncJobs.declare_gone`. Returns the ids of the freed jobs by the prefix of their queue.

    The queues in which the machine has neither a worker nor a launch are left out.
    """
    own = [table for table in tables if await _leases_if_silent(table, machine)]
    if own and await answers_request(own[0], machine):
        raise JobState(f"{machine} still answers, so nothing was freed: wait until its worker has stopped its jobs")
    launches = [(table, await _lost_launches(table, machine, is_worker=bool(own))) for table in tables]
    for table, found in launches:
        if found and await answers_request(table, *found.values()):
            raise JobState(
                f"a pod on {machine} still answers, so nothing was freed: Kubernetes has lost contact with the node, "
                "but its jobs are running"
            )
    # Check all queues again before the first change, because the machine may have come back during the request.
    leases = [await _leases_if_silent(table, machine) for table in own]
    with CallOutcome() as outcome:
        on_freed = partial(outcome.on_changed, f"a part of what {machine} held was freed")
        freed = {table.prefix: await _free(table, each, on_freed) for table, each in zip(own, leases, strict=True)}
        for table, found in launches:
            for job_id, worker in found.items():
                await _free_launch(table, job_id, worker)
                on_freed()
                freed.setdefault(table.prefix, []).append(job_id)
        return freed


async def _lost_launches(table: JobTable, machine: str, *, is_worker: bool) -> dict[str, str]:
    """The names of the launches on a node, by the id of their job. Raises JobState unless all are reported as lost.

    If the machine is also a worker, the others are only left out, so that they do not keep its jobs from being freed.
    """
    if not (dispatchers := await read_dispatchers(table.kv, table.prefix)):
        return {}
    at_work = [entry async for entries in pages(table.kv, table.prefix + AT_WORK_TABLE) for entry in entries]
    holders = {_job_in(table, entry.key): entry.value.decode(errors="replace") for entry in at_work if entry.lease}
    own = {job_id: worker for job_id, worker in holders.items() if job_id and machine_of(worker) == machine}
    for dispatcher in dispatchers:
        launched = {worker for worker in own.values() if has_launched(dispatcher.name, worker)}
        if launched.difference(dispatcher.lost) and not is_worker:
            raise JobState(f"nothing was freed, because {_why_not_lost(dispatcher, machine)}")
    lost = lost_launches(dispatchers)
    return {job_id: worker for job_id, worker in own.items() if worker in lost}


def _why_not_lost(dispatcher: DispatcherRecord, node: str) -> str:
    if dispatcher.executor == SLURM:
        return f"Slurm decides about its nodes: once {node} is DOWN there, the dispatcher frees its jobs"
    if dispatcher.is_silent:
        return f"{dispatcher.absence}, and only it can see whether Kubernetes reaches {node}: start it again"
    return f"Kubernetes does not report {node} as unreachable: if it has just failed, try again in a minute"


async def _free_launch(table: JobTable, job_id: str, worker: str) -> None:
    """Fail the attempt of a launch, unless that has ended meanwhile."""
    error = f"lost its node: {machine_of(worker)} was declared gone"
    while True:
        try:
            job = await table.get(job_id)  # It is read before the claim, so that no later attempt can fail.
            if any(entry.value == worker.encode() for entry in await table.at_work(job_id)):
                await fail_attempt(table, job_id, job.revision, NO_WORKER, error)
            return
        except JobNotFound:
            return
        except PreconditionFailed:
            continue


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


async def answers_request(table: JobTable, *machines: str) -> bool:
    """Whether one of these machines or launches answers an empty request for a log (fleet/log_transfer.py).

    A worker that is stopping has given up its presence, but answers while its jobs save their state. Raises
    JobState if the request cannot be written.
    """
    kv, keys = table.kv, LogKeys(table.prefix)
    try:
        lease = (await kv.lease_grant(10 * ANSWER_S)).id
        try:
            for machine in machines:
                await kv.put(keys.request(machine, lease), "", lease=lease)
            await wait_keys(kv, [keys.answer(lease)], until="exists", deadline=Deadline(ANSWER_S))
            return await kv.get_kv(keys.answer(lease)) is not None
        finally:
            await revoke_all(kv, [lease])
    except (NoSpace, TooManyLeases) as error:
        raise JobState(
            f"the cluster is too full to ask whether {machine_of(machines[0])} still answers, so nothing was freed: "
            f"make room, or wait for the ttl of its worker ({error.message})"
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
