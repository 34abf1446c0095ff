"""Nodes that are stopped slowly, killed, replaced and resized, in virtual time."""

import asyncio
import json
from random import Random

import pytest

from raftkv.client.recipes.rendezvous.runs import close_run
from raftkv.client.recipes.rendezvous.torchrun.node import Node, State, unpack_node

from .hosts import Job
from .scenarios import running, scenario, states

SAVES_S = (0, 1, 25, 60, 120)


@pytest.mark.parametrize("leaving", [0, 1], ids=["coordinator", "other"])
@scenario
async def test_a_replacement_waits_for_a_node_that_saves(world, leaving):
    job, *hosts = await running(world, (2, 2), "ab")
    old, stays = hosts[leaving], hosts[1 - leaving]
    old.preempt(40)
    new = job.start("c")
    await asyncio.sleep(30)
    name = "ab"[leaving]
    assert {(name, "leaving"), ("c", "waiting")} < set(states(await job.shown()))
    assert new.lines == [f"run 'job' waits for round 2: leaving, and perhaps still saving: {name} (pid 1)"]
    assert not stays.agent.is_round_over, "its ranks may take part in the save"
    assert await job.group_of(stays, new, seconds=12) == 2


@scenario
async def test_a_node_that_leaves_before_its_first_round_is_not_counted(world):
    job = Job(world, (3, 3))
    a, _ = job.start("a"), job.start("b")
    await asyncio.sleep(2)
    a.preempt(60)
    await asyncio.sleep(1)
    assert states(await job.shown()) == [("b", "waiting"), ("", "missing"), ("", "missing")]


@pytest.mark.parametrize("size", [1, 3])
@scenario
async def test_a_finished_node_imposes_nothing_on_a_later_start(world, size):
    job, a, b = await running(world, (2, 2), "ab")
    a.exit_code = 0
    await asyncio.sleep(2)
    a.preempt(0), b.preempt(0)
    await job.ends(a, b)
    assert await job.group_of(*(job.start(name, size_min=size, size_max=size) for name in "cde"[:size])) == 2


@pytest.mark.parametrize("end", ["success", "failure", "close", "kill"])
@scenario
async def test_rounds_rise_after_the_keys_of_a_run_have_expired(world, end):
    job = Job(world, (1, 1), keep_s=30)
    for number in (1, 2):
        host = job.start("a", restarts=0)
        assert await job.group_of(host) == number
        if end == "close":
            await close_run(job.kv, "job", "closed by ann")
        elif end == "kill":
            host.kill()
        else:
            host.exit_code = int(end == "failure")
        await job.ends(host)
        world.cluster.advance(40)
        await asyncio.sleep(40)
        assert await job.kv.get("rdzv-state/job") is None


@scenario
async def test_a_lost_coordinator_is_not_said_to_run(world):
    job = Job(world, (1, 3))
    await job.group_of(a := job.start("a"))
    await job.group_of(a, b := job.start("b"))
    a.kill()
    b.exit_code = 1
    await asyncio.sleep(2)
    assert (await job.shown()).state == "waiting"
    await job.group_of(b)
    assert "the node that counts the others does not answer" in b.lines[1]


def test_version_0_4_takes_a_leaving_node_for_one_that_works():
    for state in set(State) - {State.LOST}:
        assert unpack_node(Node("1", "a", 1, 15, state=state, size=(1, 2)).pack()).state == state
    assert json.loads(Node("1", "a", 1, 15, state=State.LEAVING).pack())["state"] == "working"


class Operator:
    """Disturbs a job at random, and keeps `size` hosts in it as a Kubernetes Job does."""

    def __init__(self, world, chance):
        self.job = Job(world, (2, 2), join_s=45)
        self.job.stop_s = max(SAVES_S)
        self.chance, self.size, self.wanted = chance, 2, []
        self.fill()

    def fill(self):
        while len(self.wanted) < self.size:
            address = self.chance.choice("abcdef")
            host = self.job.start(address, restarts=1000, size_min=self.size, size_max=self.size)
            host.stops_in_s = self.chance.choice((0, 0, 0, *SAVES_S))
            self.wanted.append(host)

    def end(self, host):
        self.wanted.remove(host)
        if self.chance.random() < 0.3:
            host.kill()
        else:
            host.preempt(self.chance.choice(SAVES_S))

    def disturb(self):
        host, step = self.chance.choice(self.wanted), self.chance.random()
        if step < 0.2:
            for each in list(self.wanted):
                self.end(each)
            self.size = self.chance.randint(1, 3)
        elif step < 0.3:
            host.exit_code = 1
        elif step < 0.4 and self.size > 1 and all(each.trains for each in self.wanted):
            self.end(self.chance.choice([each for each in self.wanted if each is not host]))
            host.exit_code = 0  # as ranks do that save together with the leaving one
        else:
            self.end(host)
        self.fill()


@pytest.mark.slow
@pytest.mark.parametrize(
    "in_virtual_time", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 100))], indirect=True
)
def test_no_refused_replacement_no_two_groups_and_no_falling_round(in_virtual_time, request):
    chance = Random(request.node.callspec.params["in_virtual_time"])

    async def run(world):
        operator, rounds = Operator(world, chance), {}
        job = operator.job

        def check():
            # Unlike `check_one_group`, this makes no exception for a host that has just been cut off.
            groups = {host.group.round_name: host.group.round for host in job.hosts if host.group}
            assert len(groups) <= 1, "two groups train"
            for name, number in groups.items():
                assert name in rounds or number > max(rounds.values(), default=0), "the round has fallen"
                rounds[name] = number
            assert [host.result for host in operator.wanted if host.task.done()] == []

        job.check_one_group = check
        for _ in range(12):
            await asyncio.sleep(chance.choice((0.001, 0.05, 0.3, 2, 10, 30)))  # meets the last change at any step
            check()
            operator.disturb()
            if chance.random() < 0.4:
                await job.group_of(*operator.wanted, seconds=300)
        await job.group_of(*operator.wanted, seconds=300)
        check()
        for host in job.hosts:
            host.kill()

    in_virtual_time(run)
