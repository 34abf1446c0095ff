"""Draws a fleet, its jobs and its faults from a seed, and runs them until all jobs have ended."""

import asyncio
import logging
import math
import os
import re
from dataclasses import replace
from functools import partial
from random import Random
from typing import Awaitable, Callable, Iterable, Sequence

import pytest

from raftkv.client.process import clock
from raftkv.client.sansio import requests
from raftkv.jobs.fleet import placer
from raftkv.jobs.upkeep import cron
from raftkv.testing import Cluster
from raftkv.testing import cluster as cluster_module
from tests.sim.fleet.clock import Loop
from tests.sim.fleet.promises import PROGRESS, PROMISES, Broken, Oracle
from tests.sim.fleet.world import PEOPLE, TEAMS, Host, Spec, World, use_simulated_processes
from tests.support.virtual_time import use_clock_of

MINUTE_S, HOUR_S, DAY_S = 60.0, 3600.0, 86_400.0
QUIET_S = 2.3
"""Time is skipped once nothing has happened for this long, which is more than the placer's poll."""
UNSETTLED_S_MAX = 30 * MINUTE_S
STORY_LINES = 40
SHAPES = {
    "a100": ({"gpu": 8, "cpu": 64, "mem_gb": 512}, {"gpu": 4, "cpu": 32, "mem_gb": 256}),
    "t4": ({"gpu": 4, "cpu": 16, "mem_gb": 64}, {"gpu": 2, "cpu": 16, "mem_gb": 64}),
    "": ({"cpu": 32, "mem_gb": 128},),
}

Scenario = Callable[[World], Awaitable[None]]
Step = Callable[[], Awaitable[None]]


def simulate(scenario: Scenario, seed: int = 0, promises: Iterable[str] = PROMISES) -> Oracle:
    """Run the scenario, and then its jobs to their ends. Raises Broken, with the story as a note."""
    cluster = Cluster(paced=False)
    cluster.started_at = 1_700_000_000.0
    with pytest.MonkeyPatch.context() as patch:
        use_clock_of(cluster, patch)
        use_simulated_processes(patch)
        patch.setattr(clock.source, "sleep_async", asyncio.sleep)
        patch.setattr(os, "urandom", Random(f"bytes {seed}").randbytes)
        patch.setattr(requests, "urandom", os.urandom)
        patch.setattr(logging.getLogger("raftkv"), "handlers", [logging.NullHandler()])
        # These only poll: for a leader that does no upkeep, for watches that were cut off, and for steps of the clock.
        patch.setattr(placer._Placer, "_keep_up", lambda _: asyncio.Event().wait())
        patch.setattr(cluster_module._MemoryWatches, "_tick", lambda _: asyncio.sleep(0))
        patch.setattr(cron, "CHECK_S", DAY_S)
        with asyncio.Runner(loop_factory=partial(Loop, cluster, Random(f"latency {seed}"))) as runner:
            runner.get_loop().identify_callers(patch.setattr)
            try:
                return runner.run(_run(cluster, scenario, seed, promises))
            finally:
                cluster.close()


async def _run(cluster: Cluster, scenario: Scenario, seed: int, promises: Iterable[str]) -> Oracle:
    world = World(cluster, asyncio.get_running_loop(), Random(f"world {seed}"))
    await world.enable_users()
    oracle = Oracle(world, promises)
    watches = [asyncio.create_task(oracle.follow(queue)) for queue in TEAMS]
    await asyncio.sleep(0.1)
    users = asyncio.create_task(scenario(world))
    passing = asyncio.create_task(_pass_time(world, oracle, users))
    try:
        ended, _ = await asyncio.wait([oracle.verdict, passing, *watches], return_when=asyncio.FIRST_COMPLETED)
        for task in ended:
            task.result()
    except Broken as broken:
        broken.add_note("\n".join([story_of(world, broken.names), *await oracle.describe_queued()]))
        raise
    finally:
        oracle.verdict.cancel()
    return oracle


async def _pass_time(world: World, oracle: Oracle, users: asyncio.Task[None]) -> None:
    """Check the promises whenever the fleet has settled, and then skip time. Returns when all jobs have ended."""
    loop, skipped_at, idle_s = world.loop, 0.0, 0.0
    while True:
        await asyncio.sleep(QUIET_S)
        if (pause_s := world.active_at + QUIET_S - loop.time()) > 0:
            await asyncio.sleep(pause_s)
        for task in [users, *(host.worker.task for host in world.hosts.values() if host.worker)]:
            if task.done():
                task.result()
        active_at, is_clear = world.active_at, await oracle.check()
        while loop.in_flight:
            await asyncio.sleep(0.005)
        if not is_clear or loop.time() < world.active_at + QUIET_S:
            if loop.time() > skipped_at + UNSETTLED_S_MAX:
                raise Broken(PROGRESS, "the fleet does not settle")
            continue
        # The skips grow, so that polls also happen between the events.
        idle_s = 0.0 if active_at > skipped_at else idle_s
        if users.done() and not world.running:
            if not (left := oracle.unfinished()):
                await oracle.check_usage()
                return
            if idle_s > DAY_S:
                raise Broken(PROGRESS, f"{left[0].id} never starts", left[0].id)
        skipped_at, began = loop.time(), loop.now
        loop.skip(max(2 * MINUTE_S, 30 * idle_s))
        idle_s += loop.now - began


def story_of(world: World, names: Iterable[str]) -> str:
    """The last events that name one of these jobs or machines, and what runs now."""
    words = re.compile("|".join(rf"(?<![\w-]){re.escape(name)}(?![\w.-])" for name in names))
    lines = [f"{_time(at)}  {text}" for at, text in world.story if words.search(text)][-STORY_LINES:]
    lines.append(f"{_time(world.loop.now)}  now, with the pool {world.pool}:")
    for host in world.hosts.values():
        jobs = ", ".join(f"{one.id} {one.spec.tenant} {one.spec.amounts}" for one in world.running if one.host is host)
        states = {"down": not host.is_up, "drained": host.is_drained, "broken": host.is_broken}
        state = ", ".join(name for name, holds in states.items() if holds) or "healthy"
        lines.append(f"    {host.name} {host.amounts} is {state}, and runs {jobs or 'nothing'}")
    return "\n".join(lines)


def _time(seconds: float) -> str:
    days, hours, minutes = int(seconds // DAY_S), int(seconds % DAY_S // HOUR_S), int(seconds % HOUR_S // MINUTE_S)
    return f"day {days + 1} {hours:02}:{minutes:02}:{seconds % MINUTE_S:05.2f}"


class Week:
    """The scenario of one seed. Users submit jobs and faults begin for `days`."""

    def __init__(self, seed: int, days: float = 7.0) -> None:
        self._seed = seed
        self._chance = Random(f"week {seed}")
        self._seconds = days * DAY_S

    async def __call__(self, world: World) -> None:
        chance, self._world = self._chance, world
        models = ["a100", "a100", "t4", "t4", *chance.choices(["a100", "t4", ""], k=chance.randint(1, 3))]
        self._hosts = hosts = []
        for number, model in enumerate(models):
            queues = TEAMS if number < 4 or chance.random() < 0.5 else chance.sample(TEAMS, chance.randint(1, 2))
            hosts.append(Host(f"{model or 'cpu'}-{number}", dict(chance.choice(SHAPES[model])), model, queues))
        self._gpus = gpus = sum(host.amounts.get("gpu", 0) for host in hosts)
        self._quotas = {}
        if self._seed % 3:  # no pool, a plain pool, or one with shares
            self._gpus = chance.choice([gpus, gpus, gpus * 3 // 4])
            self._quotas = {team: chance.choice([4, 8, 12]) for team in chance.sample(TEAMS, chance.randint(0, 2))}
            quotas = {team: {"gpu": quota} for team, quota in self._quotas.items()}
            shares = {"share": True, "tenant_weights": {"vision": 2}} if self._seed % 3 == 2 else {}
            await world.create_pool(self._gpus, quotas=quotas, classes={"urgent": 100}, **shares)
        # Everything is drawn before the first job runs, so that a change of the product leaves the week as it is.
        steps = [*self._spread(10, self._single), *self._spread(1.5, self._sweep), *self._spread(0.3, self._recurring)]
        steps += self._spread(1, self._colleagues)
        faults = self._spread(3, self._fault)
        self._locks = {host: asyncio.Lock() for host in hosts}
        for host in hosts:
            await world.boot(host)
        await asyncio.gather(*(self._at(at, step) for at, step in [*steps, *faults]))

    def _spread(self, daily: float, draw: Callable[[int], Step]) -> list[tuple[float, Step]]:
        count = math.ceil(daily * self._seconds / DAY_S)
        return [(self._chance.uniform(0, self._seconds), draw(number)) for number in range(count)]

    async def _at(self, seconds: float, step: Step) -> None:
        await self._world.loop.sleep(seconds)
        await step()

    def _between(self, low: float, high: float) -> float:
        """A time of which each order of magnitude is equally likely."""
        return math.exp(self._chance.uniform(math.log(low), math.log(high)))

    def _spec(self, name: str, seconds: float, gpus: Sequence[int], workers: Sequence[int] = (1,)) -> Spec:
        """A job that the whole fleet can run."""
        chance = self._chance
        while True:
            team, count = chance.choice(TEAMS), chance.choice(gpus)
            amounts = {"gpu": count, "cpu": 2 * count, "mem_gb": count * chance.choice([8, 16, 60])}
            spec = Spec(
                name,
                seconds,
                amounts if count else {"cpu": chance.choice([1, 8, 16]), "mem_gb": chance.choice([4, 60, 200])},
                model=chance.choice(["", "a100", "t4"]) if count else "",
                workers=chance.choice(workers),
                queue=team if chance.random() < 0.8 else chance.choice(TEAMS),
                team=team,
                person=chance.choice(PEOPLE),
                names_team=chance.random() < 0.25,
                priority=chance.choice([0, 0, 0, 10, 100]),
                priority_class="urgent" if self._world.pool and chance.random() < 0.1 else "",
                attempts=chance.choice([1, 2, 3, 3, 3, 5]),
                is_faulty=chance.random() < 0.08,
            )
            is_allowed = count * spec.workers <= min(self._gpus, self._quotas.get(team, math.inf))
            if is_allowed and sum(host.suits(spec) for host in self._hosts) >= spec.workers:
                return spec

    def _single(self, number: int) -> Step:
        seconds = self._between(self._chance.choice([1, HOUR_S]), 2 * DAY_S)
        return partial(self._world.submit, self._spec(f"job{number}", seconds, [0, 0, 1, 2, 4, 4, 8], [1, 1, 2, 2, 3]))

    def _sweep(self, number: int) -> Step:
        spec = self._spec(f"sweep{number}", self._between(MINUTE_S, 12 * HOUR_S), [0, 1, 1, 1, 2, 4])
        times = [spec.seconds * self._chance.uniform(0.5, 1.5) for _ in range(self._chance.randint(5, 25))]

        async def submit() -> None:
            for line, seconds in enumerate(times):
                await self._world.submit(replace(spec, id=f"{spec.id}-{line}", seconds=seconds))

        return submit

    def _colleagues(self, number: int) -> Step:
        """The people of a team submit similar jobs one after the other, each with a priority of their own."""
        chance = self._chance
        spec = replace(self._spec(f"team{number}", self._between(HOUR_S, 12 * HOUR_S), [2, 4, 4, 8]), names_team=False)
        jobs = [(person, chance.choice([0, 0, 10, 100]), self._between(5, HOUR_S)) for person in PEOPLE * 2]

        async def submit() -> None:
            for line, (person, priority, pause_s) in enumerate(jobs):
                await self._world.submit(replace(spec, id=f"{spec.id}x{line}", person=person, priority=priority))
                await self._world.loop.sleep(pause_s)

        return submit

    def _recurring(self, number: int) -> Step:
        """A recurring job that is changed twice as the manual says, and removed in the end."""
        chance, world = self._chance, self._world
        spec = self._spec(f"merge{number}", chance.uniform(0.5, 5) * HOUR_S, [0, 1, 2])
        schedules = chance.choices(
            [{"every": HOUR_S}, {"every": 2.5 * HOUR_S}, {"cron": "0 */2 * * *", "zone": "UTC"}], k=3
        )
        times = [chance.uniform(1, 6) * HOUR_S for _ in schedules]

        async def change() -> None:
            for schedule, seconds in zip(schedules, times, strict=True):
                await world.submit(spec, **schedule)
                await world.loop.sleep(seconds)
                await world.remove(spec)

        return change

    def _fault(self, number: int) -> Step:
        world, host = self._world, self._chance.choice(self._hosts)
        kind = self._chance.choice(["broken", "broken", "power", "stop", "stop", "drain", *["gpu"] * bool(host.model)])
        device, noticed_s = str(self._chance.randrange(host.amounts.get("gpu", 1))), self._chance.uniform(1, MINUTE_S)
        seconds = self._between(HOUR_S, DAY_S) if kind == "broken" else self._between(20, 6 * HOUR_S)

        async def happen() -> None:
            async with self._locks[host]:
                if kind == "broken":
                    world.set_broken(host, True)
                    await world.loop.sleep(seconds)
                    world.set_broken(host, False)
                    return
                if kind == "gpu":
                    await world.lose_gpu(host, device, noticed_s)
                    await world.loop.sleep(4 * seconds)
                if kind == "drain":
                    await world.drain(host)
                if kind == "power":
                    await world.kill(host, declared_after_s=15 + noticed_s if number % 2 else None)
                else:
                    await world.stop(host)
                if kind == "gpu":
                    world.replace_gpus(host)
                await world.loop.sleep(seconds)
                await world.boot(host)
                if kind == "drain":
                    await world.loop.sleep(MINUTE_S)
                    await world.reinstate(host)

        return happen
