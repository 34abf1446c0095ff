"""Jobs that do nothing, on raftkv and on pgqueuer, for summary.py.

Both have the same durability: raftkv has three members, and PostgreSQL two standbys of which one confirms each commit.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from job_queues import WARM_UP
from machine import peers_environment
from postgresql_cluster import postgresql
from processes import BenchError, Cluster, die_with_parent
from raftkv_cluster import RaftkvKind
from ratios import Ratio, in_turn

CLIENT = Path(__file__).with_name("job_queues.py")
WORKERS = 2
STEP_SECONDS_MAX = 300


class Product(NamedTuple):
    name: str
    address: str
    environment: dict[str, str] | None = None

    def run(self, step: str, count: int = 0, *, processes: int = 1) -> list[Any]:
        """What each process of job_queues.py has measured. Several begin at the same time."""
        words = [sys.executable, str(CLIENT), self.name, self.address, step, str(count)]
        with ExitStack() as stack:
            started: list[Any] = []
            for _ in range(processes):
                pipe = subprocess.PIPE
                process = subprocess.Popen(
                    words, stdin=pipe, stdout=pipe, text=True, env=self.environment, preexec_fn=die_with_parent
                )
                started.append(stack.enter_context(process))
                stack.callback(process.kill)
            if step == "work" and all(process.stdout.readline() for process in started):
                for process in started:
                    print(file=process.stdin, flush=True)
            outputs = [process.communicate(timeout=STEP_SECONDS_MAX)[0] for process in started]
            if any(process.returncode for process in started):
                raise BenchError(f"the step {step} of {self.name} has failed: see its error above")
        return [json.loads(output) for output in outputs]


def jobs_done(product: Product, jobs: int) -> float:
    """Jobs per second, of those that the step `in_one_call` has left."""
    workers, submitted = product.run("work", processes=WORKERS), jobs + WARM_UP
    if (done := sum(worker["jobs"] for worker in workers)) != submitted:
        raise BenchError(f"{product.name} has run {done} jobs of {submitted}")
    # Each worker has seen that all jobs have ended, so the first one to see it counts.
    seconds = min(worker["ended"] for worker in workers) - min(worker["began"] for worker in workers)
    return float(done / seconds)


def run_jobs(rounds: int, jobs: int, peers_python: str) -> Iterator[Ratio]:
    def done(product: Product) -> dict[str, float]:
        (submitted,) = product.run("in_one_call", jobs)
        return {"jobs done": jobs_done(product, jobs), "many submits in one call": submitted}

    with postgresql() as address, Cluster(RaftkvKind()) as cluster:
        ours = partial(done, Product("raftkv", cluster.leader().endpoint))
        theirs = partial(done, Product("pgqueuer", address, peers_environment(peers_python)))
        found = in_turn("jobs", rounds, {"raftkv": ours, "pgqueuer": theirs})
    for name in found["raftkv"][0]:
        yield Ratio(f"{name}, to pgqueuer", "/s", *([rates[name] for rates in each] for each in found.values()))
