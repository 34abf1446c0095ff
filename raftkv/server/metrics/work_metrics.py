"""The gauges of job queues and pools. Only the leader has them, so that each appears once in a cluster.

Queues are keys, and a scrape cannot wait for reads. So it shows the last figures, and starts the next reading.
"""

import asyncio
import logging
import time
from collections import Counter
from importlib import import_module
from typing import TYPE_CHECKING, Any, Callable, Final, Sequence

from raftkv.common.printable import printable
from raftkv.errors import RaftKVError
from raftkv.server.api.local import LocalApi
from raftkv.server.metrics.scrape import Scrape
from raftkv.server.store.pools.line import Line
from raftkv.wire.identity import MEMBER

if TYPE_CHECKING:
    from raftkv.client.recipes.jobs.gauges import QueueFigures

log = logging.getLogger("raftkv.daemon.metrics")

QUEUES_MAX: Final = 50
POOLS_MAX: Final = 20
RESOURCES_MAX: Final = 8
TENANTS_MAX: Final = 10
OTHERS: Final = "(others)"
NO_TENANT: Final = "(none)"
# A result is used for at least so many seconds, and for so many times as long as it took.
REUSE_FIGURES: Final = 1.0, 20
REUSE_NAMES: Final = 10.0, 100


class QueueGauges:
    """The figures of the queues, as one member has last read them."""

    def __init__(self, api: LocalApi, is_leading: Callable[[], bool]) -> None:
        self._api = api
        self.is_leading = is_leading
        self._figures: Sequence[QueueFigures] = ()
        self._read_at_s = 0.0
        self._prefixes: Sequence[bytes] = ()
        self._searched_revision = 0
        self._next_read = self._next_search = 0.0
        self._task: asyncio.Task[None] | None = None

    def stop(self) -> None:
        """This member does not lead any more, or ends."""
        self._figures = ()
        if self._task is not None:
            self._task.cancel()

    def add_to(self, scrape: Scrape, *, shows_names: bool) -> None:
        """Add the last figures, and start the next reading if it is due."""
        loop = asyncio.get_running_loop()
        if not self.is_leading():
            self.stop()
        elif (self._task is None or self._task.done()) and loop.time() >= self._next_read:
            self._task = loop.create_task(self._read())
        names = _labels([queue.name.decode(errors="backslashreplace") for queue in self._figures], shows_names)
        queues = list(zip(names, self._figures, strict=True))
        jobs = {(name, state): count for name, queue in queues for state, count in queue.jobs.items()}
        scrape.gauge("raftkv_queue_jobs", "On the leader: jobs by queue and state", jobs, "queue", "state")
        workers = {(name,): queue.workers for name, queue in queues}
        scrape.gauge("raftkv_queue_workers", "On the leader: workers of a queue", workers, "queue")
        ages = {
            (name,): 0.0 if queue.queued_since_s is None else max(self._read_at_s - queue.queued_since_s, 0.0)
            for name, queue in queues
        }
        text = "On the leader: how long the oldest queued job has waited; 0 if none is queued"
        scrape.gauge("raftkv_queue_oldest_queued_seconds", text, ages, "queue")

    async def _read(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            # These imports take too long for the event loop.
            gauges: Any = await asyncio.to_thread(import_module, "raftkv.client.recipes.jobs.gauges")
            client: Any = await asyncio.to_thread(import_module, "raftkv.server.member_client")
            kv = client.MemberClient(self._api, MEMBER, reads_here=True)
            began, revision = loop.time(), self._api.view.revision
            if began >= self._next_search and revision != self._searched_revision:
                try:
                    self._prefixes, self._searched_revision = await gauges.find_queues(kv), revision
                finally:
                    self._next_search = _next_time(began, loop.time(), *REUSE_NAMES)
            began = loop.time()
            self._figures, self._read_at_s = await gauges.busiest(kv, self._prefixes, QUEUES_MAX), time.time()
            self._next_read = _next_time(began, loop.time(), *REUSE_FIGURES)
        except Exception as error:
            self._figures = ()  # a gap is better than figures that stand still
            level = logging.DEBUG if isinstance(error, RaftKVError) else logging.ERROR
            log.log(level, "cannot read the figures of job queues", exc_info=True)


def _next_time(began: float, now: float, seconds: float, durations: int) -> float:
    return now + max(seconds, durations * (now - began))


def add_pools(scrape: Scrape, lines: Sequence[Line], *, shows_names: bool) -> None:
    """Add the figures of the pools with the most requests, from the scheduler's index."""
    busiest = sorted(lines, key=lambda line: (-line.granted - line.order.all.bit_count(), line.name))[:POOLS_MAX]
    busiest.sort(key=lambda line: line.name)
    capacity, used, requests, tenant_used, tenant_waiting = (Counter[tuple[str, ...]]() for _ in range(5))
    for pool, line in zip(_labels([line.name for line in busiest], shows_names), busiest, strict=True):
        names = sorted(line.pool.capacity)[:RESOURCES_MAX]
        resources = dict(zip(names, _labels(names, shows_names), strict=True))
        for name, resource in resources.items():
            capacity[pool, resource], used[pool, resource] = line.pool.capacity[name], line.used.get(name, 0)
        requests[pool, "granted"], requests[pool, "waiting"] = line.granted, line.order.all.bit_count()
        waiting = {name: tenant.waiting.bit_count() for name, tenant in line.tenants.items()}
        first = sorted(waiting, key=lambda name: (-len(line.tenants[name].grants), -waiting[name], name))
        shown = sorted(first[:TENANTS_MAX])
        labels = dict(zip(shown, _labels([name or NO_TENANT for name in shown], shows_names), strict=True))
        for name, tenant in line.tenants.items():
            label = labels.get(name, OTHERS)
            tenant_waiting[pool, label] += waiting[name]
            for each, resource in resources.items():
                tenant_used[pool, label, resource] += tenant.used.get(each, 0)
    gauge = scrape.gauge
    gauge("raftkv_pool_capacity", "On the leader: what a pool has", capacity, "pool", "resource")
    gauge("raftkv_pool_used", "On the leader: what is granted of raftkv_pool_capacity", used, "pool", "resource")
    gauge("raftkv_pool_requests", "On the leader: granted and waiting requests", requests, "pool", "state")
    text = "On the leader: raftkv_pool_used by tenant"
    gauge("raftkv_pool_tenant_used", text, tenant_used, "pool", "tenant", "resource")
    gauge("raftkv_pool_tenant_waiting", "On the leader: waiting requests by tenant", tenant_waiting, "pool", "tenant")


def _labels(names: Sequence[str], shows_names: bool) -> list[str]:
    """The names as values of a label, or their places in the list where names are secret."""
    return [printable(name) if shows_names else f"#{place}" for place, name in enumerate(names, 1)]
