"""In this folder, `worker` makes workers of the queue "jobs" on the cluster in memory."""

import pytest

from tests.contract.recipes.jobs.workers import worker  # noqa: F401 (fixtures)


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
