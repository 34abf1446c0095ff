"""Workers differ: some have what a job needs, some fail job after job."""
# ruff: noqa: F811 (the fixtures are imported)

import asyncio
from contextlib import suppress

import pytest

from raftkv import AsyncJobs
from raftkv.errors import FencingTokenStale, InvalidRequest, NotAcquired
from tests.contract.messages import mentions
from tests.contract.recipes.jobs.workers import enter, fail_and_succeed, worker  # noqa: F401
from tests.contract.support import lose_lease


async def test_the_next_attempt_is_made_on_another_machine(worker):
    broken, good = worker("broken:1"), worker("good")
    await enter(broken, good)
    for number in range(5):
        await good.submit("x", job_id=f"j{number}", attempts=2)
    await (await broken.claim(0)).fail("no GPU")
    assert (await broken.claim(0)).id == "j1", "the next job, not the same one"
    claim = await good.claim(0)
    assert (claim.id, claim.job.failed_on) == ("j0", ["broken"])


@pytest.mark.slow
async def test_one_broken_machine_of_three_fails_no_job(worker, memory_cluster):
    """It is faster than the others, because it fails at once."""
    broken, others = worker("broken"), [worker("a"), worker("b")]
    await enter(broken, *others)
    await broken.submit_all(["x"] * 20)
    done, attempts = 0, 0
    while done < 20:
        for _ in range(2):
            try:
                claim = await broken.claim(0)
            except NotAcquired:
                break
            attempts += 1
            memory_cluster.advance(0.01)
            await claim.fail("no GPU")
        for jobs in others:
            await (await jobs.claim(0)).complete()
            done += 1
    assert {job.state for job in await broken.list()} == {"succeeded"}
    assert attempts < 6
    (seen,) = [each for each in await others[0].workers() if each.is_set_aside]
    assert (seen.name, seen.machine, seen.failures) == ("broken", "broken", attempts)
    assert await broken.kv.get("jobs/f/broken") == b"3", "earlier attempts add no time"


async def test_a_machine_that_was_set_aside_says_so_and_comes_back(worker, memory_cluster):
    broken, good = worker("broken"), worker("good")
    await enter(broken, good)
    await good.submit_all(["x"] * 10)
    await fail_and_succeed(broken, good, 3)
    with pytest.raises(NotAcquired, match=r"broken.*aside"):
        await broken.claim(0)
    waiting = asyncio.create_task(broken.claim(1000))
    for _ in range(100):
        await asyncio.sleep(0)
    await good.reinstate("broken")
    await (await waiting).fail("boom")
    await (await good.claim(0)).complete()
    assert [each.failures for each in await good.workers()] == [1, 0]
    await (await broken.claim(0)).complete()
    assert [each.failures for each in await good.workers()] == [0, 0], "a success ends the row"
    await fail_and_succeed(broken, good, 3)
    with pytest.raises(NotAcquired):
        await broken.claim(0)
    memory_cluster.advance(70)
    await fail_and_succeed(broken, good)
    memory_cluster.advance(70)
    with pytest.raises(NotAcquired):  # twice as long after the next failure
        await broken.claim(0)


async def test_a_sweep_that_fails_everywhere_sets_no_machine_aside(worker):
    workers = [worker(name) for name in "abcd"]
    await enter(*workers)
    await workers[0].submit_all(["typo"] * 4)
    for jobs in workers * 6:
        with suppress(NotAcquired):
            await (await jobs.claim(0)).fail("no such file")
    assert len(await workers[0].list(state="failed")) == 4
    await workers[0].submit_all(["x"] * 4)
    for jobs in workers:
        await (await jobs.claim(0)).complete()
    assert [(each.failures, each.is_set_aside) for each in await workers[0].workers()] == [(0, False)] * 4


@pytest.mark.parametrize("running_s", [0, 3])
async def test_a_reboot_counts_once(worker, memory_cluster, running_s):
    good, rebooted = worker("good"), [worker(f"host:{number}") for number in range(8)]
    await good.submit_all(["x"] * 8)
    claims = [await jobs.claim(0) for jobs in rebooted]
    memory_cluster.advance(running_s)
    for jobs in rebooted:
        lose_lease(jobs.kv)
    assert len(await good.reap()) == len(claims)
    for _ in claims:
        await (await good.claim(0)).complete()
    await enter(again := worker("host:9"))
    assert [(each.failures, each.is_set_aside) for each in await again.workers()] == [(0, False), (1, False)]


async def test_a_machine_that_is_set_aside_does_what_no_other_can(worker):
    gpu, cpu = worker("gpu", gpu=8), worker("cpu")
    await enter(gpu, cpu)
    await fail_and_succeed(gpu, cpu, 3)
    plain = await cpu.submit_all(["x"] * 40)
    await cpu.submit("x", job_id="train", resources={"gpu": 1})
    why = await cpu.explain("train")
    assert mentions(why, "40 jobs") and "aside" not in why
    await (await gpu.claim(0)).nack(delay=100)
    assert (await cpu.show("train")).returns == 1
    with pytest.raises(NotAcquired, match=r"gpu.*aside"):
        await gpu.claim(0)
    await cpu.claim(0)
    assert mentions(await cpu.explain(plain[1].id), "next", "only available", "busy", "aside", "gpu")
    await cpu.reinstate("gpu")
    assert (await gpu.claim(0)).id == plain[1].id


@pytest.mark.parametrize("ends", ["its worker is lost", "it makes no progress"])
async def test_a_machine_whose_workers_are_lost_or_hang_is_set_aside(worker, memory_cluster, ends):
    good = worker("good")
    await enter(good)
    for number in range(3):
        await good.submit("x", job_id=f"j{number}", progress_limit=5 if ends == "it makes no progress" else 0)
        broken = worker(f"broken:{number}")
        await broken.claim(0)
        if ends == "its worker is lost":
            lose_lease(broken.kv)
        memory_cluster.advance(5)
        assert await good.reap() == [f"j{number}"]
        await broken.close()  # the job waits while a worker that hangs may still be at work
        await (await good.claim(0)).complete()
    again = worker("broken:9")
    await good.submit("x")
    with pytest.raises(NotAcquired, match=r"broken.*aside"):
        await again.claim(0)


async def test_the_only_machine_goes_on(worker):
    first, second = worker("host:1"), worker("host:2")
    await enter(first, second)
    await first.submit("x", attempts=8)
    for _ in range(4):
        for jobs in (first, second):
            await (await jobs.claim(0)).fail("boom")
    assert not any(each.is_set_aside for each in await first.workers())


async def test_if_jobs_fail_on_all_machines_none_is_set_aside(worker):
    workers = [worker("a"), worker("b")]
    await enter(*workers)
    for _ in range(20):
        await workers[0].submit("wrong", attempts=1)
    for _ in range(10):
        for jobs in workers:
            try:
                await (await jobs.claim(0)).fail("no such file")
            except NotAcquired:
                assert jobs is workers[0]
    assert not any(each.is_set_aside for each in await workers[0].workers())


@pytest.mark.slow
async def test_a_job_waits_for_a_busy_machine_for_a_minute(worker, memory_cluster):
    first, busy = worker("first"), worker("busy")
    await busy.submit("x", job_id="long")
    await busy.claim(0)
    await first.submit("x", job_id="a")
    await (await first.claim(0)).fail("boom")
    memory_cluster.advance(55)
    with pytest.raises(NotAcquired):
        await first.claim(0)
    assert mentions(await first.explain("a"), "next", "only available", "busy", "minute", "first", "1 of 3")
    assert (await first.claim(10)).id == "a"


@pytest.mark.slow
async def test_many_broken_machines_fail_no_job_while_the_healthy_one_is_busy(worker):
    broken, good = [worker(f"broken{number}") for number in range(5)], worker("good")
    await good.submit("long")
    long = await good.claim(0)
    await enter(*broken)
    await good.submit_all(["x"] * 6)
    for claim in [await jobs.claim(0) for jobs in broken]:
        await claim.fail("no GPU")
    for jobs in broken * 3:
        with suppress(NotAcquired):
            await (await jobs.claim(0)).fail("no GPU")
    waiting = await good.list(state="queued")
    assert len(waiting) == 6
    assert mentions(await good.explain(waiting[0].id), "latest", "failed")
    assert [(each.failures > 0, each.is_set_aside) for each in await good.workers()] == [(True, False)] * 5 + [
        (False, False)
    ]
    await long.complete()
    for _ in waiting:
        await (await good.claim(0)).complete()


async def test_a_job_goes_back_to_a_machine_that_was_lost_once_but_not_twice(worker):
    busy = worker("busy")
    await busy.submit("long")
    await busy.claim(0)
    await busy.submit("x", job_id="a")
    for boot in range(2):
        rebooted = worker(f"host:{boot}")
        assert (await rebooted.claim(0)).id == "a"
        lose_lease(rebooted.kv)
        await busy.reap()
    await enter(worker("host:2"))
    assert (await busy.show("a")).failed_on == ["host"]


@pytest.mark.slow
async def test_a_job_for_several_avoids_the_machine_that_has_failed(worker):
    broken, a, b = worker("broken"), worker("a"), worker("b")
    await enter(broken, a, b)
    await a.submit("x", job_id="pair", workers=2)
    claim, peer = await asyncio.gather(broken.claim(60), a.claim(60))
    assert (await claim.fail("no GPU")).failed_on == ["broken"]
    with pytest.raises(FencingTokenStale):
        await peer.fail("connection closed by peer")
    refused, *claims = await asyncio.gather(broken.claim(10), a.claim(10), b.claim(10), return_exceptions=True)
    assert isinstance(refused, NotAcquired)
    assert [claim.id for claim in claims] == ["pair", "pair"]


# What workers have.


@pytest.mark.parametrize("bad", [{"gpu": None}, {"gpu": -1}, {"gpu": float("nan")}, {"": 1}, {"gpu": True}, {1: 1}])
async def test_resources_that_nobody_can_compare(worker, bad):
    with pytest.raises(InvalidRequest, match="resources"):
        await worker().submit("x", resources=bad)
    with pytest.raises(InvalidRequest, match="resources"):
        AsyncJobs(worker().kv, "jobs", resources=bad)


@pytest.mark.slow
async def test_each_worker_gets_the_jobs_that_it_can_do(worker):
    plain, small, large = worker("plain"), worker("small", mem_gb=40), worker("large", mem_gb=80, gpu="a100")
    wanted = {"large": {"gpu": "a100", "mem_gb": 80}, "small": {"mem_gb": 40}, "plain": {}}
    for number in range(40):
        for name, resources in wanted.items():
            await plain.submit("x", job_id=f"{name}{number:02}", resources=resources)
    for jobs, names, count in ((plain, ["plain"], 20), (small, ["small", "plain"], 30), (large, ["large"], 20)):
        done = [(await jobs.claim(0)).id for _ in range(count)]
        assert {name[:5] for name in done} == set(names), "in the order of submission"
    await plain.cancel("large39")
    assert (await plain.retry("large39")).resources == wanted["large"]
    assert len(await plain.list(state="queued")) == 50


async def test_a_job_for_several_counts_only_those_that_can_do_it(worker):
    """Otherwise the worker with a GPU would wait for others for ever."""
    able, plain = worker("able", gpu=1), [worker("a"), worker("b")]
    await able.submit("x", job_id="pair", workers=2, resources={"gpu": 1})
    await able.submit("x", job_id="single", resources={"gpu": 1})
    waiting = [asyncio.create_task(jobs.claim(200)) for jobs in plain]
    for _ in range(100):
        await asyncio.sleep(0)
    assert (await able.claim(60)).id == "single"
    other = worker("other", gpu=2)
    claims = await asyncio.gather(able.claim(60), other.claim(60))
    assert [claim.id for claim in claims] == ["pair", "pair"]
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)


async def test_workers_are_listed_with_what_they_do(worker):
    first, second = worker("first:7", gpu=1), worker("second")
    await first.submit("x", job_id="a")
    await first.claim(0)
    await enter(second)
    seen = [(each.name, each.machine, each.resources, each.jobs) for each in await second.workers()]
    assert seen == [("first:7", "first", {"gpu": 1}, ["a"]), ("second", "second", {}, [])]
    await second.close()
    assert [each.name for each in await first.workers()] == ["first:7"]
