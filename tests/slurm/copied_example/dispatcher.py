"""Gives each queued job of a queue a batch job in Slurm: `python dispatcher.py QUEUE`. docs/job-state.md explains it.

The dispatcher also reports what only Slurm knows: why a batch job is pending, and that it has failed or was killed.
It claims nothing and needs no state of its own, so it can be killed at any time. A second batch job for the same job
does no harm, because only one of them gets the claim.
"""

import argparse
import asyncio
import math
import os
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

import raftkv
from raftkv.errors import JobNotFound, NoSpace, PreconditionFailed, RaftKVError

BATCH_SCRIPT = Path(__file__).with_name("batch.sh")
RESOURCE_OPTIONS = {"gpu": "--gpus={}", "cpu": "--cpus-per-task={}", "mem_gb": "--mem={}G"}
SKIPPED = f"the dispatcher runs only a payload for one worker, with no resources but {', '.join(RESOURCE_OPTIONS)}"
FAILURES = {"FAILED", "OUT_OF_MEMORY", "TIMEOUT", "NODE_FAIL", "BOOT_FAIL", "DEADLINE"}
ENDED = FAILURES | {"COMPLETED", "CANCELLED", "PREEMPTED", "UNKNOWN"}
WAITING = {"PENDING", "REQUEUED", "REQUEUE_HOLD", "SPECIAL_EXIT"}
OUTAGE_EXIT_CODES = (4, 5)
REAP_INTERVAL_S = 60


class SlurmError(Exception):
    """A command of Slurm has failed."""


class Batch(NamedTuple):
    """A batch job. Its `comment` is the `launch_of` the job for which it was submitted."""

    id: str
    state: str
    exit_code: int = 0
    signal: int = 0
    reason: str = "None"
    comment: str = ""

    def __str__(self) -> str:
        # A cancelled batch job keeps the reason for which it was pending.
        details = [self.reason] if self.reason != "None" and self.state != "CANCELLED" else []
        if self.state in ENDED and (self.signal or self.exit_code):
            details.append(f"signal {self.signal}" if self.signal else f"exit code {self.exit_code}")
        text = f"Slurm job {self.id} {'ended as' if self.state in ENDED else 'is'} {self.state}"
        return f"{text} ({', '.join(details)})" if details else text


async def slurm(*words: str) -> str:
    """Run a command of Slurm, and return its output."""
    # A filter such as SQUEUE_PARTITION would hide batch jobs that still run.
    variables = {name: value for name, value in os.environ.items() if not name.startswith("SQUEUE_")}
    try:
        done = await asyncio.to_thread(
            subprocess.run, words, env=variables, capture_output=True, text=True, errors="replace", timeout=60
        )
    except subprocess.TimeoutExpired:
        raise SlurmError(f"{words[0]} has timed out") from None
    if done.returncode:
        raise SlurmError(" ".join(done.stderr.split())[:500] or f"{words[0]} has exited with {done.returncode}")
    return done.stdout


async def list_batches() -> defaultdict[str, list[Batch]]:
    """The batch jobs of this account by name, oldest first. Slurm lists those that have ended for MinJobAge."""
    columns = "--Format=JobID:|,State:|,exit_code:|,Reason:|,Name:|,Comment:"
    output = await slurm("squeue", "--me", "--all", "--states=all", "--sort=i", "--noheader", columns)
    rows = re.findall(r"^(\d+)\|(\w+)\|(\d*):?(\d*)\|(.*?)\|(.*?)\|(.*)", output, re.MULTILINE)
    if output and not rows:
        raise SlurmError(f"the output of squeue has an unknown format: {output[:200]!r}")
    batches = defaultdict(list)
    for batch_id, state, code, signal, reason, name, comment in rows:
        # Slurm prints CODE:SIGNAL, or nothing if it has no exit code. Before 23.02, it printed the wait status.
        status = int(code) << 8 | int(signal) if signal else int(code or 0)
        batches[name].append(Batch(batch_id, state, 0 if status & 127 else status >> 8, status & 127, reason, comment))
    return batches


async def look_up_ended(batch_id: str, name: str) -> Batch | None:
    """Ask Slurm's accounting, if there is one, how a batch job with this id and name has ended."""
    with suppress(SlurmError):
        output = await slurm("sacct", "-nXP", f"--jobs={batch_id}", f"--name={name}", "--format=State,ExitCode")
        if (found := re.match(r"(\w+)(?:.*\|(\d+):(\d+))?", output)) and found[1] in ENDED:
            return Batch(batch_id, found[1], int(found[2] or 0), int(found[3] or 0))
    return None


def launch_of(job: raftkv.Job) -> str:
    """A name for the present wait of a queued job. It changes whenever the job is queued again."""
    queued_at = next(entry["when"] for entry in reversed(job.history) if "waiting" not in entry)
    return f"{job.order}:{job.attempt}:{queued_at}"


def can_run(job: raftkv.Job) -> bool:
    """Whether sbatch can be asked for all that the job needs. A command or a directory is a resource too."""
    return job.workers == 1 and all(
        name in RESOURCE_OPTIONS and isinstance(amount, int | float) for name, amount in job.resources.items()
    )


class Dispatcher:
    def __init__(self, kv: raftkv.AsyncClient, queue: str, ttl_s: int) -> None:
        self.jobs = kv.jobs(queue)
        self.queue = queue
        self.ttl_s = ttl_s
        self.active: dict[str, raftkv.Job] = {}
        self.latest: dict[str, Batch] = {}  # the latest batch job of each job, in case Slurm forgets it

    async def follow(self) -> None:
        async for job in self.jobs.watch(existing=True, on_removed=self.forget):
            if job.state in ("queued", "running"):
                self.active[job.id] = job
            else:
                self.forget(job.id)

    def forget(self, job_id: str) -> None:
        self.active.pop(job_id, None)
        self.latest.pop(job_id, None)

    async def reconcile(self) -> None:
        is_paused = await self.jobs.is_paused()  # this fails in an outage, so nothing is submitted then
        # The jobs are read before the batch jobs. If a job changes after that, raftkv refuses the report on it.
        in_order = sorted(self.active.values(), key=lambda job: (job.state != "running", -job.priority, job.order))
        by_name = await list_batches()
        for job in in_order:
            batches = by_name[self.name_of(job)] or await self.recall(job)
            if batches:
                self.latest[job.id] = batches[-1]
            with suppress(PreconditionFailed, JobNotFound):
                if job.state == "running":
                    await self.check_running(job, batches)
                elif not can_run(job):
                    await self.report(job, SKIPPED)
                elif not is_paused:
                    await self.check_queued(job, batches)

    async def recall(self, job: raftkv.Job) -> list[Batch]:
        """The last batch job of a job for which squeue lists none."""
        if (batch := self.latest.get(job.id)) is None:
            return []
        if batch.state in ENDED:
            return [batch]
        ended = await look_up_ended(batch.id, self.name_of(job)) or Batch(batch.id, "UNKNOWN")
        return [ended._replace(comment=batch.comment)]

    async def check_running(self, job: raftkv.Job, batches: list[Batch]) -> None:
        """Fail the attempt if its batch job has ended without a report. One that is COMPLETING may still be saving."""
        batch_id = job.owners[0].rpartition(":")[2]
        batch = next((batch for batch in batches if batch.id == batch_id), None)
        if not (batch := batch or await look_up_ended(batch_id, self.name_of(job))):
            return  # the worker may run outside Slurm, so its TTL decides
        if batch.state in ENDED:
            await self.fail(job, str(batch))
        elif batch.state in WAITING:
            await self.fail(job, f"Slurm job {batch.id} was killed and requeued")

    async def check_queued(self, job: raftkv.Job, batches: list[Batch]) -> None:
        """Fail the attempt if its launch has failed. Otherwise see that the job has a batch job, and report on that."""
        present = next((batch for batch in batches if batch.state not in ENDED), None)
        last = next((batch for batch in reversed(batches) if batch.state in ENDED), None)
        before = f"; {last}" if last else ""
        if last and last.comment == launch_of(job) and last.state in FAILURES:
            if last.exit_code in OUTAGE_EXIT_CODES:
                before += ", because it could not reach raftkv"
            elif not present:
                await self.fail(job, f"{last} before its claim: read its output, or check the path of --output")
                return
        try:
            text = str(present or await self.submit(job))
        except SlurmError as error:  # a limit on submissions or an outage of Slurm must not use up the attempts
            text = str(error)
        await self.report(job, text + before)

    async def submit(self, job: raftkv.Job) -> Batch:
        options = ["--parsable", "--open-mode=append", f"--job-name={self.name_of(job)}", f"--comment={launch_of(job)}"]
        options += [RESOURCE_OPTIONS[name].format(math.ceil(count)) for name, count in job.resources.items() if count]
        resources = ",".join(f"{name}={count}" for name, count in job.resources.items())
        output = await slurm("sbatch", *options, str(BATCH_SCRIPT), self.queue, job.id, str(self.ttl_s), resources)
        batch = self.latest[job.id] = Batch(output.strip().partition(";")[0], "PENDING", comment=launch_of(job))
        return batch

    def name_of(self, job: raftkv.Job) -> str:
        return f"raftkv:{quote(self.queue)}:{quote(job.id)}"

    async def report(self, job: raftkv.Job, text: str) -> None:
        if text != job.progress or "waiting" not in job.history[-1]:
            with suppress(NoSpace):  # in a full cluster, the other jobs must still be submitted
                await self.jobs.report_waiting(job.id, text, if_revision=job.revision)
            print(f"job {job.id!r} waits: {text}", file=sys.stderr)

    async def fail(self, job: raftkv.Job, error: str) -> None:
        await self.jobs.fail_attempt(job.id, error, if_revision=job.revision)
        print(f"an attempt of job {job.id!r} has failed: {error}", file=sys.stderr)


async def repeat(step: Callable[[], Awaitable[object]], interval_s: float) -> None:
    while True:
        await asyncio.sleep(interval_s)
        try:
            await step()
        except (RaftKVError, SlurmError) as error:
            print(error, file=sys.stderr)


async def dispatch(queue: str, ttl_s: int, interval_s: float) -> None:
    async with raftkv.connect() as kv, asyncio.TaskGroup() as tasks:
        dispatcher = Dispatcher(kv, queue, ttl_s)
        tasks.create_task(repeat(dispatcher.reconcile, interval_s))
        tasks.create_task(repeat(dispatcher.jobs.reap, REAP_INTERVAL_S))  # etcd does not notice delays and time limits
        await dispatcher.follow()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("queue", help="name of the job queue")
    parser.add_argument("--ttl", type=int, default=14400, help="TTL of the claims in seconds (default 14400)")
    parser.add_argument("--interval", type=float, default=5, help="seconds between two calls of squeue (default 5)")
    options = parser.parse_args()
    asyncio.run(dispatch(options.queue, options.ttl, options.interval))
