"""The latest time at which a waiting request starts, if no request arrives and no pool or limit changes.

Simulating the scheduler with every grant running to its limit gives no upper bound. An early release changes
the choice of machines, the backfilled requests and the tenants' fair shares, which can delay a request. This module
computes two upper bounds that hold no matter when grants are released:

- `_in_order`, for a request whose predecessors in the queue are known and are never skipped. Backfill computes a latest
  start for the first blocked request (rule 6 of schedule.py); this does so for each request in turn.
- `_in_any_order`, for all others. A request only waits while a pool or its tenant's quota is full, and the grants and
  the requests that may come first can keep them full only for a limited time.

Each computation gives up after STEPS_MAX steps. Only reads use the result; applying the log does not depend on it.
"""

from heapq import heapify, heappop, heappush, merge
from typing import Any, Final, Iterator, NamedTuple

from raftkv.common.units import Milliseconds
from raftkv.server.store.pools.ladder import Bits, numbers
from raftkv.server.store.pools.line import Line
from raftkv.server.store.pools.machines import NEVER_MS
from raftkv.server.store.pools.model import Amounts, Request, eligible_ms, grace_ms
from raftkv.server.store.pools.schedule import Decision
from raftkv.wire.pool_tenants import quota_left
from raftkv.wire.pools import NEVER_STARTS, NO_RUN_LIMIT, TOO_MANY_REQUESTS

STEPS_MAX = 2_000  # One step examines one request, grant or machine.
# The number 1 in fixed-point form. It is the scale of a request's load: the fraction of a machine, a pool or a quota
# that the request occupies.
_WHOLE: Final = 1 << 40


class _Unknown(Exception):
    """No bound was found. `unlimited` is the grant or request that has no run limit, or None after too many steps."""

    def __init__(self, unlimited: Request | None = None) -> None:
        self.unlimited = unlimited


class _Planned(NamedTuple):
    """The forecast for a request further ahead in the queue: its latest end time, and the machines it may get."""

    ends_ms: Milliseconds
    id: str
    machines: Bits
    amounts: Amounts


def latest_start(decision: Decision, request: Request, before: Bits) -> dict[str, Any]:
    """The latest time at which `request` starts, as the field `latest_start` of POOL_WHY (wire/pools.py).

    `before` is the set of requests that are now ahead of it in the queue.
    """
    requests = decision.requests
    from_ms = eligible_ms(request, requests.pools)
    if from_ms is None or not requests.ever_able() >> requests.number_of[request.id] & 1:
        return {"unknown": NEVER_STARTS}
    bounds = _Bounds(decision, request, before, max(from_ms, decision.now_ms))
    starts_ms, unlimited = bounds.compute()
    if starts_ms < NEVER_MS:
        return {"wait_ms": starts_ms - request.submitted_ms, "max_wait_ms": request.max_wait_ms}
    if unlimited is None:
        return {"unknown": TOO_MANY_REQUESTS}
    # `unlimited` is the request without a run limit that prevents a bound. If it shares no pool with this request, the
    # user may have no right to see it, so the answer omits its id.
    if request.demand.keys().isdisjoint(unlimited.demand):
        return {"unknown": NO_RUN_LIMIT}
    return {"unknown": NO_RUN_LIMIT, "waiting" if unlimited.waits else "grant": unlimited.id}


class _Bounds:
    """The upper bounds on the start time of one request.

    A request's priority grows while it waits, and a pool may require a minimum priority. `from_ms` is when the request
    reaches that minimum, or now if it already has.
    """

    def __init__(self, decision: Decision, request: Request, before: Bits, from_ms: Milliseconds) -> None:
        self._requests = requests = decision.requests
        self._lines = decision.lines
        self._has_teams = decision.has_teams
        self._request = request
        self._from_ms = from_ms
        self._bit = 1 << requests.number_of[request.id]
        self._all = 0  # the waiting requests that can ever be granted
        for line in self._lines:
            self._all |= line.order.all & requests.ever_able()
        self._before = before & self._all
        self._steps = 0

    def compute(self) -> tuple[Milliseconds, Request | None]:
        """The smaller of the upper bounds on the start time that `_in_order` and `_in_any_order` compute.

        If neither finds a bound, the time is NEVER_MS. If the cause is a grant or request without a run limit, that one
        is the second result.
        """
        starts_ms, unlimited = NEVER_MS, None
        for bound in (self._in_order, self._in_any_order):
            self._steps = 0
            try:
                starts_ms = min(starts_ms, bound())
            except _Unknown as unknown:
                unlimited = unlimited or unknown.unlimited
                continue
            # If no request is ahead in the queue, the first bound (`_in_order`) is exact, so the second is not needed.
            if starts_ms < NEVER_MS and not self._before:
                break
        return starts_ms, unlimited

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > STEPS_MAX:
            raise _Unknown

    def _listed(self, bits: Bits) -> list[Request]:
        self._spend(bits.bit_count())
        return [self._requests.waiting[number] for number in numbers(bits)]

    def _run_ms(self, request: Request) -> Milliseconds:
        return request.max_run_ms + grace_ms(request, self._requests.pools) if request.max_run_ms else NEVER_MS

    # Finding the requests that can be granted before the one whose start time is being computed.

    def _keeps_place(self) -> bool:
        """Whether the order of the queue up to this request cannot change."""
        lines = self._lines
        # With the oldest store format (FIRST_FORMAT), the scheduler does not guarantee the order. It rounds priorities,
        # and its backfill ignores the end times of the grants that it has just made.
        if not self._has_teams or not self._bit & self._requests.able():
            return False
        if not any(line.pool.share for line in lines):
            # In pools that differ in `age_weight`, the requests gain weight at different rates and can change places.
            return len({line.slope for line in lines if line.ranked}) == 1
        if len(lines) > 1 or self._before or not self._request.is_promoted:
            return False
        # This request was moved ahead of the fair-share order so that it does not starve (`is_promoted`). A request
        # that waits for other machines can be moved ahead later too, and the higher priority then wins. So this request
        # is sure to stay first only if it waits for all machines or has the highest priority.
        return self._blocks_all(lines[0]) or 1 << lines[0].order.first(self._all)[-1] == self._bit

    def _blocks_all(self, line: Line) -> bool:
        wanted, machines = self._request.demand.get(line.name), line.machines
        return wanted is not None and machines.large_enough(wanted, self._request.avoid) == machines.all

    def _rivals(self) -> Bits:
        """The set of this request and all requests that may be granted while it waits."""
        first = self._before | self._bit
        is_barrier = all(self._blocks_all(line) and not (line.pool.backfill or line.pool.share) for line in self._lines)
        if not is_barrier or not self._keeps_place():
            return self._all
        may_be_passed_over = not all(self._within_quota(line, self._request.tenant, first) for line in self._lines)
        return self._all if may_be_passed_over else first

    def _within_quota(self, line: Line, name: str, among: Bits) -> bool:
        """Whether the quota of the tenant `name` allows granting all of its requests in `among` at the same time."""
        quota, tenant = line.pool.quota_of(name), line.tenants.get(name)
        if not quota or tenant is None:
            return True
        left = quota_left(quota, tenant.used)
        for number in numbers(tenant.waiting & among):
            self._spend(1)
            for resource, amount in self._requests.waiting[number].demand[line.name].items():
                if resource in left:
                    left[resource] -= amount
                    if left[resource] < 0:
                        return False
        return True

    # The upper bound for a request whose position in the queue is fixed.

    def _in_order(self) -> Milliseconds:
        """The latest start if requests start in queue order, each as soon as it fits.

        Returns NEVER_MS if this bound does not apply. Requests further back in the queue cannot delay this one, so they
        are ignored. Backfill gives them only resources that no request ahead needs, or resources that they return
        before a request ahead must start.
        """
        requests, now_ms = self._requests, self._from_ms
        if not self._keeps_place() or self._before & ~requests.able():
            return NEVER_MS
        ahead = self._before.bit_count()
        # In a pool with machines, the simulation below compares each request with all earlier ones that still run. Give
        # up at once if the estimated number of comparisons exceeds STEPS_MAX.
        if any(line.pool.machines and ahead * min(ahead // 2, line.granted) > STEPS_MAX for line in self._lines):
            raise _Unknown
        rivals, queue = self._rivals(), self._listed(self._before | self._bit)
        for name, tenant in {(name, one.tenant) for one in queue for name in one.demand}:
            if not self._within_quota(requests.lines[name], tenant, rivals):
                return NEVER_MS

        def sort_key(one: Request) -> tuple[Any, ...]:
            return requests.lane(one).place(one, 0)

        planned: dict[str, list[_Planned]] = {line.name: [] for line in self._lines}
        counted = {line.name: _Counted(line) for line in self._lines if not line.pool.machines}
        for one in sorted(queue, key=sort_key):
            for name, wanted in one.demand.items():
                line = requests.lines[name]
                if name in counted:
                    now_ms = max(now_ms, counted[name].room_ms(wanted))
                else:
                    now_ms = self._machine_ms(line, one, planned[name], now_ms)
                if now_ms >= NEVER_MS:
                    raise _Unknown(self._unlimited(line, one, planned[name]))
            ends_ms = min(NEVER_MS, now_ms + self._run_ms(one))
            for name, wanted in one.demand.items():
                machines = requests.lines[name].machines.large_enough(wanted, one.avoid)
                heappush(planned[name], _Planned(ends_ms, one.id, machines, wanted))
                if name in counted:
                    counted[name].take(ends_ms, one.id, wanted)
        return now_ms

    def _machine_ms(self, line: Line, request: Request, planned: list[_Planned], now_ms: Milliseconds) -> Milliseconds:
        """The time by which a machine has room for `request`, whichever machines the requests ahead of it get.

        The function counts *places*: a machine has one place for each copy of the request that would fit on it. The
        request is sure to fit once there are more places than the requests ahead of it can occupy.
        """
        machines, wanted = line.machines, request.demand[line.name]
        among, capacity = machines.large_enough(wanted, request.avoid), machines.capacity

        def places(free: Amounts) -> int:
            return max(0, min(free[resource] // amount for resource, amount in wanted.items()))

        while planned and planned[0].ends_ms <= now_ms:
            heappop(planned)
        self._spend(len(planned))
        if not planned:
            return max(now_ms, line.room_ms(wanted, among))
        most = places({name: capacity.of[capacity.largest([(name, NEVER_MS)], among)][name] for name in wanted})
        taken = {
            one.id: min(most, max(-(-one.amounts.get(name, 0) // amount) for name, amount in wanted.items()))
            for one in planned
            if one.machines & among
        }
        missing = 1 + sum(taken.values())
        for number in numbers(machines.free.enough(wanted, among)):
            self._spend(1)
            missing -= places(machines.free.of[number])
            if missing <= 0:
                return now_ms
        free_on: dict[str, Amounts] = {}
        planned_ends = sorted((one.ends_ms, one.id, "", one.amounts) for one in planned if one.id in taken)
        for ends_ms, request_id, machine, amounts in merge(_ends(line), planned_ends):
            self._spend(1)
            if request_id in taken:
                missing -= taken[request_id]
            elif machine in machines.number_of and among >> machines.number_of[machine] & 1:
                free = free_on.setdefault(machine, dict(machines.free.of[machines.number_of[machine]]))
                missing += places(free)
                for resource in wanted:
                    free[resource] += amounts.get(resource, 0)
                missing -= places(free)
            if missing <= 0:
                return max(now_ms, ends_ms)
        return NEVER_MS

    def _unlimited(self, line: Line, blocked: Request, planned: list[_Planned]) -> Request | None:
        """A grant, or a request ahead in the queue, that has no run limit and takes resources which `blocked` needs."""
        wanted = blocked.demand[line.name]
        among = line.machines.large_enough(wanted, blocked.avoid)
        holders = [one for one in _grants(line) if not one.max_run_ms and _is_on(line, one, among)]
        holders += [self._requests[one.id] for one in planned if one.ends_ms == NEVER_MS and _meet(one.machines, among)]
        return _largest([one for one in holders if not wanted.keys().isdisjoint(one.demand[line.name])], line, wanted)

    # The upper bound for any order of the queue.

    def _in_any_order(self) -> Milliseconds:
        """An upper bound on the start time that holds for any order of the queue.

        The request waits only while its tenant's quota is full, or while the first blocked request in the queue (this
        one or one ahead of it) does not fit. The bound adds up how long each of these conditions can last.
        """
        request, rivals = self._request, self._rivals()
        self._spend(sum(line.granted + (rivals & line.order.all).bit_count() for line in self._lines))
        starts_ms = self._from_ms
        for line in self._lines:
            machines, grants = line.machines, list(_grants(line))
            waiting = [self._requests.waiting[number] for number in numbers(rivals & line.order.all)]
            # Each member numbers the requests differently. Sorting by id makes all members give the same answer.
            waiting.sort(key=lambda one: one.id)
            by_machines: dict[Bits, list[Request]] = {}  # A pool without machines has a single entry, with the key 0.
            for one in waiting:
                by_machines.setdefault(machines.large_enough(one.demand[line.name], one.avoid), []).append(one)
            self._spend(max(0, len(by_machines) - 1) * (len(grants) + len(waiting)))
            for among, blocked in by_machines.items():
                capacity, levels = line.pool.capacity, machines.capacity
                if among:
                    wanted = {name for one in blocked for name in one.demand[line.name]}
                    capacity = {name: levels.of[levels.smallest([name], among)][name] for name in wanted}
                holders = [one for one in grants if _is_on(line, one, among)]
                holders += [one for others, some in by_machines.items() if _meet(others, among) for one in some]
                starts_ms += self._full_ms(line, capacity, among.bit_count() or 1, blocked, holders)
            if line.name in request.demand and not self._within_quota(line, request.tenant, rivals):
                own = [one for one in grants + waiting if one.tenant == request.tenant]
                quota = dict(line.pool.quota_of(request.tenant))
                starts_ms += self._full_ms(line, quota, 1, [one for one in own if one.waits], own)
        return starts_ms

    def _full_ms(
        self, line: Line, capacity: Amounts, count: int, blocked: list[Request], holders: list[Request]
    ) -> Milliseconds:
        """The longest total time for which `holders` can keep `count` machines of `capacity` full.

        A machine is full if one of the `blocked` requests does not fit on it.
        """
        full: Amounts = {}  # For each resource, the lowest usage at which a blocked request does not fit.
        for one in blocked:
            for resource, amount in one.demand[line.name].items():
                if resource in capacity:
                    full[resource] = min(full.get(resource, NEVER_MS), capacity[resource] - amount + 1)
        # `runs` has the remaining run time and the load of each request in `holders`. Its load is its demand divided by
        # the usage at which a machine counts as full, scaled so that _WHOLE is 1. So the loads on a full machine add up
        # to at least _WHOLE.
        runs: list[tuple[Milliseconds, int]] = []
        for one in holders:
            load = 0
            for resource, amount in one.demand[line.name].items():
                if resource in full:
                    load = max(load, -(-amount * _WHOLE // full[resource]))
            if load and one is not self._request:
                runs.append((self._left_ms(one), min(load, _WHOLE)))
        # Find the longest time T for which the requests in `runs` can keep all machines full. A request's load is the
        # part of a machine that it occupies. Requests that run for at least T occupy their part all the time, and
        # `lack` is the capacity that they leave free. The shorter requests must fill that capacity. `work` is the sum
        # of their load * run time, so they can fill it for T = work / lack.
        work, lack = 0, count * _WHOLE - sum(load for _, load in runs)
        for run_ms, load in sorted(runs):
            if lack > 0 and (run_ms == NEVER_MS or work < lack * run_ms):
                break
            if run_ms == NEVER_MS:
                unlimited = [one for one in holders if not one.max_run_ms and one is not self._request]
                raise _Unknown(_largest(unlimited, line, full))
            work += load * run_ms
            lack += load
        return work // lack

    def _left_ms(self, request: Request) -> Milliseconds:
        """The longest time that a grant or a waiting request can still run, counted from `self._from_ms`."""
        if request.waits or not request.max_run_ms:
            return self._run_ms(request)
        return max(0, self._requests.end_ms(request) - self._from_ms)


class _Counted:
    """A simulated pool without machines, in which each grant runs to its limit. Its time only moves forward."""

    def __init__(self, line: Line) -> None:
        self._free = {name: amount - line.used.get(name, 0) for name, amount in line.pool.capacity.items()}
        self._ends = [end for ends in line.ends.values() for end in ends]
        heapify(self._ends)

    def room_ms(self, wanted: Amounts) -> Milliseconds:
        """Simulate the ends of grants, earliest first, until `wanted` is free.

        Returns the time of the last such end: 0 if none was needed, NEVER_MS if `wanted` never becomes free.
        """
        ends_ms = 0
        while any(amount > self._free[resource] for resource, amount in wanted.items()):
            if not self._ends:
                return NEVER_MS
            ends_ms, _, amounts = heappop(self._ends)
            for resource, amount in amounts.items():
                self._free[resource] = self._free.get(resource, 0) + amount
        return ends_ms

    def take(self, ends_ms: Milliseconds, request_id: str, amounts: Amounts) -> None:
        heappush(self._ends, (ends_ms, request_id, amounts))
        for resource, amount in amounts.items():
            self._free[resource] -= amount


def _ends(line: Line) -> Iterator[tuple[Milliseconds, str, str, Amounts]]:
    """The grants with a run limit as (end, id, machine, amounts), in order of their ends. They are sorted lazily."""
    heap: list[tuple[Milliseconds, str, str, Amounts]] = []
    for first_ms, machine in line.first_ends:
        while heap and heap[0][0] < first_ms:
            yield heappop(heap)
        for ends_ms, request_id, amounts in line.ends[machine]:
            heappush(heap, (ends_ms, request_id, machine, amounts))
    while heap:
        yield heappop(heap)


def _grants(line: Line) -> Iterator[Request]:
    return (grant for tenant in line.tenants.values() for _, _, grant in tenant.grants)


def _is_on(line: Line, grant: Request, among: Bits) -> bool:
    """Whether a grant runs on one of the machines in `among`. It is always True in a pool without machines."""
    if not line.pool.machines:
        return True
    number = line.machines.number_of.get(grant.machines[line.name])
    return number is not None and bool(among >> number & 1)


def _meet(machines: Bits, others: Bits) -> bool:
    """Whether two requests compete for a machine, given the set of machines that each may get.

    In a pool without machines both sets are empty, and the result is True.
    """
    return machines == others or bool(machines & others)


def _largest(holders: list[Request], line: Line, resources: Amounts) -> Request | None:
    """Choose which of `holders` to report to the client as the reason why its request waits.

    Granted requests are preferred, then the one with the most of `resources`. Every member chooses the same one.
    """
    names = sorted(resources)

    def rank(one: Request) -> tuple[Any, ...]:
        amounts = one.demand[line.name]
        return resources.keys().isdisjoint(amounts), one.waits, [-amounts.get(name, 0) for name in names], one.id

    return min(holders, key=rank, default=None)
