"""Workers for the tests of draining."""

import pytest


@pytest.fixture
def worker(memory_cluster):
    return lambda name, **options: memory_cluster.connect().jobs("jobs", worker=name, ttl=300, **options)
