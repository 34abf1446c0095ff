"""Chooses which machine of a pool a request gets, and tracks when the grants on each machine expire.

A request gets the machine on which the least is left afterwards, so that large ones stay free for large requests. A set
of machines is an integer with one bit per machine (ladder.py), in the order of their names.
"""

from bisect import bisect_left, insort
from typing import Any, Final, Iterable, Iterator, Mapping

from raftkv.common.units import Milliseconds
from raftkv.server.store.pools.ladder import Bits, Ladder
from raftkv.server.store.pools.model import Amounts

NEVER_MS: Final = 1 << 62


class Ends:
    """The time-limited grants of one machine, sorted by end time. A pool without machines counts as one machine."""

    __slots__ = ("_grants", "_sums")

    def __init__(self) -> None:
        self._grants: list[tuple[Milliseconds, str, Amounts]] = []
        # Entry n is the sum of the first n grants' amounts. The list is extended on demand.
        self._sums: list[Amounts] = [{}]

    def __bool__(self) -> bool:
        return bool(self._grants)

    def __iter__(self) -> Iterator[tuple[Milliseconds, str, Amounts]]:
        return iter(self._grants)

    @property
    def first_ms(self) -> Milliseconds:
        return self._grants[0][0]

    def change(self, ends_ms: Milliseconds, request_id: str, amounts: Amounts, sign: int) -> None:
        place = bisect_left(self._grants, (ends_ms, request_id))
        del self._sums[place + 1 :]
        if sign > 0:
            insort(self._grants, (ends_ms, request_id, amounts))
        else:
            del self._grants[place]

    def room_ms(self, wanted: Amounts, free: Amounts, before_ms: Milliseconds) -> Milliseconds:
        """The time at which enough grants have expired for `wanted` to be free, or `before_ms` if that is earlier."""
        grants, sums = self._grants, self._sums
        count = bisect_left(grants, (before_ms,))
        if count < len(sums):  # Fast path: on most machines, grants that expire before `before_ms` do not free enough.
            freed = sums[count]
            for resource, amount in wanted.items():
                if freed.get(resource, 0) + free.get(resource, 0) < amount:
                    return before_ms
        for place in range(count):
            ends_ms, _, amounts = grants[place]
            if place + 1 == len(sums):
                sums.append(sums[place] | {name: sums[place].get(name, 0) + amounts[name] for name in amounts})
            freed = sums[place + 1]
            if all(freed.get(resource, 0) + free.get(resource, 0) >= amount for resource, amount in wanted.items()):
                return ends_ms
        return before_ms


class Levels:
    """An amount of each resource on each machine: its capacity, or what is free there."""

    __slots__ = ("_ladders", "of")

    def __init__(self, amounts: list[Amounts]) -> None:
        self.of = amounts
        items: dict[str, list[tuple[int, int]]] = {}
        for machine, has in enumerate(amounts):
            for resource, amount in has.items():
                items.setdefault(resource, []).append((amount, machine))
        self._ladders = {resource: Ladder(found) for resource, found in items.items()}

    def add(self, machine: int, resource: str, amount: int) -> None:
        has = self.of[machine]
        if resource in has:  # The resource may have been removed from the machine while it was in use.
            self._ladders[resource].remove((has[resource], machine))
            has[resource] += amount
            self._ladders[resource].add((has[resource], machine))

    def above(self, resource: str, amount: int) -> Bits:
        ladder = self._ladders.get(resource)
        return 0 if ladder is None else ladder.above(amount)

    def enough(self, wanted: Amounts, among: Bits) -> Bits:
        """The machines in `among` that have at least the `wanted` amount of each resource."""
        for resource, amount in wanted.items():
            if among:
                among &= self.above(resource, amount - 1)
        return among

    def smallest(self, resources: Iterable[str], among: Bits) -> int:
        """The machine in `among` with the least of the first resource. Later resources break ties.

        Every machine in `among` must have all of `resources`.
        """
        for resource in resources:
            ladder = self._ladders[resource]
            among &= ladder.below((ladder.first(among)[0] + 1,))
        return (among & -among).bit_length() - 1

    def largest(self, caps: Iterable[tuple[str, int]], among: Bits) -> int:
        """The machine with the most of the first resource; later resources break ties.

        `caps` pairs each resource with a cap. All amounts at or above the cap count as equal.
        """
        for resource, cap in caps:
            if among & self.above(resource, 0):
                ladder = self._ladders[resource]
                among = among & ladder.above(cap - 1) or among & ladder.above(ladder.last(among)[0] - 1)
        return among.bit_length() - 1


class Machines:
    """The capacity and the free resources of a pool's machines.

    A free amount can be negative if the capacity was lowered while it was in use.
    """

    __slots__ = ("all", "capacity", "free", "names", "number_of")

    def __init__(self, machines: Mapping[str, Amounts], used: Mapping[str, Amounts]) -> None:
        self.names = sorted(machines)
        self.number_of = {name: number for number, name in enumerate(self.names)}
        self.all: Bits = (1 << len(machines)) - 1
        self.capacity = Levels([machines[name] for name in self.names])
        self.free = Levels(
            [
                {resource: amount - used.get(name, {}).get(resource, 0) for resource, amount in machines[name].items()}
                for name in self.names
            ]
        )

    def named(self, names: Iterable[str]) -> Bits:
        return sum({1 << self.number_of[name] for name in names if name in self.number_of})

    def large_enough(self, wanted: Amounts, avoid: list[str]) -> Bits:
        """The machines that a request can ever get. Avoided machines count only if no other one is large enough."""
        found = self.capacity.enough(wanted, self.all)
        return (found & ~self.named(avoid) or found) if avoid else found

    def lack(self, levels: Levels, wanted: Amounts, among: Bits, what: str) -> dict[str, Any]:
        """Find the machine that comes closest to having `wanted`, and describe the resource that it lacks.

        `what` is the field name under which the machine's amount is reported.
        """
        ordered = sorted(wanted.items())
        machine = levels.largest(ordered, among)
        has = levels.of[machine]
        resource, amount = next(each for each in ordered if each[1] > has.get(each[0], 0))
        available = max(0, has.get(resource, 0))
        return {"machine": self.names[machine], "resource": resource, "wants": amount, what: available}
