"""Merges each model once in each period, on machines that have other merges, too. docs/merge-platform.md explains it.

    python scheduler.py platform.toml

Start it on two or three hosts, and again whenever it ends. One of them is elected, and another one takes over.
"""

import asyncio
import os
import shlex
import sys
import time
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any

import raftkv
from raftkv.errors import JobState, LockLost, PoolExists

GRANTS = int.from_bytes(b"merges")  # the id of the lease that has all grants
GRANTS_TTL_S = 24 * 3600  # so long the machines stay taken while no scheduler runs


class Scheduler:
    """The work of the elected scheduler. All that it has to know is in the cluster and in the folder of the results."""

    def __init__(self, kv: raftkv.AsyncClient, grants: raftkv.AsyncKeptLease, platform: dict[str, Any]) -> None:
        self.kv, self.grants, self.platform = kv, grants, platform

    async def keep_merged(self, model: str) -> None:
        """Merge a model in each period."""
        every_s = self.platform["every_s"]
        while True:
            period = int(time.time() // every_s)
            await self.merge(model, Path(self.platform["folder"], f"{model}.{period}"))
            await asyncio.sleep((period + 1) * every_s - time.time())

    async def merge(self, model: str, result: Path) -> None:
        """Try until the result is there, each time on another machine if there is one."""
        demand = {"merges": 1, "memory_gb": self.platform["models"][model]}
        failed_on: list[str] = []
        while not await is_there(result):
            # A scheduler that takes over gets what the one before had under this id: its place in the queue, or its
            # grant.
            grant = await self.kv.pool("merge").acquire(
                demand, request_id=f"merge/{model}", lease=self.grants, avoid=failed_on
            )
            await self.run(grant, model, result)
            with suppress(LockLost):  # it took so long that the cluster has ended the grant
                await grant.release()
            # When all machines were tried, a new round begins. Otherwise the pool would grant the same one each time.
            failed_on = [grant.machine] if grant.machine in failed_on else [*failed_on, grant.machine]

    async def run(self, grant: Any, model: str, result: Path) -> None:
        """Have the machine merge, until the result is there, the command has failed, or it took too long."""
        jobs = self.kv.jobs(f"merge/on/{grant.machine}")
        command = f"{self.platform['command']} {model} {shlex.quote(str(result))}"
        job_id = f"{result.name}.{grant.token}"
        for left in [*await jobs.list(state="running"), *await jobs.list(state="queued")]:
            if left.id != job_id:  # of a grant that ended while no scheduler was there
                await cancel(jobs, left.id)
        # After a takeover this is the job that exists already, because the grant has the same token.
        job = await jobs.submit(command, job_id=job_id, attempts=1, keep=24 * 3600)
        start_by = time.monotonic() + self.platform["start_s"]
        while not (job.has_ended or grant.preempted.is_set() or await is_there(result)):
            if job.state == "queued" and time.monotonic() > start_by:
                break  # the machine is off, or its worker
            await asyncio.sleep(self.platform["look_s"])
            job = await jobs.show(job.id)
        await cancel(jobs, job.id)


async def is_there(result: Path) -> bool:
    """Whether a merge has succeeded, whatever became of its command. For an object store, ask that instead."""
    return await asyncio.to_thread(result.exists)


async def cancel(jobs: Any, job_id: str) -> None:
    """End a job unless it has ended. Its worker ends the command with all that it has started."""
    with suppress(JobState):
        await jobs.cancel(job_id)


async def main(platform: dict[str, Any]) -> None:
    """Wait to be elected, then schedule. Any error ends the process, and the next scheduler goes on."""
    async with raftkv.connect(timeout=60) as kv:
        election = kv.election("merge/scheduler", ttl=platform["failover_s"])
        await election.campaign()
        print("elected", flush=True)
        machines = {name: {"merges": 1, "memory_gb": size} for name, size in platform["machines"].items()}
        with suppress(PoolExists):
            await kv.pool("merge").create(machines=machines)
        await kv.pool("merge").set(machines=machines, max_run=platform["too_long_s"], grace=platform["start_s"])
        async with kv.lease(GRANTS_TTL_S, shared_id=GRANTS) as grants, asyncio.TaskGroup() as tasks:
            scheduler = Scheduler(kv, grants, platform)
            for model in platform["models"]:
                tasks.create_task(scheduler.keep_merged(model))
            await election.lost.wait()
            os._exit(1)  # at once: the requests and grants belong to the next scheduler now


if __name__ == "__main__":
    asyncio.run(main(tomllib.loads(Path(sys.argv[1]).read_text())))
