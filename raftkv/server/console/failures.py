"""The recent failures of job queues: their numbers for the list of queues, and the route that lists those of one queue.

jobs/queries/failures.py bounds the search in one queue. This file bounds how often a page of queues is searched.
"""

import time
from dataclasses import dataclass
from typing import Final, Sequence

from raftkv.errors import RaftKVError
from raftkv.jobs.queries.failures import RecentFailures, recent_failures
from raftkv.jobs.storage.reading import JobReader
from raftkv.jobs.storage.sweep_failures import FAILURES
from raftkv.server.console.call import Json, RouteCall, page, readable, to_id
from raftkv.server.console.queue_ids import job_queue_of

RECENT_S: Final = 24 * 3600.0
SEARCH_TIMEOUT_S: Final = 0.3
REST_FACTOR: Final = 10
"""A search is repeated only after this many times its duration, so an open page costs the member little."""
REST_S_MAX: Final = 30.0


@dataclass(slots=True)
class _Search:
    """The results for some queues by name. The search fills them in one after another."""

    found: dict[bytes, RecentFailures]
    repeat_at: float = 0.0


async def summaries(call: RouteCall, names: Sequence[bytes]) -> dict[bytes, Json]:
    """The numbers of recent failures by the name of the queue. A queue that was not searched yet is missing."""
    return {name: _summary(found) for name, found in (await _search(call, names)).items()}


async def list_(call: RouteCall, queue_id: str) -> Json:
    """The jobs of a queue that have recently failed or timed out, the latest failure first."""
    name = job_queue_of(queue_id)
    # This read raises PermissionDenied at once, also while a result is kept.
    await call.kv.range(prefix=name + b"/", limit=1, keys_only=True, counted=False)
    found = (await _search(call, [name])).get(name)
    if found is None:
        return page([], None, None) | {"complete": False, "failures": None}
    rows = (
        {
            "job": readable(failure.id.encode()),
            "id": to_id(failure.id.encode()),
            "state": failure.state,
            "ended": failure.ended,
            "summary": failure.payload,
            "error": failure.error,
            "owner": failure.owner or None,
            "sweep": failure.sweep,
        }
        for failure in found.failures
    )
    return page(rows, None, len(found.failures)) | {"complete": True, "failures": _summary(found)}


async def _search(call: RouteCall, names: Sequence[bytes]) -> dict[bytes, RecentFailures]:
    """The latest results for these queues. One task searches all of them, so a long list does not flood the member."""
    kept, key = call.console.failure_searches, ("failures", call.caller, *names)
    search: _Search = kept.get(key) or _Search({})

    async def repeat() -> None:
        started = time.monotonic()
        kept.put(key, search)
        for name in names:
            try:
                search.found[name] = await recent_failures(JobReader(call.kv, name + b"/"), time.time() - RECENT_S)
            except RaftKVError:  # The other queues are still shown, and this one is shown as not searched.
                search.found.pop(name, None)
        finished = time.monotonic()
        search.repeat_at = finished + min(REST_FACTOR * (finished - started), REST_S_MAX)

    if time.monotonic() >= search.repeat_at:
        await call.console.within(SEARCH_TIMEOUT_S, key, repeat)
    return search.found


def _summary(found: RecentFailures) -> Json:
    return {
        "counts": {state: sum(failure.state == state for failure in found.failures) for state in FAILURES},
        "latest": found.failures[0].ended if found.failures else None,
        "within_s": RECENT_S,
        "may_have_more": found.may_have_more,
        "newest_jobs": found.newest_jobs,
    }
