"""Reads the jobs of one sweep for a comparison, and keeps that copy up to date.

Labels have no index, so the first read searches all documents of the queue. Later reads fetch only the documents that
were written since, and check that the other jobs still exist. Only a bounded part of each job is kept.
"""

import asyncio
import time
from typing import AsyncIterator, Final, Mapping, NamedTuple

from raftkv.client.recipes.base.paging import after, read
from raftkv.client.results import KeyValue
from raftkv.client.sansio.requests import range_
from raftkv.client.sansio.txn import Get, Range
from raftkv.common.units import Revision
from raftkv.jobs.model.job import RUNNING, Job
from raftkv.jobs.model.run_time import run_seconds
from raftkv.jobs.queries.differences import GAP, cut, differences
from raftkv.jobs.queries.failures import cause_of
from raftkv.jobs.storage.keys import DOCUMENT_TABLE
from raftkv.jobs.storage.reading import JobReader
from raftkv.jobs.storage.search import hints_for, search
from raftkv.wire.commands import prefix_range_end
from raftkv.wire.hints import Hints, may_match

JOBS_MAX: Final = 2_000
"""Of a larger sweep, only this many jobs are read: the first ones in the order of their ids."""
PAYLOAD_LETTERS_MAX: Final = 4_000
"""Of a longer payload, only the start and the end are compared."""
TEXT_LETTERS_MAX: Final = 200
DECODED_PER_STEP: Final = 50
CHANGES_READ: Final = 5_000
"""The pages of changed documents are large, because the member reads its history again for each of them."""


class SweepJob(NamedTuple):
    """What the comparison needs of a job."""

    id: str
    order: int
    state: str
    payload: str
    is_payload_cut: bool
    result: str
    error: str
    resources: Mapping[str, float]
    workers: int
    run_s: float | None
    read_at: float

    def duration_s(self, now: float) -> float | None:
        """How long the job has run until `now`, or None if it has not run."""
        if self.run_s is None or self.state != RUNNING:
            return self.run_s
        return self.run_s + max(0.0, now - self.read_at)


class Sweep(NamedTuple):
    """The jobs of a sweep at one revision, by id, in the order of their submission."""

    revision: Revision
    jobs: Mapping[str, SweepJob]
    has_more: bool
    """Whether the sweep has more than JOBS_MAX jobs."""
    common: str
    different: Mapping[str, str]
    """The part of each job's payload that is not in `common`."""


async def read_sweep(table: JobReader, name: str, last: Sweep | None) -> Sweep:
    """Read the jobs with the label sweep=`name`. `last` is the result of an earlier call, if there is one."""
    (now,) = await read(table.kv, Get(table.paused_key))
    if last is not None and last.revision == now.revision:
        return last
    hints = hints_for({"sweep": name})
    jobs = await _still_existing(table, last, now.revision) if last else {}
    # If jobs of a large sweep were removed, others that were never read take their place.
    if last is None or (last.has_more and len(jobs) < JOBS_MAX):
        jobs, has_more = {}, False
        pages = search(table, hints, now.revision)
    else:
        has_more = last.has_more
        pages = _changed(table, last, now.revision)
    await _add_jobs(table, name, hints, pages, jobs)
    has_more |= len(jobs) > JOBS_MAX
    first = sorted((jobs[job_id] for job_id in sorted(jobs)[:JOBS_MAX]), key=lambda job: job.order)
    jobs = {job.id: job for job in first}
    if last is not None and _payloads(last.jobs) == _payloads(jobs):
        return last._replace(revision=now.revision, jobs=jobs, has_more=has_more)
    common, different = await differences([job.payload for job in first])
    return Sweep(now.revision, jobs, has_more, common, dict(zip(jobs, different, strict=True)))


def _payloads(jobs: Mapping[str, SweepJob]) -> dict[str, str]:
    return {job.id: job.payload for job in jobs.values()}


async def _still_existing(table: JobReader, last: Sweep, revision: Revision) -> dict[str, SweepJob]:
    """The jobs of `last` whose documents exist at `revision`."""
    answers = await table.read_all(
        [Range(table.job_key(each), keys_only=True, revision=revision) for each in last.jobs]
    )
    return {job.id: job for job, found in zip(last.jobs.values(), answers, strict=True) if found.kvs}


async def _changed(table: JobReader, last: Sweep, revision: Revision) -> AsyncIterator[list[KeyValue]]:
    """Yield pages of the documents that were written after `last` was read, among the ids that it covers."""
    start = table.prefix + DOCUMENT_TABLE
    end = table.job_key(max(last.jobs)) + b"\0" if last.has_more else prefix_range_end(start)
    while True:
        command = range_(start, end, limit=CHANGES_READ, revision=revision, counted=False, min_mod=last.revision + 1)
        found = await table.read_with_scan_timeout(command, 0)
        yield list(found.kvs)
        if not found.more:
            return
        start = after(found.kvs[-1])


async def _add_jobs(
    table: JobReader, name: str, hints: Hints, pages: AsyncIterator[list[KeyValue]], jobs: dict[str, SweepJob]
) -> None:
    """Update `jobs` from these documents, which are sorted by id. Stops after more than JOBS_MAX jobs of the sweep."""
    added, id_start = 0, len(table.prefix + DOCUMENT_TABLE)
    async for documents in pages:
        for number, document in enumerate(documents, 1):
            # The job may have been removed, and its id may have been submitted again outside of the sweep.
            jobs.pop(document.key[id_start:].decode(errors="surrogateescape"), None)
            job = table.job_of(document) if may_match(document.value, hints) else None
            if job is not None and job.labels.get("sweep") == name:
                jobs[job.id] = _bounded(job)
                added += 1
                if added > JOBS_MAX:
                    return
            if not number % DECODED_PER_STEP:
                await asyncio.sleep(0)


def _bounded(job: Job) -> SweepJob:
    payload, now = str(job.payload), time.time()
    is_cut = len(payload) > PAYLOAD_LETTERS_MAX
    if is_cut:
        half = PAYLOAD_LETTERS_MAX // 2
        payload = f"{payload[:half]} {GAP} {payload[-half:]}"
    result, error = cut(job.result.strip(), TEXT_LETTERS_MAX), cut(cause_of(job), TEXT_LETTERS_MAX)
    run_s = run_seconds(job, now)
    return SweepJob(
        job.id, job.order, job.state, payload, is_cut, result, error, job.resources, job.workers, run_s, now
    )
