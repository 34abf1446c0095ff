"""The order of the jobs of a queue whose machines use a pool, and which of the jobs ask the pool for a grant.

A pool knows only the sum of all machines. If a job asked before a machine had room for it, its grant or its waiting
request would keep the pool from jobs that have room. So a job first gets its room, and then asks. The jobs therefore
compete for room in the order in which the pool would grant them:

1. Jobs go by the weight of their class, then by their tenant's share of a pool with `share`, and then as they do
   without a pool.
2. The jobs of one owner and class that compete for the same resources form a *line*. The first job of each line
   always gets a reservation.
3. A job can *keep its precedence*: it then comes before all shares of its class. Otherwise the jobs whose end it waits
   for would lower the shares of their tenants, who would take the room back. Such jobs go by when they began to
   keep it.
   - A job keeps its precedence if it has a grant, or has its room and waits for a grant.
   - The first job of a line keeps it once room is idle for it, once it waits for something that shares do not measure,
     or once its tenant holds nothing.
   - The first job of a line does not begin to keep it if it could then take the room that is reserved for an earlier
     job of the same owner and class.
4. While the pool lets a job wait, the later jobs of its line get no offer. A job that a quota stops, or that the pool
   passes over for another reason, takes no room either, unless it keeps its precedence.
"""

import math
from collections import Counter, defaultdict
from copy import deepcopy
from heapq import heappop, heappush
from typing import Final, Mapping, NamedTuple, Sequence

from raftkv.client.recipes.jobs.placement.amounts import fits, used_by
from raftkv.client.recipes.jobs.placement.plan import Candidate, Fleet, Head, JobOrder, Placement
from raftkv.client.recipes.jobs.placement.records import PRECEDENCE_START, Kind, Precedence
from raftkv.client.recipes.pool import PoolInfo, PoolRequest
from raftkv.common.units import Revision

JOBS: Final = "jobs"
"""Each job takes one unit of this resource, if the pool has it."""
ASKING_MAX: Final = 16
"""The most jobs of a line that ask at once. Only one asks after the pool has let a request of their owner wait."""
KEPT: Final = -1
"""What a job that keeps its precedence has in place of a share."""
SHARE_SCALE: Final = 10**9


def demand_of(kind: Kind, pool: PoolInfo) -> dict[str, int]:
    """What a job of this kind takes of the resources that the pool counts. If that is nothing, it needs no grant."""
    amounts = used_by(dict(kind.resources))
    demand = {name: math.ceil(amount * kind.workers) for name, amount in amounts.items() if name in pool.capacity}
    if JOBS in pool.capacity:
        demand.setdefault(JOBS, 1)
    return demand


def precedence_in_pool(precedence: Precedence, kind: Kind, pool: PoolInfo) -> Precedence:
    """The precedence of a job, given its precedence without a pool. PoolOrder fills in the share."""
    return (PRECEDENCE_START, -pool.settings["classes"].get(kind.priority_class, 0), 0, *precedence[1:])


def kept_precedence(precedence: Precedence, since: Revision) -> Precedence:
    """The precedence that a job keeps from a revision on, given the result of `precedence_in_pool`."""
    return (*precedence[:2], KEPT, since, *precedence[3:])


def is_kept(precedence: Precedence) -> bool:
    return len(precedence) > 2 and precedence[0] == PRECEDENCE_START and precedence[2] == KEPT


class Answers(NamedTuple):
    """What the pool has answered to the requests of a queue."""

    tenants: Mapping[tuple[str, str], str]
    """The tenant that the pool has chosen, by the tenant and the submitter of a job."""
    waiting: Mapping[str, bool]
    """The ids of the kinds that have a waiting request, and whether the pool passes over that request."""
    refused: Mapping[str, str]
    """The ids of the kinds whose requests the pool refuses, and why."""
    delayed: set[str]
    """The owners whose last request had to wait."""


class PoolOrder(JobOrder):
    """The order of one plan. `granted` are the grants of a pool with shares or quotas. `revision` is the queue's."""

    reserving_kinds_max = ASKING_MAX  # a reservation is the slowest step of a plan, and each line has one anyway

    def __init__(
        self, fleet: Fleet, pool: PoolInfo, granted: Sequence[PoolRequest], answers: Answers, revision: Revision
    ) -> None:
        self._fleet = fleet
        self._pool = pool
        self._answers = answers
        self._revision = revision
        self._granted: defaultdict[str, Counter[str]] = defaultdict(Counter)
        squares: Counter[str] = Counter()
        for grant in granted:
            self._granted[grant.tenant].update(demand := grant.demand.get(pool.name, {}))
            squares.update({name: amount**2 for name, amount in demand.items()})
        in_use = sum(self._granted.values(), Counter[str]())
        self._half_job = {name: squares[name] / amount / 2 for name, amount in in_use.items()}
        """Half the mean size of the running jobs, weighted by size: a large job also raises a share for longer."""
        self._held = deepcopy(self._granted)
        """What each tenant was granted, and what its jobs in this plan take."""
        # Each tenant has a heap, because its share rises during the plan. Jobs with a kept precedence are under None.
        self._heaps: dict[str | None, list[Head]] = {}
        self._lines: dict[Kind, object] = {}
        self._reserving: set[object] = set()
        self._reserved_unkept: defaultdict[tuple[str, str], set[int]] = defaultdict(set)
        """By owner and class: the machines that reserve room for jobs which do not keep their precedence."""
        self._closed: set[object] = set()
        self._asking: Counter[object] = Counter()
        self._is_settled = True
        """False once a job is about to ask or start. A later job must not take its room by keeping its precedence."""
        self.asking_without_room: set[Kind] = set()
        """The kinds that keep one request although they have no room, because the pool refuses or passes over it."""
        self.notes: dict[str, str] = {}
        """Why a kind has neither an offer nor a request, by its id."""

    def push(self, head: Head) -> None:
        job, _, kind, _ = head
        tenant = None if is_kept(job.precedence) else self._tenant_of(kind)
        heappush(self._heaps.setdefault(tenant, []), head)

    def pop(self) -> Head | None:
        while self._heaps:
            precedence, tenant = min(
                ((self._next_precedence(tenant), tenant) for tenant in self._heaps), key=lambda one: one[0]
            )
            job, number, kind, rest = heappop(self._heaps[tenant])
            if not self._heaps[tenant]:
                del self._heaps[tenant]
            if not job.awaits_grant or self._competes(kind, job):
                return job._replace(precedence=precedence), number, kind, rest
        return None

    def _competes(self, kind: Kind, job: Candidate) -> bool:
        """Whether a job that needs a grant may take room."""
        line, user = self._line_of(kind), (kind.tenant, kind.submitter)
        if self._asks_at_once(kind):
            self.asking_without_room.add(kind)
            return False
        if line in self._closed:
            return False
        if kind.submitter and self._pool.settings["quotas"] and user not in self._answers.tenants:
            self._closed.add(line)
            self.asking_without_room.add(kind)  # only the pool knows whose quota counts for this user
            return False
        if kind.id not in self._answers.waiting and not is_kept(job.precedence) and self._is_stopped_by_quota(kind):
            self._closed.add(line)
            self.notes[kind.id] = "it would exceed the quota of its tenant"
            return False
        if (is_passed_over := self._answers.waiting.get(kind.id)) is not None:
            self._closed.add(line)
        if is_passed_over:
            self.asking_without_room.add(kind)
        return not is_passed_over or is_kept(job.precedence)

    def _asks_at_once(self, kind: Kind) -> bool:
        """Whether the pool may refuse this kind. It then asks before it takes room, and its owner learns why."""
        settings = self._pool.settings
        return bool(
            kind.id in self._answers.refused
            or (kind.priority_class and kind.priority_class not in settings["classes"])
            or (kind.workers > 1 and settings.get("machines"))
            or self._exceeds(kind, self._pool.capacity, {})
            or self._exceeds(kind, self._quota_of(kind), {})
        )

    def _is_stopped_by_quota(self, kind: Kind) -> bool:
        """Whether a job is over its quota and has no room. With room it asks, and the pool has the last word."""
        if not self._exceeds(kind, self._quota_of(kind), self._granted[self._tenant_of(kind)]):
            return False
        amounts = used_by(dict(kind.resources))
        return sum(fits(amounts, self._fleet.machines[lease].free) for lease in self._fleet.able(kind)) < kind.workers

    def _quota_of(self, kind: Kind) -> Mapping[str, int]:
        quotas: Mapping[str, Mapping[str, int]] = self._pool.settings["quotas"]
        return quotas.get(self._tenant_of(kind), quotas.get("*", {}))

    def _exceeds(self, kind: Kind, limits: Mapping[str, int], held: Mapping[str, int]) -> bool:
        demand = demand_of(kind, self._pool)
        return any(held.get(name, 0) + demand[name] > limit for name, limit in limits.items() if name in demand)

    def must_reserve(self, kind: Kind, job: Candidate) -> bool:
        return job.grant is not None or self._line_of(kind) not in self._reserving

    def on_placed(self, placement: Placement) -> Placement:
        kind, offer, line = placement.kind, placement.offer, self._line_of(placement.kind)
        if offer.grant is not None:
            self._is_settled = False
            return placement
        demand = demand_of(kind, self._pool)
        # A reservation counts in the share, or the later jobs of its tenant could use up the share that it waits for.
        # A job that keeps its precedence waits for no share. Counting it would put the later jobs of this queue behind
        # the tenant's younger jobs in other queues, whose placers do not count it.
        if placement.fits_now or not is_kept(offer.precedence):
            self._held[self._tenant_of(kind)].update(demand)
        if placement.fits_now:
            self._asking[line] += offer.awaits_grant
            if self._asking[line] >= (1 if kind.owner in self._answers.delayed else ASKING_MAX):
                self._closed.add(line)
            keeps_precedence = kind.id in self._answers.waiting
            self._is_settled &= keeps_precedence
        else:
            keeps_precedence = line not in self._reserving and self._keeps_precedence(placement, demand)
            self._reserving.add(line)
        if keeps_precedence and self._is_settled and not is_kept(offer.precedence):
            return placement._replace(
                offer=offer._replace(precedence=kept_precedence(offer.precedence, self._revision))
            )
        if not placement.fits_now and not is_kept(offer.precedence):
            self._reserved_unkept[kind.owner, kind.priority_class].update(placement.machines)
        return placement

    def _keeps_precedence(self, placement: Placement, demand: Mapping[str, int]) -> bool:
        """Rule 3, for the first job of a line."""
        kind = placement.kind
        reserved = self._reserved_unkept[kind.owner, kind.priority_class]
        if reserved and not reserved.isdisjoint(self._fleet.able(kind)):
            return False
        if not self._pool.settings.get("share"):
            return True  # the lines alternate, as their requests would by age
        if not self._granted[self._tenant_of(kind)]:
            return True  # otherwise it could lose every tie with the tenants whose only job has just ended
        counted = {name: amount for name, amount in placement.offer.amounts.items() if name in demand}
        if all(idle.get(name, 0) >= amount for idle in placement.idle for name, amount in counted.items()):
            return True
        return placement.is_first and any(all(idle.get(name, 0) > 0 for name in counted) for idle in placement.idle)

    def _next_precedence(self, tenant: str | None) -> Precedence:
        precedence = self._heaps[tenant][0][0].precedence
        if tenant is None or not self._pool.settings.get("share"):
            return precedence
        weights, capacity = self._pool.settings.get("tenant_weights", {}), self._pool.capacity
        # A tenant's share is lowest when it gets its next job, by half a job on average. Without that half, the tenants
        # with small weights would get too much. A tenant that holds nothing still comes first.
        parts = (
            int(SHARE_SCALE * (held + self._half_job.get(name, 0)) / capacity[name])
            for name, held in self._held[tenant].items()
            if capacity.get(name)
        )
        return (*precedence[:2], max(parts, default=0) // weights.get(tenant, weights.get("*", 1)), *precedence[3:])

    def _tenant_of(self, kind: Kind) -> str:
        return self._answers.tenants.get((kind.tenant, kind.submitter), kind.owner)

    def _line_of(self, kind: Kind) -> object:
        if kind not in self._lines:
            resources = frozenset(demand_of(kind, self._pool))
            self._lines[kind] = kind.owner, kind.priority_class, resources, self._fleet.groups_for(kind)
        return self._lines[kind]
