"""Divides the cases of an expensive test between `make test` and CI."""

from collections.abc import Iterable

import pytest

Param = type(pytest.param())


def first_quick(cases: Iterable, count: int = 1) -> list:
    """For parametrize: the same cases, of which all but the first `count` are marked `slow`.

    A plain tuple holds the values of several arguments.
    """
    cases = list(cases)
    return [*cases[:count], *map(_slow, cases[count:])]


def _slow(case):
    if isinstance(case, Param):
        return pytest.param(*case.values, marks=[*case.marks, pytest.mark.slow], id=case.id)
    values = case if type(case) is tuple else [case]
    return pytest.param(*values, marks=pytest.mark.slow)
