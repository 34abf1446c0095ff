"""Jobs that do nothing, on raftkv and on two queues for PostgreSQL, with the same durability.

    python bench/jobs.py --peers-python PATH [--short] [--without procrastinate] [--output FILE]

raftkv has three members, and PostgreSQL two standbys of which one confirms each commit. The products alternate in each
round, so that a change of the machine's load meets all of them. A figure is the median of the rounds, and a ratio the
median of the rounds' ratios, each with its 90 % interval. `make bench-jobs` installs the peers and runs this.
"""

import argparse
import json
import os
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent))

from job_queues import AT_A_TIME, WARM_UP
from machine import machine
from postgresql_cluster import postgresql
from processes import BenchError, Cluster, die_with_parent
from raftkv_cluster import RaftkvKind
from ratios import in_turn, median_text

PEERS = ("pgqueuer", "procrastinate")
WORKERS = 2
STEP_SECONDS_MAX = 300
FULL = {"rounds": 21, "singles": 200, "jobs": 2_500, "starts": 20}
SHORT = {"rounds": 5, "singles": 200, "jobs": 2_500, "starts": 20}


class Product(NamedTuple):
    name: str
    python: str
    address: str
    environment: dict[str, str] | None = None

    def run(self, step: str, count: int = 0, *, processes: int = 1) -> list[Any]:
        """What each process of job_queues.py has measured. Several begin at the same time."""
        words = [self.python, str(Path(__file__).with_name("job_queues.py")), self.name, self.address, step, str(count)]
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


def one_round(product: Product, given: argparse.Namespace) -> dict[str, float]:
    (one_by_one,) = product.run("one_by_one", given.singles)
    (in_one_call,) = product.run("in_one_call", given.jobs)
    done = jobs_done(product, given.jobs)
    (to_start,) = product.run("to_start", given.starts)
    return {"one_by_one": one_by_one, "in_one_call": in_one_call, "done": done, "to_start_ms": to_start}


def table(rounds: dict[str, list[dict[str, float]]], jobs: int) -> str:
    rows = {
        "one_by_one": "submit one after the other",
        "in_one_call": f"submit {jobs:,} in one call",
        "done": f"jobs done, {WORKERS} processes with {AT_A_TIME} at a time",
        "to_start_ms": "time from submit to start",
    }
    peers = [name for name in rounds if name != "raftkv"]
    lines = [["jobs that do nothing", *rounds, *(f"ratio to {peer}" for peer in peers)]]
    lines.append(["---"] * len(lines[0]))
    for key, title in rows.items():
        form = (".1f", " ms") if key.endswith("_ms") else (",.0f", "/s")
        line = [title, *(median_text([each[key] for each in figures], *form) for figures in rounds.values())]
        for peer in peers:
            ratios = [ours[key] / theirs[key] for ours, theirs in zip(rounds["raftkv"], rounds[peer], strict=True)]
            line.append(median_text(ratios))
        lines.append(line)
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers-python", default=sys.executable, help="a Python that has the peers and uvloop")
    parser.add_argument("--without", action="append", choices=PEERS, default=[], help="leave this peer out")
    parser.add_argument("--short", action="store_true", help="fewer rounds and smaller steps: less than three minutes")
    for name, text in {
        "rounds": "how often each product is measured",
        "singles": "jobs that are submitted one after the other",
        "jobs": "jobs that are submitted in one call, and then done",
        "starts": "jobs whose time from submit to start is measured",
    }.items():
        parser.add_argument(f"--{name}", type=int, help=f"{text} (default {FULL[name]}; short: {SHORT[name]})")
    parser.add_argument("--output", type=Path, help="a file for the figures of all rounds, as JSON")
    parser.set_defaults(**(SHORT if parser.parse_args().short else FULL))
    return parser.parse_args()


def main() -> None:
    given = arguments()
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(RaftkvKind()))
        cluster.leader()
        products = [Product("raftkv", sys.executable, ",".join(member.endpoint for member in cluster.running()))]
        if peers := [peer for peer in PEERS if peer not in given.without]:
            address = stack.enter_context(postgresql())
            products += [Product(peer, given.peers_python, address) for peer in peers]
        rounds = in_turn("jobs", given.rounds, {each.name: partial(one_round, each, given) for each in products})
    print(table(rounds, given.jobs))
    print(f"load average {os.getloadavg()[0]:.1f}")
    if given.output:
        given.output.write_text(json.dumps({"machine": machine(), "rounds": rounds}, indent=1) + "\n")


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(str(error))
