"""In this folder, `kv` is an asyncio client of the cluster in memory. `worker` makes workers of its queue "jobs"."""

import pytest

from tests.contract.recipes.jobs.workers import worker  # noqa: F401 (fixtures)


@pytest.fixture
def kv(memory_cluster):
    return memory_cluster.connect()


@pytest.fixture
def answered(memory_cluster, monkeypatch):
    """The size of each answer of the cluster."""
    sizes, execute = [], memory_cluster._execute

    def measured(command):
        answer = execute(command)
        sizes.append(len(repr(answer)))
        return answer

    monkeypatch.setattr(memory_cluster, "_execute", measured)
    return sizes
