"""Console routes for job queues: they list jobs by state, explain why a job waits, and cancel, retry or release it.

A plain queue (`kv.queue`) holds items instead of jobs (queue_items.py). Both kinds of queue appear in one list, and use
the same routes.
"""

import asyncio
import time
from codecs import getincrementaldecoder
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, Sequence

from raftkv.client.recipes.base.idle_workers import WAKE_UP_KEY
from raftkv.client.recipes.base.paging import ranges_of
from raftkv.client.recipes.pool import AsyncPool
from raftkv.client.results import KeyValue, RangeResult, range_result
from raftkv.client.sansio.txn import Range
from raftkv.errors import InvalidRequest, JobNotFound, KeyNotFound, PermissionDenied, PoolNotFound
from raftkv.jobs.fleet.log_files import PARTIAL, PIECE_BYTES, Wanted
from raftkv.jobs.fleet.log_transfer import LogUnavailable, fetch_piece, is_written
from raftkv.jobs.jobs import AsyncJobs
from raftkv.jobs.model.job import (
    FAILED,
    QUEUED,
    RETRYABLE,
    RUNNING,
    STATES,
    SUBMITTED,
    SUCCEEDED,
    Job,
    replaced,
    shortened,
    unpack_job,
    without_header,
)
from raftkv.jobs.model.tenants import expected_tenant, tenant_of
from raftkv.jobs.older_clients.indexes import Snapshot
from raftkv.jobs.placement.pool_of_queue import pool_of_queue
from raftkv.jobs.placement.pool_order import demand_of
from raftkv.jobs.placement.records import kind_of
from raftkv.jobs.queries.explain import advice_on_silent, reason, short_reasons, silent_workers, why_not_queued
from raftkv.jobs.queries.measured_use import uses_of, why_unmeasured
from raftkv.jobs.storage.entries import INDEXED_STATES
from raftkv.jobs.storage.keys import (
    CLAIM_TABLE,
    DOCUMENT_TABLE,
    LAST_UPKEEP_KEY,
    QUEUED_TABLE,
    RUNNING_TABLE,
)
from raftkv.jobs.storage.listing import Listing
from raftkv.jobs.storage.search import hints_for
from raftkv.jobs.storage.selection import order_of
from raftkv.jobs.storage.table import JobTable
from raftkv.jobs.upkeep.cron import next_run_text
from raftkv.server.console import failures, queue_items
from raftkv.server.console.call import (
    COUNT_TIMEOUT_S,
    PAGE_S,
    Json,
    RouteCall,
    from_id,
    page,
    readable,
    to_id,
)
from raftkv.server.console.catalog import JOBS, QUEUE, Name
from raftkv.server.console.locks import count_names, find_names
from raftkv.server.console.queue_ids import queue_of
from raftkv.wire.commands import Command, prefix_range_end
from raftkv.wire.hints import may_match

DOCUMENTS_READ: Final = 200
ORDER_TIMEOUT_S: Final = 0.3
REASONS_TIMEOUT_S: Final = 2.0
BY_ORDER: Final = b"order "  # A page cursor with this prefix holds a job's submission number, not a revision.
PAYLOAD_LISTED: Final = 120
# While the browser follows a job's log, one answer has at most this much new output. The browser polls every two
# seconds.
FOLLOWED_BYTES: Final = 64 * 1024
ACTIONS: Final = ("cancel", "retry", "release")
RUN_AGAIN: Final = '"Run again" queues it with all its attempts.'  # "Run again" is a button of the job's page.


async def list_queues(call: RouteCall) -> Json:
    """The queues by name, each with the number of its jobs by state, and on request with its recent failures."""
    catalog = call.console.catalog
    is_complete = await catalog.open(JOBS)
    after = Name(call.after, QUEUE) if call.after else None
    names, last = await find_names(call, catalog.queues(after))
    rows = await asyncio.gather(*(_queue(call, name.name) for name in names))
    items = {name.name: row for name, row in zip(names, rows, strict=True) if row is not None}
    is_complete &= all(item["counts"] is not None for item in items.values())
    if call.query.get("failures") == "true":
        job_queues = [name for name, item in items.items() if item["kind"] == "jobs"]
        found = await failures.summaries(call, job_queues)
        is_complete &= len(found) == len(job_queues)
        items = {name: item | {"failures": found.get(name)} for name, item in items.items()}
    return page(items.values(), last and last.name, count_names(call, JOBS)) | {"complete": is_complete}


async def _queue(call: RouteCall, name: bytes) -> Json | None:
    """The row of a queue in the list; None if `name` turns out not to be a queue."""
    prefix = name + b"/"
    reads = [
        Range(prefix=prefix + table, limit=1, keys_only=True, counted=False) for table in (DOCUMENT_TABLE, b"i/", b"x/")
    ]
    reads += [Range(prefix + key, keys_only=True, counted=False) for key in (LAST_UPKEEP_KEY, WAKE_UP_KEY)]
    jobs, items, failed, tended, bell = (found.kvs for found in ranges_of(await call.kv.txn().then(*reads).commit()))
    if not (jobs or tended or items or failed or bell):
        return None
    kind = "jobs" if jobs or tended else "queue"
    counting = partial(_count_jobs if kind == "jobs" else _count_items, call, prefix)
    counts = await call.console.within(COUNT_TIMEOUT_S, ("queue", call.caller, name), counting)
    return {
        "kind": kind,
        "name": readable(name),
        "id": to_id(kind.encode() + b":" + name),
        "counts": counts,
    }


async def _count_jobs(call: RouteCall, prefix: bytes) -> dict[str, int]:
    jobs, queued, running = await _count(call, prefix, DOCUMENT_TABLE, QUEUED_TABLE, RUNNING_TABLE)
    return {QUEUED: queued, RUNNING: running, "other": max(0, jobs - queued - running)}


async def _count_other_states(call: RouteCall, prefix: bytes) -> dict[str, int]:
    listing, snapshot = await _snapshot(call, prefix)
    counts: dict[str, int] = {state: await listing.count(snapshot, state) for state in INDEXED_STATES}
    # Succeeded jobs have no index, so their number is what remains after subtracting the other states.
    return counts | {SUCCEEDED: max(0, (await _count_jobs(call, prefix))["other"] - sum(counts.values()))}


async def _snapshot(call: RouteCall, prefix: bytes) -> tuple[Listing, Snapshot]:
    """Return the object that lists the queue's jobs, and a snapshot of the queue's index of jobs by state.

    Older clients change jobs without updating that index, so the snapshot corrects it in memory. Writing the
    corrections back to the store can take long, so it runs in the background.
    """
    listing = Listing(JobTable(call.kv, prefix), may_write=call.console.api.view.knows_leader)
    snapshot = await listing.repair.snapshot()
    await call.console.within(0, ("checkpoint", call.caller, prefix), partial(listing.repair.save, snapshot))
    return listing, snapshot


async def _count_items(call: RouteCall, prefix: bytes) -> dict[str, int]:
    items, claimed, failed = await _count(call, prefix, b"i/", CLAIM_TABLE, b"x/")
    return {queue_items.WAITING: items - claimed, RUNNING: claimed, FAILED: failed}


async def _count(call: RouteCall, prefix: bytes, *tables: bytes) -> list[int]:
    reads = (Range(prefix=prefix + table, count_only=True) for table in tables)
    return [found.count for found in ranges_of(await call.kv.txn().then(*reads).commit())]


async def show_queue(call: RouteCall, queue_id: str) -> Json:
    """Show one queue.

    For a job queue, the answer also says whether it is paused, and which machines it has stopped giving jobs to ("set
    aside") after repeated failures.
    """
    name = queue_of(queue_id)[1]
    found = await _queue(call, name)
    if found is None:
        raise KeyNotFound(f"there is no queue {readable(name)!r}")
    if found["kind"] == "jobs":
        if found["counts"] is not None:
            counting = partial(_count_other_states, call, name + b"/")
            found["counts"] |= (
                await call.console.within(COUNT_TIMEOUT_S, ("other states", call.caller, name), counting) or {}
            )
        jobs = AsyncJobs(call.kv, name)
        aside = {worker.machine for worker in await jobs.workers() if worker.is_set_aside}
        found |= {"paused": await jobs.is_paused(), "set_aside": sorted(aside)}
    return found


async def list_(call: RouteCall, queue_id: str) -> Json:
    """The jobs: queued ones in the order in which they will run, all others newest first."""
    kind, name = queue_of(queue_id)
    if kind == "queue":
        return await queue_items.list_(call, name)
    state = call.query.get("state") or None
    if state is not None and state not in STATES:
        raise InvalidRequest(f"state must be one of {', '.join(STATES)}, not {state!r}")
    prefix = name + b"/"
    table = {QUEUED: QUEUED_TABLE, RUNNING: RUNNING_TABLE, None: DOCUMENT_TABLE}.get(state)
    found = _Page(call.limit, state, call.query.get("search", "").casefold(), call.query.get("sweep", ""))
    is_complete = True
    if state in (QUEUED, RUNNING):
        following = await _indexed(call, prefix, found, state)
    else:
        try:
            if state in INDEXED_STATES and not call.after[:1].isdigit():
                following = await _newest_in(call, prefix, found, state)
            else:
                following = await _newest(call, prefix, found)
        # The member is still sorting the jobs by creation. Running and queued jobs have their own indexes, so they can
        # be listed at once.
        except TimeoutError:
            following, is_complete = None, False
            for known in (RUNNING, QUEUED) if state is None else ():
                await _indexed(call, prefix, found, known)
    total = None
    if table is not None and not (found.search or found.sweep):
        total = await call.count((prefix + table, prefix_range_end(prefix + table)))
    reasons = await reasons_by_row(call, prefix, found.active)
    tenants = await _expected_tenants(call, prefix, found.active)
    rows = (row | {"why": reasons.get(row["id"])} | tenants.get(row["id"], {}) for row in found.rows)
    return page(rows, following, total) | {"complete": is_complete}


async def _expected_tenants(call: RouteCall, prefix: bytes, jobs: Sequence[Job]) -> dict[str, Json]:
    """The field `tenant` of the waiting jobs for which the queue's pool will choose it, by the ids of their rows."""
    waiting = [job for job in jobs if job.state in (SUBMITTED, QUEUED) and job.submitter and not job.tenant]
    with suppress(PoolNotFound, PermissionDenied):
        if waiting and (name := await pool_of_queue(call.kv, prefix)):
            pool, roles_of = await AsyncPool(call.kv, name).info(), call.console.api.service.access.roles_of
            return {
                to_id(job.id.encode()): {
                    "tenant": expected_tenant("", job.submitter, roles_of(job.submitter), pool.settings)
                }
                for job in waiting
                if demand_of(kind_of(job), pool)
            }
    return {}


async def reasons_by_row(call: RouteCall, prefix: bytes, jobs: Sequence[Job]) -> dict[str, str]:
    """What holds up these jobs, in the words of `raftkv job list --active`, by the ids of their rows."""
    cut = partial(shortened, bytes_max=PAYLOAD_LISTED)
    reasons = {job.id: why_not_queued(job, _in_utc, cut) for job in jobs if job.state == SUBMITTED}
    # The jobs are listed even if their reasons take too long, or if the user may not read the keys of the workers.
    with suppress(TimeoutError, PermissionDenied):
        async with asyncio.timeout(REASONS_TIMEOUT_S):
            reasons |= await short_reasons(JobTable(call.kv, prefix), jobs)
    return {to_id(job_id.encode()): why for job_id, why in reasons.items()}


def _in_utc(seconds: float) -> str:
    try:
        return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))
    except (OverflowError, OSError):  # one job with a delay beyond the calendar must not break the list
        return "never"


class _Page:
    """Collects one page of jobs. The page is full when it has `limit` jobs, or when PAGE_S seconds have passed."""

    def __init__(self, limit: int, state: str | None, search: str, sweep: str) -> None:
        self.limit = limit
        self.state = state
        self.search = search
        self.sweep = sweep
        self._hints = hints_for({"sweep": sweep})
        self.rows: list[Json] = []
        self.active: list[Job] = []
        self._deadline = 0.0  # The page's time limit starts when the first job is examined.

    @property
    def is_full(self) -> bool:
        return len(self.rows) >= self.limit or time.monotonic() > self._deadline > 0

    def add(self, document: KeyValue) -> None:
        """Add the job stored in this key-value if it matches the state, the sweep and the search."""
        # An encoded job contains the name of its state. Searching the bytes for that name avoids decoding most jobs.
        may_be_wanted = self.state is None or self.state.encode() in document.value
        self.add_job(_unpack(document) if may_be_wanted and may_match(document.value, self._hints) else None)

    def add_job(self, job: Job | None) -> None:
        """Add the job if it matches the state, the sweep and the search."""
        self._deadline = self._deadline or time.monotonic() + PAGE_S
        if job is None or (self.state is not None and job.state != self.state):
            return
        if self.sweep and job.labels.get("sweep") != self.sweep:
            return
        texts = (job.id, job.owner, job.payload, job.error, job.progress, job.result, *job.owners, *job.labels.values())
        if not self.search or any(self.search in text.casefold() for text in (*texts, tenant_of(job))):
            self.rows.append(_row(job))
            if not job.has_ended:
                self.active.append(replaced(job, payload=""))  # a page of payloads could take a gigabyte


def _unpack(document: KeyValue) -> Job | None:
    """Decode the job stored in this key-value; None if the value is not a job."""
    try:
        return unpack_job(document)
    except (ValueError, TypeError, LookupError, AttributeError):
        return None


async def _indexed(call: RouteCall, prefix: bytes, found: _Page, state: str) -> bytes | None:
    """Add queued or running jobs to the page, from the index of that state. Returns the cursor of the next page."""
    table = prefix + (QUEUED_TABLE if state == QUEUED else RUNNING_TABLE)
    start, end = max(table, call.after), prefix_range_end(table)
    while True:
        index = await call.kv.range(start, end, limit=DOCUMENTS_READ, keys_only=True, counted=False)
        for entry in index.kvs:
            # A key in the index of queued jobs ends with PRIORITY/ORDER/ID.
            job_id = entry.key[len(table) :].split(b"/", 2)[-1]
            document = await call.kv.get_kv(prefix + DOCUMENT_TABLE + job_id)
            if document is not None:
                found.add(document)
            if found.is_full:
                return entry.key + b"\0"
        if not index.more:
            return None
        start = index.kvs[-1].key + b"\0"


def _cursor(number: bytes) -> int:
    """Parse one numeric field of a page cursor; 0 if the field is empty. Raises InvalidRequest."""
    if not (number.isdigit() or not number) or len(number) > 18:
        raise InvalidRequest("'after' must be the value of 'next' from a page of jobs")
    return int(number or 0)


async def _newest_in(call: RouteCall, prefix: bytes, found: _Page, state: str) -> bytes | None:
    """Add the jobs in `state` to the page, newest first, from the index by state.

    Returns the cursor of the next page. Raises TimeoutError.
    """
    before = _cursor(call.after.removeprefix(BY_ORDER))
    index = await call.console.within(
        ORDER_TIMEOUT_S, ("states", call.caller, prefix), partial(_snapshot, call, prefix)
    )
    if index is None:  # The index by state is not ready: changes by older clients are still being added to it.
        if call.after:
            raise TimeoutError
        return await _newest(call, prefix, found)
    listing, snapshot = index
    async for job in listing.newest_in_state(snapshot, state, before):
        found.add_job(job)
        if found.is_full:
            return BY_ORDER + b"%d" % job.order
    return None


async def _newest(call: RouteCall, prefix: bytes, found: _Page) -> bytes | None:
    """Add jobs to the page, the most recently submitted first. Returns the cursor of the next page.

    Raises TimeoutError while the member is still sorting the jobs by creation.
    """
    revision, _, order = call.after.partition(b" ")
    created, last_order = _cursor(revision), _cursor(order)

    async def read(wanted: Command) -> RangeResult:
        return range_result(await call.kv._read(wanted, False, None))

    async def read_page(wanted: Command) -> RangeResult:
        documents = await call.console.within(ORDER_TIMEOUT_S, ("newest", call.caller, *wanted), partial(read, wanted))
        if documents is None:
            raise TimeoutError
        return documents

    # Jobs submitted in one batch share a create revision. If a page ends within a batch, the next page reads that
    # revision again.
    before = created + 1 if last_order else created
    listing = Listing(JobTable(call.kv, prefix))
    async for document in listing.newest_documents(read_page, found.limit, DOCUMENTS_READ + 1, before):
        place = document.create_revision, order_of(document)
        if place[1] != inf and (place[0] != created or place[1] < last_order):
            found.add(document)
            if found.is_full:
                return b"%d %d" % place
    return None


def _row(job: Job) -> Json:
    started = [line for line in job.history if line["state"] == RUNNING]
    return {
        "job": readable(job.id.encode()),
        "id": to_id(job.id.encode()),
        "state": job.state,
        "owner": job.owner or None,
        "tenant": tenant_of(job) or None,
        "sweep": job.labels.get("sweep"),
        "workers": job.workers,
        "resources": job.resources,
        "submitted": job.history[0]["when"] if job.history else None,
        "started": started[-1]["when"] if started else None,
        "ended": job.history[-1]["when"] if job.has_ended and job.history else None,
        "worker": ", ".join(job.owners) or (started[-1]["who"] if started else None),
        "attempts": job.attempt,
        "attempts_max": job.attempts_max,
        "progress": job.progress,
        "priority": job.priority,
        "error": job.error,
        "summary": without_header(job.payload)[:PAYLOAD_LISTED],
        "link": job.link,
        "next_run": next_run_text(job) or None,
    }


async def show(call: RouteCall, queue_id: str, job_id: str) -> Json:
    """One job, with its history."""
    kind, name = queue_of(queue_id)
    if kind == "queue":
        return await queue_items.show(call, name, from_id(job_id))
    document = await call.kv.get_kv(name + b"/" + DOCUMENT_TABLE + from_id(job_id))
    job = None if document is None else _unpack(document)
    if job is None:
        raise JobNotFound(f"there is no job {readable(from_id(job_id))!r}")
    row, tenants = _row(job), await _expected_tenants(call, name + b"/", [job])
    return {
        **row,
        **tenants.get(row["id"], {}),
        "payload": job.payload,
        "result": job.result,
        "labels": job.labels,
        "priority_class": job.priority_class or None,
        "run_limit_s": job.run_limit or None,
        "directory": job.directory,
        "logs": job.logs,
        "uses": [[use._asdict() for use in uses_of(job, log)] for log in job.logs],
        "why_unmeasured": why_unmeasured(job) or None,
        "why": await _why(call, name + b"/", job),
        "waits_for": list(job.waits_for) if job.state == SUBMITTED else [],
        "history": [
            {"time": line["when"], "state": line["state"], "who": line["who"], "text": line.get("note", "")}
            | ({"user": line["user"]} if "user" in line else {})
            for line in job.history
        ],
        "actions": _actions(job),
    }


def _actions(job: Job) -> Sequence[str]:
    """What can be done with a job in its state."""
    allowed = {
        "cancel": not job.has_ended,
        "retry": job.state in RETRYABLE,
        "release": job.state == SUBMITTED and not job.is_recurring,
    }
    return [action for action in ACTIONS if allowed[action]]


async def _why(call: RouteCall, prefix: bytes, job: Job) -> str | None:
    """Why a job does not run, as a sentence; None if it runs on machines that answer, or has succeeded."""
    if silent := (await silent_workers(JobTable(call.kv, prefix), [job])).get(job.id):
        return f"{', '.join(silent)} is not answering; {advice_on_silent(silent)}."
    why = await reason(call.kv, prefix, job)
    return f"{why} {RUN_AGAIN}" if why and "retry" in _actions(job) else why or None


async def read_log(call: RouteCall, queue_id: str, job_id: str) -> Json:
    """Fetch the end of a job's log from its worker. This is a POST, because asking the worker writes a key."""
    prefix = queue_of(queue_id)[1] + b"/"
    table = JobTable(call.kv, prefix)
    job, offset = await table.get(from_id(job_id).decode(errors="replace")), call.body.get("offset", 0)
    log = next((log for log in job.logs if log["path"] == call.body.get("path")), None)
    if log is None or type(offset) is not int or offset < 0:
        raise InvalidRequest("path must be that of one of the job's logs, and offset a number of bytes")
    # This is checked before the read, so that a log reported as finished includes all its output.
    is_growing = await is_written(table, job.id, log)
    try:
        wanted = Wanted(offset, span_bytes=FOLLOWED_BYTES if offset else PIECE_BYTES)
        piece = await fetch_piece(call.kv, prefix, log, wanted)
    except LogUnavailable as error:
        return {"text": "", "next": offset, "skipped_bytes": 0, "is_growing": is_growing, "problem": str(error)}
    # If the data ends within a UTF-8 character, the bytes of that character are left for the next request.
    decoder = getincrementaldecoder("utf-8")("backslashreplace")
    text = decoder.decode(piece.data, final=not is_growing)
    end = piece.end - len(decoder.getstate()[0])
    read = {"text": text, "next": end, "skipped_bytes": piece.skipped_bytes, "is_growing": is_growing}
    return read | {"problem": PARTIAL if piece.is_partial and not is_growing else None}


async def change(call: RouteCall, queue_id: str, job_id: str) -> Json:
    """Cancel, retry or release a job. Returns the updated job."""
    kind, name = queue_of(queue_id)
    action = call.body.get("action")
    if action not in ACTIONS:
        raise InvalidRequest(f"action must be one of {', '.join(ACTIONS)}")
    if kind == "queue":
        return await queue_items.change(call, name, from_id(job_id), action)
    text = from_id(job_id).decode(errors="replace")
    jobs = AsyncJobs(call.kv, name, worker=f"console {call.caller.user or ''}".strip())
    await {"cancel": jobs.cancel, "retry": jobs.retry, "release": jobs.unblock}[action](text)
    return await show(call, queue_id, job_id)
