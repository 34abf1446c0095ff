"""What a cluster costs at rest and with many small keys, beside etcd: CPU, memory, disk, the time to start, and puts.

python bench/resources.py [--keys 1000000]
"""

import argparse
import signal
import statistics
import sys
import time
from collections.abc import Iterator
from typing import Any

import etcd_cluster
from drivers.worker import Spec
from etcd_cluster import EtcdKind
from generator import rate
from machine import describe, machine, use_optimized_python
from processes import BenchError, Cluster, Member
from raftkv_cluster import RaftkvKind
from ratios import note

SETTLE_SECONDS = 5.0
IDLE_SECONDS = 10.0
PUT_SECONDS = 4.0
STARTS = 3
MIB = 2**20
Row = dict[str, Any]


def run_resources(keys: int) -> Iterator[Row]:
    """One row per product and figure. Sizes are those of the largest member."""
    for kind, driver in ((RaftkvKind(), "raftkv"), (EtcdKind(), "etcd-h2")):
        puts = Spec(driver=driver, endpoints=[], shape="closed", in_flight=128, seconds=PUT_SECONDS)
        with Cluster(kind) as cluster:  # of its own, so that these puts do not count as memory and disk
            figures = {"puts/s, empty": rate(cluster, puts)}
        with Cluster(kind) as cluster:
            time.sleep(SETTLE_SECONDS)
            figures["idle CPU of all members, % of a core"] = _idle_percent(cluster)
            figures["memory, empty, MiB"] = max(member.memory_bytes() for member in cluster.members) / MIB
            note(f"{kind.name}: loading {keys:,} keys")
            load = Spec(driver=driver, endpoints=[], shape="count", in_flight=256, count=keys, value_bytes=16)
            rate(cluster, load, seconds_max=60.0 + keys / 500)
            time.sleep(SETTLE_SECONDS)
            figures["memory, full, MiB"] = max(member.memory_bytes() for member in cluster.members) / MIB
            figures["disk, full, MiB"] = max(member.disk_bytes() for member in cluster.members) / MIB
            figures["start of a follower, s"] = _start_seconds(cluster, cluster.followers()[:1])
            figures["start of all, with an election, s"] = _start_seconds(cluster, cluster.members)
            figures["puts/s, full"] = rate(cluster, puts)
        yield from ({"line": line, "system": kind.name, "figure": figure} for line, figure in figures.items())


def _idle_percent(cluster: Cluster) -> float:
    before, started = sum(member.cpu_seconds() for member in cluster.members), time.monotonic()
    time.sleep(IDLE_SECONDS)
    return 100 * (sum(member.cpu_seconds() for member in cluster.members) - before) / (time.monotonic() - started)


def _start_seconds(cluster: Cluster, members: list[Member]) -> float:
    """From exec to ready, as a median. The page cache is warm: this is a restart, not a reboot."""
    seconds = []
    for _ in range(STARTS):
        cluster.stop(members, signal.SIGTERM)
        for member in members:
            cluster.start(member)
        seconds.append(cluster.wait_ready(members))
    return statistics.median(seconds)


def render_resources(rows: list[Row]) -> str:
    """The table, as Markdown."""
    cells: dict[str, list[str]] = {}
    for row in rows:
        cells.setdefault(row["line"], []).append(f"{row['figure']:,.{0 if row['figure'] >= 20 else 2}f}")
    lines = [f"| {line} | {' | '.join(figures)} |" for line, figures in cells.items()]
    return "\n".join(["| | raftkv | etcd |", "|---|---|---|", *lines])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000, help="the keys of the full store (default 1,000,000)")
    given = parser.parse_args()
    use_optimized_python()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the clusters' data is deleted
    facts = machine() | {"etcd": etcd_cluster.version()}
    print(f"{describe(facts)}\n\n{render_resources(list(run_resources(given.keys)))}")


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(str(error))
