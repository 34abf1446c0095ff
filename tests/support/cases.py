"""Divides the cases of an expensive test between `make test`, CI and the release check."""

from collections.abc import Iterable

import pytest

Param = type(pytest.param())


def first_quick(cases: Iterable, count: int = 1) -> list:
    """For parametrize: the same cases, of which all but the first `count` are marked `slow`.

    A plain tuple holds the values of several arguments.
    """
    return _mark_rest(list(cases), count, pytest.mark.slow)


def first_in_ci(cases: Iterable, count: int = 1) -> list:
    """As `first_quick` for a slow test: all but the first `count` cases are marked `long`."""
    return _mark_rest(list(cases), count, pytest.mark.long)


def _mark_rest(cases, count, mark):
    return [*cases[:count], *(_marked(case, mark) for case in cases[count:])]


def _marked(case, mark):
    if isinstance(case, Param):
        return pytest.param(*case.values, marks=[*case.marks, mark], id=case.id)
    values = case if type(case) is tuple else [case]
    return pytest.param(*values, marks=mark)
