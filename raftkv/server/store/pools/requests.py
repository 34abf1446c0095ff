"""The requests of all pools, arranged for the scheduler: it decides without walking all of them.

Waiting requests that ask for the same with the same fixed weight are one queue. The oldest of them has the highest
weight at any time, and if it is passed over, so are the others. The amounts in use and the deadlines are kept, too.
"""

from heapq import heappop, heappush
from typing import Any, Iterator, Mapping, TypeAlias, ValuesView

from raftkv.common.units import Milliseconds
from raftkv.server.store.pools.model import MILLI, Pool, Request, eligible_ms, main_pool

QueueName: TypeAlias = tuple[Any, ...]
Queue: TypeAlias = dict[str, Request]  # waiting requests by id, oldest first


class Requests:
    """All requests by id.

    `used` has the amounts in use by pool and resource, `used_by` also by tenant, `used_on` by machine.
    """

    def __init__(self, pools: Mapping[str, Pool]) -> None:
        self._pools = pools
        self.by_id: dict[str, Request] = {}
        self._queue_of: dict[str, QueueName] = {}
        self._deadlines: list[
            tuple[Milliseconds, str]
        ] = []  # a heap; entries that do not hold any more stay for a while
        self.queues: dict[QueueName, Queue] = {}
        self.granted: dict[str, Request] = {}
        self.used: dict[tuple[str, str], int] = {}
        self.used_by: dict[tuple[str, str, str], int] = {}
        self.used_on: dict[tuple[str, str, str], int] = {}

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
        """Add or replace a request. New ones come in the order in which they were submitted."""
        if request.id in self.by_id:
            self._take_out(self.by_id[request.id])
        self.by_id[request.id] = request
        self._arrange(request)

    def drop(self, request_id: str) -> None:
        """Remove a request."""
        self._take_out(self.by_id.pop(request_id))

    def arrange_all(self) -> None:
        """Arrange all requests again, because the weights or thresholds of a pool have changed."""
        self._deadlines.clear()
        for request in self.by_id.values():
            self._take_out(request)
        for request in sorted(self.by_id.values(), key=lambda request: request.order):
            self._arrange(request)

    # Deadlines.

    def take_due(self, now_ms: Milliseconds) -> list[str]:
        """The ids of requests with a deadline that has passed, sorted. Each deadline is returned once."""
        due: set[str] = set()
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            due.add(heappop(self._deadlines)[1])
        return sorted(request_id for request_id in due if request_id in self.by_id)

    def next_deadline_ms(self, now_ms: Milliseconds) -> Milliseconds | None:
        """The next time at which a wait or a run exceeds its limit, or a weight reaches the threshold."""
        heap = self._deadlines
        while heap:
            when_ms, request_id = heap[0]
            request = self.by_id.get(request_id)
            if request is not None and when_ms in deadlines_ms(request, self._pools, now_ms):
                return when_ms
            heappop(heap)
        return None

    # Arrangement.

    def _arrange(self, request: Request) -> None:
        for when_ms in deadlines_ms(request, self._pools, request.submitted_ms):
            heappush(self._deadlines, (when_ms, request.id))
        if request.waits:
            name = self._queue_of[request.id] = self._queue_name(request)
            queue = self.queues.setdefault(name, {})
            is_last = not queue or next(reversed(queue.values())).order <= request.order
            queue[request.id] = request
            if not is_last:  # it waited in another queue before
                self.queues[name] = dict(sorted(queue.items(), key=lambda item: item[1].order))
        else:
            self.granted[request.id] = request
            self._use(request, 1)

    def _take_out(self, request: Request) -> None:
        name = self._queue_of.pop(request.id, None)
        if name is None:
            if self.granted.pop(request.id, None) is not None:
                self._use(request, -1)
            return
        queue = self.queues[name]
        del queue[request.id]
        if not queue:
            del self.queues[name]

    def _use(self, request: Request, sign: int) -> None:
        for pool, amounts in request.demand.items():
            for resource, amount in amounts.items():
                place, owner = (pool, resource), (pool, resource, request.tenant)
                self.used[place] = self.used.get(place, 0) + sign * amount
                self.used_by[owner] = self.used_by.get(owner, 0) + sign * amount
                if not self.used_by[owner]:
                    del self.used_by[owner]
                if pool in request.machines:
                    machine = (pool, request.machines[pool], resource)
                    self.used_on[machine] = self.used_on.get(machine, 0) + sign * amount
                    if not self.used_on[machine]:
                        del self.used_on[machine]

    def _queue_name(self, request: Request) -> QueueName:
        demand = tuple((pool, tuple(sorted(request.demand[pool].items()))) for pool in sorted(request.demand))
        pool = self._pools.get(main_pool(request))
        weight = request.weight * MILLI
        wants = demand, request.tenant, request.max_run_ms, tuple(request.avoid)
        if pool is None:
            return *wants, weight, 0
        weight += pool.classes.get(request.klass, 0) * MILLI
        return *wants, weight, pool.staleness_weight * request.staleness_ms


def deadlines_ms(request: Request, pools: Mapping[str, Pool], now_ms: Milliseconds) -> list[Milliseconds]:
    """The times at which the scheduler has to look at a request, although nothing else changes."""
    if request.notice_ms:
        return [request.ends_ms]
    if not request.waits:
        return [request.granted_ms + request.max_run_ms] if request.max_run_ms else []
    found = [request.submitted_ms + request.max_wait_ms] if request.max_wait_ms else []
    when_ms = eligible_ms(request, pools)
    if when_ms is not None and when_ms > now_ms:
        found.append(when_ms)
    return found
