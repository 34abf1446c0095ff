"""What a cluster costs at rest, and with many small keys: CPU, memory, disk, the time to start,
and the rate of puts.
"""

import signal
import statistics
import time
from collections.abc import Callable, Iterator

from drivers.worker import Spec
from etcd_cluster import EtcdKind
from generator import Row, measure
from processes import Cluster, Member
from raftkv_cluster import RaftkvKind

SETTLE_SECONDS = 5.0
IDLE_SECONDS = 10.0
PUT_SECONDS = 4.0
STARTS = 3
MIB = 2**20


def run_resources(keys: int, note: Callable[[str], None]) -> Iterator[Row]:
    """One row per product and figure. Sizes are those of the largest member."""
    for kind, driver in ((RaftkvKind(), "raftkv"), (EtcdKind(), "etcd-h2")):
        puts = Spec(driver=driver, endpoints=[], shape="closed", in_flight=128, seconds=PUT_SECONDS)
        with Cluster(kind) as cluster:  # of its own, so that these puts do not count as memory and disk
            figures = {"puts/s, empty": measure(cluster, puts).ops_per_second}
        with Cluster(kind) as cluster:
            time.sleep(SETTLE_SECONDS)
            figures["idle CPU of all members, % of a core"] = _idle_percent(cluster)
            figures["memory, empty, MiB"] = max(member.memory_bytes() for member in cluster.members) / MIB
            note(f"{kind.name}: loading {keys:,} keys")
            load = Spec(driver=driver, endpoints=[], shape="count", in_flight=256, count=keys, value_bytes=16)
            measure(cluster, load, seconds_max=60.0 + keys / 500)
            time.sleep(SETTLE_SECONDS)
            figures["memory, full, MiB"] = max(member.memory_bytes() for member in cluster.members) / MIB
            figures["disk, full, MiB"] = max(member.disk_bytes() for member in cluster.members) / MIB
            figures["start of a follower, s"] = _start_seconds(cluster, cluster.followers()[:1])
            figures["start of all, with an election, s"] = _start_seconds(cluster, cluster.members)
            figures["puts/s, full"] = measure(cluster, puts).ops_per_second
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
