"""Says in a few words why queued jobs wait, for lists. It reads once for all jobs, unlike explain.py."""

from typing import Sequence

from raftkv.client.recipes.base.paging import pages
from raftkv.client.recipes.jobs.model.job import Job
from raftkv.client.recipes.jobs.model.resources import has_all
from raftkv.client.recipes.jobs.placement.avoidance import failed_attempts, listed_machines
from raftkv.client.recipes.jobs.placement.records import Kind, is_silent, kind_of, read_machines, unpack_offer
from raftkv.client.recipes.jobs.storage.keys import FleetKeys
from raftkv.client.recipes.jobs.storage.table import JobTable
from raftkv.client.recipes.jobs.worker.drain import read_drained
from raftkv.client.recipes.jobs.worker.registry import WorkerTable, avoided_among


async def short_reasons(table: JobTable, queued: Sequence[Job]) -> dict[str, str]:
    """The reason of each of these queued jobs, by id."""
    reasons = await _reasons(table, queued) if queued else {}
    return {job.id: f"{failed_attempts(job)}; {reasons[job.id]}" if job.attempt else reasons[job.id] for job in queued}


async def _reasons(table: JobTable, queued: Sequence[Job]) -> dict[str, str]:
    kv, keys = table.kv, FleetKeys(table.prefix)
    if await kv.get_kv(table.paused_key) is not None:
        return {job.id: "the queue is paused" for job in queued}
    registry = WorkerTable(table, {})
    workers, drained = await registry.list(), await read_drained(table)
    machines = await read_machines(kv, table.prefix)
    present = {record.name for record in machines.values()}
    refusals = {entry.key: entry.value.decode(errors="replace") for entry in await kv.get_prefix(keys.refusals)}
    asking = {entry.key.rpartition(b"/")[0] + b"/" for entry in await kv.get_prefix(keys.requests) if not entry.value}
    names = {keys.offers_to(lease): record.machine for lease, record in machines.items()}
    offered: dict[str, set[str]] = {}
    async for entries in pages(kv, keys.offers):
        for entry in entries:
            offer = unpack_offer(entry)
            if offer and not offer.has_left and (name := names.get(entry.key.removesuffix(offer.job_id.encode()))):
                offered.setdefault(offer.job_id, set()).add(name)

    def obstacle(kind: Kind) -> str:
        """What keeps all jobs of a kind from starting, or "" if they only wait for their turn."""
        able = [worker for worker in workers if has_all(worker.resources, dict(kind.resources))]
        usable = {
            one.name for one in able if one.machine not in drained and not is_silent(one.name, one.resources, present)
        }
        if not able:
            return "no worker has what it needs" if workers else "the queue has no worker"
        if not usable:
            return "its machines are drained or do not answer"
        # A worker in Python can take several ranks of a job, but a machine takes only one.
        if len(usable) < kind.workers and usable <= present:
            return f"needs {kind.workers} machines, and only {len(usable)} can do it"
        if keys.full in refusals:
            return "the cluster is full"
        if refusal := refusals.get(keys.refusal(kind.id)):
            return f"no grant: {refusal}"
        return "waits for a grant of the pool" if keys.requests_of(kind.id) in asking else ""

    kinds = {job.id: kind_of(job) for job in queued}
    obstacles = {kind: obstacle(kind) for kind in {*kinds.values()}}
    turns = {job_id: f"waits for room on {listed_machines(sorted(on))}" for job_id, on in offered.items()}
    reasons = {job_id: turns.get(job_id, "waits for its turn") for job_id in kinds}

    if failed := {kinds[job.id]: job for job in queued if job.attempt}:
        failures, avoids = await registry.failures.read(), {}
        usable = [
            one for one in workers if one.machine not in drained and not is_silent(one.name, one.resources, present)
        ]
        for kind, job in failed.items():
            able = [one for one in usable if has_all(one.resources, job.resources)]
            awaited = await registry.awaited(able, job, failures.suspects)
            if avoided := sorted(avoided_among(awaited, job, failures)):
                is_brief = not any(one in failures.suspects or one in failures.set_aside for one in avoided)
                avoids[kind] = f"avoids {listed_machines(avoided)}{' for up to a minute' if is_brief else ''} and "
        reasons = {job_id: avoids.get(kinds[job_id], "") + why for job_id, why in reasons.items()}
    return {job_id: obstacles[kind] or reasons[job_id] for job_id, kind in kinds.items()}
