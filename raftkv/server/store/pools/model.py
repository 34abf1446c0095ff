"""The replicated records of pools and requests, and the weight of a request at a given time.

A request waits until it is granted, and is deleted when it is released. Its weight is its priority. Weights are
computed in whole thousandths and times in whole milliseconds, so that every member computes the same order.
"""

from dataclasses import astuple, dataclass, field, replace
from typing import Any, Final, Mapping

import msgpack

from raftkv.common.units import Milliseconds, Revision
from raftkv.wire.pool_tenants import quota_of

HOUR_MS: Final = 3_600_000
MILLI: Final = 1_000

Amounts = dict[str, int]
Demand = dict[str, Amounts]


@dataclass(slots=True)
class Pool:
    """The capacity and rules of a pool.

    A quota limits what one tenant holds at a time. The quota named `*` applies to tenants without their own. If the
    pool has `machines`, its capacity is the sum of theirs, and each request gets one of them.
    """

    capacity: Amounts
    threshold: int = 0
    age_weight: int = 0
    staleness_weight: int = 0
    classes: dict[str, int] = field(default_factory=dict)
    quotas: dict[str, Amounts] = field(default_factory=dict)
    backfill: bool = False
    max_wait_ms: Milliseconds = 0
    max_run_ms: Milliseconds = 0
    grace_ms: Milliseconds = 0
    machines: dict[str, Amounts] = field(default_factory=dict)
    share: bool = False
    tenant_weights: dict[str, int] = field(default_factory=dict)
    # The highest weight that a user may give a request. With None, the limit depends on the user's permissions
    # (store/auth/tenants.py).
    weight_max: int | None = None

    def pack(self) -> bytes:
        fields = astuple(self)
        return _pack(fields, 10 if self.weight_max is None else len(fields))

    def quota_of(self, tenant: str) -> Mapping[str, int]:
        return quota_of(self.quotas, tenant)


@dataclass(slots=True)
class Request:
    """A request for resources of one or more pools, either waiting or granted.

    `token` is the fencing token of the grant, or 0 while the request waits. `notice_ms` is when the holder was given
    notice of revocation (0: not yet), and `ends_ms` is when the grant is revoked. `avoid` lists machines that the
    request gets only if no other one is large enough. `machines` has the granted machine for each pool.
    """

    id: str
    lease: int
    demand: Demand
    tenant: str
    klass: str
    weight: int
    staleness_ms: Milliseconds
    max_wait_ms: Milliseconds
    max_run_ms: Milliseconds
    submitted_ms: Milliseconds
    order: Revision
    token: Revision = 0
    granted_ms: Milliseconds = 0
    notice_ms: Milliseconds = 0
    ends_ms: Milliseconds = 0
    avoid: list[str] = field(default_factory=list)
    machines: dict[str, str] = field(default_factory=dict)
    # The user who made the request. It is empty if authentication was off, or if the store had its oldest format
    # (FIRST_FORMAT).
    user: str = ""
    # If True, the request comes first in its class, regardless of its tenant's fair share. The scheduler sets this so
    # that the request cannot starve (rule 7 of schedule.py).
    is_promoted: bool = False

    def pack(self) -> bytes:
        return _pack(astuple(self), 15)

    @property
    def waits(self) -> bool:
        return not self.token

    def is_same(self, other: "Request") -> bool:
        """Whether `other` has the same lease, demand, tenant and class, and so is a retry of this request."""
        return (
            self.lease == other.lease
            and self.demand == other.demand
            and self.tenant == other.tenant
            and self.klass == other.klass
        )

    def changed_to(self, other: "Request") -> "Request":
        """A copy of this request with the options of `other`, which is a later request with the same id.

        The request keeps its age. A grant whose revocation was already announced is returned unchanged.
        """
        if self.notice_ms:
            return self
        if not self.waits:
            return replace(self, max_run_ms=other.max_run_ms)
        return replace(
            self,
            weight=other.weight,
            staleness_ms=max(self.staleness_ms, other.staleness_ms - (other.submitted_ms - self.submitted_ms)),
            max_wait_ms=other.max_wait_ms,
            max_run_ms=other.max_run_ms,
            avoid=other.avoid,
        )


def _pack(fields: tuple[Any, ...], first_count: int) -> bytes:
    """Pack the fields, omitting empty trailing ones beyond the first `first_count`.

    A record that release 0.1 has stored has only these, and must keep its bytes, because members compare their stores.
    """
    while len(fields) > first_count and not fields[-1]:
        fields = fields[:-1]
    packed: bytes = msgpack.packb(list(fields))
    return packed


def unpack_pool(data: bytes) -> Pool:
    return Pool(*msgpack.unpackb(data))


def unpack_request(data: bytes) -> Request:
    return Request(*msgpack.unpackb(data))


def settings_of(pool: Pool) -> dict[str, Any]:
    """A pool's settings as a dict. Settings newer than the first version of POOL_SET are included only if set."""
    settings = {name: getattr(pool, name) for name in Pool.__dataclass_fields__}
    if pool.weight_max is None:
        del settings["weight_max"]
    for name in ("machines", "share", "tenant_weights"):
        if not settings[name]:
            del settings[name]
    return settings


def main_pool(request: Request) -> str:
    """The pool whose weights apply to the request: the first by name."""
    return min(request.demand)


def weight_milli(request: Request, pools: Mapping[str, Pool], now_ms: Milliseconds) -> int:
    """The request's priority, in thousandths of a point.

    It is the sum of the request's own weight, the weight of its class, and points for its age and staleness. Staleness
    is how out of date the data is that the client wants to process. The client gives the initial value, which then
    grows while the request waits.
    """
    pool = pools.get(main_pool(request))
    if pool is None:
        return request.weight * MILLI
    age_ms = max(0, now_ms - request.submitted_ms)
    grown = pool.age_weight * age_ms + pool.staleness_weight * (request.staleness_ms + age_ms)
    return (request.weight + pool.classes.get(request.klass, 0)) * MILLI + grown * MILLI // HOUR_MS


def threshold_milli(request: Request, pools: Mapping[str, Pool]) -> int:
    """The weight (priority) that a request needs before it can be granted: the highest threshold of its pools."""
    return max((pools[name].threshold for name in request.demand if name in pools), default=0) * MILLI


def grace_ms(request: Request, pools: Mapping[str, Pool]) -> Milliseconds:
    """How long a holder keeps its grant after the notice of its revocation: the longest `grace_ms` of its pools."""
    return max((pools[name].grace_ms for name in request.demand if name in pools), default=0)


def eligible_ms(request: Request, pools: Mapping[str, Pool]) -> Milliseconds | None:
    """When the request's weight (priority), which grows with age, reaches the minimum for a grant. None means never.

    It does not depend on the current time, so that a restarted member computes the same value.
    """
    pool = pools.get(main_pool(request))
    fixed = request.weight * MILLI if pool is None else (request.weight + pool.classes.get(request.klass, 0)) * MILLI
    missing = threshold_milli(request, pools) - fixed
    if missing <= 0:
        return request.submitted_ms
    if pool is None or not pool.age_weight + pool.staleness_weight:
        return None
    grown = missing * HOUR_MS - MILLI * pool.staleness_weight * request.staleness_ms
    return request.submitted_ms + max(0, -(-grown // (MILLI * (pool.age_weight + pool.staleness_weight))))
