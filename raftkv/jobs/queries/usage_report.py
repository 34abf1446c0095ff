"""The usage of several queues, as `raftkv usage` and the console show it."""

import math
from collections import defaultdict
from datetime import date
from typing import Final, Iterable, Mapping, Sequence, TypedDict

from raftkv.client.recipes.base.idle_workers import WAKE_UP_KEY
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import page, read
from raftkv.client.recipes.queue_search import find_prefixes
from raftkv.client.sansio.txn import Get
from raftkv.jobs.storage.keys import COUNTER_KEY, USAGE_TABLE
from raftkv.jobs.storage.usage import Grouping, in_steps, read_usage, summed

FIRST_RESOURCES: Final = ("gpu", "cpu")
"""Resources are listed in this order, and then by name. Tenants are ranked by the first one."""


class TenantRow(TypedDict):
    """What one tenant has used. `seconds` is by resource."""

    tenant: str
    seconds: dict[str, float]


class DayRow(TenantRow):
    """What one tenant has used on one day."""

    day: str


class UsageReport(TypedDict):
    """A JSON object with the `resources`, the ranking of the `tenants`, and the rows of the `days`."""

    since: str
    resources: list[str]
    tenants: list[TenantRow]
    days: list[DayRow]


async def queues_with_usage(kv: ClientOperations) -> list[bytes]:
    """The prefixes of the queues that have recorded any usage, and that the user may read."""
    return await find_prefixes(kv, USAGE_TABLE)


async def is_known_queue(kv: ClientOperations, prefix: bytes) -> bool:
    """Whether a queue exists at the prefix: it has an order counter, a wake-up key, or at least usage records."""
    sums = page(prefix + USAGE_TABLE, limit=1, keys_only=True)
    return any(found.kvs for found in await read(kv, Get(prefix + COUNTER_KEY), Get(prefix + WAKE_UP_KEY), sums))


async def report(
    kv: ClientOperations,
    prefixes: Iterable[bytes],
    since: date,
    until: date | None = None,
    resource: str = "",
    by: Grouping = "tenant",
) -> UsageReport:
    """Add up the usage of these queues, only that of `resource` if one is given. `by` says what `tenant` holds."""
    rows = await summed(kv, [row for prefix in prefixes for row in await read_usage(kv, prefix, since, until, by)])
    by_tenant: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    by_day: dict[tuple[date, str], dict[str, float]] = defaultdict(dict)
    async for row in in_steps(kv, rows):
        if resource in ("", row.resource):
            by_tenant[row.tenant][row.resource].append(row.seconds)
            by_day[row.day, row.tenant][row.resource] = row.seconds
    names = {name for own in by_tenant.values() for name in own}
    resources = [name for name in FIRST_RESOURCES if name in names] + sorted(names.difference(FIRST_RESOURCES))
    places = {name: place for place, name in enumerate(resources)}
    totals = {tenant: _totals(own) async for tenant, own in in_steps(kv, by_tenant.items())}
    ranking = sorted(totals, key=lambda tenant: (_rank(totals[tenant], places), tenant))
    return {
        "since": since.isoformat(),
        "resources": resources,
        "tenants": [{"tenant": tenant, "seconds": totals[tenant]} for tenant in ranking],
        "days": [
            {"day": day.isoformat(), "tenant": tenant, "seconds": seconds}
            async for (day, tenant), seconds in in_steps(kv, by_day.items())
        ],
    }


def _totals(parts: Mapping[str, Sequence[float]]) -> dict[str, float]:
    return {resource: round(math.fsum(seconds), 6) for resource, seconds in parts.items()}


def _rank(totals: Mapping[str, float], places: Mapping[str, int]) -> list[tuple[int, float]]:
    """Sorts a tenant by its use of the first resource, then of the next. Unused resources get no item."""
    return [*sorted((places[name], -seconds) for name, seconds in totals.items() if seconds), (len(places), 0.0)]
