"""The scheduler of pools: decides which requests are granted, as a function of pools, requests, time and format.

Rules marked (T) apply from store format 2 (TEAMS_FORMAT) on. tests/properties/pool_rules.py has all as a plain loop.

1. Requests are examined by weight, highest first, then by age. (T) Weights are not rounded to milli-points for that.
2. (T) A pool with `share` orders them by the weight of their class, then by their tenant's share, lowest first, then as
   in 1. The share is the largest fraction of any resource that the tenant holds, divided by the tenant's weight. Each
   grant changes it at once. For a tenant's first request, the share omits the tenant's grants that overtook it.
3. A request that is below the threshold, over a quota or larger than the pool is passed over and blocks no others.
   (T) If it only waits for its tenant to free grants, the tenant's later requests for that resource of that pool are
   passed over, too.
4. A request is granted completely or not at all, over all its pools, so there are no deadlocks. In a pool with machines
   it gets one of them (machines.py).
5. A request that is not granted blocks its pools for those behind it, so that large requests do not starve. In a pool
   with machines it blocks only those that are large enough. The first one to block a pool or machine is its *head*.
   (T) With `share`, one that only waits for another pool blocks just the machine that it would get.
6. With `backfill`, a request may overtake a head if its run limit expires by the head's latest start time. That time
   follows from the run limits of the grants; (T) also of those just made. In a pool without machines it is also
   granted if enough is left for all requests ahead of it, and (T) fewer than BACKFILL_DEPTH of them want each of its
   resources. (T) With `share`, this second case needs no `backfill`. So a request that waits for another pool keeps
   only the amounts that it wants idle in this one.
7. (T) A head that is ordered by shares gets `is_promoted` once some of each resource that it wants stays idle in a pool
   or machine that it blocks. It then comes first in its class whatever the shares, and the decision is repeated.
   Otherwise each release would lower another tenant's share, and that tenant would take the freed resources back.

A *decision* is one run of the scheduler. It examines only the requests that could still change the outcome, and stops
when none of them can be granted. It skips the pools in which nothing has changed.
"""

from dataclasses import replace
from typing import Any, Final, NamedTuple

from raftkv.common.units import Milliseconds
from raftkv.server.store.pools.ladder import Bits, Item, flags, numbers
from raftkv.server.store.pools.line import NO_MACHINE, Line
from raftkv.server.store.pools.machines import NEVER_MS
from raftkv.server.store.pools.model import (
    HOUR_MS,
    MILLI,
    Amounts,
    Request,
    eligible_ms,
    grace_ms,
    threshold_milli,
    weight_milli,
)
from raftkv.server.store.pools.requests import Requests
from raftkv.server.store.steps import Steps, at_once
from raftkv.wire.pool_tenants import exceeded_resource, quota_left
from raftkv.wire.pools import BEHIND, BEHIND_OWN, BELOW_THRESHOLD, FITS, HEAD, OVER_QUOTA, TOO_LARGE
from raftkv.wire.versions import TEAMS_FORMAT

# A request may not use the spare amount of a resource once this many blocked requests ahead of it want that resource
# (rule 6 above). Changing the number needs a new store format, because all members must make the same grants.
BACKFILL_DEPTH = 16
# The queue's sort keys store a request's weight (priority) multiplied by HOUR_MS. This is a weight of 0.001, scaled in
# the same way.
_MILLI_POINT: Final = HOUR_MS // MILLI


class Reason(NamedTuple):
    """Why a pool request is still waiting. `details` holds plain values that are sent to the client."""

    kind: str
    details: dict[str, Any]


class _Blocked:
    """The resources and machines of one pool that are held back for blocked requests."""

    __slots__ = ("counts", "heads", "kept", "wanted")

    def __init__(self) -> None:
        # Each entry is a blocked request and the machines that are held back for it. A pool without machines is held
        # back as a whole: its only entry is the first blocked request, with an empty set of machines.
        self.heads: list[tuple[Request, Bits]] = []
        self.kept: Bits = 0  # All machines that are held back for the requests in `heads`.
        # The total amount of each resource that the blocked requests want. Only a pool without machines uses it.
        self.wanted: Amounts = {}
        self.counts: dict[str, int] = {}  # How many blocked requests want each resource.


def _lends(line: Line) -> bool:
    """Whether a pool without machines grants later requests the resources that blocked ones do not need (rule 6)."""
    return line.pool.backfill or line.pool.share


class Decision:
    """One run of the scheduler over a set of linked pools. Two pools are linked if a waiting request wants both.

    `run` only chooses grants: it undoes its own changes to `requests` before it returns. Nobody else may use `requests`
    between its steps.

    `explains` must be set if `reason` will be called. `promoted` are the blocked requests that get `is_promoted`, which
    moves them ahead of the fair-share order (rule 7). `is_settled` is true if the passing of time alone cannot lead to
    a grant or to a new entry in `promoted`.
    """

    def __init__(
        self, requests: Requests, lines: list[Line], now_ms: Milliseconds, store_format: int, *, explains: bool = False
    ) -> None:
        self.requests = requests
        self.lines = lines
        self.now_ms = now_ms
        self.has_teams = store_format >= TEAMS_FORMAT
        self.granted: dict[str, Request] = {}
        self.is_settled = True
        self.promoted: dict[str, Request] = {}
        self._explains = explains
        self._has_shares = self.has_teams and any(line.pool.share and line.ranked for line in lines)
        self._finds_all_heads = explains or self._has_shares
        # A cache for `reason`, with one byte per request number. The byte is 1 if the request waits only for free
        # resources, not because of its size, its weight or a quota.
        self._plain: bytes | None = None
        self._heads_of: dict[str, dict[int, Request]] = {}  # The cached results of `_first_heads`.
        self._blocked = {line.name: _Blocked() for line in lines}
        self._blocked_count = 0
        self._starts_ms: dict[str, Milliseconds] = {}
        # For each tenant, the demands and options (`_kind`) of its blocked requests. Only the oldest store format
        # (FIRST_FORMAT) uses this; see `_consider`.
        self._blocked_kinds: dict[str, set[Item]] = {}
        self._able = requests.able()
        self._open: Bits = 0  # The requests still to be examined, because they could change the outcome.
        for line in lines:
            self._open |= line.order.all & self._able
        self._open &= ~self._stopped()
        # `_fitting` contains every request that fits into the free resources. `_hopeful` contains every request that
        # this decision can still grant. Both sets may contain other requests too.
        self._fitting = self._hopeful = self._open

    def run(self) -> Steps[None]:
        """Make the decision. The steps have no influence on the outcome."""
        pace = self.requests.pace
        self._narrow()
        self._fitting = self._hopeful
        while self._open & (-1 if self._finds_all_heads else self._hopeful):
            number = self._next()
            self._open ^= 1 << number
            if self._consider(self.requests.waiting[number], number):
                self._narrow()
            if pace.ends_step():
                yield
        # The decision is settled if the passing of time alone cannot lead to a grant. Time cannot enable a backfill,
        # because a request that starts later expires later. But time can reorder the queue: priorities grow with age,
        # at rates that may differ between pools, and the oldest store format rounds them.
        slopes = {line.slope for line in self.lines if line.ranked}
        shares = {line.pool.share for line in self.lines if line.ranked}
        keeps_order = slopes <= {0} or (self.has_teams and len(slopes) == len(shares) == 1)
        if self._has_shares:
            self._find_promoted()
        is_idle = not self._fitting and not self._has_shares
        self.is_settled = not self.granted and not self.promoted and (keeps_order or is_idle)
        for request in self.granted.values():
            self.requests.use(request, -1)
            self.requests.forget_end(request)
            if pace.ends_step():
                yield
        # The loop above has undone this decision's grants. Recompute which requests are over quota, and the tenants'
        # fair shares, because reads must report the state without those grants.
        if self._explains and self.granted:
            self._able = self.requests.able()
            self._stopped()

    def _find_promoted(self) -> None:
        for line in self.lines:
            for head, kept in self._blocked[line.name].heads:
                if not head.is_promoted and self.requests.lane(head).pool.share:
                    some = dict.fromkeys(head.demand[line.name], 1)
                    if line.machines.free.enough(some, kept) if kept else all(self.free(line, one) > 0 for one in some):
                        self.promoted[head.id] = head

    def _stopped(self) -> Bits:
        """The requests that are over their tenant's quota, or that wait behind such a request of their tenant."""
        stopped = 0
        for line in self.lines:
            line.refresh(self._able, self.requests.waiting)
            stopped |= line.over_quota | line.held if self.has_teams else line.over_quota
        return stopped

    # The order in which waiting requests are examined.

    def sort_key(self, line: Line, place: Item, share: int) -> Item:
        """The sort key that orders requests across pools. `place` is the request's sort key within the pool `line`."""
        lead, at_zero, *age = place
        weight = line.slope * self.now_ms - at_zero
        if not self.has_teams:
            return -(weight // _MILLI_POINT), 0, 0, *age
        return lead * HOUR_MS if line.pool.share else -weight, share, -weight, *age

    def before(self, line: Line, sort_key: Item) -> Bits:
        """The waiting requests that sort before the key `sort_key`, assuming that nothing is granted.

        A request may want several pools, but only one of them decides its position in the queue. The result has only
        the requests for which that pool is `line`.
        """
        primary, share, secondary, *age = sort_key
        grown = line.slope * self.now_ms
        if not self.has_teams:
            heavier = line.order.below((0, grown + (primary - 1) * _MILLI_POINT + 1))
            as_heavy = line.order.below((0, grown + primary * _MILLI_POINT + 1))
            return line.ranked & (heavier | as_heavy & self.requests.by_age.below(tuple(age)))
        if not line.pool.share:
            if share < 0:
                return line.ranked & line.order.below((0, grown + primary))
            if share or secondary > primary:
                return line.ranked & line.order.below((0, grown + primary + 1))
            return line.ranked & line.order.below((0, grown + primary, *(age if secondary == primary else ())))
        lead, rest = divmod(primary, HOUR_MS)
        if rest:
            return line.ranked & line.order.below((lead + 1,))
        smaller = line.shares.below((share,)) & line.order.below((lead + 1,))
        equal = line.shares.below((share + 1,)) & line.order.below((lead, grown + secondary, *age))
        return line.ranked & (line.order.below((lead,)) | smaller | equal)

    def _next(self) -> int:
        number: int = min(self._first_of(line) for line in self.lines if self._open & line.ranked)[-1]
        return number

    def _first_of(self, line: Line) -> Item:
        among, share = self._open & line.ranked, 0
        place = line.order.first(among)
        # The oldest store format (FIRST_FORMAT) rounds the requests' weights (priorities). Among the requests with the
        # highest rounded weight, the oldest comes first.
        if not self.has_teams:
            grown = line.slope * self.now_ms
            lightest = grown - (grown - place[1]) // _MILLI_POINT * _MILLI_POINT
            number = self.requests.by_age.first(among & line.order.below((place[0], lightest + 1)))[-1]
            place = line.place(self.requests.waiting[number], number)
        elif line.pool.share:
            among &= line.order.below((place[0] + 1,))
            share = line.shares.first(among)[0]
            place = line.order.first(among & line.shares.below((share + 1,)))
        return self.sort_key(line, place, share)

    # Granting or blocking one waiting request.

    def _consider(self, request: Request, number: int) -> bool:
        """Grant a request, or hold back resources for it.

        Returns whether the caller should now prune the requests that are still to be examined (`_narrow`).
        """
        lines = [self.requests.lines[name] for name in request.demand]
        if self._blocked_kinds and self._over_quota(request) is not None:
            # A grant in this decision has used up the tenant's quota, so the request would normally be skipped. In the
            # oldest store format (FIRST_FORMAT) it still blocks the pool if a blocked request of its tenant has the
            # same demand and options (`_kind`).
            if self._kind(request) in self._blocked_kinds.get(request.tenant, ()):
                self._block(request, lines[0])
            return False
        # In the oldest store format (FIRST_FORMAT), `_find_room` must run for every request that fits, even if it is
        # known to fail. As a side effect it may cache a blocked request's start time (`_start_ms`). Computing that time
        # later, after more grants, could give another value and so change which requests are granted.
        if (self._hopeful if self.has_teams else self._fitting) >> number & 1 and self._fits(request):
            machines = self._find_room(request, lines)
            if machines is not None:
                self._grant(replace(request, machines=machines, granted_ms=self.now_ms), number)
                return False
        was_hopeful = self._hopeful >> number & 1
        only_adds = [self._block(request, line) for line in lines]
        self._blocked_count += 1
        # The result tells the caller whether to prune the remaining requests (`_narrow`), which costs more than
        # examining one. If this request has only reduced a pool's spare resources, pruning rarely removes anything. In
        # that case it is done for at most every eighth blocked request.
        return not any(only_adds) or bool(was_hopeful and self._blocked_count % 8 == 0)

    def _fits(self, request: Request) -> bool:
        for name, wanted in request.demand.items():
            line = self.requests.lines[name]
            if line.pool.machines:
                if not line.machines.free.enough(wanted, line.machines.large_enough(wanted, request.avoid)):
                    return False
            elif any(amount > self.free(line, resource) for resource, amount in wanted.items()):
                return False
        return True

    def free(self, line: Line, resource: str) -> int:
        return line.pool.capacity.get(resource, 0) - line.used.get(resource, 0)

    def _spare(self, line: Line, resource: str) -> int:
        """The free amount of a resource, minus what the blocked requests want. Only for a pool without machines."""
        blocked = self._blocked[line.name]
        if self.has_teams and blocked.counts.get(resource, 0) >= BACKFILL_DEPTH:
            return 0
        return self.free(line, resource) - blocked.wanted.get(resource, 0)

    def _find_room(self, request: Request, lines: list[Line]) -> dict[str, str] | None:
        """Choose a machine for the request in each of its pools that has machines. The request must fit what is free.

        Returns None if granting it would delay a blocked request.
        """
        chosen: dict[str, str] = {}
        ends_ms = self.now_ms + request.max_run_ms + grace_ms(request, self.requests.pools)
        for line in lines:
            wanted, blocked = request.demand[line.name], self._blocked[line.name]
            may_backfill = line.pool.backfill and request.max_run_ms
            if line.pool.machines:
                machines = line.machines
                fitting = machines.free.enough(wanted, machines.large_enough(wanted, request.avoid))
                # Machines that a blocked request waits for are used only if no other one fits.
                usable = fitting & ~blocked.kept
                if not usable and may_backfill:
                    for head, kept in blocked.heads:
                        if kept & fitting and ends_ms <= self._start_ms(head):
                            usable |= kept & fitting
                if not usable:
                    return None
                chosen[line.name] = machines.names[machines.free.smallest(sorted(wanted), usable)]
            elif blocked.heads:
                if _lends(line) and all(amount <= self._spare(line, name) for name, amount in wanted.items()):
                    continue
                if not may_backfill or ends_ms > self._start_ms(blocked.heads[0][0]):
                    return None
        return dict(sorted(chosen.items()))

    def _start_ms(self, head: Request) -> Milliseconds:
        """The time by which run limits will have freed enough for the blocked request `head`, without new grants.

        The time is computed once per decision, from the resources that were free when `head` was blocked. The oldest
        store format (FIRST_FORMAT) uses those that are free when a later request first needs the time.
        """
        if head.id not in self._starts_ms:
            start_ms = self.now_ms
            for name, wanted in head.demand.items():
                line = self.requests.lines[name]
                if line.pool.machines:
                    large_enough = line.machines.large_enough(wanted, head.avoid)
                    start_ms = max(start_ms, line.room_ms(wanted, large_enough))
                    continue
                free = {resource: self.free(line, resource) for resource in wanted}
                if any(amount > free[resource] for resource, amount in wanted.items()):
                    ends = line.ends.get(NO_MACHINE)
                    start_ms = max(start_ms, ends.room_ms(wanted, free, NEVER_MS) if ends else NEVER_MS)
            self._starts_ms[head.id] = start_ms
        return self._starts_ms[head.id]

    def _grant(self, request: Request, number: int) -> None:
        # The start times of the blocked requests are computed and cached now, before this grant changes what is free.
        for line in self.lines if self.has_teams else ():
            for head, _ in self._blocked[line.name].heads if line.pool.backfill else ():
                self._start_ms(head)
        self.granted[request.id] = request
        self.requests.use(request, 1)
        if self.has_teams:
            self.requests.expect_end(request)
        self._able ^= 1 << number
        stopped = self._stopped()
        if not self._blocked_kinds:
            self._open &= ~stopped
        self._hopeful &= ~stopped

    def _block(self, request: Request, line: Line) -> bool:
        """Hold back a pool, or some of its machines, for a request that cannot be granted now.

        Returns True if this changes little for later requests: the pool was already blocked, and every spare resource
        (free, and not wanted by a blocked request) still has some amount left for them.
        """
        wanted, blocked = request.demand[line.name], self._blocked[line.name]
        if line.pool.machines:
            if kept := line.machines.large_enough(wanted, request.avoid) & ~blocked.kept:
                if line.pool.share and (fitting := line.machines.free.enough(wanted, kept)):
                    kept = 1 << line.machines.free.smallest(sorted(wanted), fitting)
                blocked.heads.append((request, kept))
                blocked.kept |= kept
            return False
        had_spare = [resource for resource in wanted if self._spare(line, resource) > 0]
        for resource, amount in wanted.items():
            blocked.wanted[resource] = blocked.wanted.get(resource, 0) + amount
            blocked.counts[resource] = blocked.counts.get(resource, 0) + 1
        if not self.has_teams and line.pool.backfill and line.pool.quotas and len(request.demand) == 1:
            self._blocked_kinds.setdefault(request.tenant, set()).add(self._kind(request))
        if not blocked.heads:
            blocked.heads.append((request, 0))
            return False
        return _lends(line) and bool(had_spare) and all(self._spare(line, name) > 0 for name in had_spare)

    def _kind(self, request: Request) -> Item:
        pool = self.requests.lane(request).pool
        demand = tuple((name, *sorted(wanted.items())) for name, wanted in request.demand.items())
        weight = request.weight + pool.classes.get(request.klass, 0)
        return demand, request.max_run_ms, weight, pool.staleness_weight * request.staleness_ms, *request.avoid

    # Skipping requests that cannot change the outcome.

    def _narrow(self) -> None:
        """Prune `_open`, the requests that are still to be examined.

        A request is dropped if this decision can no longer grant it, and blocking it would hold back nothing more.
        """
        hopeful = self._hopeful & self._open
        needed = 0
        for line in self.lines:
            mine = hopeful & line.order.all
            hopeful ^= mine ^ self._grantable(line, mine)
        self._hopeful = hopeful
        if not hopeful and not self._finds_all_heads:
            return
        for line in self.lines:
            mine, blocked = self._open & line.order.all, self._blocked[line.name]
            if line.pool.machines:
                needed |= line.could_get.on(line.machines.all ^ blocked.kept, mine) if blocked.kept else mine
            elif not blocked.heads:
                needed |= mine
            elif _lends(line):
                for resource, ladder in line.wants.items():
                    if hopeful & ladder.all and self._spare(line, resource) > 0:
                        needed |= mine & ladder.all
            # In the oldest store format (FIRST_FORMAT), examining a request can cache the start time of a blocked
            # request in this pool (`_start_ms`), which affects later grants. Such a request must be examined even if
            # another of its pools cannot grant it.
            asking = mine & self._fitting & self.requests.in_several & self.requests.by_run.all
            if not self.has_teams and line.pool.backfill and asking and hopeful & line.order.all:
                for head, kept in blocked.heads:
                    if head.id not in self._starts_ms:
                        needed |= line.fit_now.on(kept, asking) if kept else asking
        self._open &= needed | hopeful

    def _grantable(self, line: Line, among: Bits) -> Bits:
        """The requests in `among` that the pool `line` could grant now, ignoring the other pools that they want."""
        blocked = self._blocked[line.name]
        heads = blocked.heads if line.pool.backfill else []
        if line.pool.machines:
            found = line.fit_now.on(line.machines.all ^ blocked.kept, among)
            for head, kept in heads:
                found |= self._short(head, line.fit_now.on(kept, among))
            return found
        fitting = line.within({resource: self.free(line, resource) for resource in line.wants}, among)
        if not blocked.heads:
            return fitting
        if not _lends(line):
            return 0
        spare = {resource: self._spare(line, resource) for resource in line.wants}
        return line.within(spare, fitting) | (self._short(heads[0][0], fitting) if heads else 0)

    def _short(self, head: Request, among: Bits) -> Bits:
        """The requests in `among` whose run limit expires before the blocked request `head` starts.

        In the oldest store format (FIRST_FORMAT), grants depend on when that start time is first computed, so this call
        must not compute it. If it is not cached yet, all requests in `among` with a run limit are returned.
        """
        if not among & self.requests.by_run.all:
            return 0
        start_ms = self._start_ms(head) if self.has_teams else self._starts_ms.get(head.id, NEVER_MS)
        return among & self.requests.by_run.below((start_ms - self.now_ms + 1,))

    # Explaining why a request is still waiting.

    def reason(self, request: Request, *, with_figures: bool = True) -> Reason:
        """Why a request waits.

        Without `with_figures`, the reason BEHIND (the request waits behind another one) does not say which resource is
        lacking, or how much of it.
        """
        if request.id in self.granted:
            return Reason(FITS, {})
        number = self.requests.number_of[request.id]
        if self._plain is None:
            stopped = 0
            for line in self.lines:
                stopped |= line.over_quota | line.held
            self._plain = flags(self._able & ~stopped).ljust(self.requests.by_age.all.bit_length(), b"\0")
        if self._plain[number]:
            return self._blocked_reason(request, number, with_figures)
        if not self._able & 1 << number:
            found = self._too_large(request) or self._below_threshold(request) or self._over_quota(request)
            assert found is not None, "these are the reasons for which a request is not able"
            return found
        if held_back := self._over_quota(request) or self._behind_own(request, number):
            return held_back
        return self._blocked_reason(request, number, with_figures)

    def _blocked_reason(self, request: Request, number: int, with_figures: bool) -> Reason:
        for name in sorted(request.demand):
            head = self._first_heads(name).get(number, request)
            if head is not request:
                return Reason(BEHIND, {"head": head.id, **(self._shortage(request) if with_figures else {})})
        return Reason(HEAD, self._shortage(request))

    def _first_heads(self, name: str) -> dict[int, Request]:
        """Map the number of each waiting request in a pool to the first blocked request that is in its way.

        A blocked request is in the way if it holds back the whole pool, or a machine that the waiting request could
        get.
        """
        if name not in self._heads_of:
            line, found = self.requests.lines[name], self._heads_of.setdefault(name, {})
            rest = line.order.all
            for head, kept in self._blocked[name].heads:
                behind = line.could_get.on(kept, rest) if kept else rest
                found.update(dict.fromkeys(numbers(behind), head))
                rest ^= behind
        return self._heads_of[name]

    def _too_large(self, request: Request) -> Reason | None:
        for name, wanted in request.demand.items():
            line = self.requests.lines[name]
            machines = line.machines
            if line.pool.machines:
                if not machines.large_enough(wanted, []):
                    lack = machines.lack(machines.capacity, wanted, machines.all, "capacity")
                    return Reason(TOO_LARGE, {"pool": name, **lack})
                continue
            for resource, amount in wanted.items():
                capacity = line.pool.capacity.get(resource, 0)
                if amount > capacity:
                    details = {"pool": name, "resource": resource, "wants": amount, "capacity": capacity}
                    return Reason(TOO_LARGE, details)
        return None

    def _below_threshold(self, request: Request) -> Reason | None:
        pools = self.requests.pools
        threshold, weight = threshold_milli(request, pools), weight_milli(request, pools, self.now_ms)
        if weight >= threshold:
            return None
        when_ms = eligible_ms(request, pools)
        details = {"weight_milli": weight, "threshold_milli": threshold, "eligible_in_ms": None}
        if when_ms is not None:
            details["eligible_in_ms"] = when_ms - self.now_ms
        return Reason(BELOW_THRESHOLD, details)

    def _over_quota(self, request: Request) -> Reason | None:
        for name, wanted in request.demand.items():
            line = self.requests.lines[name]
            quota = line.pool.quota_of(request.tenant)
            if not quota:
                continue
            used = line.tenants[request.tenant].used
            if (resource := exceeded_resource(quota_left(quota, used), wanted)) is not None:
                details = {"pool": name, "resource": resource, "wants": wanted[resource], "used": used.get(resource, 0)}
                return Reason(OVER_QUOTA, {**details, "quota": quota[resource], "tenant": request.tenant})
        return None

    def _behind_own(self, request: Request, number: int) -> Reason | None:
        for name, wanted in request.demand.items():
            line = self.requests.lines[name]
            if self.has_teams and line.held and line.held & 1 << number:
                holders = line.tenants[request.tenant].holders
                first = min(holders[resource] for resource in wanted if resource in holders)
                return Reason(BEHIND_OWN, {"request": self.requests.waiting[first[-1]].id})
        return None

    def _shortage(self, request: Request) -> dict[str, Any]:
        for name, wanted in request.demand.items():
            line = self.requests.lines[name]
            machines = line.machines
            if line.pool.machines:
                large_enough = machines.large_enough(wanted, request.avoid)
                if not machines.free.enough(wanted, large_enough):
                    return {"pool": name, **machines.lack(machines.free, wanted, large_enough, "free")}
                continue
            for resource, amount in wanted.items():
                free = self.free(line, resource)
                if amount > free:
                    return {"pool": name, "resource": resource, "wants": amount, "free": max(0, free)}
        return {}


def explain(requests: Requests, lines: list[Line], now_ms: Milliseconds, store_format: int) -> Decision:
    """A finished decision for a read, which can say why requests wait. Apply has already granted what fits."""
    decision = Decision(requests, lines, now_ms, store_format, explains=True)
    at_once(decision.run())
    return decision


def choose_grants(
    requests: Requests, now_ms: Milliseconds, store_format: int, promoted: list[Request] | None = None
) -> Steps[list[Request]]:
    """The requests to grant, with their machines, sorted by weight and age.

    `promoted` gets the blocked requests that must be protected from starvation. From now on they come first in their
    class, regardless of their tenants' fair shares (rule 7 above).
    """
    requests.advance(now_ms)
    if requests.settled_by_teams_rules != (store_format >= TEAMS_FORMAT):
        requests.settled_by_teams_rules = store_format >= TEAMS_FORMAT
        requests.unsettled.update(requests.lines)
    granted: list[Request] = []
    undecided = set(requests.unsettled)
    # The pools may be taken in any order. Pools that share a waiting request are decided together, so the decisions do
    # not affect each other.
    while undecided:
        decision = Decision(requests, requests.linked(undecided.pop()), now_ms, store_format)
        yield from decision.run()
        names = [line.name for line in decision.lines]
        undecided.difference_update(names)
        if decision.is_settled:
            requests.unsettled.difference_update(names)
        granted += decision.granted.values()
        if promoted is not None:
            promoted += decision.promoted.values()
    return sorted(granted, key=lambda one: (-weight_milli(one, requests.pools, now_ms), one.order, one.id))
