"""Gives each queued job of a queue a batch job in Slurm: `python dispatcher.py QUEUE`. docs/job-state.md explains it.

The dispatcher claims nothing and stores nothing, so it can be killed at any time. A second batch job for the same job
does no harm, because only one of them gets the claim.
"""

import argparse
import asyncio
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

import raftkv
from raftkv.errors import RaftKVError

BATCH_SCRIPT = Path(__file__).with_name("batch.sh")


def slurm(*words: str) -> list[str] | None:
    """Run a command of Slurm, and return the lines of its output. After a failure, the next round tries again."""
    try:
        return subprocess.check_output(words, text=True, timeout=60).splitlines()
    except subprocess.SubprocessError as error:
        print(error, file=sys.stderr)
        return None


def reconcile(queue: str, queued: list[str], ttl_s: int) -> None:
    """Submit the batch jobs that are missing."""
    if (lines := slurm("squeue", "--me", "--noheader", "--format=%j")) is None:
        return
    names = set(lines)
    for job_id in queued:
        name = f"raftkv:{quote(queue)}:{quote(job_id)}"
        if name not in names:
            slurm("sbatch", f"--job-name={name}", "--open-mode=append", str(BATCH_SCRIPT), queue, job_id, str(ttl_s))


async def dispatch(queue: str, ttl_s: int, interval_s: float) -> None:
    queued: dict[str, raftkv.Job] = {}

    def forget(job_id: str) -> None:
        queued.pop(job_id, None)

    async def reconcile_regularly(kv: raftkv.AsyncClient) -> None:
        # Changes of jobs are not enough: raftkv sees none when Slurm drops a batch job that has not started.
        while True:
            await asyncio.sleep(interval_s)
            try:
                if await kv.jobs(queue).is_paused():
                    continue  # a batch job would only occupy its node
            except RaftKVError as error:
                print(error, file=sys.stderr)
                continue
            in_order = sorted(queued.values(), key=lambda job: (-job.priority, job.order))
            await asyncio.to_thread(reconcile, queue, [job.id for job in in_order], ttl_s)

    async with raftkv.connect() as kv, asyncio.TaskGroup() as tasks:
        tasks.create_task(reconcile_regularly(kv))
        async for job in kv.jobs(queue).watch(existing=True, on_removed=forget):
            if job.state != "queued":
                forget(job.id)
            elif job.resources or job.workers > 1:  # a command, a directory or an environment is a resource too
                print(f"job {job.id!r} is skipped: batch.sh runs only a payload without resources", file=sys.stderr)
            else:
                queued[job.id] = job


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("queue", help="name of the job queue")
    parser.add_argument("--ttl", type=int, default=300, help="seconds until a killed job is queued again (default 300)")
    parser.add_argument("--interval", type=float, default=5, help="seconds between two calls of squeue (default 5)")
    options = parser.parse_args()
    asyncio.run(dispatch(options.queue, options.ttl, options.interval))
