"""Explains in sentences why a job is not running, for `jobs.explain`, `raftkv job show` and the console."""

from typing import Final, Mapping, NamedTuple, Sequence

from raftkv.client.process.clock import time
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import page, read
from raftkv.client.recipes.jobs.model.job import (
    CANCELLED,
    FAILED,
    QUEUED,
    SUBMITTED,
    SUCCEEDED,
    TIMED_OUT,
    Job,
    queue_name,
)
from raftkv.client.recipes.jobs.model.label_entries import LABEL, is_label_entry
from raftkv.client.recipes.jobs.model.options import user_resources
from raftkv.client.recipes.jobs.model.resources import GPU_MODEL, has_all
from raftkv.client.recipes.jobs.placement.avoidance import NAMES_LISTED, Failures, failed_attempts, listed_machines
from raftkv.client.recipes.jobs.placement.reason import why_not_placed
from raftkv.client.recipes.jobs.placement.records import is_silent, read_machines
from raftkv.client.recipes.jobs.storage import label_waits
from raftkv.client.recipes.jobs.storage.keys import QUEUED_TABLE, RUNNING_TABLE
from raftkv.client.recipes.jobs.storage.runs import read_runs
from raftkv.client.recipes.jobs.storage.table import JobTable
from raftkv.client.recipes.jobs.upkeep.cron import why_waiting
from raftkv.client.recipes.jobs.worker.drain import read_drained
from raftkv.client.recipes.jobs.worker.registry import Census, Worker, WorkerTable, avoided_among
from raftkv.client.sansio.txn import Range

NEEDED_READ: Final = 50
RUNNING_READ: Final = 1_000
"""If more jobs are running, every claim counts as a busy worker, even one that still waits for other workers."""


class Workers(NamedTuple):
    """Counts of the workers of a queue that have the resources for one queued job."""

    total: int
    busy: int
    """Workers that are running other jobs."""
    joined: int
    """Workers that have claimed this job, and wait for its remaining workers."""
    elsewhere: int
    """Workers that have claimed other jobs for several workers, and wait for those to start."""


async def reason(kv: ClientOperations, prefix: bytes, job: Job) -> str:
    """Explain why a job is not running, or return "" if it runs or has succeeded. `prefix` is that of its queue."""
    table = JobTable(kv, prefix)
    if job.state == QUEUED:
        return await _why_queued(table, job)
    if job.follows_cron:
        return await why_waiting(table, job)
    if job.state == SUBMITTED and job.every:
        why = "It does not run itself: a new job is made of it each time its interval has passed."
        busy = (await read_runs(table, job.id, job.runs)).busy
        return f"{why} None is made until {busy[0]} has ended." if busy else why
    if entry := next(filter(is_label_entry, job.waits_for), None):
        return await _why_needing_labels(table, job, entry)
    if job.state == SUBMITTED and job.waits_for:
        return _why_needing(job, await table.find_all(job.waits_for[:NEEDED_READ]))
    if job.state == SUBMITTED:
        return _why_submitted(job)
    return _why_ended(job)


async def _why_queued(table: JobTable, job: Job) -> str:
    """Name the first obstacle of a queued job: the queue, its last attempt, the machines, or the other workers."""
    if await table.kv.get_kv(table.paused_key) is not None:
        return "The queue is paused."
    if job.has_run and (names := await _still_at_work(table, job)):
        return f"Its last attempt was told to stop, but has not ended yet on {', '.join(names[:NAMES_LISTED])}."
    registry = WorkerTable(table, {})
    drains, failures = await read_drained(table), await registry.failures.read()
    if why := await why_not_placed(table, job, drains, failures):
        return why + _attempts_so_far(job)
    listed = await registry.list()
    able = [worker for worker in listed if has_all(worker.resources, job.resources)]
    if job.resources and not able:
        own = user_resources(job.resources)
        if not own or any(has_all(worker.resources, own) for worker in listed):
            newer = " that is newer than version 0.6.0" if job.sigterm else ""
            return f"It needs a worker of `raftkv job work`{newer}, and this queue has none for it."
        return f"No worker has what it needs: {', '.join(map(_shown_resource, own.items()))}."
    return await _why_unclaimed(table, registry, job, able, drains, failures)


async def _why_unclaimed(
    table: JobTable,
    registry: WorkerTable,
    job: Job,
    able: Sequence[Worker],
    drains: Mapping[str, object],
    failures: Failures,
) -> str:
    """Explain why none of the `able` workers, which have the resources for a queued job, has started it."""
    machines = {worker.machine for worker in able}
    drained = sorted(machines & drains.keys())
    # A machine of `job work` stays registered for its whole TTL after it has failed.
    present = {record.name for record in (await read_machines(table.kv, table.prefix)).values()}
    answering = {worker.machine for worker in able if not is_silent(worker.name, worker.resources, present)}
    silent = sorted(machines.difference(answering, drained))
    usable = [worker for worker in able if worker.machine not in (*drained, *silent)]
    avoided = avoided_among(await registry.awaited(usable, job, failures.suspects), job, failures)

    idle = [worker for worker in usable if not worker.jobs]
    # Workers that are set aside poll instead of registering as idle, so the census has only the busy ones.
    polling = sum(worker.is_set_aside and worker.machine not in avoided for worker in idle)
    uncounted = {*silent, *(avoided if job.attempt else ())}
    workers = await _workers_for(table, job, await registry.census(job.resources, without=uncounted))
    workers = workers._replace(total=workers.total + polling)
    index = table.prefix + QUEUED_TABLE
    (before,) = await read(table.kv, Range(index, index + queue_name(job), count_only=True))

    is_one_left_out = drained or uncounted or any(worker.machine in avoided for worker in idle)
    why = _describe_position(job, before.count, workers, "available " if is_one_left_out else "")
    why += failures.explain(job, avoided) + _attempts_so_far(job)
    absent = {"Drained": drained, "Not answering": silent}
    return why + "".join(f" {state}: {listed_machines(names)}." for state, names in absent.items() if names)


def _attempts_so_far(job: Job) -> str:
    return f" So far, {failed_attempts(job)}." if job.attempt else ""


def _shown_resource(resource: tuple[str, object]) -> str:
    """Format a resource, and point out a text that looks like a number, because it matches no number."""
    name, value = resource
    is_mistakable = name != GPU_MODEL and isinstance(value, str) and value.replace(".", "", 1).isdigit()
    return f"{name}={value!r} (a text, not a number)" if is_mistakable else f"{name}={value}"


async def _still_at_work(table: JobTable, job: Job) -> list[str]:
    """The names of the workers that have lost their claims on a job, but have not stopped working on it yet."""
    at_work = await table.at_work(job.id)
    tokens = {claim.create_revision for claim in await table.claims(job.id)}
    return sorted({entry.value.decode(errors="replace") for entry in at_work if entry.create_revision not in tokens})


async def _workers_for(table: JobTable, job: Job, census: Census) -> Workers:
    (running,) = await read(table.kv, page(table.prefix + RUNNING_TABLE, limit=RUNNING_READ, keys_only=True))
    keys = {entry.key for entry in running.kvs}
    others = [job_id for job_id in census.claims if job_id != job.id]
    busy = sum(running.more or table.running_key(job_id) in keys for job_id in others)
    return Workers(census.total, busy, len(census.claims) - len(others), len(others) - busy)


def _describe_position(job: Job, before: int, workers: Workers, available: str = "") -> str:
    """Explain the wait of a queued job that has `before` jobs ahead of it.

    `available` is put before the word "worker" if there are further workers, which are avoided or drained.
    """
    which = " with its resources" if job.resources else ""
    place = f"{before} {'job comes' if before == 1 else 'jobs come'} before it" if before else "It is the next one"
    if not workers.total and job.resources:
        return f"{place}, but no {available}worker with its resources asks for a job."
    if not workers.total:
        return f"{place}, but this queue has no {available}worker."
    if workers.total < job.workers:
        return f"{place}, but it needs {job.workers} workers at once, and there {_are(workers.total)}."
    if workers.joined:
        return (
            f"{place}: {workers.joined} of its {job.workers} workers {_have(workers.joined)} come, "
            "and it waits for the others."
        )
    if workers.busy >= workers.total:
        return (
            f"{place}, and all {workers.total} {available}workers{which} are busy."
            if workers.total > 1
            else f"{place}, and the only {available}worker{which} is busy."
        )
    if workers.busy + workers.elsewhere >= workers.total:
        return f"{place}, and all {available}workers{which} are busy or wait for others in a job for several."
    return f"{place}."


def _are(count: int) -> str:
    return "is 1" if count == 1 else f"are {count}"


def _listed(names: Sequence[str]) -> str:
    more = len(names) - NAMES_LISTED
    return ", ".join(names) if more <= 1 else f"{', '.join(names[:NAMES_LISTED])} and {more} other jobs"


def _have(count: int) -> str:
    return "has" if count == 1 else "have"


def _why_ended(job: Job) -> str:
    if job.state == CANCELLED:
        note = job.history[-1].get("note", "") if job.history else ""
        return f"It was cancelled, because {note}." if note else "It was cancelled."
    if job.state == TIMED_OUT:
        return f"Its last attempt took longer than {job.run_limit:g} s."
    if job.state == FAILED and job.dead:
        return (
            f"All {job.attempts_max} attempts have failed." if job.attempts_max > 1 else "Its only attempt has failed."
        )
    if job.state == FAILED and job.unmet:
        return f"{job.error[:1].upper()}{job.error[1:]}."
    return "It has failed, and is not tried again." if job.state == FAILED else ""


def _why_needing(job: Job, needed: Sequence[Job | None]) -> str:
    """Explain a wait for dependencies. `needed` has the first jobs of `waits_for`, with None for a removed one."""
    ends: dict[str, list[str]] = {"succeeded": [], "ended": []}
    needs = set(job.needs)
    for name in job.waits_for:
        ends["succeeded" if name in needs else "ended"].append(name)
    what = [f"{_listed(names)} {_have(len(names))} {end}" for end, names in ends.items() if names]
    why = f"It waits until {' and '.join(what)}."
    for name, other in zip(job.waits_for, needed, strict=False):
        if other is None:
            return f"{why} But {name} was removed."
        if other.has_ended and other.state != SUCCEEDED and name in needs:
            return f"{why} But {name} is {other.state}."
    return why


async def _why_needing_labels(table: JobTable, job: Job, entry: str) -> str:
    wait = label_waits.wait_of(job, entry)
    ids = await label_waits.awaited_ids(table, wait)
    names, end = entry.removeprefix(LABEL), "succeeded" if wait.needs_success else "ended"
    why = f"It waits until the jobs with {names} have {end}: {len(ids)} {'is' if len(ids) == 1 else 'are'} left."
    for name, state in (await table.states(ids[:NEEDED_READ])).items():
        if wait.needs_success and state in (FAILED, CANCELLED, TIMED_OUT):
            return f"{why} But {name} is {state}."
    return why


def _why_submitted(job: Job) -> str:
    if job.starts:
        who = "Its last attempt failed, and the next one" if job.attempt else "It"
        return f"{who} starts in {max(0, round(job.starts - time()))} s."
    return "It is on hold until somebody unblocks it."
