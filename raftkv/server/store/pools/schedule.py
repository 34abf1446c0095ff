"""The scheduler of pools: decides which requests are granted, as pure functions of pools, requests and a time.

Requests are considered by weight, highest first. A request that does not fit blocks its pools for those behind it, so
that large requests do not starve. A request is granted completely or not at all, over all its pools, so there are no
deadlocks.

If a pool has machines, a request gets one of them, and blocks only those that are large enough for it (machines.py).

With *backfill*, a smaller request behind the head is granted if it cannot delay the head. Either enough is left for all
requests ahead of it, or it must end before the head can start at the latest. That time follows from the run limits of
the granted requests. A request that is below the threshold, over a quota or larger than the pool is skipped and blocks
no others.
"""

from bisect import bisect_left
from collections import ChainMap
from dataclasses import dataclass, field, replace
from heapq import heapify, heappop, heapreplace
from typing import Any, Callable, Collection, Final, Iterable, Mapping, MutableMapping, NamedTuple, Sequence, TypeAlias

from raftkv.common.units import Milliseconds, Revision
from raftkv.server.store.pools.machines import Machines
from raftkv.server.store.pools.model import Pool, Request, eligible_ms, threshold_milli, weight_milli
from raftkv.server.store.pools.requests import Requests

FITS: Final = "granted now"
TOO_LARGE: Final = "larger than the pool"
BELOW_THRESHOLD: Final = "below the threshold"
OVER_QUOTA: Final = "over the quota of its tenant"
HEAD: Final = "first in line, does not fit yet"
BEHIND: Final = "behind another one"
PASSED_OVER: Final = frozenset({TOO_LARGE, BELOW_THRESHOLD, OVER_QUOTA})

_NEVER_MS: Final = 1 << 62


class Reason(NamedTuple):
    """Why a request waits. `details` are plain values for clients."""

    kind: str
    details: dict[str, Any]


Rank: TypeAlias = tuple[int, Revision, str]  # what waiting requests are sorted by: weight, then age


@dataclass(slots=True)
class _QueueHead:
    """The first blocked request of a pool, and the demand of all blocked requests there."""

    head: Request
    _wanted: dict[str, int] = field(default_factory=dict)
    _alike: list[tuple[Mapping[str, int], Iterable[Request]]] = field(default_factory=list)

    def add(self, amounts: Mapping[str, int]) -> None:
        for resource, amount in amounts.items():
            self._wanted[resource] = self._wanted.get(resource, 0) + amount

    def add_alike(self, amounts: Mapping[str, int], requests: Iterable[Request]) -> None:
        """Add blocked requests that want the same amounts, in order. Others may come between them."""
        self._alike.append((amounts, requests))

    def wanted_before(self, rank: Rank, rank_of: Callable[[Request], Rank]) -> dict[str, int]:
        """The total demand of the blocked requests that come before a rank."""
        total = dict(self._wanted)
        for place, (amounts, requests) in enumerate(self._alike):
            if not isinstance(requests, list):
                requests = list(requests)
                self._alike[place] = amounts, requests
            count = bisect_left(requests, rank, key=rank_of)
            for resource, amount in amounts.items():
                total[resource] = total.get(resource, 0) + count * amount
        return total


@dataclass(slots=True)
class Decision:
    """The requests to grant, in order, and the reasons why the others wait."""

    granted: list[Request] = field(default_factory=list)
    reasons: dict[str, Reason] = field(default_factory=dict)


class _SchedulerState:
    """The usage and queues of the pools during one decision.

    `explains`: somebody reads the reasons, so that they need the figures of machines.
    """

    def __init__(
        self, pools: Mapping[str, Pool], running: Collection[Request], now_ms: Milliseconds, *, explains: bool = True
    ) -> None:
        self.explains = explains
        self.pools = pools
        self.now_ms = now_ms
        self.running = running
        self.used: MutableMapping[tuple[str, str], int] = {}
        self.used_by: MutableMapping[tuple[str, str, str], int] = {}
        self.machines = Machines(pools, {})
        self.heads: dict[str, _QueueHead] = {}  # of the pools without machines
        self._starts: dict[str, Milliseconds] = {}
        self._ends: list[tuple[Milliseconds, Request]] | None = None

    def judge(self, request: Request) -> tuple[Reason, Request]:
        """Allocate what the next request in order wants (FITS), pass it over, or add it to the queues of its pools.

        Returns the request with the machines that it gets.
        """
        passed_over = self.too_large(request) or self.below_threshold(request) or self.over_quota(request)
        if passed_over is not None:
            return passed_over, request
        heads = self.heads_before(request)
        shortage = self.shortage(request)
        if shortage is None and (not heads or self.delays_no_head(request)):
            request = self.on_machines(request)
            self.allocate(request)
            return Reason(FITS, {}), request
        self.add_to_queue(request)
        if heads:
            return Reason(BEHIND, {"head": heads[0].id, **(shortage or {})}), request
        assert shortage is not None, "no request is ahead of it, so it does not fit"
        return Reason(HEAD, shortage), request

    def heads_before(self, request: Request) -> list[Request]:
        """The first blocked request of each pool, or of a machine that this one could get."""
        heads: list[Request] = []
        for pool in sorted(request.demand):
            if self.pools[pool].machines:
                head = self.machines.first_before(request, pool)
                heads += [head] if head is not None else []
            elif pool in self.heads:
                heads.append(self.heads[pool].head)
        return heads

    def on_machines(self, request: Request) -> Request:
        """The request, which can be granted, with the best machine of each pool that has machines."""
        chosen = {
            pool: self.machines.best(request, pool, self.open_machines(request, pool))
            for pool in sorted(request.demand)
            if self.pools[pool].machines
        }
        return replace(request, machines=chosen) if chosen else request

    def open_machines(self, request: Request, pool: str) -> list[str]:
        """The machines on which it fits and delays no request before it. Those that others wait for come last."""
        fitting = self.machines.fitting(request, pool)
        free = [name for name in fitting if self.machines.kept_for(pool, name) is None]
        if free or not self.pools[pool].backfill or not request.max_run_ms:
            return free
        ends_ms = self.latest_end_ms(request)
        heads = {name: self.machines.kept_for(pool, name) for name in fitting}
        return [name for name, head in heads.items() if head is None or ends_ms <= self.start_ms(head)]

    def allocate(self, request: Request) -> None:
        self.machines.allocate(request)
        for pool, amounts in request.demand.items():
            for resource, amount in amounts.items():
                self.used[pool, resource] = self.used.get((pool, resource), 0) + amount
                owner = (pool, resource, request.tenant)
                self.used_by[owner] = self.used_by.get(owner, 0) + amount

    def rank(self, request: Request) -> Rank:
        return -weight_milli(request, self.pools, self.now_ms), request.order, request.id

    def free(self, pool: str, resource: str) -> int:
        return self.pools[pool].capacity.get(resource, 0) - self.used.get((pool, resource), 0)

    def too_large(self, request: Request) -> Reason | None:
        for pool, amounts in request.demand.items():
            if pool in self.pools and self.pools[pool].machines:
                if not self.machines.large_enough(request, pool):
                    return Reason(TOO_LARGE, self.machines.lacking_capacity(request, pool))
                continue
            for resource, amount in amounts.items():
                capacity = self.pools[pool].capacity.get(resource, 0) if pool in self.pools else 0
                if amount > capacity:
                    details = {"pool": pool, "resource": resource, "wants": amount, "capacity": capacity}
                    return Reason(TOO_LARGE, details)
        return None

    def below_threshold(self, request: Request) -> Reason | None:
        threshold, weight = threshold_milli(request, self.pools), weight_milli(request, self.pools, self.now_ms)
        if weight >= threshold:
            return None
        when_ms = eligible_ms(request, self.pools)
        details = {"weight_milli": weight, "threshold_milli": threshold, "eligible_in_ms": None}
        if when_ms is not None:
            details["eligible_in_ms"] = when_ms - self.now_ms
        return Reason(BELOW_THRESHOLD, details)

    def over_quota(self, request: Request) -> Reason | None:
        for pool, amounts in request.demand.items():
            quota = self.pools[pool].quota_of(request.tenant)
            for resource, amount in amounts.items() if quota is not None else ():
                limit = quota.get(resource) if quota is not None else None
                used = self.used_by.get((pool, resource, request.tenant), 0)
                if limit is not None and used + amount > limit:
                    details = {"pool": pool, "resource": resource, "wants": amount, "used": used, "quota": limit}
                    return Reason(OVER_QUOTA, {**details, "tenant": request.tenant})
        return None

    def shortage(self, request: Request) -> dict[str, Any] | None:
        for pool, amounts in request.demand.items():
            if self.pools[pool].machines:
                if not self.machines.fitting(request, pool):
                    return self.machines.shortage(request, pool) if self.explains else {}
                continue
            for resource, amount in amounts.items():
                free = self.free(pool, resource)
                if amount > free:
                    return {"pool": pool, "resource": resource, "wants": amount, "free": max(0, free)}
        return None

    def add_to_queue(self, request: Request) -> None:
        """Add a request that does not fit to the queues of its pools."""
        for pool, amounts in request.demand.items():
            if self.pools[pool].machines:
                self.machines.keep_for(request, pool)
            else:
                self.heads.setdefault(pool, _QueueHead(request)).add(amounts)

    def is_exhausted(self, pool: str) -> bool:
        """Whether a pool with a blocked request can grant no others: it has no backfill, or nothing is free."""
        if self.pools[pool].machines:
            return not self.pools[pool].backfill and self.machines.are_all_kept(pool)
        if not self.pools[pool].backfill:
            return True
        return all(self.free(pool, resource) <= 0 for resource in self.pools[pool].capacity)

    def delays_no_head(self, request: Request) -> bool:
        """Whether granting this request, which fits, delays none of the blocked requests of its pools."""
        for pool, amounts in request.demand.items():
            if self.pools[pool].machines and not self.open_machines(request, pool):
                return False
            queue = self.heads.get(pool)
            if queue is None:
                continue
            if not self.pools[pool].backfill:
                return False
            wanted = queue.wanted_before(self.rank(request), self.rank)
            if all(
                self.free(pool, resource) - amount >= wanted.get(resource, 0) for resource, amount in amounts.items()
            ):
                continue
            if not request.max_run_ms or self.latest_end_ms(request) > self.start_ms(queue.head):
                return False
        return True

    def latest_end_ms(self, request: Request) -> Milliseconds:
        """The time at which a grant must end, or would have to if it started now.

        Far in the future without a run limit.
        """
        if not request.max_run_ms:
            return _NEVER_MS
        if request.notice_ms:
            return request.ends_ms
        begins_ms = self.now_ms if request.waits else request.granted_ms
        return begins_ms + request.max_run_ms + grace_ms(request, self.pools)

    def start_ms(self, head: Request) -> Milliseconds:
        """The latest time at which the head fits if no others are granted: all grants use their whole run time."""
        if head.id not in self._starts:
            ends = self._ends
            if ends is None:
                ends = self._ends = sorted(
                    ((self.latest_end_ms(request), request) for request in self.running),
                    key=lambda pair: (pair[0], pair[1].id),
                )
            starts_ms = [
                self.machines.start_ms(head, pool, ends, self.now_ms)
                for pool in head.demand
                if self.pools[pool].machines
            ]
            self._starts[head.id] = max(self._counted_start_ms(head, ends), *starts_ms, self.now_ms)
        return self._starts[head.id]

    def _counted_start_ms(self, head: Request, ends: Sequence[tuple[Milliseconds, Request]]) -> Milliseconds:
        """The same for its pools without machines."""
        missing = {
            (pool, resource): amount - self.free(pool, resource)
            for pool, amounts in head.demand.items()
            for resource, amount in amounts.items()
            if not self.pools[pool].machines and amount > self.free(pool, resource)
        }
        starts_ms = self.now_ms
        for ends_ms, request in ends:
            if not missing:
                break
            starts_ms = ends_ms
            for pool, amounts in request.demand.items():
                for resource, amount in amounts.items():
                    if (pool, resource) in missing:
                        missing[pool, resource] -= amount
                        if missing[pool, resource] <= 0:
                            del missing[pool, resource]
        return _NEVER_MS if missing else starts_ms


def grace_ms(request: Request, pools: Mapping[str, Pool]) -> Milliseconds:
    """The time between the notice and the end of a grant: the longest of its pools."""
    return max((pools[name].grace_ms for name in request.demand if name in pools), default=0)


def in_order(pools: Mapping[str, Pool], requests: Sequence[Request], now_ms: Milliseconds) -> list[Request]:
    """The waiting requests, by weight, then by age."""
    waiting = [request for request in requests if request.waits]
    return sorted(waiting, key=_SchedulerState(pools, (), now_ms).rank)


def decide(pools: Mapping[str, Pool], requests: Sequence[Request], now_ms: Milliseconds) -> Decision:
    """Decide about all requests, with the reasons why they wait."""
    running = [request for request in requests if not request.waits]
    state = _SchedulerState(pools, running, now_ms)
    for request in running:
        state.allocate(request)
    decision = Decision()
    for request in in_order(pools, requests, now_ms):
        reason, judged = state.judge(request)
        decision.reasons[request.id] = reason
        if reason.kind == FITS:
            decision.granted.append(judged)
    return decision


def choose_grants(pools: Mapping[str, Pool], requests: Requests, now_ms: Milliseconds) -> list[Request]:
    """The requests that `decide` grants, in order. It looks only at the first requests of each queue."""
    state = _SchedulerState(pools, requests.granted.values(), now_ms, explains=False)
    state.used, state.used_by = ChainMap({}, requests.used), ChainMap({}, requests.used_by)
    state.machines = Machines(pools, requests.used_on)
    granted: list[Request] = []
    open_pools: set[str] = set()
    heads: list[tuple[Any, ...]] = []
    for queue in requests.queues.values():
        rest = iter(queue.values())
        first = next(rest)
        open_pools.update(first.demand)
        heads.append((*state.rank(first), first, rest))
    heapify(heads)
    while heads and open_pools:
        request, rest = heads[0][-2:]
        if open_pools.isdisjoint(request.demand):
            heappop(heads)  # requests for exhausted pools only do not affect the others
            continue
        reason, judged = state.judge(request)
        if reason.kind == FITS:
            granted.append(judged)
        elif reason.kind in PASSED_OVER:
            heappop(heads)  # and with it all that want the same
            continue
        else:
            open_pools.difference_update([pool for pool in request.demand if state.is_exhausted(pool)])
            if len(request.demand) == 1:  # all that want the same are blocked, too
                ((pool, amounts),) = request.demand.items()
                if pool in state.heads:
                    state.heads[pool].add_alike(amounts, rest)
                heappop(heads)
                continue
        following = next(rest, None)
        if following is None:
            heappop(heads)
        else:
            heapreplace(heads, (*state.rank(following), following, rest))
    return granted
