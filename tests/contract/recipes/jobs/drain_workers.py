"""Workers for the tests of draining."""

import pytest


@pytest.fixture
def worker(cluster):
    return lambda name, **options: cluster.connect().jobs("jobs", worker=name, ttl=300, **options)
