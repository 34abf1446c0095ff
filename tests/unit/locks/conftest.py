"""In this folder, `kv` is an asyncio client of the cluster in memory, in virtual time."""

import pytest

import raftkv
from tests.unit.locks.merge_team import Team


@pytest.fixture
def kv(memory_cluster):
    return memory_cluster.connect()


@pytest.fixture
def team(raftkv_cluster, tmp_path):
    with raftkv.Client() as blocking:
        yield Team(blocking, tmp_path)
