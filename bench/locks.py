"""Locks of raftkv beside etcd's Lock service, for summary.py: a free lock, and hand-overs among 8 processes.

Each product has three durable members. The clients block, talk to the leader, and do nothing while they hold the lock.
Both clusters run all the time, and alternate in each round.
"""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from etcd_cluster import EtcdKind
from generator import answer
from processes import BenchError, Cluster, die_with_parent
from raftkv_cluster import RaftkvKind
from ratios import Ratio, in_turn

WORKER = Path(__file__).parent / "drivers" / "lock_worker.py"
CONTENDERS = 8
WARM_UP_S = 0.2
ANSWER_SECONDS_MAX = 60.0


def per_second(cluster: Cluster, processes: int, seconds: float) -> float:
    """How often one process acquires the lock, or how often the lock passes from one of several to another."""
    words = [sys.executable, str(WORKER), cluster.kind.name, cluster.leader().endpoint]
    with ExitStack() as stack:
        workers: list[Any] = []
        for _ in range(processes):
            pipe = subprocess.PIPE
            worker = subprocess.Popen(words, stdin=pipe, stdout=pipe, text=True, preexec_fn=die_with_parent)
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


def run_locks(rounds: int, seconds: float) -> Iterator[Ratio]:
    with Cluster(RaftkvKind()) as ours, Cluster(EtcdKind()) as etcd:
        for what, processes in (("a free lock", 1), (f"hand-overs of a lock among {CONTENDERS}", CONTENDERS)):
            clusters = {"raftkv": ours, "etcd": etcd, "control": ours}
            measurements = {name: partial(per_second, each, processes, seconds) for name, each in clusters.items()}
            yield Ratio(f"{what}, to etcd", "/s", *in_turn(what, rounds, measurements).values())
