"""Console route for the resources that each tenant's jobs have used, summed over the queues that the user may read."""

import time
from typing import Final, cast

from raftkv.errors import InvalidRequest
from raftkv.jobs.queries.measured_use import unused
from raftkv.jobs.queries.usage_report import report
from raftkv.jobs.storage.usage import DAY_S, Grouping, day_of
from raftkv.server.console.call import Json, RouteCall, may_read
from raftkv.server.console.catalog import JOBS
from raftkv.wire.commands import prefix_range_end

DAYS: Final = 7
DAYS_MAX: Final = 366


async def show(call: RouteCall) -> Json:
    """The resources that jobs used in the last `days` days and today: tenants ranked by usage, and daily totals.

    `unused` ranks the tenants by what they have left unused, for each resource that can be measured.
    """
    text = call.query.get("days", str(DAYS))
    if not (text.isascii() and text.isdigit() and len(text) < 10 and int(text) <= DAYS_MAX):
        raise InvalidRequest(f"days must be a number from 0 to {DAYS_MAX}, not {text!r}")
    if (by := call.query.get("by", "tenant")) not in ("tenant", "owner"):
        raise InvalidRequest(f"by must be 'tenant' or 'owner', not {by!r}")
    catalog, service, now = call.console.catalog, call.console.api.service, time.time()
    is_complete = await catalog.open(JOBS)
    prefixes = (name.prefix for name in catalog.queues(None))
    readable = [prefix for prefix in prefixes if may_read(service, call.caller, prefix, prefix_range_end(prefix))]
    today, grouping = day_of(now), cast(Grouping, by)
    found = await report(call.kv, readable, day_of(now - int(text) * DAY_S), today, by=grouping)
    idle = await unused(call.kv, readable, found, today, grouping)
    return {**found, "unused": idle, "until": today.isoformat(), "complete": is_complete}
