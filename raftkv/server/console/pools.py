"""Console routes for resource pools: their capacity, quotas and usage, and the requests and jobs that wait."""

import asyncio
import time
from collections import Counter, defaultdict
from contextlib import suppress
from typing import Final

from raftkv.client.recipes.pool import (
    AsyncPool,
    PoolInfo,
    PoolRequest,
    describe_latest_start,
    describe_shares,
    list_pools,
    pool_info,
    pool_machines,
    pool_rows,
)
from raftkv.errors import PoolNotFound, PoolRequestNotFound
from raftkv.jobs.placement.pool_of_queue import pool_of_queue
from raftkv.jobs.storage.keys import QUEUED_TABLE
from raftkv.server.console.call import Json, RouteCall, from_id, may_read, page, readable, to_id
from raftkv.server.console.catalog import JOBS
from raftkv.wire.commands import prefix_range_end
from raftkv.wire.pool_tenants import ANY_TENANT, quota_of
from raftkv.wire.pools import BEHIND, BELOW_THRESHOLD, HEAD, OVER_QUOTA, TOO_LARGE, request_key

WAITING_SHOWN_MAX: Final = 200
EXPLAINED_MAX: Final = 10
QUEUES_TIMEOUT_S: Final = 2.0


async def list_(call: RouteCall) -> Json:
    """List the resource pools, sorted by name."""
    pools = await list_pools(call.kv)
    after = call.after.decode(errors="replace")
    rest = [pool for pool in pools if pool.name > after]
    shown = rest[: call.limit]
    following = shown[-1].name.encode() if len(rest) > len(shown) else None
    return page(map(_pool, shown), following, len(pools))


async def show(call: RouteCall, pool_id: str) -> Json:
    """One resource pool, with its quotas, its grants, the first of its waiting requests, and its job queues."""
    name = from_id(pool_id).decode(errors="replace")
    found = next((row for row in await pool_rows(call.kv) if row["name"] == name), None)
    if found is None:
        raise PoolNotFound(f"there is no pool {name!r}")
    pool = pool_info(found)
    requests = await AsyncPool(call.kv, name).queue(limit=WAITING_SHOWN_MAX)
    machines = pool_machines(found, requests)
    waiting = [request for request in requests if not request.token]
    await _add_explanations(AsyncPool(call.kv, name), waiting)
    # The keys are read one by one, because a user with permission for only one pool may not read them as a range.
    keys = await asyncio.gather(*(call.kv.get_kv(request_key(request.id)) for request in waiting))
    rows = [
        _row(request, name, None if kv is None else call.time_of(kv.create_revision))
        for request, kv in zip(waiting, keys, strict=True)
    ]
    job_queues, is_complete = await _job_queues(call, name)
    return {
        **_pool(pool),
        "settings": pool.settings,
        "machines": [machine._asdict() for machine in machines],
        "holders": [_row(request, name, call.time_of(request.token)) for request in requests if request.token],
        "queue": [{"position": position, **row} for position, row in enumerate(rows, 1)],
        "quotas": _quotas(pool, requests),
        "job_queues": job_queues,
        "complete": is_complete,
    }


def _quotas(pool: PoolInfo, requests: list[PoolRequest]) -> list[Json]:
    """Each quota with its use. The quota `*` limits each tenant separately, so each of its holders gets a row."""
    quotas = pool.settings["quotas"]
    held: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for request in requests:
        if request.token:
            held[request.tenant].update(request.demand[pool.name])
    return [
        {"tenant": tenant, "quota": quota, "used": dict(held[tenant])}
        for tenant in sorted({*quotas, *held}, key=lambda tenant: (tenant == ANY_TENANT, tenant))
        if (quota := quota_of(quotas, tenant)) or tenant in quotas
    ]


async def _job_queues(call: RouteCall, pool: str) -> tuple[list[Json], bool]:
    """The queues whose workers use the pool and that the user may read, and whether the search has found all.

    A job asks the pool only when a machine has room for it, so the pool itself knows few of the waiting jobs.
    """
    catalog, found = call.console.catalog, list[Json]()
    is_complete = await catalog.open(JOBS)
    deadline = time.monotonic() + QUEUES_TIMEOUT_S
    for queue in catalog.queues_of_machines():
        await asyncio.sleep(0)  # A check of rights does not yield to other requests.
        if time.monotonic() > deadline:
            return found, False
        is_readable = may_read(call.console.api.service, call.caller, queue.prefix, prefix_range_end(queue.prefix))
        if is_readable and await pool_of_queue(call.kv, queue.prefix) == pool:
            index = queue.prefix + QUEUED_TABLE
            queued = await call.count((index, prefix_range_end(index)))
            found.append({"name": readable(queue.name), "id": to_id(b"jobs:" + queue.name), "queued": queued})
    return found, is_complete


async def _add_explanations(pool: AsyncPool, waiting: list[PoolRequest]) -> None:
    """Fetch the time by which each waiting request will start at the latest, for at most EXPLAINED_MAX requests.

    The pool's list of requests lacks this detail, so each request needs its own call. The first request of each tenant
    is handled before the others, and also gets the tenant's fair-share figures.
    """
    firsts: dict[str, PoolRequest] = {}
    for request in waiting:
        firsts.setdefault(request.tenant, request)
    others = [request for request in waiting if request is not firsts[request.tenant]]
    for request in [*firsts.values(), *others][:EXPLAINED_MAX]:
        with suppress(PoolRequestNotFound):  # The request has been removed since it was listed.
            explained = await pool.explain(request.id)
            request.details["latest_start"] = explained.details.get("latest_start", {})
            if request is firsts[request.tenant]:
                request.details["shares"] = explained.shares


def _pool(pool: PoolInfo) -> Json:
    return {
        "name": pool.name,
        "id": to_id(pool.name.encode()),
        "capacity": pool.capacity,
        "used": pool.used,
        "grants": pool.granted,
        "waiting": pool.waiting,
    }


def _row(request: PoolRequest, pool: str, since: float | None) -> Json:
    return {
        "owner": request.tenant or request.id,
        "request_id": request.id,
        "tenant": request.tenant,
        "state": request.state,
        "machine": request.machines.get(pool),
        "request": request.demand[pool],
        "token": request.token or None,
        "since": since,
        "weight": request.weight,
        "priority": None,
        "why": None if request.token else explain_wait(request),
    }


def explain_wait(request: PoolRequest) -> str:
    """Explain to the user why a request for a pool's resources is still waiting."""
    return " ".join([_reason(request), *describe_shares(request), describe_latest_start(request)]).rstrip()


def _reason(request: PoolRequest) -> str:
    details = defaultdict(int, request.details)
    resource, wants = details["resource"], details["wants"]
    if request.reason == TOO_LARGE and "machine" in details:
        return f"It wants {wants} {resource} on one machine, and {details['machine']} has {details['capacity']} in all."
    if request.reason == TOO_LARGE:
        return f"It wants {wants} {resource}, and pool {details['pool']} has {details['capacity']} in all."
    if request.reason == OVER_QUOTA:
        used, quota = details["used"], details["quota"]
        return f"It wants {wants} {resource}, and tenant {details['tenant']} uses {used} of its quota of {quota}."
    if request.reason == BELOW_THRESHOLD:
        threshold, seconds = details["threshold_milli"] / 1000, details["eligible_in_ms"]
        when = "never reaches that by age" if seconds is None else f"reaches that in {max(1, seconds // 1000)} s"
        return f"Its weight of {request.weight or 0:g} is below the pool's threshold of {threshold:g}, and {when}."
    if "request" in details:
        return f"Request {details['request']} of its tenant comes before it, and waits for the tenant's quota."
    place = f"on {details['machine']}" if "machine" in details else f"in pool {details['pool']}"
    shortage = f"it wants {wants} {resource}, and {details['free']} are free {place}" if wants else ""
    if request.reason == BEHIND:
        ahead = f"{request.ahead} requests come" if request.ahead != 1 else "1 request comes"
        return f"{ahead} before it{'; ' + shortage if shortage else ''}."
    if request.reason == HEAD:
        return f"It is the first in line: {shortage}."
    return "It is granted in a moment."
