"""Locks of raftkv beside etcd's Lock service and ZooKeeper with kazoo: a free lock, and hand-overs among 8 processes.

    python bench/locks.py --peers-python PATH [--rounds 15] [--seconds 0.5]

Each product has three durable members. The clients block, talk to the leader, and do nothing while they hold the lock.
All clusters run all the time, and alternate in each round. `make bench-locks` installs the peers and runs this.
"""

import argparse
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from etcd_cluster import EtcdKind
from generator import answer
from machine import describe, machine, peers_environment, use_optimized_python
from processes import BenchError, Cluster, die_with_parent
from raftkv_cluster import RaftkvKind
from ratios import Ratio, in_turn, note, render
from zookeeper_cluster import ZooKeeperKind

WORKER = Path(__file__).parent / "drivers" / "lock_worker.py"
CONTENDERS = 8
WARM_UP_S = 0.2
JAVA_WARM_UP_FACTOR = 3  # times the length of all rounds
ANSWER_SECONDS_MAX = 60.0
PEERS = {"etcd": "etcd's Lock service", "zookeeper": "ZooKeeper with kazoo"}


def per_second(cluster: Cluster, processes: int, seconds: float, environment: Mapping[str, str] | None = None) -> float:
    """How often one process acquires the lock, or how often the lock passes from one of several to another."""
    words = [sys.executable, str(WORKER), cluster.kind.name, cluster.leader().endpoint]
    with ExitStack() as stack:
        workers: list[Any] = []
        for _ in range(processes):
            pipe = subprocess.PIPE
            worker = subprocess.Popen(
                words, stdin=pipe, stdout=pipe, text=True, env=environment, preexec_fn=die_with_parent
            )
            workers.append(stack.enter_context(worker))
            stack.callback(worker.kill)
        if not all(worker.stdout.readline() for worker in workers):
            raise BenchError(f"a client of {cluster.kind.name} did not start: see its error above")
        begin = time.monotonic() + WARM_UP_S
        end = begin + seconds
        for worker in workers:
            print(end, file=worker.stdin, flush=True)
        held_at = [answer(worker, seconds + ANSWER_SECONDS_MAX)["held_at"] for worker in workers]
    holds = sorted((at, number) for number, times in enumerate(held_at) for at in times if begin <= at < end)
    # A process that gets the lock twice in a row has not handed it over.
    count = len(holds) if processes == 1 else sum(one != other for (_, one), (_, other) in pairwise(holds))
    if not count:
        raise BenchError(f"the lock of {cluster.kind.name} had no new holder within {seconds} s")
    return count / seconds


def run_locks(rounds: int, seconds: float, peers_python: str) -> Iterator[Ratio]:
    """Both rows, each beside both peers."""
    with_kazoo = peers_environment(peers_python)
    with ExitStack() as stack:
        zookeeper = stack.enter_context(Cluster(ZooKeeperKind()))
        note("ZooKeeper warms up, because Java compiles what it runs often")
        per_second(zookeeper, CONTENDERS, JAVA_WARM_UP_FACTOR * rounds * seconds, with_kazoo)
        ours = stack.enter_context(Cluster(RaftkvKind()))
        etcd = stack.enter_context(Cluster(EtcdKind()))
        for what, processes in (("a free lock", 1), (f"hand-overs of a lock among {CONTENDERS}", CONTENDERS)):
            measurements = {
                "raftkv": partial(per_second, ours, processes, seconds),
                "etcd": partial(per_second, etcd, processes, seconds),
                "zookeeper": partial(per_second, zookeeper, processes, seconds, with_kazoo),
                "control": partial(per_second, ours, processes, seconds),
            }
            rates = in_turn(what, rounds, measurements)
            for peer, title in PEERS.items():
                yield Ratio(f"{what}, to {title}", "/s", rates["raftkv"], rates[peer], rates["control"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers-python", default=sys.executable, help="a Python of this version that has kazoo")
    parser.add_argument("--rounds", type=int, default=15, help="how often each product is measured (default 15)")
    parser.add_argument("--seconds", type=float, default=0.5, help="the length of one measurement (default 0.5)")
    given = parser.parse_args()
    use_optimized_python()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the clusters' data is deleted
    print(f"{describe(machine())}\n\n{render(run_locks(given.rounds, given.seconds, given.peers_python))}")


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(str(error))
