"""Counts pool requests per user, tenant and pool, so that none of them can use up `pool_requests_max` alone."""

from typing import Iterable, NamedTuple

from raftkv.server.store.pools.model import Request
from raftkv.server.store.tally import Tally


class Holder(NamedTuple):
    """A group of requests that are counted together. A field that is None matches any pool, or any tenant."""

    pool: str | None
    tenant: str | None


def holders_of(user: str | None, pools: Iterable[str], tenant: str) -> list[str | Holder]:
    """The counters that a request adds to. The first is that of its user or, if it has no user, of its tenant."""
    of_tenant: list[str | Holder] = [Holder(None, tenant)] if tenant else []
    if user:
        return [user, *of_tenant]
    # A request without a user adds to two counters in each of its pools: its tenant's and the pool's total. It also
    # adds to its tenant's total over all pools. Requests without a tenant have no total over all pools, because they
    # may come from unrelated teams.
    return [*of_tenant, *(Holder(pool, each) for pool in pools for each in (tenant, None))]


class RequestCounts:
    """The number of granted and waiting requests per user, tenant and pool."""

    __slots__ = ("_holders", "tally")

    def __init__(self) -> None:
        self.tally = Tally()
        self._holders: dict[str, list[str | Holder]] = {}

    def set(self, request: Request) -> None:
        """Count a request, unless it is counted already."""
        if request.id not in self._holders:
            holders = self._holders[request.id] = holders_of(request.user, request.demand, request.tenant)
            for holder in holders:
                self.tally.add(holder, 1)

    def drop(self, request_id: str) -> None:
        for holder in self._holders.pop(request_id):
            self.tally.add(holder, -1)
