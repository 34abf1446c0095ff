"""The reads of pools: their usage, the queue, and why a request waits.

The reasons are not stored. They are computed by running the scheduler again, at the time of the last applied entry.
That time stands still on an idle cluster. So durations are counted up to `now_ms`, the leader's clock, if it is later.
"""

from typing import Any, Final, Mapping, Sequence

import msgpack

from raftkv.common.units import Milliseconds, Revision
from raftkv.errors import PoolNotFound, PoolRequestNotFound
from raftkv.server.store.pools.ladder import Item, numbers
from raftkv.server.store.pools.latest import latest_start
from raftkv.server.store.pools.line import Line
from raftkv.server.store.pools.model import Pool, Request, settings_of, weight_milli
from raftkv.server.store.pools.pools import Pools
from raftkv.server.store.pools.requests import Requests
from raftkv.server.store.pools.schedule import Decision, Reason, explain
from raftkv.wire.admin_layouts import ListAnswer, NamedCommand, PoolQueueCommand
from raftkv.wire.commands import OK, Answer
from raftkv.wire.layouts import view
from raftkv.wire.pools import POOL_QUEUE, POOL_WHY, POOLS
from raftkv.wire.rows import RequestRow, ShareRow

# A listing of a pool's queue can say how much of a resource a waiting request wants, and how much is free. For requests
# that wait behind another one, only the first FIGURES_ROWS_MAX rows have these figures.
FIGURES_ROWS_MAX: Final = 500
SHARES_BEFORE_MAX: Final = 5
STEP_ROWS = 1000


def read_pools(
    pools: Pools,
    revision: Revision,
    clock_ms: Milliseconds,
    store_format: int,
    command: Sequence[Any],
    waiting_max: int | None = None,
    now_ms: Milliseconds = 0,
) -> Answer:
    """Answer a valid POOLS, POOL_QUEUE or POOL_WHY. Raises PoolNotFound or PoolRequestNotFound.

    `waiting_max`: how many of the waiting requests a queue lists.
    """
    kind, requests = command[0], pools.requests
    if kind == POOLS:
        return [OK, revision, [_pool_map(requests.lines[name]) for name in sorted(pools.pools)]]
    if kind == POOL_WHY:
        asked = view(NamedCommand, command)
        request = requests.get(asked.name)
        if request is None:
            raise PoolRequestNotFound(f"there is no request {asked.name!r}")
        found = _why(requests, request, clock_ms, store_format)
        return [OK, revision, found | _request_map(request, max(clock_ms, now_ms))]
    assert kind == POOL_QUEUE, "there are three reads"
    cursor = QueueCursor(
        requests, revision, clock_ms, store_format, PoolQueueCommand(*command).pool, waiting_max, now_ms
    )
    while not cursor.step():
        pass
    return cursor.answer()


def listing_bytes(answer: Answer) -> int:
    """The encoded size of a successful answer to POOLS, POOL_QUEUE or POOL_WHY."""
    found: Any = ListAnswer(*answer).rows  # A WhyAnswer has a single row in this place.
    rows = found if type(found) is list else [found]
    return sum(map(len, map(msgpack.Packer().pack, rows)))


class QueueCursor:
    """A listing of a pool's queue, built a few rows at a time. Raises PoolNotFound.

    It shows the queue as it was when the cursor was created. Later log entries cannot affect it, because they replace
    the records of pools and requests instead of changing them in place.
    """

    def __init__(
        self,
        requests: Requests,
        revision: Revision,
        clock_ms: Milliseconds,
        store_format: int,
        pool: str,
        waiting_max: int | None,
        now_ms: Milliseconds,
    ) -> None:
        if pool and pool not in requests.pools:
            raise PoolNotFound(f"there is no pool {pool!r}")
        self._revision, self._clock_ms, self._pools = revision, clock_ms, dict(requests.pools)
        self._now_ms = max(clock_ms, now_ms)
        granted = [request for request in requests.granted.values() if not pool or pool in request.demand]
        self._listed = sorted(granted, key=lambda held: (held.token, held.id))
        self._waiting = _waiting_rows(requests, pool, clock_ms, store_format, waiting_max)
        self._rows: list[RequestRow] = []

    def step(self) -> bool:
        """Build the next STEP_ROWS rows of the listing. Returns True when the answer is complete."""
        rows, done = self._rows, len(self._rows)
        rows += [_request_map(request, self._now_ms) for request in self._listed[done : done + STEP_ROWS]]
        start = max(0, done - len(self._listed))
        for request, ahead, reason in self._waiting[start : start + STEP_ROWS - (len(rows) - done)]:
            row = _waiting_map(self._pools, request, self._clock_ms, ahead, reason)
            row["waited_ms"] = self._now_ms - request.submitted_ms
            rows.append(row)
        return len(rows) == len(self._listed) + len(self._waiting)

    def answer(self) -> Answer:
        return [OK, self._revision, self._rows]


def _pool_map(line: Line) -> dict[str, Any]:
    pool = line.pool
    found = {"name": line.name, **settings_of(pool), "used": dict.fromkeys(pool.capacity, 0) | line.used}
    found |= {"granted": line.granted, "waiting": line.order.all.bit_count()}
    if pool.machines:
        used_on = found["machines_used"] = {name: dict.fromkeys(has, 0) for name, has in pool.machines.items()}
        for name in sorted(line.used_on):  # A removed machine is still listed while a grant uses it.
            used_on[name] = used_on.get(name, {}) | line.used_on[name]
    return found


def _waiting_rows(
    requests: Requests, pool: str, clock_ms: Milliseconds, store_format: int, waiting_max: int | None
) -> list[tuple[Request, int, Reason]]:
    """The waiting requests in order, each with how many are ahead of it and why it waits."""
    rows: list[tuple[Request, int, Reason]] = []
    decisions: dict[str, Decision] = {}
    for name in [pool] if pool else requests.lines:
        if name not in decisions:
            decision = explain(requests, requests.linked(name), clock_ms, store_format)
            decisions |= {line.name: decision for line in decision.lines}
    sort_keys: list[Item] = []
    for name, decision in decisions.items():
        line = requests.lines[name]
        ranked = set(numbers(line.ranked))
        shares = {number: share for share, _, bits in line.shares for number in numbers(bits)}
        sort_keys += [
            decision.sort_key(line, place, shares.get(place[-1], 0)) for place in line.order if place[-1] in ranked
        ]
    seen = dict.fromkeys(decisions, 0)  # For each pool, how many of the requests visited so far want it.
    # For each pool, the bit set of the requests visited so far that want both it and at least one other pool.
    seen_several = dict.fromkeys(decisions, 0)
    for sort_key in sorted(sort_keys):
        listed = len(rows)
        if listed == waiting_max:
            break
        request = requests.waiting[sort_key[-1]]
        names = request.demand
        ahead = several = 0
        for name in names:
            ahead += seen[name]
            seen[name] += 1
            if len(names) > 1:  # An earlier request that shares two pools with this one is counted only once.
                ahead -= (several & seen_several[name]).bit_count()
                several |= seen_several[name]
                seen_several[name] |= 1 << sort_key[-1]
        if not pool or pool in names:
            reason = decisions[min(names)].reason(request, with_figures=listed < FIGURES_ROWS_MAX)
            rows.append((request, ahead, reason))
    return rows


def _why(requests: Requests, request: Request, clock_ms: Milliseconds, store_format: int) -> RequestRow:
    lane = requests.lane(request)
    if not request.waits:
        found = _request_map(request, clock_ms)
        return found | {"shares": [_share_map(lane, request.tenant)]} if lane.pool.share else found
    decision = explain(requests, requests.linked(lane.name), clock_ms, store_format)
    number = requests.number_of[request.id]
    share = lane.shares.first(1 << number)[0] if lane.pool.share else 0
    sort_key = decision.sort_key(lane, lane.place(request, number), share)
    before = competing = 0
    for line in decision.lines:
        before |= decision.before(line, sort_key)
        if line.name in request.demand:
            competing |= line.order.all
    found = _waiting_map(requests.pools, request, clock_ms, (before & competing).bit_count(), decision.reason(request))
    found["latest_start"] = latest_start(decision, request, before)
    if lane.pool.share:
        others = before & lane.order.all & ~lane.tenants[request.tenant].waiting
        found["shares"] = [_share_map(lane, request.tenant)]
        while others and len(found["shares"]) <= SHARES_BEFORE_MAX:
            tenant = lane.shares.first(others)[1]
            others &= ~lane.tenants[tenant].waiting
            found["shares"].append(_share_map(lane, tenant))
    return found


def _share_map(line: Line, tenant: str) -> ShareRow:
    used = line.tenants[tenant].used
    resource = line.dominant(tenant, used)[1]
    return {
        "tenant": tenant,
        "resource": resource,
        "used": used.get(resource, 0),
        "capacity": line.pool.capacity.get(resource, 0),
        "weight": line.weight_of(tenant),
    }


def _waiting_map(
    pools: Mapping[str, Pool], request: Request, clock_ms: Milliseconds, ahead: int, reason: Reason
) -> RequestRow:
    found = _request_map(request, clock_ms)
    found["weight_milli"] = weight_milli(request, pools, clock_ms)
    found["ahead"] = ahead
    found["reason"], found["details"] = reason
    return found


def _request_map(request: Request, clock_ms: Milliseconds) -> RequestRow:
    found: RequestRow = {
        "id": request.id,
        "lease": request.lease,
        "demand": request.demand,
        "tenant": request.tenant,
        "class": request.klass,
        "token": request.token,
        "machines": request.machines,
        "waited_ms": (clock_ms if request.waits else request.granted_ms) - request.submitted_ms,
        "state": "waiting",
    }
    if not request.waits:
        found |= {
            "state": "ending" if request.notice_ms else "granted",
            "running_ms": clock_ms - request.granted_ms,
            "ends_in_ms": max(0, request.ends_ms - clock_ms) if request.notice_ms else None,
        }
    return found
