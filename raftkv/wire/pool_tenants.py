"""The rules of a pool for tenants, as pure functions: whom a user counts for, quotas, and fair shares.

The pool applies them to its requests, and the placer of a job queue to the jobs that have not asked yet. They are part
of the state machine, so a change of any result needs a new store format.
"""

from typing import Collection, Final, Iterable, Mapping, TypeAlias

ANY_TENANT: Final = "*"
"""The quota or weight with this name applies to each tenant that has none of its own."""
EXACT_SCALE: Final = 1 << 256
"""Rounding keeps shares of this scale apart: fractions with denominators below 2**128 differ by more than 2**-256."""

Amounts: TypeAlias = Mapping[str, int]


def listed_tenants(names: Iterable[str], quotas: Collection[str], weights: Collection[str], share: bool) -> set[str]:
    """Those of a user's name and roles to which a pool binds the user. If there are none, the user may use any."""
    own = set(names) - {ANY_TENANT}
    return {name for name in own if name in quotas} or {name for name in own if share and name in weights}


def default_tenant(user: str, allowed: Collection[str]) -> str:
    """The tenant of a user who names none."""
    return user if user in allowed or not allowed else min(allowed)


def quota_of(quotas: Mapping[str, Amounts], tenant: str) -> Amounts:
    """The most that a tenant may hold at one time. A resource that is left out has no limit."""
    return quotas.get(tenant, quotas.get(ANY_TENANT, {}))


def quota_left(quota: Amounts, held: Amounts) -> dict[str, int]:
    """How much more of each limited resource a tenant may get. It is negative if a quota was lowered below `held`."""
    return {resource: limit - held.get(resource, 0) for resource, limit in quota.items()}


def exceeded_resource(limits: Amounts, wanted: Amounts) -> str | None:
    """The first resource of which more is wanted than a quota, or what is left of it, allows. None if there is none."""
    for resource, amount in wanted.items():
        if amount > limits.get(resource, amount):
            return resource
    return None


def weight_of(weights: Mapping[str, int], tenant: str) -> int:
    return weights.get(tenant, weights.get(ANY_TENANT, 1))


def dominant_share(held: Amounts, capacity: Amounts, weight: int, scale: int = EXACT_SCALE) -> tuple[int, str]:
    """A tenant's share, as in Dominant Resource Fairness, and the resource that determines it.

    The share is the largest fraction that it holds of any resource, divided by its weight, times `scale`, rounded down.
    """
    parts = [(held[name] * scale // (capacity[name] * weight), name) for name in held if capacity.get(name)]
    return max(parts, default=(0, ""))
