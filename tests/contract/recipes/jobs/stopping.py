"""The queue and the deadlines for the tests that stop `jobs.work`."""

import pytest

import raftkv

LONG = {"ttl": 1e6}
DEADLINE_S = 60


@pytest.fixture
def jobs(raftkv_cluster):
    with raftkv.Client() as kv:
        yield kv.jobs("x", **LONG)


def outcome(job):
    return job.state, job.attempt
