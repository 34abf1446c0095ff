"""Jobs for several workers start although each request takes long, whatever else is queued."""

import asyncio
import random

import pytest

from raftkv import AsyncJobs
from raftkv.errors import NotAcquired
from tests.contract.support import run_slowly, slow_client

pytestmark = pytest.mark.slow

SECONDS = 40


class Factory:
    """Workers that claim and complete jobs for SECONDS. `ended` are the names of those that all their workers
    completed.
    """

    def __init__(self, cluster, chance, delay_s):
        self._cluster = cluster
        self._delay = lambda: chance.uniform(0.5, 1.5) * delay_s / 2
        self._loop = asyncio.get_running_loop()
        self.ended = []

    @property
    def is_open(self):
        return self._loop.time() < SECONDS

    def jobs(self):
        return AsyncJobs(slow_client(self._cluster, self._delay), "jobs")

    async def work(self, claim_s, before=None):
        """`before` is awaited before each claim."""
        jobs = self.jobs()
        while self.is_open:
            if before is not None:
                await before(jobs)
            try:
                claim = await jobs.claim(claim_s)
            except NotAcquired:
                continue
            if (await claim.complete()).has_ended:
                self.ended.append(claim.id)

    async def submit_often(self, **options):
        """A job twice a second, however long that takes."""
        async with asyncio.TaskGroup() as group:
            while self.is_open:
                group.create_task(self.jobs().submit("x", **options))
                await asyncio.sleep(0.5)


@pytest.mark.parametrize(("delay_s", "least"), [pytest.param(0.1, 70, marks=pytest.mark.long), (0.3, 15), (1.0, 3)])
def test_jobs_for_several_start_although_requests_are_slow(monkeypatch, delay_s, least):
    """Four of twelve workers submit one before each claim, and none waits for longer than 5 s."""
    chance = random.Random(1)

    async def main(cluster):
        factory = Factory(cluster, chance, delay_s)

        async def submit(jobs):
            await jobs.submit("x", workers=3, priority=chance.randrange(3))

        await asyncio.gather(*(factory.work(5, None if number % 3 else submit) for number in range(12)))
        assert len(factory.ended) >= least

    run_slowly(monkeypatch, chance, main)


@pytest.mark.parametrize(
    "others",
    [{"priority": 1}, {"priority": 1, "workers": 50}, {"priority": 0}],
    ids=["more urgent", "for more workers than there are", "later"],
)
def test_jobs_for_several_start_while_others_arrive(monkeypatch, others):
    """There are enough workers for both."""
    chance = random.Random(1)

    async def main(cluster):
        factory = Factory(cluster, chance, 0.3)
        for number in range(4):
            await factory.jobs().submit("x", job_id=f"together {number}", workers=3)
        await asyncio.gather(factory.submit_often(**others), *(factory.work(30) for _ in range(8)))
        assert [name for name in factory.ended if name.startswith("together")] == [f"together {n}" for n in range(4)]

    run_slowly(monkeypatch, chance, main)


def test_workers_do_not_stay_in_two_jobs_that_lack_one_each(monkeypatch):
    """Four workers, and jobs for three: some wait for a job that is not the first one until they find out."""
    chance = random.Random(1)

    async def main(cluster):
        factory = Factory(cluster, chance, 0.3)

        async def submit(jobs):
            await jobs.submit("x", workers=3)

        await asyncio.gather(*(factory.work(60, None if number % 3 else submit) for number in range(4)))
        assert len(factory.ended) >= 8

    run_slowly(monkeypatch, chance, main)
