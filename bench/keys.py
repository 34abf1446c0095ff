"""Puts with a TTL, first holds of a lock, and events on a follower: beside etcd, and beside other versions.

    python bench/keys.py [TREE ...] [--rounds 70] [--seconds 0.1] [--only LOAD ...]

A TREE is another checkout, which runs its own members and its own client. Plain puts are compared only with trees.
All clusters run all the time, and their clients alternate in short bursts.
"""

import argparse
import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from machine import describe, machine, use_optimized_python
from processes import BenchError, Cluster, die_with_parent
from raftkv_cluster import RaftkvKind
from ratios import Ratio, in_turn, render
from single_requests import WARM_UP_S, clusters_of, parse_arguments

ANSWER_SECONDS_MAX = 60.0
# Events come first, because a put is not lone while the leases of another load are being revoked.
LOADS = {
    "event": ("from a lone put to its event on a follower", " ms"),
    "ttl": ("`put(ttl=)` over an existing key", "/s"),
    "lock": ("first holds of a lock", "/s"),
    "put-1": ("put, 1 in flight", "/s"),
    "put-128": ("put, 128 in flight", "/s"),
}


@contextmanager
def client_of(cluster: Cluster, load: str, seconds: float) -> Iterator[Callable[[], float]]:
    """Start and warm up a client of the cluster's version. The function runs one burst and returns its figure."""
    kind, pipe = cluster.kind, subprocess.PIPE
    tree = [str(kind.source)] if isinstance(kind, RaftkvKind) and kind.source else []
    endpoints = cluster.leader().endpoint, cluster.followers()[0].endpoint
    # Without -P, the package in the current directory would hide that of the tree.
    words = [sys.executable, "-P", "-m", "drivers.keys_worker", kind.name, load, *endpoints]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([*tree, *sys.path])}

    def burst(length_s: float) -> float:
        assert worker.stdout is not None
        print(length_s, file=worker.stdin, flush=True)
        readable, _, _ = select.select([worker.stdout], [], [], length_s + ANSWER_SECONDS_MAX)
        if not readable or not (line := worker.stdout.readline()):
            raise BenchError(f"the client of {kind.name} failed or timed out in the load {load}")
        return float(line)

    worker = subprocess.Popen(words, stdin=pipe, stdout=pipe, text=True, env=environment, preexec_fn=die_with_parent)
    with worker, ExitStack() as stack:
        stack.callback(worker.kill)
        burst(WARM_UP_S)
        yield partial(burst, seconds)
        worker.communicate(timeout=ANSWER_SECONDS_MAX)


def run_keys(rounds: int, seconds: float, loads: Sequence[str], trees: Sequence[Path]) -> Iterator[Ratio]:
    """A row for each load and each other product."""
    with clusters_of(trees) as clusters:
        for load in loads:
            what, unit = LOADS[load]
            compared = [one for one in clusters if isinstance(one.kind, RaftkvKind) or not load.startswith("put-")]
            if len(compared) == 1:
                continue
            with ExitStack() as stack:
                clients = {one.kind.name: stack.enter_context(client_of(one, load, seconds)) for one in compared}
                figures = in_turn(what, rounds, clients, unit)
            ours = figures.pop("raftkv")
            yield from (Ratio(f"{what}, to {product}", unit, ours, theirs) for product, theirs in figures.items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=70, help="how often each product is measured (default 70)")
    parser.add_argument("--seconds", type=float, default=0.1, help="the length of one measurement (default 0.1)")
    given = parse_arguments(parser, tuple(LOADS))
    use_optimized_python()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the clusters' data is deleted
    rows = run_keys(given.rounds, given.seconds, given.only, given.trees)
    print(f"{describe(machine())}\n\n{render(rows)}")


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(str(error))
