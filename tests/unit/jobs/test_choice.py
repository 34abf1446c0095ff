"""Which job a worker finds, what that costs it, and who counts as a worker."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from raftkv.errors import NotAcquired
from raftkv.jobs.model.options import NewJob
from raftkv.jobs.model.resources import has_all
from raftkv.jobs.storage.table import Change, batches
from raftkv.jobs.worker import choice
from raftkv.jobs.worker.choice import JobChoice
from raftkv.jobs.worker.registry import BACK_S
from tests.contract.recipes.jobs.workers import enter

GPU = {"gpu": 1}


@pytest.fixture
def entries_read(monkeypatch):
    """The entries of the queue that workers have read."""
    seen, original = [], JobChoice._entries_of

    def entries_of(self, found, others):
        seen.extend(found.kvs)
        return original(self, found, others)

    monkeypatch.setattr(JobChoice, "_entries_of", entries_of)
    return seen


async def queue(jobs, new):
    made = [replace(each.made(f"j{order}"), order=order, state="queued") for order, each in enumerate(new, 1)]
    for batch in batches(Change(None, job) for job in made):
        await jobs._table.write_batch(batch)
    await jobs.kv.put("jobs/n", str(len(made)))
    return made


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_the_order_of_priority_and_submission_holds_across_kinds(worker, monkeypatch, seed):
    monkeypatch.setattr(choice, "QUEUED_READ", 3)
    chance, kinds = Random(seed), [{}, GPU, {"gpu": 2}, {"gpu": 8}, {"disk": "ssd"}, {"licences": 0}]
    new = [NewJob("x", priority=chance.randrange(2), resources=chance.choice(kinds)) for _ in range(45)]
    left = sorted(await queue(worker(), new), key=lambda job: -job.priority)
    for has in [*chance.sample([{}, {"gpu": 2}], 2), {"gpu": 8, "disk": "ssd"}]:
        jobs = worker(**has)
        await jobs.pause()
        await enter(jobs)
        await jobs.resume()
        for job in [job for job in left if has_all(has, job.resources)]:
            if has.get("disk"):
                before = left.index(job)
                assert (await jobs.explain(job.id)).startswith(f"{before} job" if before else "It is the next")
            claim = await jobs.claim(0)
            assert (claim.id, claim.job.order) == (job.id, job.order)
            await claim.complete()
            left.remove(job)
        await enter(jobs)
    assert await jobs.kv.get_prefix("jobs/q/") == []


async def test_queued_jobs_are_listed_in_the_order_of_submission_across_kinds(worker):
    jobs = worker()
    made = await jobs.submit_all([NewJob("x", resources=[GPU, {}, {"gpu": 2}][number % 3]) for number in range(9)])
    for limit in (1, 4, 9):
        assert await jobs.list(state="queued", limit=limit) == made[:limit]


async def test_jobs_for_others_are_not_read_again_while_nothing_is_queued(worker, entries_read):
    plain = worker()
    await queue(plain, [NewJob("x", resources=GPU)] * 50)
    await enter(plain)
    entries_read.clear()
    await enter(plain)
    assert not entries_read
    await plain.submit("x", job_id="a")
    assert (await plain.claim(0)).id == "a"


async def test_a_job_wakes_the_last_of_many_idle_workers(worker, memory_cluster, monkeypatch):
    """Also if the coordinator has left with another job."""
    monkeypatch.setattr("raftkv.client.recipes.base.idle_workers.WOKEN_MAX", 2)
    workers, waiting = [worker(f"p{number}", cpu=int(number == 0)) for number in range(12)], []
    for jobs in [*workers, worker("able", **GPU)]:
        waiting.append(asyncio.create_task(jobs.claim(100)))
        for _ in range(30):
            await asyncio.sleep(0)
    before = memory_cluster.now_s
    await queue(worker(), [NewJob("x", resources={"cpu": 1}), NewJob("x", resources=GPU)])
    assert ((await waiting[-1]).id, memory_cluster.now_s - before < 1) == ("j2", True)
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)


async def test_keys_of_other_programs_are_no_workers(worker):
    jobs = worker("only")
    lease = await jobs.kv.lease_grant(1000)
    for key in ("c/x/1", "idle/1", "lookout-tower", "v/w1", "back/only/z", f"v/w{lease.id:x}"):
        value = '{"name": 1, "resources": []}' if key.endswith(f"{lease.id:x}") else '{"name": "x", "resources": {}}'
        await jobs.kv.put(f"jobs/{key}", value, lease=lease.id)
    await jobs.submit("x", job_id="pair", workers=2)
    await jobs.submit("x", job_id="single")
    assert await jobs.workers() == []
    assert await jobs.explain("pair") == "It is the next one, but this queue has no worker."
    assert (await jobs.claim(3)).id == "single"


async def end_as_the_shell_does(jobs, claim):
    await jobs._workers.expect_back(claim.id, claim.token)
    await claim.complete()
    await jobs.close()


async def test_workers_of_the_shell_count_between_two_jobs(worker, memory_cluster):
    observer, loops = worker(), [worker("host:1"), worker("host:2")]
    await observer.submit_all(["short"] * 5)
    for jobs, claim in [(jobs, await jobs.claim(0)) for jobs in loops]:
        await end_as_the_shell_does(jobs, claim)
    await observer.submit("x", job_id="pair", workers=2, priority=1)
    first = asyncio.create_task(worker("host:3").claim(60))
    await asyncio.sleep(0)
    while "has come" not in await observer.explain("pair"):
        assert not first.done(), "it has overtaken the job"
    assert len(await observer.workers()) == 2, "the new process stands for one of the earlier ones"
    assert [claim.id for claim in await asyncio.gather(first, worker("host:4").claim(60))] == ["pair"] * 2


@pytest.mark.slow
async def test_a_worker_of_the_shell_that_stays_away_delays_others_only_for_a_while(worker, memory_cluster):
    gone, other = worker("gone"), worker("other")
    await other.submit_all(["short"] * 2)
    await end_as_the_shell_does(gone, await gone.claim(0))
    await other.submit("x", workers=2, priority=1)
    with pytest.raises(NotAcquired):
        await other.claim(BACK_S / 2)
    assert (await other.claim(2 * BACK_S)).job.payload == "short"


@pytest.mark.slow
async def test_a_worker_with_several_slots_does_not_let_plain_jobs_overtake_other_kinds(worker):
    jobs, started = worker(**GPU), []
    await queue(jobs, [NewJob("x", resources=GPU if order == 41 else {}) for order in range(1, 81)])

    async def handler(claim):
        started.append(claim.id)

    await jobs.work(handler, concurrency=4, timeout=0, signals=False)
    assert len(started) == 80
    assert started.index("j41") < 50


async def test_a_worker_becomes_idle_while_jobs_for_others_keep_coming(worker, memory_cluster, monkeypatch):
    submitter, late, reads, original = worker(), worker("late", disk=1), [], JobChoice.read_queue

    async def read_queue(self, *arguments, **options):
        view = await original(self, *arguments, **options)
        if self is late._job_worker._waiter._choice and len(reads) < 10:
            reads.append(await submitter.submit("x", resources=GPU))
        return view

    monkeypatch.setattr(JobChoice, "read_queue", read_queue)
    waiting = []
    for jobs in (worker("coordinator"), late):
        waiting.append(asyncio.create_task(jobs.claim(100)))
        for _ in range(300):
            await asyncio.sleep(0)
    assert len(reads) == 3
    before = memory_cluster.now_s
    await submitter.submit("x", job_id="a", resources={"disk": 1})
    assert ((await waiting[1]).id, memory_cluster.now_s - before < 1) == ("a", True)
    waiting[0].cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
