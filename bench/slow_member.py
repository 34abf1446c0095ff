"""One slow member: the rate of writes in seconds 20 to 30 of a fault, to the healthy rate, for raftkv and etcd.

    python bench/slow_member.py    the whole table, in two minutes
    python bench/slow_member.py --only leader-sync

A client writes through the JSON gateway of a healthy follower, and pauses for 50 ms after each write. Each product has
a fresh cluster for each fault, in network namespaces of its own. It needs root, iproute2, nftables and strace.
"""

import argparse
import base64
import json
import os
import re
import signal
import sys
import threading
import time
from contextlib import AbstractContextManager, ExitStack, closing
from pathlib import Path
from typing import Any, Callable, NamedTuple, Sequence

import etcd_cluster
from machine import describe, machine
from processes import BenchError  # This import also puts raftkv_jepsen on the path.
from ratios import note

from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.disk import DiskFaultUnavailable
from raftkv_jepsen.machines.etcd_node import EtcdNode
from raftkv_jepsen.machines.logins import ask
from raftkv_jepsen.machines.netns import NamespacesUnavailable, Network
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.slowness import slow_syncs, starved, thin_uplink

PRODUCTS = {"raftkv": Node, "etcd": EtcdNode}
FAULTS_AT_ONCE = 3  # The load is light, so their clusters can run side by side.
WARMUP_S = 2.0
WINDOW_S = 10.0
FAULT_S = 30.0
TIMEOUT_S = 5.0
SMALL_BYTES, SMALL_PAUSE_S = 10, 0.05
LARGE_BYTES, LARGE_PAUSE_S = 1_000_000, 5.0
LEADER_CHANGES = re.compile(r"^(?:raftkv_leader_changes|etcd_server_leader_changes_seen)_total (\S+)$", re.MULTILINE)


class Fault(NamedTuple):
    """One row of the table."""

    title: str
    inject: Callable[[Network, Node], AbstractContextManager[object]]
    is_on_leader: bool = True
    has_large_writes: bool = False


FAULTS = {
    "leader-cpu-630": Fault(
        "the leader runs for 30 of every 630 ms", lambda _, node: starved(node, run_ms=30, stop_ms=600)
    ),
    "leader-cpu-320": Fault(
        "the leader runs for 20 of every 320 ms", lambda _, node: starved(node, run_ms=20, stop_ms=300)
    ),
    "follower-cpu": Fault(
        "a follower runs for 30 of every 630 ms",
        lambda _, node: starved(node, run_ms=30, stop_ms=600),
        is_on_leader=False,
    ),
    "leader-sync": Fault("the leader's sync takes 300 ms", lambda _, node: slow_syncs(node, delay_ms=300)),
    "leader-link-2": Fault(
        "the leader sends at 2 Mbit/s, beside writes of 1 MB",
        lambda network, node: thin_uplink(network, node, mbit_per_s=2),
        has_large_writes=True,
    ),
    "leader-link-10": Fault(
        "the leader sends at 10 Mbit/s, beside writes of 1 MB",
        lambda network, node: thin_uplink(network, node, mbit_per_s=10),
        has_large_writes=True,
    ),
}


class Trial:
    """One product under one fault. `stack` stops and removes everything."""

    def __init__(self, product: str, fault: Fault, stack: ExitStack) -> None:
        self._product, self._fault, self._stack = product, fault, stack
        self._network = stack.enter_context(closing(Network(3)))
        options = ClusterOptions(places=self._network.places(), node_class=PRODUCTS[product], has_short_segments=False)
        self._cluster = stack.enter_context(Cluster(options))
        self._done = threading.Event()
        stack.callback(self._done.set)
        # For each write, these lists have when it returned, and whether it succeeded.
        self._small: list[tuple[float, bool]] = []
        self._large: list[tuple[float, bool]] = []
        for node in self._cluster.nodes:
            node.start()

    def start_writers(self) -> None:
        writers = [(SMALL_BYTES, SMALL_PAUSE_S, self._small)]
        if self._fault.has_large_writes:
            writers.append((LARGE_BYTES, LARGE_PAUSE_S, self._large))
        with self._network.entered():  # The threads stay in this namespace.
            self._cluster.wait_ready()
            self._gateway = self._cluster.followers()[0]
            for arguments in writers:
                threading.Thread(target=self._write, args=arguments, daemon=True).start()

    def _write(self, size_bytes: int, pause_s: float, outcomes: list[tuple[float, bool]]) -> None:
        key, value = (base64.b64encode(os.urandom(size)).decode() for size in (8, size_bytes))
        while not self._done.is_set():
            answer = ask(self._gateway.client_endpoint, "kv/put", {"key": key, "value": value}, timeout_s=TIMEOUT_S)
            outcomes.append((time.monotonic(), answer is not None and "header" in answer))
            self._done.wait(pause_s)

    def inject(self) -> None:
        with self._network.entered():
            leader = self._cluster.leader()  # It may have changed since the writers started.
            self._gateway, follower = self._cluster.others(leader)
        self._changes_before = self._leader_changes()
        self._began_s = time.monotonic()
        self._stack.enter_context(self._fault.inject(self._network, leader if self._fault.is_on_leader else follower))

    def result(self) -> dict[str, Any]:
        """The figures, once the fault has lasted for FAULT_S. Raises BenchError."""
        healthy, slow = self._rate_before(self._began_s), self._rate_before(self._began_s + FAULT_S)
        if not healthy or not all(node.running for node in self._cluster.nodes):
            raise BenchError(f"{self._product} accepted no writes, or a member exited:\n{self._cluster.report()}")
        return {
            "healthy_per_s": healthy,
            "slow_per_s": slow,
            "ratio": slow / healthy,
            "leader_changes": self._leader_changes() - self._changes_before,
            "failed_small_writes": sum(not is_ok for at_s, is_ok in self._small if at_s > self._began_s),
            "large_writes_succeeded": [is_ok for at_s, is_ok in self._large if at_s > self._began_s],
        }

    def _rate_before(self, end_s: float) -> float:
        return sum(is_ok for at_s, is_ok in self._small if end_s - WINDOW_S <= at_s < end_s) / WINDOW_S

    def _leader_changes(self) -> int:
        with self._network.entered():
            _, text = self._gateway.http_get("/metrics")
        if (found := LEADER_CHANGES.search(text)) is None:
            raise BenchError(f"the metrics of {self._product} have no count of leader changes: {text[:200]}")
        return int(float(found[1]))


def measure(names: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Runs these faults at the same time, and returns the figures by fault and product."""
    note(", ".join(names))
    with ExitStack() as stack:
        trials = {(name, product): Trial(product, FAULTS[name], stack) for name in names for product in PRODUCTS}
        for trial in trials.values():
            trial.start_writers()
        time.sleep(WARMUP_S + WINDOW_S)
        for trial in trials.values():
            trial.inject()
        time.sleep(FAULT_S)
        return {name: {product: trials[name, product].result() for product in PRODUCTS} for name in names}


def table(results: dict[str, dict[str, Any]]) -> str:
    lines = ["| fault | raftkv | etcd | changes of leader: raftkv; etcd |", "|---|---|---|---|"]
    for name, row in results.items():
        rates = " | ".join(f"{100 * row[product]['ratio']:.0f} %" for product in PRODUCTS)
        changes = "; ".join(str(row[product]["leader_changes"]) for product in PRODUCTS)
        lines.append(f"| {FAULTS[name].title} | {rates} | {changes} |")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=FAULTS, default=FAULTS, help="the faults (default: all)")
    parser.add_argument("--output", type=Path, help="a JSON file for all figures (default: none)")
    chosen = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    names = [name for name in FAULTS if name in chosen.only]
    results: dict[str, dict[str, Any]] = {}
    try:
        facts = machine() | {"etcd": etcd_cluster.version()}
        for first in range(0, len(names), FAULTS_AT_ONCE):
            results |= measure(names[first : first + FAULTS_AT_ONCE])
    except (BenchError, DiskFaultUnavailable, NamespacesUnavailable) as error:
        print(f"stopped: {error}", file=sys.stderr)
        return 1
    print(f"{describe(facts)}\n\n{table(results)}")
    if chosen.output:
        report = {"machine": facts, "arguments": sys.argv[1:], "faults": results}
        chosen.output.write_text(json.dumps(report, indent=1) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
