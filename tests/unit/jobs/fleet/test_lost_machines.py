"""A machine that does not answer: the limits of its jobs, what lists say of them, and `declare_gone`."""

import asyncio

import pytest

from raftkv.errors import JobState
from raftkv.jobs.fleet.log_transfer import LogServer
from raftkv.jobs.model.resources import RUNS_COMMANDS
from raftkv.jobs.queries.explain import short_reasons
from tests.support.outages import set_full
from tests.unit.jobs.fleet.machines import GPUS, job, with_machines
from tests.unit.jobs.fleet.simulated import in_virtual_time, live


async def start(site, *names):
    await with_machines(site, *names, resources=GPUS | RUNS_COMMANDS, pool="gpus")


async def running(site, *names, **options):
    """Run the job "j" on these machines, with all GPUs of the pool."""
    await site.kv.pool("gpus").create({"gpu": len(names)})
    await start(site, *names)
    await site.jobs.submit_all([job("j", gpu=1, workers=len(names), **options)])
    await site.until(lambda: len(site.running) == len(names))


async def in_lists(site):
    return (await short_reasons(site.jobs._table, await site.jobs.list())).get("j", "")


@pytest.mark.parametrize("names", ["a", "ab", "ba"])
def test_a_limit_that_passes_on_a_lost_machine_costs_one_attempt(monkeypatch, names):
    async def scenario(site):
        await running(site, *names, run_limit=30)
        assert not await in_lists(site)
        await site.kill("a")
        await start(site, "c")
        await asyncio.sleep(15)
        assert await in_lists(site) == "not answering: a"
        await asyncio.sleep(30)
        lost = await site.jobs.show("j")
        assert (lost.state, lost.attempt, lost.history[-1]["lost"]) == ("queued", 1, ["a"])
        assert "last attempt; not answering: a" in await in_lists(site)
        assert "Not answering: a." in await site.jobs.explain("j")

        assert await site.jobs.declare_gone("a") == ["j"]
        await site.until(lambda: len(site.running) == len(names), 15)
        await asyncio.sleep(35)
        overrun = await site.jobs.show("j")
        assert (overrun.state, overrun.attempt) == ("timed_out", 2)

    live(monkeypatch, scenario)


@pytest.mark.parametrize(("names", "lost"), [("a", "a"), ("ab", "a"), ("ab", "b"), ("ab", "ab")])
def test_gone_machines_free_their_job_and_its_quota(monkeypatch, names, lost):
    async def scenario(site):
        await running(site, *names)
        for name in lost:
            await site.kill(name)
        await start(site, "c", "d")
        await asyncio.sleep(11)
        for name in lost:
            assert await site.jobs.declare_gone(name) == ["j"]
            assert await site.jobs.declare_gone(name) == []
        await site.until(lambda: [run.job.attempt for run in site.running] == [2] * len(names), 5)

    live(monkeypatch, scenario)


@in_virtual_time
async def test_a_machine_that_works_or_stops_its_jobs_is_not_gone(site):
    await running(site, "a")
    machine, kv, _ = site.machines["a"]
    with pytest.raises(JobState, match="still answers"):
        await site.jobs.declare_gone("a")
    logs = asyncio.create_task(LogServer(kv, "a", ()).serve(b"q/", "logs"))
    await asyncio.sleep(1)
    machine.stop()
    await asyncio.sleep(15)
    with pytest.raises(JobState, match="still answers"):
        await site.jobs.declare_gone("a")
    await set_full(site.kv, True)
    with pytest.raises(JobState, match="too full"):
        await site.jobs.declare_gone("a")
    assert (await site.jobs.show("j")).state == "running"
    logs.cancel()


@in_virtual_time
async def test_a_machine_that_comes_back_stops_its_attempt_and_works_again(site):
    await running(site, "a")
    site.world.cluster.disconnect(kv := site.machines["a"][1])
    await asyncio.sleep(15)
    assert await site.jobs.declare_gone("a:1") == ["j"]
    site.world.cluster.reconnect(kv)
    await site.until(lambda: [run.job.attempt for run in site.running] == [2], 20)
    assert site.runs[0].interruption.is_lost


async def fail_attempt(site):
    return await site.jobs.fail_attempt("j", "killed", if_revision=(await site.jobs.show("j")).revision)


@in_virtual_time
async def test_an_attempt_that_an_executor_fails_stays_with_its_machine_until_it_has_stopped(site):
    await running(site, "a")
    await fail_attempt(site)
    await site.until(lambda: [run.job.attempt for run in site.running] == [2], 15)
    await site.kill("a")
    await start(site, "c")
    await fail_attempt(site)
    await asyncio.sleep(11)
    with pytest.raises(JobState, match="declare-gone"):
        await fail_attempt(site)
    assert await site.jobs.declare_gone("a") == ["j"]
    await site.until(lambda: [run.job.attempt for run in site.running] == [3], 5)


@in_virtual_time
async def test_a_job_is_placed_after_reports_on_its_wait(site):
    await site.kv.pool("gpus").create({"gpu": 1})
    await start(site, "a")
    await site.jobs.submit_all([job("first", gpu=1), job("j", gpu=1)])
    await site.until(lambda: site.running)
    await site.jobs.report_waiting("j", "pending", if_revision=(await fail_attempt(site)).revision)
    assert (await in_lists(site)).endswith("; pending")
    await site.jobs.cancel("first")
    await site.until(lambda: [(run.job.id, run.job.attempt) for run in site.running] == [("j", 2)], 15)
