"""The seeds of tests that draw their input."""

import pytest


def seeds(quick: int, all: int) -> list:
    """For parametrize: 0 to `all` - 1.

    `make test-all` runs the first `quick` ones, `make test-long` the others.
    """
    return [*range(quick), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(quick, all))]
