"""In this folder, `kv` is an asyncio client of the cluster in memory, in virtual time."""

import pytest


@pytest.fixture
def kv(memory_cluster):
    return memory_cluster.connect()
