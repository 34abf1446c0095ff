"""The index of one pool: its waiting requests by order, demand and tenant, and what its grants hold.

All of it is derived from the records of pools and requests. A set of requests is an integer with one bit per request
(ladder.py). Members assign these bits differently, so no result may depend on which bit a request has.
"""

from bisect import bisect_left, insort
from functools import reduce
from itertools import compress
from operator import or_
from typing import Final

from raftkv.common.units import Milliseconds, Revision
from raftkv.server.store.pools.ladder import Bits, Item, Ladder, flags, numbers
from raftkv.server.store.pools.machines import NEVER_MS, Ends, Levels, Machines
from raftkv.server.store.pools.model import HOUR_MS, Amounts, Pool, Request
from raftkv.wire.pool_tenants import dominant_share, exceeded_resource, quota_left, weight_of

NO_MACHINE: Final = ""
_BEFORE_ALL_SHARES: Final = -1
_LEFT_MAX = 32
_ROOMS_MAX: Final = 32
_KNOWN_MAX: Final = 128


class Tenant:
    """What one tenant waits for and holds in a pool."""

    __slots__ = ("grants", "holders", "share_items", "used", "waiting")

    def __init__(self) -> None:
        self.waiting: Bits = 0
        self.used: Amounts = {}
        self.grants: list[tuple[Revision, str, Request]] = []  # The grant that was requested first comes first.
        # For each resource, the tenant's first waiting request that is currently over the quota.
        self.holders: dict[str, Item] = {}
        self.share_items: list[Item] = []


class Line:
    """The index of one pool's queue and grants.

    The attributes `over_quota`, `held` and `shares` are up to date only after a call of `refresh`.
    """

    def __init__(self, name: str, pool: Pool) -> None:
        self.name = name
        self.pool = pool
        self.order = Ladder()  # All waiting requests, sorted by the key that the method `place` returns.
        # The requests whose queue position is decided by this pool's settings. If a request asks for several pools, the
        # settings of only one of them decide.
        self.ranked: Bits = 0
        self.wants: dict[str, Ladder] = {}  # For each resource, the requests sorted by the amount that they want.
        self.avoiders: dict[str, Bits] = {}  # For each machine, the requests that avoid it.
        self.cornered: Bits = 0  # The requests that avoid every machine that is large enough for them.
        self.unable: Bits = 0  # The requests that are larger than the pool or than their tenant's whole quota.
        self.over_quota: Bits = 0
        # The requests that wait behind a request of their own tenant that is currently over the quota.
        self.held: Bits = 0
        # The requests that were moved ahead of the fair-share order so that they do not starve (`Request.is_promoted`).
        self.keeping: Bits = 0
        self.shares = Ladder(bits_of=int)  # The fair-share order: (share of the pool, tenant, its requests).
        self.tenants: dict[str, Tenant] = {}
        self.stale: set[str] = set()  # The tenants whose quota state and fair share are out of date.
        # A request can ask for several pools. This counts, per other pool, the requests waiting here that ask for it.
        self.links: dict[str, int] = {}
        self.granted = 0
        self.used: Amounts = {}
        self.used_on: dict[str, Amounts] = {}
        self.ends: dict[str, Ends] = {}  # The end times of grants by machine. A pool without machines uses NO_MACHINE.
        # For each machine, the earliest time at which one of its grants expires. The list is sorted by time.
        self.first_ends: list[tuple[Milliseconds, str]] = []
        self.set_machines()

    @property
    def slope(self) -> int:
        """The weight, in points, that a waiting request gains per hour."""
        return self.pool.age_weight + self.pool.staleness_weight

    def place(self, request: Request, number: int) -> Item:
        """The sort key of a waiting request in the queue.

        A request's weight is its priority, which grows while it waits. All requests gain weight at the same rate, so
        their order never changes. The key's second field is therefore the weight that the request would have had at
        time 0. It is negated, so that the highest weight sorts first, and multiplied by HOUR_MS, so that it is an
        integer.
        """
        pool = self.pool
        of_class = pool.classes.get(request.klass, 0)
        weight = (request.weight + of_class) * HOUR_MS + pool.staleness_weight * request.staleness_ms
        lead = -of_class if pool.share else 0
        return lead, self.slope * request.submitted_ms - weight, request.order, request.id, number

    # Updating the index when requests, grants or machines change.

    def set_machines(self) -> None:
        self.machines = Machines(self.pool.machines, self.used_on)
        # Cached results of `room_ms`: the time, the machine that has room then, and the machines changed since.
        self._rooms: dict[Item, tuple[Milliseconds, str, set[str]]] = {}
        self.could_get = Matches(self, self.machines.capacity)
        self.fit_now = Matches(self, self.machines.free)

    def add(self, request: Request, number: int) -> None:
        bit = 1 << number
        self.order.add(self.place(request, number))
        for resource, amount in request.demand[self.name].items():
            if resource not in self.wants:
                self.wants[resource] = Ladder()
            self.wants[resource].add((amount, number))
        for machine in request.avoid:
            self.avoiders[machine] = self.avoiders.get(machine, 0) | bit
        self._tenant(request.tenant).waiting |= bit
        self._link(request, 1)
        if request.is_promoted:
            self.keeping |= bit
        wanted, quota = request.demand[self.name], self.pool.quota_of(request.tenant)
        if self.pool.machines:
            is_too_large = not self.machines.large_enough(wanted, [])
            self._check_avoid(request, number)
            self.could_get.add(request, number)
            self.fit_now.add(request, number)
        else:
            is_too_large = any(amount > self.pool.capacity.get(resource, 0) for resource, amount in wanted.items())
        if is_too_large or exceeded_resource(quota, wanted) is not None:
            self.unable |= bit

    def check_sizes(self, waiting: dict[int, Request], *, has_new_machines: bool) -> None:
        """Recompute which requests are too large to be granted, after the capacity, machines or quotas changed."""
        if has_new_machines:
            self.set_machines()
            self.cornered = 0
            for number in numbers(reduce(or_, self.avoiders.values(), 0)):
                self._check_avoid(waiting[number], number)
        if self.pool.machines:
            self.unable = self.order.all ^ self.could_get.on(self.machines.all, self.order.all)
        else:
            self.unable = self.order.all ^ self.within(self.pool.capacity, self.order.all)
        for name, tenant in self.tenants.items():
            for resource, limit in self.pool.quota_of(name).items():
                if resource in self.wants:
                    self.unable |= tenant.waiting & self.wants[resource].above(limit)

    def _check_avoid(self, request: Request, number: int) -> None:
        avoided = self.machines.named(request.avoid)
        if avoided and avoided & self.machines.large_enough(request.demand[self.name], request.avoid):
            self.cornered |= 1 << number

    def remove(self, request: Request, number: int) -> None:
        others = ~(1 << number)
        self.order.remove(self.place(request, number))
        for resource, amount in request.demand[self.name].items():
            self.wants[resource].remove((amount, number))
            if not self.wants[resource].all:
                del self.wants[resource]
        for machine in request.avoid:
            if rest := self.avoiders.pop(machine, 0) & others:
                self.avoiders[machine] = rest
        self.could_get.remove(request, number)
        self.fit_now.remove(request, number)
        self._tenant(request.tenant).waiting &= others
        self._link(request, -1)
        self.ranked &= others
        self.cornered &= others
        self.unable &= others
        self.over_quota &= others
        self.held &= others
        self.keeping &= others

    def use(self, request: Request, sign: int) -> None:
        """Add a grant's resources to the usage if `sign` is 1, or subtract them if it is -1."""
        tenant, amounts = self._tenant(request.tenant), request.demand[self.name]
        self.granted += sign
        _add(self.used, amounts, sign)
        _add(tenant.used, amounts, sign)
        if sign > 0:
            insort(tenant.grants, (request.order, request.id, request))
        else:
            del tenant.grants[bisect_left(tenant.grants, (request.order, request.id))]
        machine = request.machines.get(self.name)
        if machine is not None:
            self._note_change(machine)
            _add(self.used_on.setdefault(machine, {}), amounts, sign)
            if not self.used_on[machine]:
                del self.used_on[machine]
            if machine in self.machines.number_of:  # The machine may have been removed from the pool.
                self.fit_now.change(self.machines.number_of[machine])
                for resource, amount in amounts.items():
                    self.machines.free.add(self.machines.number_of[machine], resource, -sign * amount)

    def expect_end(self, request: Request, ends_ms: Milliseconds, sign: int) -> None:
        """Record the time at which a grant expires if `sign` is 1, or remove that record if it is -1."""
        machine = request.machines.get(self.name, NO_MACHINE)
        self._note_change(machine)
        ends = self.ends.setdefault(machine, Ends())
        if ends:
            del self.first_ends[bisect_left(self.first_ends, (ends.first_ms, machine))]
        ends.change(ends_ms, request.id, request.demand[self.name], sign)
        if ends:
            insort(self.first_ends, (ends.first_ms, machine))
        else:
            del self.ends[machine]

    def _tenant(self, name: str) -> Tenant:
        self.stale.add(name)
        if name not in self.tenants:
            self.tenants[name] = Tenant()
        return self.tenants[name]

    def _link(self, request: Request, sign: int) -> None:
        _add(self.links, {name: 1 for name in request.demand if name != self.name}, sign)

    # Applying the tenants' quotas, and ordering the tenants by fair share.

    def refresh(self, able: Bits, waiting: dict[int, Request]) -> None:
        """Recompute the quota state and fair shares of changed tenants, and the requests that fit changed machines.

        `able`: the requests that may be granted once there is room. They have the minimum priority that their pools
        require, and are not too large (`Requests.able`).
        """
        self.could_get.update()
        self.fit_now.update()
        # Remove all outdated items from `shares` before adding any. Each item holds a bit set of one tenant's requests,
        # and these sets must not overlap. An outdated item may still hold the bit of a removed request, which another
        # tenant's new request has reused.
        for name in self.stale:
            while self.tenants[name].share_items:
                self.shares.remove(self.tenants[name].share_items.pop())
        for name in self.stale:
            tenant = self.tenants[name]
            if not tenant.waiting and not tenant.grants:
                del self.tenants[name]
                continue
            self._apply_quota(name, tenant, able)
            if self.pool.share and tenant.waiting:
                self._rank_by_share(name, tenant, able, waiting)
        self.stale.clear()

    def _apply_quota(self, name: str, tenant: Tenant, able: Bits) -> None:
        over = held = 0
        tenant.holders.clear()
        for resource, left in quota_left(self.pool.quota_of(name), tenant.used).items():
            if resource in self.wants and resource in tenant.used:
                found = tenant.waiting & able & self.wants[resource].above(left)
                if found:
                    over |= found
                    first = tenant.holders[resource] = self.order.first(found)
                    held |= tenant.waiting & self.wants[resource].all & ~self.order.below((*first, 0))
        if over or self.over_quota:
            self.over_quota = self.over_quota & ~tenant.waiting | over
        if held or self.held:
            self.held = self.held & ~tenant.waiting | held

    def _rank_by_share(self, name: str, tenant: Tenant, able: Bits, waiting: dict[int, Request]) -> None:
        rest = tenant.waiting
        if keeping := rest & self.keeping:
            tenant.share_items.append((_BEFORE_ALL_SHARES, name, keeping))
            rest ^= keeping
        if tenant.grants and rest & able & self.ranked:
            # Tenants that use less of the pool go first. A tenant's small requests could overtake its large one and
            # keep its usage high, so that the large one starves. To prevent that, the tenant's first waiting request is
            # ranked by a usage that leaves out the grants that have overtaken it.
            number = self.order.first(rest & able & self.ranked)[-1]
            first, used = waiting[number], dict(tenant.used)
            for _, _, grant in tenant.grants[bisect_left(tenant.grants, (first.order + 1,)) :]:
                if grant.klass == first.klass and grant.weight <= first.weight:
                    _add(used, grant.demand[self.name], -1)
            if used != tenant.used:
                tenant.share_items.append((self.dominant(name, used)[0], name, 1 << number))
                rest ^= 1 << number
        if rest:
            tenant.share_items.append((self.dominant(name, tenant.used)[0], name, rest))
        for item in tenant.share_items:
            self.shares.add(item)

    def weight_of(self, tenant: str) -> int:
        return weight_of(self.pool.tenant_weights, tenant)

    def dominant(self, tenant: str, used: Amounts) -> tuple[int, str]:
        """The tenant's share if it holds `used`, and the resource that determines it."""
        return dominant_share(used, self.pool.capacity, self.weight_of(tenant))

    def room_ms(self, wanted: Amounts, among: Bits) -> Milliseconds:
        """The time by which `wanted` is sure to be free on a machine in `among`. 0 means now.

        It assumes that every grant runs to its limit, and that no other request is granted.
        """
        machines = self.machines
        if machines.free.enough(wanted, among):
            return 0

        def on(name: str, before_ms: Milliseconds) -> Milliseconds:
            number = machines.number_of.get(name)
            if number is None or not among >> number & 1 or name not in self.ends:
                return before_ms
            return self.ends[name].room_ms(wanted, machines.free.of[number], before_ms)

        # The cached result of an earlier call still holds for the machines that have not changed since.
        question = (among, *wanted.items())
        room_ms, best, changed = self._rooms.pop(question, (NEVER_MS, NO_MACHINE, None))
        if changed is None or (best in changed and on(best, NEVER_MS) > room_ms):
            room_ms, best, candidates = NEVER_MS, NO_MACHINE, self.first_ends
        else:
            candidates = [(0, name) for name in changed]
        for first_ms, name in candidates:
            if first_ms >= room_ms:
                break
            if (found_ms := on(name, room_ms)) < room_ms:
                room_ms, best = found_ms, name
        if len(self._rooms) >= _ROOMS_MAX:
            del self._rooms[next(iter(self._rooms))]
        self._rooms[question] = room_ms, best, set()
        return room_ms

    def _note_change(self, machine: str) -> None:
        for _, _, changed in self._rooms.values():
            changed.add(machine)

    def within(self, has: Amounts, among: Bits) -> Bits:
        """The requests in `among` whose demand in this pool fits into the amounts `has`."""
        for resource, ladder in self.wants.items():
            if among:
                among ^= among & ladder.above(has.get(resource, 0))
        return among


class Matches:
    """For each machine of a pool, the waiting requests that fit on it and do not avoid it.

    Each set has one bit per request. The bit of a removed request is cleared lazily, because the next new request
    reuses that bit and often fits on the same machines.
    """

    __slots__ = ("_known", "_left", "_levels", "_line", "_of", "_outdated")

    def __init__(self, line: Line, levels: Levels) -> None:
        self._line = line
        self._levels = levels
        self._of: list[Bits] = [0] * len(levels.of)
        self._outdated: Bits = line.machines.all  # The machines that `update` must recompute.
        # Each machine has a bit set of the requests that fit on it. A removed request's bit is cleared lazily. This
        # maps the number of such a bit to the machines that still have it set.
        self._left: dict[int, Bits] = {}
        # A cache of the method `on`: for a set of machines, the requests that fit on one of them.
        self._known: dict[Bits, Bits] = {}

    def add(self, request: Request, number: int) -> None:
        bit, machines = 1 << number, self._machines_of(request)
        for machine in numbers(machines ^ self._left.pop(number, 0)):
            self._of[machine] ^= bit
        for asked, found in self._known.items():
            self._known[asked] = found | bit if asked & machines else found & ~bit

    def remove(self, request: Request, number: int) -> None:
        if machines := self._machines_of(request):
            self._left[number] = machines
        if len(self._left) > _LEFT_MAX:
            others = ~sum(1 << each for each in self._left)
            self._of = [found & others for found in self._of]
            self._left.clear()

    def change(self, machine: int) -> None:
        self._outdated |= 1 << machine

    def on(self, machines: Bits, among: Bits) -> Bits:
        """The requests in `among` that fit on at least one of `machines`."""
        if not machines or not among:
            return 0
        self.update()
        if machines not in self._known:
            if len(self._known) > _KNOWN_MAX:
                self._known.clear()
            self._known[machines] = reduce(or_, filter(None, compress(self._of, flags(machines))), 0)
        return self._known[machines] & among

    def update(self) -> None:
        line, outdated = self._line, self._outdated
        if outdated:
            for machine in numbers(outdated):
                avoiding = line.avoiders.get(line.machines.names[machine], 0) & ~line.cornered
                self._of[machine] = line.within(self._levels.of[machine], line.order.all ^ avoiding)
            self._left = {number: machines & ~outdated for number, machines in self._left.items()}
            self._known = {machines: found for machines, found in self._known.items() if not machines & outdated}
            self._outdated = 0

    def _machines_of(self, request: Request) -> Bits:
        wanted, machines = request.demand[self._line.name], self._line.machines
        among = machines.all ^ self._outdated
        if request.avoid:
            among &= machines.large_enough(wanted, request.avoid)
        return self._levels.enough(wanted, among)


def _add(total: Amounts, amounts: Amounts, sign: int) -> None:
    for name, amount in amounts.items():
        total[name] = total.get(name, 0) + sign * amount
        if not total[name]:
            del total[name]
