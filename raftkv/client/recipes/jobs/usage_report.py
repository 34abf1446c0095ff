"""The usage of several queues, as `raftkv usage` and the console show it."""

import math
from collections import defaultdict
from datetime import date
from typing import Any, Final, Iterable, Sequence

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.base.idle_workers import WAKE_UP_KEY
from raftkv.client.recipes.base.paging import page, read
from raftkv.client.recipes.jobs.usage import TABLE, Usage, read_usage, summed
from raftkv.client.recipes.queue_search import find_prefixes
from raftkv.client.sansio.txn import Get

FIRST_RESOURCES: Final = ("gpu", "cpu")
"""Resources are listed in this order, and then by name. Tenants are ranked by the first one."""


async def queues_with_usage(kv: ClientOperations) -> list[bytes]:
    """The prefixes of the queues that have recorded any usage, and that the user may read."""
    return await find_prefixes(kv, TABLE)


async def is_known_queue(kv: ClientOperations, prefix: bytes) -> bool:
    """Whether a queue exists at the prefix: it has an order counter, a wake-up key, or at least usage records."""
    sums = page(prefix + TABLE, limit=1, keys_only=True)
    return any(found.kvs for found in await read(kv, Get(prefix + b"n"), Get(prefix + WAKE_UP_KEY), sums))


async def report(
    kv: ClientOperations, prefixes: Iterable[bytes], since: date, until: date | None = None, resource: str = ""
) -> dict[str, Any]:
    """Add up the usage of these queues, only that of `resource` if one is given.

    The result is a JSON object with the `resources`, the ranking of the `tenants`, and the rows of the `days`.
    """
    rows = summed([row for prefix in prefixes for row in await read_usage(kv, prefix, since, until)])
    rows = [row for row in rows if resource in ("", row.resource)]
    names = {row.resource for row in rows}
    resources = [name for name in FIRST_RESOURCES if name in names] + sorted(names.difference(FIRST_RESOURCES))
    by_tenant: dict[str, list[Usage]] = defaultdict(list)
    by_day: dict[tuple[date, str], list[Usage]] = defaultdict(list)
    for row in rows:
        by_tenant[row.tenant].append(row)
        by_day[row.day, row.tenant].append(row)
    totals = {tenant: _totals(own) for tenant, own in by_tenant.items()}
    ranking = sorted(totals, key=lambda tenant: ([-totals[tenant].get(name, 0.0) for name in resources], tenant))
    return {
        "since": since.isoformat(),
        "resources": resources,
        "tenants": [{"tenant": tenant, "seconds": totals[tenant]} for tenant in ranking],
        "days": [
            {"day": day.isoformat(), "tenant": tenant, "seconds": _totals(own)} for (day, tenant), own in by_day.items()
        ],
    }


def _totals(rows: Sequence[Usage]) -> dict[str, float]:
    parts: dict[str, list[float]] = defaultdict(list)
    for row in rows:
        parts[row.resource].append(row.seconds)
    return {resource: round(math.fsum(seconds), 6) for resource, seconds in parts.items()}
