"""The rules in the header of store/pools/schedule.py as a plain, slow loop, without indexes."""

from dataclasses import replace
from fractions import Fraction
from typing import Any

from raftkv.server.store.pools import schedule
from raftkv.server.store.pools.model import HOUR_MS, Amounts, Pool, Request, grace_ms, threshold_milli, weight_milli

NEVER_MS = 1 << 62


class Rules:
    """One decision. `granted`: the machines by request. `kinds`: why each request waits. `order`: their order."""

    def __init__(self, pools: dict[str, Pool], requests: list[Request], now_ms: int, *, has_teams: bool) -> None:
        self.pools, self.now_ms, self.has_teams = pools, now_ms, has_teams
        self.running = [one for one in requests if not one.waits]
        self.waiting = [one for one in requests if one.waits]
        self.blocked: list[Request] = []
        self.heads: dict[tuple[str, str], Request] = {}  # by pool and place
        self.starts_ms: dict[str, int] = {}
        self.granted: dict[str, dict[str, str]] = {}
        self.kinds: dict[str, str] = {}
        self.order: list[str] = []
        while rest := [one for one in self.waiting if one.id not in self.kinds]:
            request = min(rest, key=self.sort_key)
            self.order.append(request.id)
            self.kinds[request.id] = self.judge(request)
        self.promoted = {one.id for one in self.blocked if has_teams and self.gets_promoted(one)}

    def gets_promoted(self, request: Request) -> bool:
        if request.is_promoted or not self.pools[self.lane(request)].share:
            return False
        return any(
            self.head(name, place) is request and covers(self.free(name, place), dict.fromkeys(wanted, 1))
            for name, wanted in request.demand.items()
            for place in self.places(request, name)
        )

    def judge(self, request: Request) -> str:
        kind = self.passed_over(request)
        if kind == schedule.OVER_QUOTA and not self.has_teams and any(self.alike(request, one) for one in self.blocked):
            kind = None
        elif kind is None and all(self.fitting(request, name) for name in request.demand):
            machines = self.room(request)
            if machines is not None:
                self.granted[request.id] = machines
                self.waiting.remove(request)
                self.running.append(replace(request, machines=machines, granted_ms=self.now_ms))
                return schedule.FITS
        if kind is not None:
            return kind
        is_behind = any(self.head(name, place) for name in request.demand for place in self.places(request, name))
        self.blocked.append(request)
        for name in request.demand:
            usable = [place for place in self.fitting(request, name) if self.head(name, place) is None]
            needs_one = usable and self.pools[name].share
            for place in (
                [self.tightest(name, request.demand[name], usable)] if needs_one else self.places(request, name)
            ):
                self.heads.setdefault((name, place), request)
        if self.has_teams:
            self.start_ms(request)
        return schedule.BEHIND if is_behind else schedule.HEAD

    # The order.

    def lane(self, request: Request) -> str:
        return min([name for name in request.demand if self.pools[name].share] or request.demand)

    def weight(self, request: Request, name: str) -> Fraction:
        pool, age_ms = self.pools[name], self.now_ms - request.submitted_ms
        grown = pool.age_weight * age_ms + pool.staleness_weight * (request.staleness_ms + age_ms)
        return request.weight + pool.classes.get(request.klass, 0) + Fraction(grown, HOUR_MS)

    def seniority(self, request: Request, name: str) -> tuple[Any, ...]:
        pool = self.pools[name]
        return -pool.classes.get(request.klass, 0) * pool.share, -self.weight(request, name), request.order

    def sort_key(self, request: Request) -> tuple[Any, ...]:
        if not self.has_teams:
            return -weight_milli(request, self.pools, self.now_ms), request.order
        name = self.lane(request)
        pool, weight = self.pools[name], self.weight(request, name)
        if not pool.share:
            return -weight, 0, -weight, request.order
        if request.is_promoted:
            return -pool.classes.get(request.klass, 0), -1, -weight, request.order
        grants = [one for one in self.running if one.tenant == request.tenant and name in one.demand]
        own = [one for one in self.waiting if one.tenant == request.tenant and self.lane(one) == name]
        own = [one for one in own if not one.is_promoted]
        if request is min(filter(self.is_able, own), key=lambda one: self.seniority(one, name), default=None):
            grants = [
                one
                for one in grants
                if not (one.order > request.order and one.klass == request.klass and one.weight <= request.weight)
            ]
        parts = [
            Fraction(total(grants, name, resource), amount) for resource, amount in pool.capacity.items() if amount
        ]
        share = Fraction(
            max(parts, default=0), pool.tenant_weights.get(request.tenant, pool.tenant_weights.get("*", 1))
        )
        return -pool.classes.get(request.klass, 0), share, -weight, request.order

    # What is passed over.

    def over_quota(self, request: Request, grants: list[Request]) -> set[tuple[str, str]]:
        own = [one for one in grants if one.tenant == request.tenant]
        return {
            (name, resource)
            for name, wanted in request.demand.items()
            for resource, limit in (self.pools[name].quota_of(request.tenant) or {}).items()
            if resource in wanted and total(own, name, resource) + wanted[resource] > limit
        }

    def unfit(self, request: Request) -> str | None:
        if not all(self.places(request, name) for name in request.demand):
            return schedule.TOO_LARGE
        if weight_milli(request, self.pools, self.now_ms) < threshold_milli(request, self.pools):
            return schedule.BELOW_THRESHOLD
        return None

    def is_able(self, request: Request) -> bool:
        return not self.unfit(request) and not self.over_quota(request, [])

    def passed_over(self, request: Request) -> str | None:
        if kind := self.unfit(request):
            return kind
        if self.over_quota(request, self.running):
            return schedule.OVER_QUOTA
        for other in self.waiting if self.has_teams else ():
            if other.tenant == request.tenant and self.is_able(other):
                for name, resource in self.over_quota(other, self.running):
                    competes = resource in request.demand.get(name, ())
                    if competes and self.seniority(other, name) < self.seniority(request, name):
                        return schedule.BEHIND_OWN
        return None

    def alike(self, *both: Request) -> bool:
        pool = self.pools[min(both[0].demand)]
        first, second = (
            (one.demand, one.tenant, one.max_run_ms, one.avoid, one.weight + pool.classes.get(one.klass, 0))
            for one in both
        )
        is_as_stale = not pool.staleness_weight or both[0].staleness_ms == both[1].staleness_ms
        return len(both[0].demand) == 1 and first == second and is_as_stale

    # Room. A pool without machines is one place, "".

    def places(self, request: Request, name: str) -> list[str]:
        pool = self.pools[name]
        capacities = pool.machines or {"": pool.capacity}
        found = [place for place, has in capacities.items() if covers(has, request.demand[name])]
        return [place for place in found if place not in request.avoid] or found

    def free(self, name: str, place: str, at_ms: int = -1) -> Amounts:
        pool = self.pools[name]
        there = [one for one in self.running if one.machines.get(name, "") == place and self.end_ms(one) > at_ms]
        capacity = pool.machines[place] if place else pool.capacity
        return {resource: amount - total(there, name, resource) for resource, amount in capacity.items()}

    def fitting(self, request: Request, name: str, at_ms: int = -1) -> list[str]:
        wanted = request.demand[name]
        return [place for place in self.places(request, name) if covers(self.free(name, place, at_ms), wanted)]

    def head(self, name: str, place: str) -> Request | None:
        return self.heads.get((name, place))

    def end_ms(self, request: Request) -> int:
        if not request.max_run_ms or (request.id in self.granted and not self.has_teams):
            return NEVER_MS
        if request.notice_ms:
            return request.ends_ms
        return request.granted_ms + request.max_run_ms + grace_ms(request, self.pools)

    def start_ms(self, head: Request | None) -> int:
        assert head is not None
        if head.id not in self.starts_ms:
            # After the last end it fits, because it is not too large.
            times_ms = sorted({self.now_ms, NEVER_MS, *map(self.end_ms, self.running)})
            self.starts_ms[head.id] = next(
                at_ms for at_ms in times_ms if all(self.fitting(head, name, at_ms) for name in head.demand)
            )
        return self.starts_ms[head.id]

    def has_spare(self, name: str, wanted: Amounts) -> bool:
        for resource, amount in wanted.items():
            ahead = [one for one in self.blocked if resource in one.demand.get(name, ())]
            if self.has_teams and len(ahead) >= schedule.BACKFILL_DEPTH:
                return False
            if self.free(name, "")[resource] - total(ahead, name, resource) < amount:
                return False
        return True

    def room(self, request: Request) -> dict[str, str] | None:
        machines = {}
        ends_ms = self.now_ms + request.max_run_ms + grace_ms(request, self.pools)
        for name, wanted in request.demand.items():
            pool, fitting = self.pools[name], self.fitting(request, name)
            usable = [place for place in fitting if self.head(name, place) is None]
            if not usable and (pool.backfill or pool.share):
                if not pool.machines and self.has_spare(name, wanted):
                    continue
                if pool.backfill and request.max_run_ms:
                    usable = [place for place in fitting if ends_ms <= self.start_ms(self.head(name, place))]
            if not usable:
                return None
            if pool.machines:
                machines[name] = self.tightest(name, wanted, usable)
        return machines

    def tightest(self, name: str, wanted: Amounts, places: list[str]) -> str:
        return min(sorted(places), key=lambda place: [self.free(name, place)[resource] for resource in sorted(wanted)])


def covers(has: Amounts, wanted: Amounts) -> bool:
    return all(amount <= has.get(resource, 0) for resource, amount in wanted.items())


def total(requests: list[Request], name: str, resource: str) -> int:
    return sum(one.demand.get(name, {}).get(resource, 0) for one in requests)
