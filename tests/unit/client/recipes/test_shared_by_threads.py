"""Threads share one object of jobs or of a queue, as the threads of a worker do."""

import random

import pytest

from raftkv import testing
from raftkv.client.recipes import queue
from raftkv.client.recipes.base import entry_choice, key_queue, names, waiting
from raftkv.client.recipes.queue import AsyncQueue
from raftkv.errors import NotAcquired
from raftkv.jobs import jobs as job_queue
from raftkv.jobs.jobs import AsyncJobs
from raftkv.jobs.storage import table
from raftkv.jobs.worker import choice, job_worker, starting
from raftkv.jobs.worker import claim as job_claim
from raftkv.jobs.worker import waiting as job_waiting
from tests.support.memory_cluster import new_cluster
from tests.unit.client.recipes.interleaving import Interleaving

pytestmark = pytest.mark.interpreter

THREADS = 6
BURSTS = 4
BURST = 8
CLAIMING = (job_claim, job_worker, job_waiting, starting, choice)
INTERRUPTED = (job_queue, *CLAIMING, entry_choice, table, queue, key_queue, waiting, names)


async def work_on_jobs(shared):
    claim = await shared.claim(1)
    await claim.complete()
    return claim.id


async def work_on_items(shared):
    claim = await shared.claim(1)
    await claim.ack()
    return claim.id


KINDS = {
    "jobs": (AsyncJobs, lambda shared: shared.submit("x"), work_on_jobs),
    "queue": (AsyncQueue, lambda shared: shared.put("x"), work_on_items),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("kind", KINDS)
def test_each_thread_gets_jobs_until_there_are_none(monkeypatch, kind, seed):
    chance = random.Random(seed)
    interleaving, cluster = Interleaving(chance, INTERRUPTED), new_cluster(monkeypatch, chance)
    make, submit, work_on = KINDS[kind]
    kv = cluster.connect()
    monkeypatch.setattr(testing._AsyncLine, "between", lambda _: interleaving.between())
    shared, done = make(kv, "name"), []

    async def work():
        while True:
            try:
                done.append(await work_on(shared))
            except NotAcquired:
                continue

    async def submit_bursts():
        for burst in range(1, BURSTS + 1):
            for _ in range(BURST):
                await submit(shared)
            while len(done) < burst * BURST:
                await interleaving.between()

    interleaving.run([submit_bursts(), *(work() for _ in range(THREADS))])
    assert len(set(done)) == len(done) == BURSTS * BURST
