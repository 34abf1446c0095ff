"""In this folder, `kv` is a blocking client of the real members that a file shares."""

import pytest

import raftkv
from tests.support.processes.cgroups import make_group  # noqa: F401 (fixtures)
from tests.support.processes.users import guarded, shared_guarded  # noqa: F401 (fixtures)


@pytest.fixture
def kv(healthy):
    with raftkv.Client(healthy.endpoints, timeout=20) as client:
        yield client


@pytest.fixture
def empty_cluster(healthy):
    """`healthy` without the keys of earlier tests."""
    with raftkv.Client(healthy.endpoints, timeout=20) as kv:
        kv.delete_range(b"\0", b"\0")
    return healthy
