"""The machines of pools: which one a request gets.

A request gets the machine on which the least is left afterwards, so that large ones stay free for large requests. One
that has to wait keeps every machine that is large enough for it from later requests, and leaves them the others.
"""

from typing import Any, Final, Mapping, Sequence, TypeAlias

from raftkv.common.units import Milliseconds
from raftkv.server.store.pools.model import Amounts, Pool, Request

Place: TypeAlias = tuple[str, str, str]  # a pool, a machine and a resource

_NEVER_MS: Final = 1 << 62


class _Wish:
    """What requests that want the same of a pool can get. `fitting` and `shortage` hold until the next grant."""

    __slots__ = ("fitting", "is_kept", "large_enough", "shortage")

    def __init__(self, large_enough: list[str]) -> None:
        self.large_enough = large_enough
        self.fitting: list[str] | None = None
        self.shortage: dict[str, Any] | None = None
        self.is_kept = False


class Machines:
    """The use of all machines during one decision."""

    def __init__(self, pools: Mapping[str, Pool], used: Mapping[Place, int]) -> None:
        self._pools = pools
        self._used = used
        # By pool and machine. Filled at the first look at a pool.
        self._free: dict[str, dict[str, Amounts]] = {}
        self._wishes: dict[tuple[Any, ...], _Wish] = {}
        self._kept_for: dict[str, dict[str, Request]] = {}  # by pool and machine, the first request that waits for it

    def free(self, pool: str) -> dict[str, Amounts]:
        """What is free on each machine. It can be negative after a change of the capacity."""
        free = self._free.get(pool)
        if free is None:
            used = self._used
            free = self._free[pool] = {
                machine: {name: amount - used.get((pool, machine, name), 0) for name, amount in capacity.items()}
                for machine, capacity in self._pools[pool].machines.items()
            }
        return free

    def allocate(self, request: Request) -> None:
        """Count what a request uses on the machines that it got."""
        for pool, machine in request.machines.items():
            free = self.free(pool).get(machine, {})  # {}: it was removed
            for resource, amount in request.demand[pool].items():
                free[resource] = free.get(resource, 0) - amount
        if request.machines:
            for wish in self._wishes.values():
                wish.fitting = wish.shortage = None

    def _wish(self, request: Request, pool: str) -> _Wish:
        demand = request.demand[pool]
        name = (pool, *demand.items(), *request.avoid)
        wish = self._wishes.get(name)
        if wish is None:
            found = [
                machine
                for machine, capacity in self._pools[pool].machines.items()
                if all(amount <= capacity.get(resource, 0) for resource, amount in demand.items())
            ]
            wish = _Wish([machine for machine in found if machine not in request.avoid] or found)
            self._wishes[name] = wish
        return wish

    def large_enough(self, request: Request, pool: str) -> list[str]:
        """The machines that the request can ever get. It gets one to avoid only if all of them are such."""
        return self._wish(request, pool).large_enough

    def fitting(self, request: Request, pool: str) -> list[str]:
        """The machines on which it would fit now."""
        wish = self._wish(request, pool)
        if wish.fitting is None:
            demand, free = request.demand[pool].items(), self.free(pool)
            wish.fitting = [
                machine
                for machine in wish.large_enough
                if all(amount <= free[machine].get(resource, 0) for resource, amount in demand)
            ]
        return wish.fitting

    def best(self, request: Request, pool: str, machines: Sequence[str]) -> str:
        """The one on which the least is left of what the request wants."""
        resources, free = sorted(request.demand[pool]), self.free(pool)
        return min(machines, key=lambda name: ([free[name].get(resource, 0) for resource in resources], name))

    def keep_for(self, request: Request, pool: str) -> None:
        """Later requests do not get the machines that this one waits for."""
        wish = self._wish(request, pool)
        if not wish.is_kept:
            wish.is_kept = True
            kept = self._kept_for.setdefault(pool, {})
            for machine in wish.large_enough:
                kept.setdefault(machine, request)

    def kept_for(self, pool: str, machine: str) -> Request | None:
        return self._kept_for.get(pool, {}).get(machine)

    def first_before(self, request: Request, pool: str) -> Request | None:
        """An earlier request that waits for a machine that this one could get."""
        kept = self._kept_for.get(pool)
        if kept is None:
            return None
        return next((kept[machine] for machine in self.large_enough(request, pool) if machine in kept), None)

    def are_all_kept(self, pool: str) -> bool:
        return self._kept_for.get(pool, {}).keys() >= self._pools[pool].machines.keys()

    def shortage(self, request: Request, pool: str) -> dict[str, Any]:
        """What is missing on the machine that has most of what the request wants."""
        wish = self._wish(request, pool)
        if wish.shortage is None:
            free = self.free(pool)
            wish.shortage = self._nearest(request, pool, {each: free[each] for each in wish.large_enough}, "free")
        return wish.shortage

    def lacking_capacity(self, request: Request, pool: str) -> dict[str, Any]:
        """The same for a request that is too large for each machine."""
        return self._nearest(request, pool, self._pools[pool].machines, "capacity")

    def _nearest(self, request: Request, pool: str, has: Mapping[str, Amounts], what: str) -> dict[str, Any]:
        wanted = sorted(request.demand[pool].items())
        machine = max(has, key=lambda name: ([min(has[name].get(each, 0), amount) for each, amount in wanted], name))
        resource, amount = next(each for each in wanted if each[1] > has[machine].get(each[0], 0))
        available = max(0, has[machine].get(resource, 0))
        return {"pool": pool, "machine": machine, "resource": resource, "wants": amount, what: available}

    def start_ms(
        self, request: Request, pool: str, ends: Sequence[tuple[Milliseconds, Request]], now_ms: Milliseconds
    ) -> Milliseconds:
        """The latest time at which it fits on one machine if no others are granted. `ends`: of the grants, in order."""
        if self.fitting(request, pool):
            return now_ms
        free = self.free(pool)
        missing = {
            machine: {
                resource: lack
                for resource, amount in request.demand[pool].items()
                if (lack := amount - free[machine].get(resource, 0)) > 0
            }
            for machine in self.large_enough(request, pool)
        }
        for ends_ms, running in ends:
            lacks = missing.get(running.machines.get(pool, ""))
            if lacks is None:
                continue
            for resource, amount in running.demand[pool].items():
                if resource in lacks:
                    lacks[resource] -= amount
            if all(lack <= 0 for lack in lacks.values()):
                return ends_ms
        return _NEVER_MS
