"""Amounts of resources: what a job uses of a machine, and what is left of it."""

import math
from typing import Any, Final, Iterable, Mapping, TypeAlias

Amounts: TypeAlias = Mapping[str, float]

CPU: Final = "cpu"
GPU: Final = "gpu"
DIGITS: Final = 6
"""Differences are rounded, so that ten jobs of 0.1 fit into 1."""


def numbers_of(resources: Mapping[str, Any]) -> dict[str, float]:
    """The resources that are counted. Texts are only matched."""
    return {name: amount for name, amount in resources.items() if not isinstance(amount, str) and amount > 0}


def used_by(resources: Mapping[str, Any]) -> dict[str, float]:
    """What a job with these resources uses on each of its machines.

    A job that names no number uses one core, because otherwise a machine would start any number of them at once.
    """
    amounts = numbers_of(resources) or {CPU: 1}
    if GPU in amounts:
        amounts[GPU] = math.ceil(amounts[GPU])  # a device is never shared
    return amounts


def fits(wanted: Amounts, free: Amounts) -> bool:
    return all(amount <= free.get(name, 0) for name, amount in wanted.items())


def without(free: Amounts, used: Iterable[Amounts]) -> dict[str, float]:
    """What is left. An amount is negative if more of it is promised than there is."""
    left = dict(free)
    for amounts in used:
        for name, amount in amounts.items():
            left[name] = round(left.get(name, 0) - amount, DIGITS)
    return left


def shortfall(wanted: Amounts, free: Amounts) -> float:
    """The largest fraction of a wanted amount that is not free. It is 0 or less if all fit."""
    return max((amount - free.get(name, 0)) / amount for name, amount in wanted.items())
