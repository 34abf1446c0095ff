"""The requests of all pools, with indexes so that the scheduler need not examine every request.

Sets of waiting requests are integers with one bit per request (ladder.py). Each pool has an index of its requests
(line.py). This module also tracks the requests' deadlines, such as their limits on waiting and running.
"""

from heapq import heapify, heappop, heappush
from typing import Any, Iterator, Mapping, ValuesView

from raftkv.common.units import Milliseconds
from raftkv.server.store.pools.ladder import Bits, Ladder, numbers
from raftkv.server.store.pools.line import Line
from raftkv.server.store.pools.machines import NEVER_MS
from raftkv.server.store.pools.model import Pool, Request, eligible_ms, grace_ms, main_pool
from raftkv.server.store.steps import Pace, Steps


class Requests:
    """All requests by id.

    `unsettled` names the pools in which the scheduler might grant something; it skips the others. That is only an
    optimization: a member that has just started examines all pools, and makes the same grants.
    """

    def __init__(self, pools: Mapping[str, Pool]) -> None:
        self.pools = pools
        self.by_id: dict[str, Request] = {}
        self.granted: dict[str, Request] = {}
        self.lines: dict[str, Line] = {name: Line(name, pool) for name, pool in pools.items()}
        self.unsettled: set[str] = set()
        self.settled_by_teams_rules = False
        self.pace = Pace()
        # The waiting requests, by number. A set of requests is an integer (`Bits`), and the number is the request's bit
        # in it.
        self.waiting: dict[int, Request] = {}
        self.number_of: dict[str, int] = {}
        self.by_age = Ladder()
        # The waiting requests with a run limit, sorted by the longest time that they may hold a grant (`max_run_ms`
        # plus `grace_ms`).
        self.by_run = Ladder()
        self.in_several: Bits = 0  # The waiting requests that want more than one pool.
        self._numbers: Bits = 0
        # The requests whose weight (priority) is still below the minimum for a grant, `Pool.threshold`. Weight can grow
        # with age, and they are sorted by the time at which it reaches that minimum.
        self._early = Ladder()
        self._unable: Bits = 0
        # The next three dicts remember each request's sort key in `_early`, `by_run` and `Line.ends`. The key is needed
        # to remove the request from that index.
        self._early_ms: dict[int, Milliseconds] = {}
        self._run_ms: dict[int, Milliseconds] = {}
        self._ends_ms: dict[str, Milliseconds] = {}
        self._deadlines: list[tuple[Milliseconds, str]] = []  # A heap. Outdated entries are removed lazily.

    def __len__(self) -> int:
        return len(self.by_id)

    def __iter__(self) -> Iterator[str]:
        return iter(self.by_id)

    def __getitem__(self, request_id: str) -> Request:
        return self.by_id[request_id]

    def get(self, request_id: str) -> Request | None:
        return self.by_id.get(request_id)

    def values(self) -> ValuesView[Request]:
        return self.by_id.values()

    def set(self, request: Request) -> None:
        """Add or replace a request."""
        if request.id in self.by_id:
            self._take_out(self.by_id[request.id])
        self.by_id[request.id] = request
        self._arrange(request)

    def drop(self, request_id: str) -> None:
        """Remove a request."""
        self._take_out(self.by_id.pop(request_id))

    def follow_pool(self, name: str) -> Steps[None]:
        """A pool was added, replaced or deleted: update what depends on the settings that have changed."""
        pool, line = self.pools.get(name), self.lines.get(name)
        if pool is None:
            del self.lines[name]
            self.unsettled.discard(name)
            return
        if line is None:
            self.lines[name] = Line(name, pool)
            return
        old, line.pool = line.pool, pool
        if (old.machines, old.capacity, old.quotas) != (pool.machines, pool.capacity, pool.quotas):
            line.check_sizes(self.waiting, has_new_machines=old.machines != pool.machines)
            self._unable = 0
            for each in self.lines.values():
                self._unable |= each.unable
        waiting = [(self.waiting[number], number) for number in numbers(line.order.all)]
        if _order_settings(old) != _order_settings(pool):
            line.order = Ladder([line.place(request, number) for request, number in waiting])
            for request, number in waiting:
                self._set_lane(request, number)
                self._set_early(request, number)
                if self.pace.ends_step():
                    yield
            self._renew_deadlines()
        if old.grace_ms != pool.grace_ms:
            for request, number in waiting:
                self._run_ms[number] = self._longest_run_ms(request)
                if self.pace.ends_step():
                    yield
            self.by_run = Ladder([(run_ms, number) for number, run_ms in self._run_ms.items() if run_ms])
            for request in self.granted.values():
                if name in request.demand:
                    self.forget_end(request)
                    self.expect_end(request)
                    if self.pace.ends_step():
                        yield
        self.unsettled.add(name)
        for linked in [name, *line.links]:
            self.lines[linked].stale.update(self.lines[linked].tenants)

    # Queries and updates that the scheduler uses.

    def advance(self, now_ms: Milliseconds) -> None:
        """Mark a request as eligible if its weight (priority) has grown to the minimum for a grant by `now_ms`."""
        for number in numbers(self._early.below((now_ms + 1,))):
            self._early.remove((self._early_ms.pop(number), number))
            request = self.waiting[number]
            for name in request.demand:
                self.lines[name].stale.add(request.tenant)
                self.unsettled.add(name)

    def able(self) -> Bits:
        """The waiting requests that may be granted once there is room.

        Their weight (priority) has reached the minimum for a grant, `Pool.threshold`. Their demand would fit the
        capacity and the tenant's quota of each pool if nothing else were granted.
        """
        return self._numbers & ~(self._unable | self._early.all)

    def ever_able(self) -> Bits:
        """The waiting requests that may be granted once there is room, now or after their priority has grown enough."""
        return self.able() | self._early.below((NEVER_MS,)) & ~self._unable

    def end_ms(self, grant: Request) -> Milliseconds:
        """The time at which a granted request expires. The request must have a run limit (`max_run_ms`)."""
        return self._ends_ms[grant.id]

    def linked(self, name: str) -> list[Line]:
        """The pool `name` and all pools linked to it, directly or not. A waiting request links the pools it wants."""
        found = {name: self.lines[name]}
        unvisited = [name]
        while unvisited:
            for other in self.lines[unvisited.pop()].links:
                if other not in found:
                    found[other] = self.lines[other]
                    unvisited.append(other)
        return [found[each] for each in sorted(found)]

    def lane(self, request: Request) -> Line:
        """The pool whose settings decide a request's position in the queue.

        If the request wants several pools, those with fair sharing (`Pool.share`) are preferred. Ties go to the first
        pool by name.
        """
        shared = [name for name in request.demand if self.pools[name].share]
        return self.lines[min(shared) if shared else main_pool(request)]

    def use(self, request: Request, sign: int) -> None:
        for name in request.demand:
            self.lines[name].use(request, sign)

    def expect_end(self, request: Request) -> None:
        if request.max_run_ms:
            ends_ms = request.ends_ms if request.notice_ms else request.granted_ms + self._longest_run_ms(request)
            self._ends_ms[request.id] = ends_ms
            for name in request.demand:
                self.lines[name].expect_end(request, ends_ms, 1)

    def forget_end(self, request: Request) -> None:
        if request.id in self._ends_ms:
            ends_ms = self._ends_ms.pop(request.id)
            for name in request.demand:
                self.lines[name].expect_end(request, ends_ms, -1)

    # The deadlines of requests, such as their limits on waiting and running.

    def take_due(self, now_ms: Milliseconds) -> list[str]:
        """The ids of requests with a deadline that has passed, sorted. Each deadline is returned once."""
        due: set[str] = set()
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            due.add(heappop(self._deadlines)[1])
        return sorted(request_id for request_id in due if request_id in self.by_id)

    def next_deadline_ms(self, now_ms: Milliseconds) -> Milliseconds | None:
        """The next time at which a request exceeds its wait or run limit, or gains enough priority to be granted."""
        heap = self._deadlines
        while heap:
            when_ms, request_id = heap[0]
            request = self.by_id.get(request_id)
            if request is not None and when_ms in deadlines_ms(request, self.pools, now_ms):
                return when_ms
            heappop(heap)
        return None

    def _renew_deadlines(self) -> None:
        self._deadlines = [
            (when_ms, request.id)
            for request in self.by_id.values()
            for when_ms in deadlines_ms(request, self.pools, request.submitted_ms)
        ]
        heapify(self._deadlines)

    # Adding requests to the indexes, and removing them.

    def _arrange(self, request: Request) -> None:
        for when_ms in deadlines_ms(request, self.pools, request.submitted_ms):
            heappush(self._deadlines, (when_ms, request.id))
        self.unsettled.update(request.demand)
        if not request.waits:
            self.granted[request.id] = request
            self.use(request, 1)
            self.expect_end(request)
            return
        bit = ~self._numbers & (self._numbers + 1)  # This is the lowest bit that is not in use.
        number = self.number_of[request.id] = bit.bit_length() - 1
        self._numbers |= bit
        self.waiting[number] = request
        self.by_age.add((request.order, request.id, number))
        self._run_ms[number] = self._longest_run_ms(request)
        if request.max_run_ms:
            self.by_run.add((self._run_ms[number], number))
        if len(request.demand) > 1:
            self.in_several |= bit
        for name in request.demand:
            self.lines[name].add(request, number)
            self._unable |= self.lines[name].unable
        self._set_lane(request, number)
        self._set_early(request, number)

    def _take_out(self, request: Request) -> None:
        self.unsettled.update(request.demand)
        if self.granted.pop(request.id, None) is not None:
            self.use(request, -1)
            self.forget_end(request)
            return
        number = self.number_of.pop(request.id)
        others = ~(1 << number)
        del self.waiting[number]
        self._numbers &= others
        self._unable &= others
        self.in_several &= others
        self.by_age.remove((request.order, request.id, number))
        if run_ms := self._run_ms.pop(number):
            self.by_run.remove((run_ms, number))
        if number in self._early_ms:
            self._early.remove((self._early_ms.pop(number), number))
        for name in request.demand:
            self.lines[name].remove(request, number)

    def _set_lane(self, request: Request, number: int) -> None:
        if len(request.demand) > 1:
            for name in request.demand:
                self.lines[name].ranked &= ~(1 << number)
        self.lane(request).ranked |= 1 << number

    def _set_early(self, request: Request, number: int) -> None:
        if number in self._early_ms:
            self._early.remove((self._early_ms.pop(number), number))
        when_ms = eligible_ms(request, self.pools)
        if when_ms is None or when_ms > request.submitted_ms:
            self._early_ms[number] = NEVER_MS if when_ms is None else when_ms
            self._early.add((self._early_ms[number], number))

    def _longest_run_ms(self, request: Request) -> Milliseconds:
        return request.max_run_ms + grace_ms(request, self.pools) if request.max_run_ms else 0


def _order_settings(pool: Pool) -> tuple[Any, ...]:
    return pool.threshold, pool.age_weight, pool.staleness_weight, pool.classes, pool.share


def deadlines_ms(request: Request, pools: Mapping[str, Pool], now_ms: Milliseconds) -> list[Milliseconds]:
    """The times at which the scheduler must examine a request even if nothing else changes."""
    if request.notice_ms:
        return [request.ends_ms]
    if not request.waits:
        return [request.granted_ms + request.max_run_ms] if request.max_run_ms else []
    found = [request.submitted_ms + request.max_wait_ms] if request.max_wait_ms else []
    when_ms = eligible_ms(request, pools)
    if when_ms is not None and when_ms > now_ms:
        found.append(when_ms)
    return found
