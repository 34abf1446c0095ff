"""Pools: capacity, use, and the queue in the order in which the cluster would grant it."""

from collections import defaultdict

from raftkv.client.recipes.pool import AsyncPool, PoolInfo, PoolRequest, list_pools
from raftkv.errors import PoolNotFound
from raftkv.server.console.call import Json, RouteCall, from_id, page, to_id
from raftkv.server.store.pools.schedule import BEHIND, BELOW_THRESHOLD, HEAD, OVER_QUOTA, TOO_LARGE
from raftkv.wire.pools import REQUEST_PREFIX


async def list_(call: RouteCall) -> Json:
    """The pools by name."""
    pools = await list_pools(call.kv)
    after = call.after.decode(errors="replace")
    rest = [pool for pool in pools if pool.name > after]
    shown = rest[: call.limit]
    following = shown[-1].name.encode() if len(rest) > len(shown) else None
    return page(map(_pool, shown), following, len(pools))


async def show(call: RouteCall, pool_id: str) -> Json:
    """One pool, with its grants and its queue."""
    name = from_id(pool_id).decode(errors="replace")
    pool = next((pool for pool in await list_pools(call.kv) if pool.name == name), None)
    if pool is None:
        raise PoolNotFound(f"there is no pool {name!r}")
    requests = await AsyncPool(call.kv, name).queue()
    machines = await AsyncPool(call.kv, name).machines()
    keys = await call.kv.range(prefix=REQUEST_PREFIX, keys_only=True)
    submitted = {kv.key[len(REQUEST_PREFIX) :].decode(): call.time_of(kv.create_revision) for kv in keys.kvs}
    rows = [_row(request, name, submitted.get(request.id)) for request in requests if not request.token]
    return {
        **_pool(pool),
        "settings": pool.settings,
        "machines": [machine._asdict() for machine in machines],
        "holders": [_row(request, name, call.time_of(request.token)) for request in requests if request.token],
        "queue": [{"position": position, **row} for position, row in enumerate(rows, 1)],
    }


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
    """Why a request waits, as a sentence."""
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
    place = f"on {details['machine']}" if "machine" in details else f"in pool {details['pool']}"
    shortage = f"it wants {wants} {resource}, and {details['free']} are free {place}" if wants else ""
    if request.reason == BEHIND:
        ahead = f"{request.ahead} requests come" if request.ahead != 1 else "1 request comes"
        return f"{ahead} before it{'; ' + shortage if shortage else ''}."
    if request.reason == HEAD:
        return f"It is the first in line: {shortage}."
    return "It is granted in a moment."
