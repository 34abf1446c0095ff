"""What a claim costs with many waiting jobs and many workers.

    python bench/claims.py --waiting 1000,10000,100000 --workers 10,1000 [--seconds 10] [--job-seconds 0]
        [--output bench/results/jobs.json]

Three members with raftkv's own defaults; the workers are tasks of one asyncio client. Without --job-seconds they claim
and complete jobs without a pause, so a claim also waits for the other tasks. They stop after --seconds, or when half of
the jobs are claimed. Beside them another client writes a key every 20 ms. `wake`: all workers wait, and one job after
the other is submitted.
"""

import argparse
import asyncio
import json
import os
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Iterator

sys.path.insert(0, str(Path(__file__).resolve().parent))

from generator import percentile
from machine import machine
from processes import Cluster, cpu_seconds_of
from raftkv_cluster import RaftkvKind

import raftkv

PUT_INTERVAL_S = 0.02
WAKES = 50
SETTLE_S = 2.0


async def submit(kv: raftkv.AsyncClient, count: int) -> None:
    """Submit jobs until so many are waiting."""
    await kv.jobs("jobs").submit_all(["train --config a.yaml"] * (count - await kv.count("jobs/q/")))


async def work(
    kv: raftkv.AsyncClient, ends: float, left: Iterator[int], claim_s: list[float], job_s: float, starts_after_s: float
) -> None:
    await asyncio.sleep(starts_after_s)
    async with kv.jobs("jobs") as jobs:
        while time.monotonic() < ends and next(left, None) is not None:
            began = time.monotonic()
            claim = await jobs.claim()
            claim_s.append(time.monotonic() - began)
            await asyncio.sleep(job_s)
            await claim.complete()


def write(endpoints: str, ends: float) -> list[float]:
    """What another client, in a process of its own, waits for its puts."""
    put_s = []
    with raftkv.Client(endpoints, timeout=60) as kv:
        while time.monotonic() < ends:
            began = time.monotonic()
            kv.put("other", "x")
            put_s.append(time.monotonic() - began)
            time.sleep(PUT_INTERVAL_S)
    return put_s


def milliseconds(seconds: list[float], percent: int) -> float:
    return round(1e3 * percentile(sorted(seconds), percent / 100), 1)


async def measure(
    endpoints: str, pids: list[int], waiting: int, workers: int, seconds: float, job_s: float
) -> dict[str, Any]:
    writers = ProcessPoolExecutor(1, get_context("spawn"))
    writers.submit(int).result()  # its process starts before the measurement
    async with raftkv.connect(endpoints, timeout=60) as kv:
        await submit(kv, waiting)
        claim_s: list[float] = []
        cpu, own_cpu, began = sum(map(cpu_seconds_of, pids)), time.process_time(), time.monotonic()
        ends = began + seconds
        left = iter(range(waiting // 2))
        working = (work(kv, ends, left, claim_s, job_s, job_s * number / workers) for number in range(workers))
        writing = asyncio.get_running_loop().run_in_executor(writers, write, endpoints, ends)
        await asyncio.gather(*working)
        took = time.monotonic() - began
        cpu, own_cpu = sum(map(cpu_seconds_of, pids)) - cpu, time.process_time() - own_cpu
        put_s = await writing
    writers.shutdown()
    return {
        "waiting": waiting,
        "workers": workers,
        "claims_per_second": round(len(claim_s) / took),
        "claim_ms_median": milliseconds(claim_s, 50),
        "claim_ms_99": milliseconds(claim_s, 99),
        "members_cpu_ms_per_claim": round(1e3 * cpu / len(claim_s), 2),
        "client_cpu_ms_per_claim": round(1e3 * own_cpu / len(claim_s), 2),
        "other_put_ms_99": milliseconds(put_s, 99),
    }


async def wake(endpoints: str, pids: list[int], workers: int) -> dict[str, Any]:
    """From `submit` to the claim, while all workers wait."""
    async with raftkv.connect(endpoints, timeout=60) as kv:
        claimed: asyncio.Queue[float] = asyncio.Queue()

        async def wait() -> None:
            async with kv.jobs("wake") as jobs:
                while True:
                    claim = await jobs.claim()
                    claimed.put_nowait(time.monotonic())
                    await claim.complete()

        tasks = [asyncio.create_task(wait()) for _ in range(workers)]
        while await kv.count("wake/idle/") + 1 < workers:
            await asyncio.sleep(0.1)
        await asyncio.sleep(SETTLE_S)
        cpu, took = sum(map(cpu_seconds_of, pids)), []
        for _ in range(WAKES):
            began = time.monotonic()
            await kv.jobs("wake").submit("x")
            took.append(await claimed.get() - began)
        cpu = sum(map(cpu_seconds_of, pids)) - cpu
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return {
        "workers": workers,
        "submit_to_claim_ms_median": milliseconds(took, 50),
        "members_cpu_ms_per_job": round(1e3 * cpu / WAKES, 2),
    }


def numbers(text: str) -> list[int]:
    return [int(part) for part in text.split(",")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--waiting", type=numbers, default=[1_000, 10_000, 100_000])
    parser.add_argument("--workers", type=numbers, default=[10, 1_000])
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--job-seconds", type=float, default=0.0, help="how long a worker needs for a job")
    parser.add_argument("--output", type=Path)
    given = parser.parse_args()
    rows = []
    with Cluster(RaftkvKind()) as cluster:
        cluster.leader()
        members = cluster.running()
        endpoints, pids = ",".join(member.endpoint for member in members), [member.pid for member in members]
        for workers in given.workers:
            rows.append(asyncio.run(wake(endpoints, pids, workers)))
            print(json.dumps(rows[-1]), flush=True)
        for waiting in given.waiting:
            for workers in given.workers:
                rows.append(asyncio.run(measure(endpoints, pids, waiting, workers, given.seconds, given.job_seconds)))
                print(json.dumps(rows[-1]), flush=True)
    print(f"load average {os.getloadavg()[0]:.1f}")
    if given.output:
        given.output.write_text(json.dumps({"machine": machine(), "rows": rows}, indent=1) + "\n")


if __name__ == "__main__":
    main()
