"""A fault begins at each request of one host in turn. The job goes on as one group, and ends."""

import asyncio

import pytest

from raftkv.rendezvous.runs import close_run
from tests.support.cases import first_in_ci
from tests.unit.client.recipes.faults import FAULTS, LONG_S, Fault, at_each_request

from .hosts import Job

QUICK = Fault("answer lost", LONG_S)
ALL = [fault for fault in FAULTS if not fault.cancels] + [Fault("request lost", 45), Fault("cluster away", 45)]
LEFT_OUT = ["not needed", "error: run 'job' has ended without this node: all nodes have finished"]
"""How a host ends that is back during the last round, and after it."""


async def start_two(world, job, is_first):
    """The first one to come is the coordinator."""
    await world.victim.get("any")  # the fault begins after the first contact
    kvs = (world.victim, None) if is_first else (None, world.victim)
    first = job.start("a", kv=kvs[0])
    await asyncio.sleep(0.5)
    return first, job.start("b", kv=kvs[1])


def past_the_first_request(scenario):
    async def run(world):
        world.requests = -1
        await scenario(world)

    return run


@pytest.mark.slow
@pytest.mark.parametrize("is_first", first_in_ci([True, False]), ids=["coordinator", "other"])
@pytest.mark.parametrize(
    "fault", [one if one == QUICK else pytest.param(one, marks=pytest.mark.long) for one in ALL], ids=str
)
def test_a_job_grows_restarts_and_finishes(monkeypatch, fault, is_first):
    async def scenario(world):
        job = Job(world, (1, 3))
        a, b = await start_two(world, job, is_first)
        await job.group_of(a, b, seconds=90)
        c = job.start("c")
        await job.group_of(a, b, c, seconds=90)
        c.exit_code, before = 1, len(c.groups)
        await job.until(lambda: len(c.groups) > before, 90)
        await job.group_of(a, b, c, seconds=90)
        if world.ends_at is not None:
            await asyncio.sleep(max(world.ends_at - world.now, 0) + 12)
            await job.group_of(a, b, c)
        a.exit_code = b.exit_code = c.exit_code = 0
        job.is_done, had_fault = True, world.ends_at is not None
        results = await job.ends(a, b, c, seconds=90)
        if not had_fault and fault.kind == "request lost" and fault.ends_leases:
            # The host was lost before it could report its success. The others may then finish in a round of their own.
            victim = a if is_first else b
            expected = ["success"] if victim.groups[-1] == c.groups[-1] else LEFT_OUT
            assert results.pop(job.hosts.index(victim)) in expected
        assert set(results) == {"success"}
        await world.settle()
        if await job.kv.get("rdzv-state/job"):
            assert (await job.shown()).state == "ended"

    assert at_each_request(monkeypatch, fault, past_the_first_request(scenario)) > 20


@pytest.mark.long
@pytest.mark.parametrize("is_first", [True, False], ids=["coordinator", "other"])
@pytest.mark.parametrize("fault", ALL, ids=str)
def test_a_closed_run_stays_closed(monkeypatch, fault, is_first):
    async def scenario(world):
        job = Job(world, (1, 2))
        a, b = await start_two(world, job, is_first)
        await job.group_of(a, b, seconds=90)
        while not world.cluster.is_connected:
            await asyncio.sleep(1)
        assert await close_run(job.kv, "job", "closed by ann")
        assert await job.ends(a, b, seconds=90) == ["error: run 'job' was closed by ann"] * 2
        await world.settle()
        assert (await job.shown()).state == "closed"

    assert at_each_request(monkeypatch, fault, past_the_first_request(scenario)) > 10
