"""Creates workers, and lets their jobs fail or succeed."""

import pytest

from raftkv import AsyncJobs
from raftkv.errors import NotAcquired


@pytest.fixture
def worker(memory_cluster):
    """Makes workers by name."""

    def make(name="", **resources):
        return AsyncJobs(memory_cluster.connect(), "jobs", worker=name, resources=resources)

    return make


async def enter(*workers):
    """Let them look for work once, so that the others know them."""
    for jobs in workers:
        with pytest.raises(NotAcquired):
            await jobs.claim(0)


async def fail_and_succeed(broken, good, times=1, **options):
    """Jobs fail on one machine, and then succeed on another one."""
    for _ in range(times):
        await good.submit("x", priority=9, **options)
        await (await broken.claim(0)).fail("boom")
        await (await good.claim(0)).complete()
