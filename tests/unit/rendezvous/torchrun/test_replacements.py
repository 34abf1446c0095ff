"""Finished nodes that serve others or are preempted, and nodes that come in place of others, in virtual time."""

import asyncio

import pytest

from raftkv.rendezvous.torchrun.node import UNKNOWN_PROGRAM, Program

from .hosts import TRAIN, Job
from .scenarios import running, scenario, states

pytestmark = pytest.mark.slow

EVALUATE, OTHER_ARGUMENTS = Program("evaluate.py", "2"), Program("train.py", "3")


async def one_has_finished(world, size, **settings):
    job, working, finished = await running(world, size, "ab", **settings)
    finished.exit_code = 0
    await asyncio.sleep(12)
    return job, working, finished


@pytest.mark.parametrize("finish_s", [None, 20])
@scenario
async def test_a_node_stays_while_its_listener_is_used(world, finish_s):
    job, a, _ = await running(world, (1, 2), "ab", finish_s=finish_s)
    job.barrier_s, a.exit_code, a.agent.is_listener_used = 5, 0, lambda: True
    await asyncio.sleep(18)
    assert a.result is None and sum("its listener" in line for line in a.lines) == 1
    if finish_s is None:
        a.agent.is_listener_used = lambda: False
    assert await job.ends(a, seconds=5) == ["success"]
    assert ("lose their store" in a.lines[-1]) == bool(finish_s)


@pytest.mark.parametrize(
    ("size", "how", "address", "works_s", "result"),
    [
        ((2, 2), "preempted", "c", 1, "preempted"),
        ((2, 2), "preempted", "b", 20, "preempted"),
        ((2, 2), "killed", "c", 20, None),
        ((2, 3), "preempted", "c", 4, "preempted"),
        ((1, 2), "preempted", "b", 1, "success"),
    ],
)
@scenario
async def test_the_replacement_of_a_finished_node_succeeds_with_the_run(world, size, how, address, works_s, result):
    job, a, b = await one_has_finished(world, size)
    b.kill() if how == "killed" else b.preempt(0)
    await asyncio.sleep(4)
    assert b.result == result
    new = job.start(address)
    await asyncio.sleep(works_s)
    await job.succeeds(a)
    assert await job.ends(new) == ["not needed"] and len(a.groups) == 1


@pytest.mark.parametrize("other", ["restarts", "gives up"])
@scenario
async def test_a_replacement_shares_the_failure_of_the_others(world, other):
    job, a, b = await one_has_finished(world, (2, 2))
    b.preempt(0)
    new = job.start("c")
    await asyncio.sleep(20)
    if other == "restarts":
        a.exit_code = 1
        await job.group_of(a, new)
    else:
        await a.agent.give_up(5)
        assert "has failed" in (await job.ends(new))[0]


@pytest.mark.parametrize("why", ["stays", "has exited", "is replaced", "other arguments", "unknown command"])
@scenario
async def test_another_job_is_not_taken_for_a_replacement(world, why):
    job, _, b = await one_has_finished(world, (2, 2), finish_s=5 if why == "has exited" else None)
    if why not in ("stays", "has exited"):
        b.preempt(0)
    if why == "is replaced":
        job.start("c")
        await asyncio.sleep(7)
    program = {"other arguments": OTHER_ARGUMENTS, "unknown command": UNKNOWN_PROGRAM}.get(why, TRAIN)
    assert "is already running" in (await job.ends(job.start("d", program=program)))[0]


@scenario
async def test_the_next_command_of_a_preempted_node_is_no_spare(world):
    job, a, b = await one_has_finished(world, (1, 2), is_spare=True)
    b.preempt(0)
    assert await job.ends(b) == ["success"]
    second = job.start("b", program=EVALUATE)
    await asyncio.sleep(2)
    await job.succeeds(a)
    await job.group_of(job.start("a", program=EVALUATE), second)


@scenario
async def test_no_node_succeeds_when_the_whole_job_is_stopped(world):
    job, a, b = await one_has_finished(world, (1, 2))
    b.preempt(0)
    await asyncio.sleep(1)
    a.preempt(5)
    assert await job.ends(a, b) == ["preempted"] * 2


@pytest.mark.parametrize("program", [EVALUATE, OTHER_ARGUMENTS, UNKNOWN_PROGRAM])
@scenario
async def test_different_scripts_run_together_with_a_warning(world, program):
    job = Job(world, (2, 2))
    await job.group_of(*(hosts := [job.start("a"), job.start("b", program=program)]))
    await job.succeeds(*hosts)
    for host in hosts:
        warnings = [line for line in host.lines if "different scripts" in line]
        assert len(warnings) == (program == EVALUATE)
        assert all("evaluate.py on [b (pid 1)], train.py on [a (pid 1)]" in line for line in warnings)


@pytest.mark.parametrize(("addresses", "missing"), [("ab", "b"), ("aa", "a"), ("bc", "bc")])
@scenario
async def test_a_host_that_has_returned_is_not_missing(world, addresses, missing):
    job, *hosts = await running(world, (2, 2), addresses)
    for host in hosts:
        host.preempt(0)
    await job.ends(*hosts)
    new = job.start("a")
    await job.until(lambda: new.lines)
    assert states(await job.shown()) == [*((name, "missing") for name in missing), ("a", "waiting")]
    assert new.lines[0].endswith("gone since round 1: " + ", ".join(f"{name} (pid 1)" for name in missing))
