"""Nodes that finish long before the others, and their next commands, in virtual time."""

import asyncio

import pytest

from raftkv.rendezvous.runs import close_run

from .hosts import Job
from .scenarios import running, scenario

pytestmark = pytest.mark.slow


async def finish(job, *hosts):
    """Let the workers of the hosts succeed. Returns the addresses of those that stay beyond the exit barrier."""
    job.barrier_s = 5
    for host in hosts:
        host.exit_code = 0
    await asyncio.sleep(15)
    assert {host.result for host in hosts} <= {None, "success"}
    return "".join(host.agent.settings.address for host in hosts if host.result is None)


@pytest.mark.parametrize(("size_min", "staying"), [(1, ""), (2, "b"), (3, "bc")])
@scenario
async def test_as_many_nodes_stay_as_a_restart_needs(world, size_min, staying):
    job, a, *others = await running(world, (size_min, 3), "abc")
    assert await finish(job, *others) == staying
    a.exit_code = 1
    await job.until(lambda: a.groups == [(1, 3), (2, size_min)])
    await job.succeeds(a, *others)


@pytest.mark.parametrize("other", ["has a limit", "has exited"])
@scenario
async def test_a_node_does_not_rely_on_one_that_will_be_gone(world, other):
    job = Job(world, (2, 3))
    a, b, c = job.start("a"), job.start("b", finish_s=60 if "limit" in other else None), job.start("c")
    await job.group_of(a, b, c)
    if other == "has exited":
        assert await finish(job, b) == "", "two nodes still work"
    assert "c" in await finish(job, b, c)


@pytest.mark.parametrize(("working", "staying"), [(0, ""), (1, "a")])
@scenario
async def test_only_the_restarts_of_working_nodes_count(world, working, staying):
    job = Job(world, (2, 2))
    await job.group_of(*(hosts := [job.start(address, restarts=1) for address in "ab"]))
    hosts[0].exit_code = 1
    await job.until(lambda: all(len(host.groups) == 2 for host in hosts))
    assert await finish(job, hosts[1 - working]) == staying


@scenario
async def test_a_node_that_stays_gives_up_in_a_long_outage(world):
    job, _, b = await running(world, (2, 2), "ab", join_s=20)
    assert await finish(job, b) == "b"
    b.cut_off()
    assert "whether the job is finished is unknown" in (await job.ends(b, seconds=90))[0]


@pytest.mark.parametrize("meanwhile", ["nothing", "restart", "outage"])
@pytest.mark.parametrize("is_spare", [False, True])
@scenario
async def test_the_next_command_waits_for_the_next_run(world, is_spare, meanwhile):
    job, a, b = await running(world, (1, 2), "ab", is_spare=is_spare, join_s=20)
    assert await finish(job, b) == ""
    second = job.start("b")
    await asyncio.sleep(1)
    if meanwhile == "restart":
        a.exit_code = 1
    elif meanwhile == "outage":
        second.cut_off(20)
    await asyncio.sleep(45)
    assert not second.groups and "waits for the next run" in second.lines[0]
    await job.succeeds(a)
    await job.group_of(job.start("a"), second, seconds=3)


@pytest.mark.parametrize("other", ["fails", "is killed"])
@scenario
async def test_the_next_command_repeats_why_it_waits(world, other):
    job, a, b = await running(world, (2, 2), "ab", finish_s=1, join_s=120)
    await finish(job, b)
    second = job.start("b")
    await asyncio.sleep(45)
    assert [line.endswith("waits for the next run") for line in second.lines] == [True, True]
    if other == "fails":
        a.exit_code = 1
    else:
        a.kill()
    await asyncio.sleep(70)
    assert all("no longer running a round" in line and "again on all nodes" in line for line in second.lines[-2:])


@scenario
async def test_a_spare_that_comes_after_an_exit_is_still_a_spare(world):
    job, a, b = await running(world, (2, 2), "ab", is_spare=True, finish_s=8)
    assert await finish(job, b) == ""
    spare = job.start("c")
    await asyncio.sleep(2)
    await job.succeeds(a)
    assert await job.ends(spare) == ["not needed"]
    await asyncio.sleep(32)
    assert await job.left_behind() == ([b"rdzv/job.nodes/round"], [])


@pytest.mark.parametrize("end", ["closed by ann", "stopped without finishing"])
@scenario
async def test_the_next_command_fails_if_the_run_cannot_finish(world, end):
    job, a, b = await running(world, (2, 2), "ab", is_spare=True, finish_s=1, join_s=20)
    await finish(job, b)
    second = job.start("b")
    await asyncio.sleep(25)
    if "closed" in end:
        await close_run(job.kv, "job", end)
    else:
        a.kill(), job.start("a")
    assert end in (await job.ends(second))[0] and not second.groups


@pytest.mark.parametrize("how", ["killed", "saves"])
@scenario
async def test_a_job_is_started_again_on_all_nodes_after_one_has_exited(world, how):
    job, a, b = await running(world, (2, 2), "ab", finish_s=1)
    await finish(job, b)
    a.kill() if how == "killed" else a.preempt(25)
    assert await job.group_of(job.start("a"), job.start("b")) == 2


@scenario
async def test_a_node_that_was_stopped_while_it_stayed_can_come_back(world):
    job, a, b = await running(world, (2, 2), "ab")
    assert await finish(job, b) == "b"
    b.preempt(0)
    a.exit_code = 1
    assert await job.group_of(a, job.start("b")) == 2
