"""Workers for the jobs that a test submits on the command line."""

import pytest

from raftkv.errors import NotAcquired


@pytest.fixture
def with_workers(recording_cluster):
    """Registers a worker with each of the given resources."""
    queues = []

    def add(*resources, queue="jobs"):
        for has in resources:
            queues.append(recording_cluster.kv.jobs(queue, worker=f"m{len(queues)}:1", resources=has))
            with pytest.raises(NotAcquired):
                queues[-1].claim(0)

    yield add
    for jobs in queues:
        jobs.close()
