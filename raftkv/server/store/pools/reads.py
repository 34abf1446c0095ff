"""The reads of pools: their usage, the queue, and why a request waits.

The reasons are not stored. They are computed by running the scheduler again, at the applied replicated time.
"""

from typing import Any, Mapping, Sequence

from raftkv.common.units import Milliseconds, Revision
from raftkv.errors import PoolNotFound, PoolRequestNotFound
from raftkv.server.store.pools.model import Pool, Request, settings_of, weight_milli
from raftkv.server.store.pools.pools import Pools
from raftkv.server.store.pools.schedule import Decision, decide, in_order
from raftkv.wire.commands import OK, Answer
from raftkv.wire.pools import POOL_QUEUE, POOL_WHY, POOLS


def read_pools(pools: Pools, revision: Revision, clock_ms: Milliseconds, command: Sequence[Any]) -> Answer:
    """Answer a valid POOLS, POOL_QUEUE or POOL_WHY. Raises PoolNotFound or PoolRequestNotFound."""
    kind = command[0]
    requests = list(pools.requests.values())
    if kind == POOLS:
        return [OK, revision, [_pool_map(name, pools.pools[name], requests) for name in sorted(pools.pools)]]
    decision = decide(pools.pools, requests, clock_ms)
    waiting = in_order(pools.pools, requests, clock_ms)
    ahead = _count_ahead(waiting)
    if kind == POOL_WHY:
        request = pools.requests.get(command[2])
        if request is None:
            raise PoolRequestNotFound(f"there is no request {command[2]!r}")
        return [OK, revision, _request_map(request, pools, decision, ahead, clock_ms)]
    assert kind == POOL_QUEUE, "there are three reads"
    wanted = command[2]
    if wanted and wanted not in pools.pools:
        raise PoolNotFound(f"there is no pool {wanted!r}")
    granted = sorted((request for request in requests if not request.waits), key=lambda held: (held.token, held.id))
    rows = [
        _request_map(request, pools, decision, ahead, clock_ms)
        for request in (*granted, *waiting)
        if not wanted or wanted in request.demand
    ]
    return [OK, revision, rows]


def _pool_map(name: str, pool: Pool, requests: Sequence[Request]) -> dict[str, Any]:
    used = dict.fromkeys(pool.capacity, 0)
    used_on = {machine: dict.fromkeys(amounts, 0) for machine, amounts in pool.machines.items()}
    granted = waiting = 0
    for request in requests:
        if name in request.demand:
            if request.waits:
                waiting += 1
                continue
            granted += 1
            for resource, amount in request.demand[name].items():
                used[resource] = used.get(resource, 0) + amount
                if name in request.machines:  # one that was removed is listed while it is used
                    on_machine = used_on.setdefault(request.machines[name], {})
                    on_machine[resource] = on_machine.get(resource, 0) + amount
    found = {"name": name, **settings_of(pool), "used": used, "granted": granted, "waiting": waiting}
    return {**found, "machines_used": used_on} if pool.machines else found


def _count_ahead(waiting: Sequence[Request]) -> dict[str, int]:
    """For each request, how many before it want one of its pools."""
    ahead: dict[str, int] = {}
    seen: dict[frozenset[str], int] = {}
    for request in waiting:
        names = frozenset(request.demand)
        ahead[request.id] = sum(count for others, count in seen.items() if not names.isdisjoint(others))
        seen[names] = seen.get(names, 0) + 1
    return ahead


def _request_map(
    request: Request, pools: Pools, decision: Decision, ahead: Mapping[str, int], clock_ms: Milliseconds
) -> dict[str, Any]:
    found: dict[str, Any] = {
        "id": request.id,
        "lease": request.lease,
        "demand": request.demand,
        "tenant": request.tenant,
        "class": request.klass,
        "token": request.token,
        "machines": request.machines,
        "waited_ms": (clock_ms if request.waits else request.granted_ms) - request.submitted_ms,
    }
    if request.waits:
        reason = decision.reasons[request.id]
        found |= {
            "state": "waiting",
            "weight_milli": weight_milli(request, pools.pools, clock_ms),
            "ahead": ahead[request.id],
            "reason": reason.kind,
            "details": reason.details,
        }
    else:
        found |= {
            "state": "ending" if request.notice_ms else "granted",
            "running_ms": clock_ms - request.granted_ms,
            "ends_in_ms": max(0, request.ends_ms - clock_ms) if request.notice_ms else None,
        }
    return found
