"""Failover: SIGKILL the leader again and again, and measure the longest time without an acknowledged write.

    python bench/failover.py [--kills 5] [--rounds 2]

With fast failover a follower that sees the connection of its leader reset starts an election at once; without, it waits
for its election timeout of 1 to 2 s. Each round has a fresh cluster for each row of the table.
"""

import argparse
import bisect
import contextlib
import itertools
import os
import signal
import socket
import statistics
import sys
import time
from dataclasses import replace
from functools import partial
from typing import NamedTuple, Sequence

import etcd_cluster
from drivers.worker import Spec
from etcd_cluster import EtcdKind
from generator import answer, go, rate, worker
from machine import describe, machine, use_optimized_python
from processes import HOST, BenchError, Cluster, ClusterKind, Member
from raftkv_cluster import RaftkvKind
from ratios import in_turn, note


class Setup(NamedTuple):
    """One row of the table."""

    kind: ClusterKind
    driver: str = "raftkv"
    values_of_64_kib: int = 0


SETUPS = {
    "a small store": Setup(RaftkvKind()),
    "a gigabyte of values": Setup(RaftkvKind(), values_of_64_kib=16_000),
    "with `--no-fast-failover`": Setup(RaftkvKind(flags=("--no-fast-failover",))),
    "etcd": Setup(EtcdKind(), driver="etcd-rust"),
}
WRITERS = 6
STEADY_SECONDS = 1.0  # of writing before each kill and after each return


def longest_gap(acknowledged: Sequence[float], begin: float, end: float) -> float:
    """The longest time without an acknowledgement that overlaps [begin, end]; inputs and result in seconds."""
    assert begin < end, "a window"
    first = bisect.bisect_left(acknowledged, begin)
    last = bisect.bisect_right(acknowledged, end)
    since = acknowledged[first - 1] if first else begin
    until = acknowledged[last] if last < len(acknowledged) else end
    times = [since, *acknowledged[first:last], until]
    return max(later - earlier for earlier, later in itertools.pairwise(times))


def kill(member: Member) -> float:
    """SIGKILL the member, and return the seconds until its connections close. Linux first unmaps its memory."""
    with socket.create_connection((HOST, member.client_port), timeout=10.0) as connection:
        began = time.monotonic()
        os.kill(member.pid, signal.SIGKILL)
        with contextlib.suppress(ConnectionResetError):
            connection.recv(1)
        return time.monotonic() - began


def run_failover(cluster: Cluster, driver: str, kills: int) -> list[float]:
    """The pause in ms at each kill of the leader under a light load. A killed member returns before the next kill."""
    endpoints = [member.endpoint for member in cluster.members]
    spec = Spec(driver=driver, endpoints=endpoints, shape="failover", in_flight=WRITERS, keys=10_000)
    windows, resident_mib, closing_ms = [], [], []
    with worker(spec) as writing:
        for _ in range(kills):
            time.sleep(STEADY_SECONDS)
            leader = cluster.leader()
            resident_mib.append(leader.memory_bytes() / 2**20)
            begin = time.monotonic()
            closing_ms.append(1e3 * kill(leader))
            cluster.stop([leader], signal.SIGKILL)
            cluster.leader()
            time.sleep(STEADY_SECONDS)
            windows.append((begin, time.monotonic()))
            cluster.start(leader)
            cluster.wait_ready()
        go(writing)
        acknowledged = answer(writing, 60.0)["acknowledged"]
    gaps_ms = [1e3 * longest_gap(acknowledged, begin, end) for begin, end in windows]
    for gap, closing, resident in zip(gaps_ms, closing_ms, resident_mib, strict=True):
        note(f"a gap of {gap:.0f} ms; the leader had {resident:.0f} MiB, and its sockets closed after {closing:.0f} ms")
    return gaps_ms


def gaps_of(setup: Setup, kills: int) -> list[float]:
    os.sync()  # or the disk would still be busy with the deletion of the last cluster
    with Cluster(setup.kind) as cluster:
        if setup.values_of_64_kib:
            # These keys are longer than those of the writers, which therefore do not replace them.
            fill = Spec(driver=setup.driver, endpoints=[], shape="count", in_flight=8, key_bytes=24, value_bytes=2**16)
            rate(cluster, replace(fill, count=setup.values_of_64_kib), seconds_max=600.0)
        return run_failover(cluster, setup.driver, kills)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=5, help="the kills of a leader in each cluster (default 5)")
    parser.add_argument("--rounds", type=int, default=2, help="the clusters for each row (default 2)")
    given = parser.parse_args()
    use_optimized_python()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the clusters' data is deleted
    facts = machine() | {"etcd": etcd_cluster.version()}
    found = in_turn(
        "failover", given.rounds, {row: partial(gaps_of, each, given.kills) for row, each in SETUPS.items()}
    )
    print(f"{describe(facts)}\n\n| | median pause | longest pause |\n|---|---|---|")
    for row, rounds in found.items():
        gaps_ms = [gap for gaps in rounds for gap in gaps]
        print(f"| {row} | {statistics.median(gaps_ms):,.0f} ms | {max(gaps_ms):,.0f} ms |")


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(str(error))
