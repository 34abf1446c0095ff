"""Says in a few words why jobs wait, for lists. It reads once for all jobs, unlike explain.py."""

from typing import Callable, Mapping, NamedTuple, Sequence

from raftkv.client.recipes.base.adapter import runtime_of
from raftkv.client.recipes.jobs.model.job import Job
from raftkv.client.recipes.jobs.model.resources import has_all
from raftkv.client.recipes.jobs.placement.avoidance import failed_attempts, listed_machines
from raftkv.client.recipes.jobs.placement.records import Kind, is_silent, kind_of, read_machines, read_offers
from raftkv.client.recipes.jobs.storage.keys import FleetKeys
from raftkv.client.recipes.jobs.storage.table import JobTable
from raftkv.client.recipes.jobs.upkeep.cron import next_run_text
from raftkv.client.recipes.jobs.worker.drain import read_drained
from raftkv.client.recipes.jobs.worker.registry import Worker, WorkerTable, avoided_among


class _QueueState(NamedTuple):
    """What is read once for all jobs."""

    keys: FleetKeys
    workers: Sequence[Worker]
    usable: Sequence[Worker]
    """The workers whose machines answer and are not drained."""
    present: set[str]
    """The names of the workers that are machines of `job work` and answer."""
    refusals: Mapping[bytes, str]
    asking: set[bytes]
    """The prefix of the requests of each kind that has an unused request to the pool."""
    offered: Mapping[str, set[str]]
    """The machines that each job is offered to, by its id."""


async def short_reasons(table: JobTable, queued: Sequence[Job]) -> dict[str, str]:
    """The reason of each of these queued jobs, by id."""
    reasons = await _reasons(table, queued) if queued else {}
    return {job.id: f"{failed_attempts(job)}; {reasons[job.id]}" if job.attempt else reasons[job.id] for job in queued}


def why_not_queued(job: Job, clock: Callable[[float], str], shortened: Callable[[str], str]) -> str:
    """What a job in the state "submitted" waits for. `clock` formats a Unix time, and `shortened` a list of ids."""
    if job.waits_for:
        return f"{'needs' if {*job.waits_for} <= {*job.needs} else 'waits for'} {shortened(', '.join(job.waits_for))}"
    if job.cron:
        return f"repeats {next_run_text(job) or job.cron}"
    if not job.starts:
        return "on hold"
    return f"{'repeats' if job.every else 'starts'} {clock(job.starts)}"


async def _reasons(table: JobTable, queued: Sequence[Job]) -> dict[str, str]:
    if await table.kv.get_kv(table.paused_key) is not None:
        return {job.id: "the queue is paused" for job in queued}
    registry = WorkerTable(table, {})
    state = await _read_state(table, registry)
    kinds = {job.id: kind_of(job) for job in queued}
    obstacles = {}
    for kind in {*kinds.values()}:
        obstacles[kind] = _obstacle(kind, state)
        # Each kind is compared with all workers, and the console runs this in the event loop of a member.
        await runtime_of(table.kv).let_tasks_run()
    failed = {kinds[job.id]: job for job in queued if job.attempt}
    avoids = await _avoidance(table, registry, failed, state.usable) if failed else {}

    reasons = {}
    for job_id, kind in kinds.items():
        machines = state.offered.get(job_id)
        waits = f"waits for room on {listed_machines(sorted(machines))}" if machines else "waits for its turn"
        reasons[job_id] = obstacles[kind] or avoids.get(kind, "") + waits
    return reasons


async def _read_state(table: JobTable, registry: WorkerTable) -> _QueueState:
    kv, keys = table.kv, FleetKeys(table.prefix)
    workers, drained = await registry.list(), await read_drained(table)
    machines = await read_machines(kv, table.prefix)
    present = {record.name for record in machines.values()}
    usable = [one for one in workers if one.machine not in drained and not is_silent(one.name, one.resources, present)]
    refusals = {entry.key: entry.value.decode(errors="replace") for entry in await kv.get_prefix(keys.refusals)}
    asking = {entry.key.rpartition(b"/")[0] + b"/" for entry in await kv.get_prefix(keys.requests) if not entry.value}
    offered: dict[str, set[str]] = {}
    for lease, offers in (await read_offers(kv, table.prefix, machines)).items():
        name = machines[lease].machine
        for offer in offers:
            if name and not offer.has_left:
                offered.setdefault(offer.job_id, set()).add(name)
    return _QueueState(keys, workers, usable, present, refusals, asking, offered)


def _obstacle(kind: Kind, state: _QueueState) -> str:
    """What keeps all jobs of a kind from starting, or "" if they only wait behind other jobs."""
    keys, needs = state.keys, dict(kind.resources)
    if not state.workers:
        return "the queue has no worker"
    if not any(has_all(worker.resources, needs) for worker in state.workers):
        return "no worker has what it needs"
    usable = {worker.name for worker in state.usable if has_all(worker.resources, needs)}
    if not usable:
        return "its machines are drained or do not answer"
    # A worker in Python can take several ranks of a job, but a machine takes only one.
    if len(usable) < kind.workers and usable <= state.present:
        return f"needs {kind.workers} machines, and only {len(usable)} can do it"
    if keys.full in state.refusals:
        return "the cluster is full"
    if refusal := state.refusals.get(keys.refusal(kind.id)):
        return f"no grant: {refusal}"
    return "waits for a grant of the pool" if keys.requests_of(kind.id) in state.asking else ""


async def _avoidance(
    table: JobTable, registry: WorkerTable, failed: Mapping[Kind, Job], usable: Sequence[Worker]
) -> dict[Kind, str]:
    """The first words of the reason, for each kind that avoids machines. `failed` has one retried job of each kind."""
    failures, avoids = await registry.failures.read(), {}
    for kind, job in failed.items():
        await runtime_of(table.kv).let_tasks_run()
        able = [one for one in usable if has_all(one.resources, job.resources)]
        awaited = await registry.awaited(able, job, failures.suspects)
        if avoided := sorted(avoided_among(awaited, job, failures)):
            is_brief = not any(one in failures.suspects or one in failures.set_aside for one in avoided)
            avoids[kind] = f"avoids {listed_machines(avoided)}{' for up to a minute' if is_brief else ''} and "
    return avoids
