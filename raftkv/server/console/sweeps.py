"""The route that compares the jobs of a sweep. It counts them by state, and sorts all of them by one column."""

import re
import time
from collections import Counter
from math import isnan
from typing import Any, Callable, Final, Sequence, TypeAlias

from raftkv.errors import InvalidRequest
from raftkv.jobs.model.job import ENDED, STATES, replaced
from raftkv.jobs.queries.differences import cut
from raftkv.jobs.storage.keys import DOCUMENT_TABLE
from raftkv.jobs.storage.reading import DOCUMENTS_READ, JobReader
from raftkv.server.console.call import Json, RouteCall, from_id, page, readable, to_id
from raftkv.server.console.jobs import reasons_by_row
from raftkv.server.console.queue_ids import job_queue_of
from raftkv.server.console.sweep_jobs import (
    JOBS_MAX,
    PAYLOAD_LETTERS_MAX,
    TEXT_LETTERS_MAX,
    Sweep,
    SweepJob,
    read_sweep,
)

READ_TIMEOUT_S: Final = 1.0
COLUMNS: Final = ("submitted", "job", "command", "state", "duration", "result")
NUMBERS_COMPARED: Final = 12
"""Only this many numbers within a text are compared as numbers, which bounds the time that a sort takes."""

_DECIMAL: Final = r"(?:\d+\.?\d*|\.\d+)(?:e[-+]?\d+)?"
_NUMBER: Final = re.compile(rf"[-+]?(?:{_DECIMAL}|inf|infinity|nan)", re.ASCII | re.IGNORECASE)
# A hyphen within a word, as in "run-3", is no minus sign.
_NUMBER_IN_TEXT: Final = re.compile(rf"((?:(?<![\w-])-)?{_DECIMAL})", re.ASCII | re.IGNORECASE)

# The groups of values keep this order in both directions.
_NUMBERS, _NOT_A_NUMBER, _TEXTS, _MISSING = range(4)
_Place: TypeAlias = tuple[int, Any]
"""The group of a value, and what it is compared by within that group."""


async def show(call: RouteCall, queue_id: str, sweep_id: str) -> Json:
    """One page of a sweep's jobs in the requested order, with the counts and the common command of the whole sweep."""
    table = JobReader(call.kv, job_queue_of(queue_id) + b"/")
    state, column = _choice(call, "state", STATES), _choice(call, "sort", COLUMNS) or "submitted"
    is_descending = _choice(call, "order", ("ascending", "descending")) == "descending"
    first, limit = _offset(call.after), call.limit
    sweep, is_current = await _read(call, table, from_id(sweep_id).decode(errors="replace"))
    if sweep is None:
        return page([], None, None) | {"complete": False, "sweep": None}
    now, search = time.time(), call.query.get("search", "").casefold()
    wanted = [job for job in sweep.jobs.values() if state in ("", job.state) and _has_text(job, search)]
    listed = _sorted(wanted, _place_by(column, sweep, now), is_descending)[first : first + limit]
    situations = await _situations(call, table, listed)
    rows = (_row(job, sweep, now) | situations.get(job.id, {}) for job in listed)
    following = b"%d" % (first + limit) if first + limit < len(wanted) else None
    return page(rows, following, len(wanted)) | {"complete": is_current, "sweep": _summary(sweep)}


def _choice(call: RouteCall, parameter: str, choices: Sequence[str]) -> str:
    """The value of a query parameter, or "" if it is not given. Raises InvalidRequest."""
    value = call.query.get(parameter, "")
    if value and value not in choices:
        raise InvalidRequest(f"{parameter} must be one of {', '.join(choices)}, not {value!r}")
    return value


def _offset(cursor: bytes) -> int:
    if cursor and not (cursor.isdigit() and len(cursor) < 10):
        raise InvalidRequest("'after' must be the value of 'next' from a page of this sweep")
    return int(cursor or 0)


async def _read(call: RouteCall, table: JobReader, name: str) -> tuple[Sweep | None, bool]:
    """The sweep, and whether it is current. While a slow read continues, it is the previous result or None."""
    # This read raises PermissionDenied at once, also while a result is kept.
    await call.kv.range(prefix=table.prefix + DOCUMENT_TABLE, limit=1, keys_only=True, counted=False)
    kept, key = call.console.sweeps, ("sweep", call.caller, table.prefix, name)

    async def update() -> Sweep:
        sweep = await read_sweep(table, name, kept.get(key))
        kept.put(key, sweep)
        return sweep

    current = await call.console.within(READ_TIMEOUT_S, key, update)
    return current or kept.get(key), current is not None


def _has_text(job: SweepJob, search: str) -> bool:
    return not search or any(search in text.casefold() for text in (job.id, job.payload, job.result, job.error))


def _place_by(column: str, sweep: Sweep, now: float) -> Callable[[SweepJob], _Place]:
    places: dict[str, Callable[[SweepJob], _Place]] = {
        "submitted": lambda job: (_NUMBERS, job.order),
        "job": lambda job: _place_of_text(job.id),
        "command": lambda job: _place_of_text(sweep.different[job.id]),
        "state": lambda job: (_NUMBERS, STATES.index(job.state)) if job.state in STATES else (_MISSING, 0),
        "duration": lambda job: (_MISSING, 0) if job.run_s is None else (_NUMBERS, job.duration_s(now)),
        "result": lambda job: _place_of_text(job.result),
    }
    return places[column]


def _place_of_text(text: str) -> _Place:
    if not text:
        return _MISSING, 0
    if _NUMBER.fullmatch(text):
        number = float(text)
        return (_NOT_A_NUMBER, 0) if isnan(number) else (_NUMBERS, number)
    # Texts and numbers alternate, so "loss 9e-3" comes before "loss 0.01".
    pieces: list[Any] = _NUMBER_IN_TEXT.split(text, NUMBERS_COMPARED)
    pieces[1::2] = map(float, pieces[1::2])
    return _TEXTS, pieces


def _sorted(jobs: Sequence[SweepJob], place_of: Callable[[SweepJob], _Place], is_descending: bool) -> list[SweepJob]:
    """Sort the jobs within each group of values. Jobs with equal values stay in the order of their submission."""

    def key(job: SweepJob) -> _Place:
        group, value = place_of(job)
        return -group if is_descending else group, value

    return sorted(jobs, key=key, reverse=is_descending)


async def _situations(call: RouteCall, table: JobReader, listed: Sequence[SweepJob]) -> dict[str, Json]:
    """The reason for waiting and the progress of the jobs that have not finished, by id."""
    ids, active = [job.id for job in listed if job.state not in ENDED], []
    for first in range(0, len(ids), DOCUMENTS_READ):  # Payloads can be large, so only a few are in memory at a time.
        jobs = await table.find_all(ids[first : first + DOCUMENTS_READ])
        active += [replaced(job, payload="") for job in jobs if job is not None and not job.has_ended]
    reasons = await reasons_by_row(call, table.prefix, active)
    return {
        job.id: {"why": reasons.get(to_id(job.id.encode())), "progress": cut(job.progress, TEXT_LETTERS_MAX)}
        for job in active
    }


def _row(job: SweepJob, sweep: Sweep, now: float) -> Json:
    return {
        "job": readable(job.id.encode()),
        "id": to_id(job.id.encode()),
        "state": job.state,
        "command": sweep.different[job.id],
        "duration_s": job.duration_s(now),
        "result": job.result,
        "error": job.error,
        "resources": job.resources,
        "workers": job.workers,
        "why": None,
        "progress": "",
    }


def _summary(sweep: Sweep) -> Json:
    counts = Counter(job.state for job in sweep.jobs.values())
    has_long_payloads = any(job.is_payload_cut for job in sweep.jobs.values())
    return {
        "counts": {state: counts[state] for state in STATES},
        "common": sweep.common,
        "first_jobs": JOBS_MAX if sweep.has_more else None,
        "compared_letters": PAYLOAD_LETTERS_MAX if has_long_payloads else None,
    }
