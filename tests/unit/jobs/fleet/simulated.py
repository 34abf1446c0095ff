"""Machines on a cluster in memory, in virtual time. Their jobs only sleep, and each run is recorded.

These tests drive `Machine` alone, with its real polls and a fault at any request. tests/sim/fleet runs all of
`job work` for weeks, and has to skip polls and renewals for that.
"""

import asyncio
import itertools
from dataclasses import dataclass
from random import Random

from raftkv.client.process import clock
from raftkv.client.recipes.base import claim_watch
from raftkv.jobs.fleet import machine as machine_module
from raftkv.jobs.fleet.machine import Machine
from tests.support.memory_cluster import new_cluster
from tests.support.virtual_time import run_in_virtual_time
from tests.support.waiting import eventually
from tests.unit.client.recipes.faults import Fault, World


@dataclass
class Run:
    """The work of one machine on one attempt."""

    machine: str
    started: object
    began: float
    ended: float | None = None
    interruption: object = None
    limit: object = None

    @property
    def id(self):
        return self.started.claim.id

    @property
    def job(self):
        return self.started.claim.job


class Site:
    """A job's payload is the seconds that it takes, or "fail"."""

    def __init__(self, world):
        self.world = world
        self.kv = world.connect()
        self.jobs = self.kv.jobs("q")
        self.runs = []
        self.machines = {}
        self.broken = set()
        """The machines on which every job fails."""
        self.doubles = []
        """The devices that were given twice."""

    @property
    def running(self):
        return [run for run in self.runs if run.ended is None]

    def places(self):
        """The machines of the running jobs, by id."""
        found = {}
        for run in self.running:
            found.setdefault(run.id, []).append(run.machine)
        return {job_id: " ".join(sorted(names)) for job_id, names in found.items()}

    def add(self, name, resources, queues=("q",), kv=None, idle_timeout=None, **options):
        kv = kv or self.world.connect()
        machine = Machine(kv, queues, name=f"{name}:1", resources=resources, address=f"at-{name}", **options)
        task = asyncio.create_task(machine.run(lambda started: self._work(name, started), idle_timeout))
        self.machines[name] = machine, kv, task
        return task

    def end(self, run):
        """Let the work of one machine end early."""
        run.limit.reschedule(self.world.now)

    async def kill(self, name):
        """As SIGKILL does: the cluster gets no message."""
        _, kv, task = self.machines.pop(name)
        self.world.cluster.disconnect(kv)
        for run in self.running:
            if run.machine == name:
                run.ended = self.world.now
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    async def close(self):
        tasks = [task for _, _, task in self.machines.values()]
        for task in tasks:
            task.cancel()
        for outcome in await asyncio.gather(*tasks, return_exceptions=True):
            assert not isinstance(outcome, Exception), outcome

    async def until(self, condition, seconds=60):
        await eventually(condition, deadline_s=seconds, interval_s=0.1, seen=self.places)

    async def _work(self, name, started):
        used = {device for run in self.running if run.machine == name for device in run.started.devices}
        self.doubles += used.intersection(started.devices)
        run = Run(name, started, self.world.now)
        self.runs.append(run)
        try:
            if run.job.payload == "fail" or name in self.broken:
                await started.claim.fail("it was told to")
                return
            async with asyncio.timeout(float(run.job.payload)) as run.limit:
                run.interruption = await started.interrupted()
            if not run.interruption.is_lost:
                await started.claim.fail(run.interruption.reason)
        except TimeoutError:
            pass
        finally:
            run.ended = run.ended or self.world.now


def use_virtual_ports(monkeypatch):
    monkeypatch.setattr(machine_module, "_free_port", itertools.count(30_000).__next__)


def live(monkeypatch, scenario, seed=1, **limits):
    """Run `scenario(site)` to its end."""
    cluster = new_cluster(monkeypatch, Random(seed), **limits)
    monkeypatch.setattr(claim_watch, "WATCHED_AFTER_S", 1.0)
    monkeypatch.setattr(clock.source, "sleep_async", asyncio.sleep)
    use_virtual_ports(monkeypatch)

    async def run():
        site = Site(World(cluster, Fault(""), None))
        await scenario(site)
        await site.close()
        assert not site.doubles

    run_in_virtual_time(cluster, run())


def in_virtual_time(scenario):
    """Makes a test of a coroutine function that takes a Site."""

    def test(monkeypatch):
        live(monkeypatch, scenario)

    test.__name__, test.__doc__ = scenario.__name__, scenario.__doc__
    return test
