"""Requests that come one at a time, in many short rounds: beside etcd, and beside other versions of the members.

    python bench/single_requests.py [TREE ...] [--rounds 60] [--seconds 0.1] [--only LOAD ...]

A TREE is a checkout, or a build such as .venv/bench/checkout. All clusters run all the time, and one process has a
client of this version for each. So a round needs no start, and the products meet the same state of the machine.
"""

import argparse
import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path

import uvloop
from drivers import lock_worker
from drivers.load import Operation, closed_loop
from drivers.target import connect
from drivers.worker import Spec, operation_of
from etcd_cluster import EtcdKind
from job_queues import PAYLOAD
from machine import describe, machine, use_optimized_python
from processes import BenchError, Cluster, die_with_parent
from raftkv_cluster import RaftkvKind
from ratios import Ratio, in_turn, render

import raftkv

Load = Callable[[float], float]
"""Runs for so many seconds, and returns its operations per second."""
KEYS = 10_000
WARM_UP_S = 1.0  # a new member syncs in a thread until it knows that its disk is fast


@contextmanager
def busy_cores() -> Iterator[None]:
    """A program on each core that never waits."""
    with ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            program = subprocess.Popen([sys.executable, "-c", "while True: pass"], preexec_fn=die_with_parent)
            stack.callback(program.wait)
            stack.callback(program.kill)
        yield


def _rate(runner: asyncio.Runner, operation: Operation, seconds: float) -> float:
    began = time.monotonic()
    outcome = runner.run(closed_loop(operation, 1, seconds, 0))
    if outcome.errors:
        raise BenchError(f"{outcome.errors} requests failed: {outcome.error_example}")
    return (outcome.acknowledged + 1) / (time.monotonic() - began)  # the last one is not counted there


@contextmanager
def puts(cluster: Cluster) -> Iterator[Load]:
    driver = "etcd-h2" if isinstance(cluster.kind, EtcdKind) else "raftkv"
    spec = Spec(driver=driver, endpoints=[cluster.leader().endpoint], shape="closed", keys=KEYS)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        target = runner.run(connect(driver, spec.endpoints))
        put, numbers = operation_of(spec, target), iter(range(sys.maxsize))
        yield partial(_rate, runner, lambda _: put(next(numbers)))  # each round continues with other keys
        runner.run(target.close())


@contextmanager
def submits(cluster: Cluster) -> Iterator[Load]:
    kv = raftkv.AsyncClient(cluster.leader().endpoint)
    jobs = kv.jobs("bench-jobs")

    async def submit(_: int) -> None:
        await jobs.submit(PAYLOAD)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        yield partial(_rate, runner, submit)
        runner.run(kv.close())


@contextmanager
def free_locks(cluster: Cluster) -> Iterator[Load]:
    def rate(seconds: float) -> float:
        began, count = time.monotonic(), 0
        while (took_s := time.monotonic() - began) < seconds:
            with lock:
                count += 1
        return count / took_s

    new_lock = lock_worker.etcd_lock if isinstance(cluster.kind, EtcdKind) else lock_worker.raftkv_lock
    with new_lock(cluster.leader().endpoint) as lock:
        yield rate


LOADS = {
    "put": ("put, 1 in flight", puts, nullcontext),
    "busy": ("put, 1 in flight on busy cores", puts, busy_cores),
    "lock": ("a free lock", free_locks, nullcontext),
    "submit": ("a single submit", submits, nullcontext),
}


@contextmanager
def clusters_of(trees: Sequence[Path]) -> Iterator[list[Cluster]]:
    """A cluster of this version, then one of etcd, then one of each tree."""
    others = (RaftkvKind(f"version {tree.resolve().name}", source=tree.resolve()) for tree in trees)
    with ExitStack() as stack:
        yield [stack.enter_context(Cluster(kind)) for kind in (RaftkvKind(), EtcdKind(), *others)]


@contextmanager
def loads_on(clusters: Sequence[Cluster], name: str) -> Iterator[dict[str, Load]]:
    """The warmed-up load of this name for each product that has it."""
    _, new_load, surroundings = LOADS[name]
    with ExitStack() as stack:
        able = (cluster for cluster in clusters if name != "submit" or isinstance(cluster.kind, RaftkvKind))
        loads = {cluster.kind.name: stack.enter_context(new_load(cluster)) for cluster in able}
        for load in loads.values():
            load(WARM_UP_S)
        with surroundings():
            yield loads


def run_single_requests(rounds: int, seconds: float, names: Sequence[str], trees: Sequence[Path]) -> Iterator[Ratio]:
    """A row for each load and each other product."""
    with clusters_of(trees) as clusters:
        for name in names:
            what = LOADS[name][0]
            with loads_on(clusters, name) as loads:
                rates = in_turn(what, rounds, {product: partial(load, seconds) for product, load in loads.items()})
            ours = rates.pop("raftkv")
            yield from (Ratio(f"{what}, to {product}", "/s", ours, theirs) for product, theirs in rates.items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=60, help="how often each product is measured (default 60)")
    parser.add_argument("--seconds", type=float, default=0.1, help="the length of one measurement (default 0.1)")
    parser.add_argument("--only", nargs="+", choices=LOADS, default=list(LOADS), help="these loads (default all)")
    parser.add_argument("trees", nargs="*", type=Path, metavar="TREE", help="another version, built as this one")
    given = parser.parse_args()
    for tree in given.trees:
        if not (tree / "raftkv").is_dir():
            parser.error(f"{tree} has no folder raftkv")
    use_optimized_python()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the clusters' data is deleted
    rows = run_single_requests(given.rounds, given.seconds, given.only, given.trees)
    print(f"{describe(machine())}\n\n{render(rows)}")


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(str(error))
